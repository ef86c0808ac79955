//! Bounded rings for frames that arrive at one worker and belong to another: one for each ordered
//! pair of workers, with one writer and one reader.

use engine::addr::Addr;
use engine::wire::ethernet::Mac;
use replication::Path;
use rtrb::{Consumer, Producer, PushError, RingBuffer};

/// What one ring holds.
const RING_CAPACITY: usize = 1024;

/// What one worker hands to another.
#[derive(Debug)]
pub enum Handoff<F> {
    /// A frame that was received on a port and is the other worker's to handle.
    Received(Path, F),
    /// A frame of a client that was kept since that time, in microseconds.
    Buffered(u64, F),
    /// A finished frame for a port whose queue the other worker owns.
    Transmit(Path, F),
    /// A neighbour that was heard.
    Learned(Path, Addr, Mac),
    /// A neighbour on the service LAN that answered a question of this node.
    ProbeReply(Addr),
    /// A service address, and where somebody else on the service LAN says that it is.
    Claimed(Addr, Mac),
}

/// One worker's ends of the rings.
#[derive(Debug)]
pub struct Rings<F> {
    to: Vec<Option<Producer<Handoff<F>>>>,
    from: Vec<Option<Consumer<Handoff<F>>>>,
}

impl<F> Rings<F> {
    /// The rings between `workers` workers; element `w` is for worker `w`.
    #[must_use]
    pub fn mesh(workers: usize) -> Vec<Rings<F>> {
        let unconnected = || Rings {
            to: (0..workers).map(|_| None).collect(),
            from: (0..workers).map(|_| None).collect(),
        };
        let mut mesh: Vec<Rings<F>> = (0..workers).map(|_| unconnected()).collect();
        for writer in 0..workers {
            for reader in (0..workers).filter(|&reader| reader != writer) {
                let (to, from) = RingBuffer::new(RING_CAPACITY);
                mesh[writer].to[reader] = Some(to);
                mesh[reader].from[writer] = Some(from);
            }
        }
        mesh
    }

    /// Hands `handoff` to worker `to`; gives it back when the ring is full or there is no such worker.
    pub fn send(&mut self, to: u16, handoff: Handoff<F>) -> Result<(), Handoff<F>> {
        match self.to.get_mut(usize::from(to)) {
            Some(Some(ring)) => ring.push(handoff).map_err(|PushError::Full(handoff)| handoff),
            _ => Err(handoff),
        }
    }

    /// Hands what `handoff` makes to every other worker, as far as there is room.
    pub fn broadcast(&mut self, mut handoff: impl FnMut() -> Handoff<F>) {
        for ring in self.to.iter_mut().flatten() {
            // A full ring means a busy worker; it will learn from its own frames.
            let _ = ring.push(handoff());
        }
    }

    /// The next handoff from any worker, or nothing.
    pub fn receive(&mut self) -> Option<Handoff<F>> {
        self.from.iter_mut().flatten().find_map(|ring| ring.pop().ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handoff_reaches_only_its_destination() {
        let mut mesh: Vec<Rings<u8>> = Rings::mesh(3);
        mesh[0].send(2, Handoff::Received(Path::Lan, 7)).unwrap();
        assert!(mesh[1].receive().is_none());
        assert!(matches!(mesh[2].receive(), Some(Handoff::Received(Path::Lan, 7))));
        assert!(mesh[2].receive().is_none());
    }

    #[test]
    fn full_ring_returns_the_handoff() {
        let mut mesh: Vec<Rings<usize>> = Rings::mesh(2);
        for n in 0..RING_CAPACITY {
            mesh[0].send(1, Handoff::Transmit(Path::Link(replication::Link::First), n)).unwrap();
        }
        assert!(
            mesh[0].send(1, Handoff::Transmit(Path::Link(replication::Link::First), 0)).is_err()
        );
        assert!(
            mesh[0].send(0, Handoff::Transmit(Path::Link(replication::Link::First), 0)).is_err()
        );
    }
}
