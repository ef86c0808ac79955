//! Bounded single-producer, single-consumer rings for handing frames off between workers. There is one ring for each
//! ordered pair of workers.

use contract::Path;
use engine::addr::Addr;
use engine::wire::ethernet::Mac;
use rtrb::{Consumer, Producer, PushError, RingBuffer};

const RING_CAPACITY: usize = 1024;

#[derive(Debug)]
pub enum Handoff<F> {
    /// A received frame that the destination worker must handle.
    Received(Path, F),
    /// A client frame from the flood buffer, with its arrival time in microseconds.
    Buffered(u64, F),
    /// A complete frame to transmit on a port whose queue the destination worker owns.
    Transmit(Path, F),
    Learned(Path, Addr, Mac),
    /// A neighbor on the service LAN that replied to a request from this node.
    ProbeReply(Addr),
    /// A VIP and the MAC address that another host on the service LAN advertised for it.
    Claimed(Addr, Mac),
}

/// One worker's producers and consumers.
#[derive(Debug)]
pub struct Rings<F> {
    to: Vec<Option<Producer<Handoff<F>>>>,
    from: Vec<Consumer<Handoff<F>>>,
    /// The index in `from` of the ring that is served next.
    next: usize,
    /// For each worker, whether it has been sent a handoff since it was last woken.
    recipients: Vec<bool>,
}

impl<F> Rings<F> {
    /// Creates a full mesh of rings between `workers` workers. Element `w` of the result belongs to worker `w`.
    #[must_use]
    pub fn mesh(workers: usize) -> Vec<Rings<F>> {
        let unconnected = || Rings {
            to: (0..workers).map(|_| None).collect(),
            from: Vec::new(),
            next: 0,
            recipients: vec![false; workers],
        };
        let mut mesh: Vec<Rings<F>> = (0..workers).map(|_| unconnected()).collect();
        for writer in 0..workers {
            for reader in (0..workers).filter(|&reader| reader != writer) {
                let (to, from) = RingBuffer::new(RING_CAPACITY);
                mesh[writer].to[reader] = Some(to);
                mesh[reader].from.push(from);
            }
        }
        mesh
    }

    /// Sends `handoff` to worker `to`. Returns it as the error if the ring is full or the worker does not exist.
    pub fn send(&mut self, to: u16, handoff: Handoff<F>) -> Result<(), Handoff<F>> {
        match self.to.get_mut(usize::from(to)) {
            Some(Some(ring)) => {
                self.recipients[usize::from(to)] = true;
                ring.push(handoff).map_err(|PushError::Full(handoff)| handoff)
            }
            _ => Err(handoff),
        }
    }

    /// Sends the result of `handoff` to every other worker whose ring has space.
    pub fn broadcast(&mut self, mut handoff: impl FnMut() -> Handoff<F>) {
        for to in 0..self.to.len() {
            // A busy worker whose ring is full can learn the address from its own frames.
            let _ = self.send(to as u16, handoff());
        }
    }

    /// Passes to `each` the workers that have been sent a handoff since the last call.
    pub fn take_recipients(&mut self, each: impl FnMut(usize)) {
        let workers = 0..self.recipients.len();
        workers.filter(|worker| std::mem::take(&mut self.recipients[*worker])).for_each(each);
    }

    /// Takes one handoff. The rings are served in turn, so that a busy worker cannot starve the others.
    pub fn receive(&mut self) -> Option<Handoff<F>> {
        for _ in 0..self.from.len() {
            let index = self.next;
            self.next = if index + 1 == self.from.len() { 0 } else { index + 1 };
            if let Ok(handoff) = self.from[index].pop() {
                return Some(handoff);
            }
        }
        None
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
    fn busy_worker_does_not_starve_the_others() {
        let mut mesh: Vec<Rings<usize>> = Rings::mesh(4);
        for (writer, count) in [(1, 100), (2, 1), (3, 2)] {
            (0..count)
                .for_each(|_| mesh[writer].send(0, Handoff::Received(Path::Lan, writer)).unwrap());
        }
        let writers = std::iter::from_fn(|| match mesh[0].receive()? {
            Handoff::Received(_, writer) => Some(writer),
            _ => None,
        });
        assert_eq!(writers.take(6).collect::<Vec<_>>(), [1, 2, 3, 1, 3, 1]);
    }

    #[test]
    fn full_ring_returns_the_handoff() {
        let mut mesh: Vec<Rings<usize>> = Rings::mesh(2);
        let handoff = |n| Handoff::Transmit(Path::Link(contract::Link::First), n);
        for n in 0..RING_CAPACITY {
            mesh[0].send(1, handoff(n)).unwrap();
        }
        assert!(mesh[0].send(1, handoff(0)).is_err());
        assert!(mesh[0].send(0, handoff(0)).is_err());
    }
}
