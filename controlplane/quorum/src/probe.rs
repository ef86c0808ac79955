//! Checks that a running pair can move to a new register, before any node restarts for that.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use thiserror::Error;

use crate::announcement::Announcement;
use crate::datagram::{Channel, DatagramError};
use crate::log::Log;
use crate::state_file::{StateError, StateFile};
use crate::thread::{MAX_DATAGRAM_BYTES, Setup};

const TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Error)]
pub enum ProbeError {
    #[error(transparent)]
    State(#[from] StateError),
    #[error("{} contains the state of an earlier register; delete register.state there", .0.display())]
    UsedHere(PathBuf),
    #[error("cannot listen on {0}: {1}; correct this node's address in register.voters")]
    Listen(SocketAddr, io::Error),
    #[error(
        "the witness at {0} does not respond; start it with the same [register] table, allow its UDP port, and reload"
    )]
    Unreachable(SocketAddr),
    #[error("cannot communicate with the witness at {0}: {1}")]
    Rejected(SocketAddr, DatagramError),
    #[error(
        "the witness at {0} has the state of an earlier register; stop it, delete its register.state, and start it"
    )]
    UsedThere(SocketAddr),
}

/// Blocks until the witness has responded. The probe announces no ID, so it cannot help to create a register.
///
/// # Errors
/// Fails if the witness is unreachable, or if it or this node belongs to an earlier register, whose views could
/// depose the primary.
pub fn probe_witness(setup: &Setup) -> Result<(), ProbeError> {
    match StateFile::open(&setup.directory) {
        Err(StateError::Missing(_)) => {}
        opened => {
            let log = Log::decode(&opened?.1, setup.voters());
            if !log.is_ok_and(|log| log.roster().is_blank()) {
                return Err(ProbeError::UsedHere(setup.directory.clone()));
            }
        }
    }
    let witness = setup.peers.iter().find(|(name, _)| Some(*name) == setup.witness);
    let Some(&(name, address)) = witness else { return Ok(()) };
    let socket = UdpSocket::bind(setup.address)
        .and_then(|socket| socket.set_read_timeout(Some(RETRY_INTERVAL)).map(|()| socket))
        .map_err(|error| ProbeError::Listen(setup.address, error))?;
    let mut channel = Channel::new(setup.key.clone(), setup.me, name, setup.incarnation);
    let (mut buffer, mut error) = (vec![0; MAX_DATAGRAM_BYTES], ProbeError::Unreachable(address));
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        let _lost = socket.send_to(&channel.seal(&[]), address);
        let received = socket.recv_from(&mut buffer).ok().filter(|(_, from)| *from == address);
        let Some((length, _)) = received else { continue };
        match channel.open(&buffer[..length]) {
            Ok(None) => {}
            Ok(Some(message)) => {
                let is_blank = Announcement::split(message).is_some_and(|(witness, _)| {
                    witness.roster.is_blank() && !witness.summary.knows_a_view()
                });
                return is_blank.then_some(()).ok_or(ProbeError::UsedThere(address));
            }
            Err(rejected) => error = ProbeError::Rejected(address, rejected),
        }
    }
    Err(error)
}

#[cfg(test)]
mod tests;
