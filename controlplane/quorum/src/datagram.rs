//! Datagrams between voters: one Raft message each, with a proof of its sender.
//!
//! Little-endian: magic `HFRV`, version (u16), sender's and receiver's name (length u8 and bytes),
//! the sender's run, the receiver's run as far as the sender knows it (0: not), a number that grows
//! with each datagram of a run, the highest such number that the sender got of the receiver's run
//! (u64 each), the message (may be empty: a greeting), and a 16-byte tag: keyed BLAKE3 over
//! everything before it.
//!
//! Raft itself tolerates loss, repetition and reordering. Naming the receiver's run also keeps out
//! datagrams that were recorded in a former run. A new run of a voter replaces the known one only
//! if it has received what was sent after that one was known. A run that has ended cannot have done
//! so, so a late datagram never brings it back.

use controlplane::NodeName;
use thiserror::Error;

const MAGIC: [u8; 4] = *b"HFRV";
const VERSION: u16 = 1;
/// The same format. Releases without groups refuse it.
const VERSION_WITH_GROUPS: u16 = 2;
const TAG_BYTES: usize = 16;
/// Runs of a voter that have ended and may still have datagrams on the way.
const MAX_STALE_INCARNATIONS: usize = 16;

/// A datagram that is dropped, and counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum DatagramError {
    #[error("register datagram is none, or is cut short")]
    Malformed,
    #[error(
        "register datagram has version {0}, this release speaks up to version {VERSION_WITH_GROUPS}"
    )]
    Version(u16),
    #[error(
        "register datagram has a wrong authentication tag; compare [cluster] name and secret of \
         all voters"
    )]
    Unauthentic,
    #[error("register datagram is from or for another voter than was expected")]
    UnknownNode,
    #[error("register datagram is old, or a repetition")]
    Replayed,
}

/// The key that authenticates voters.
#[derive(Clone)]
pub struct Key([u8; 32]);

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key(hidden)")
    }
}

impl Key {
    /// Derives the key. `secret` may have any length; it is as strong as its entropy.
    #[must_use]
    pub fn derive(cluster: &str, secret: &[u8]) -> Key {
        let mut hasher = blake3::Hasher::new_derive_key("holdfast register datagrams v1");
        hasher.update(&(cluster.len() as u64).to_le_bytes());
        hasher.update(cluster.as_bytes());
        hasher.update(secret);
        Key(*hasher.finalize().as_bytes())
    }
}

/// The datagrams between this voter and another one.
#[derive(Debug)]
pub(crate) struct Channel {
    version: u16,
    key: Key,
    me: NodeName,
    peer: NodeName,
    local_incarnation: u64,
    /// The other's run that our datagrams name, and its highest number.
    addressed: u64,
    echo: u64,
    /// The other's run that is known to know ours, and our number when it became that.
    peer_incarnation: u64,
    accepted_at: u64,
    stale: Vec<u64>,
    sent: u64,
    received: u64,
}

impl Channel {
    /// `run`: of this process, random and never zero.
    pub fn new(key: Key, me: NodeName, peer: NodeName, incarnation: u64) -> Channel {
        Channel {
            version: VERSION,
            key,
            me,
            peer,
            local_incarnation: incarnation,
            addressed: 0,
            echo: 0,
            peer_incarnation: 0,
            accepted_at: 0,
            stale: Vec::new(),
            sent: 0,
            received: 0,
        }
    }

    pub fn peer(&self) -> NodeName {
        self.peer
    }

    /// From now on only a voter that knows of groups can read what this one sends.
    pub fn require_groups(&mut self) {
        self.version = VERSION_WITH_GROUPS;
    }

    /// False as long as the other voter may be too old to read this one.
    pub fn is_compatible(&self) -> bool {
        self.version == VERSION || self.peer_incarnation != 0
    }

    pub fn seal(&mut self, message: &[u8]) -> Vec<u8> {
        self.sent += 1;
        let mut out = Vec::with_capacity(message.len() + 128);
        out.extend(MAGIC);
        out.extend(self.version.to_le_bytes());
        for name in [self.me, self.peer] {
            out.push(name.as_str().len() as u8);
            out.extend(name.as_str().as_bytes());
        }
        for number in [self.local_incarnation, self.addressed, self.sent, self.echo] {
            out.extend(number.to_le_bytes());
        }
        out.extend(message);
        let tag = blake3::keyed_hash(&self.key.0, &out);
        out.extend(&tag.as_bytes()[..TAG_BYTES]);
        out
    }

    /// The message in a datagram. It is empty for a greeting, and if the sender does not name this run: such a datagram
    /// may be a replay.
    ///
    /// # Errors
    /// It is not from the other voter to this one, or not fresh.
    pub fn open<'a>(&mut self, datagram: &'a [u8]) -> Result<&'a [u8], DatagramError> {
        use DatagramError::{Malformed, Replayed, Unauthentic, UnknownNode};
        if datagram.get(..4) != Some(&MAGIC) {
            return Err(Malformed);
        }
        let version = datagram.get(4..6).ok_or(Malformed)?;
        let version = u16::from_le_bytes([version[0], version[1]]);
        if version != VERSION && version != VERSION_WITH_GROUPS {
            return Err(DatagramError::Version(version));
        }
        let signed = datagram.len().checked_sub(TAG_BYTES).ok_or(Malformed)?;
        let (content, tag) = datagram.split_at_checked(signed).ok_or(Malformed)?;
        let expected = blake3::keyed_hash(&self.key.0, content);
        let mut actual = *expected.as_bytes();
        actual[..TAG_BYTES].copy_from_slice(tag);
        // Hashes compare in constant time.
        if expected != blake3::Hash::from_bytes(actual) {
            return Err(Unauthentic);
        }
        let mut rest = content.get(6..).ok_or(Malformed)?;
        for name in [self.peer, self.me] {
            let (length, after) = rest.split_first().ok_or(Malformed)?;
            let (actual, after) = after.split_at_checked((*length).into()).ok_or(Malformed)?;
            if actual != name.as_str().as_bytes() {
                return Err(UnknownNode);
            }
            rest = after;
        }
        let mut number = || -> Option<u64> {
            let (number, after) = rest.split_first_chunk()?;
            rest = after;
            Some(u64::from_le_bytes(*number))
        };
        let incarnation = number().filter(|incarnation| *incarnation != 0).ok_or(Malformed)?;
        let (to, sequence) = number().zip(number()).ok_or(Malformed)?;
        let echo = number().ok_or(Malformed)?;
        if self.stale.contains(&incarnation) {
            return Err(Replayed);
        }
        let knows_us = to == self.local_incarnation;
        let succeeds = self.peer_incarnation == 0 || knows_us && echo > self.accepted_at;
        if incarnation != self.peer_incarnation && !succeeds {
            return Ok(&[]);
        }
        self.update_echo(incarnation, sequence);
        if !knows_us {
            return Ok(&[]);
        }
        if incarnation != self.peer_incarnation {
            self.accept_incarnation(incarnation);
        }
        if sequence <= self.received {
            return Err(Replayed);
        }
        self.received = sequence;
        Ok(rest)
    }

    fn update_echo(&mut self, incarnation: u64, sequence: u64) {
        if incarnation != self.addressed {
            (self.addressed, self.echo) = (incarnation, 0);
        }
        self.echo = self.echo.max(sequence);
    }

    fn accept_incarnation(&mut self, incarnation: u64) {
        if self.peer_incarnation != 0 {
            if self.stale.len() == MAX_STALE_INCARNATIONS {
                self.stale.remove(0);
            }
            self.stale.push(self.peer_incarnation);
        }
        self.peer_incarnation = incarnation;
        self.accepted_at = self.sent;
        self.received = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn channels() -> (Channel, Channel) {
        let name = |name| NodeName::new(name).unwrap();
        let key = Key::derive("lab", b"secret");
        let left = Channel::new(key.clone(), name("a"), name("w"), 11);
        (left, Channel::new(key, name("w"), name("a"), 22))
    }

    /// Two channels that know each other's runs.
    fn connected() -> (Channel, Channel) {
        let (mut left, mut right) = channels();
        for _ in 0..2 {
            assert_eq!(right.open(&left.seal(b"")), Ok(&[][..]));
            assert_eq!(left.open(&right.seal(b"")), Ok(&[][..]));
        }
        (left, right)
    }

    #[test]
    fn messages_are_ignored_until_incarnations_are_known() {
        let (mut left, mut right) = channels();
        assert_eq!(right.open(&left.seal(b"one")), Ok(&[][..]));
        assert_eq!(left.open(&right.seal(b"two")), Ok(&b"two"[..]));
        assert_eq!(right.open(&left.seal(b"three")), Ok(&b"three"[..]));
    }

    #[test]
    fn voter_with_groups_requires_version_2_peers() {
        let (mut left, mut right) = channels();
        assert_eq!(left.seal(b"")[4], 1);
        left.require_groups();
        left.open(&right.seal(b"")).unwrap();
        assert!(!left.is_compatible());
        let hello = left.seal(b"");
        assert_eq!(hello[4], 2);
        right.open(&hello).unwrap();
        left.open(&right.seal(b"")).unwrap();
        assert!(left.is_compatible());
    }

    #[test]
    fn corrupt_duplicate_and_forged_datagrams_are_dropped() {
        let (mut left, mut right) = connected();
        let datagram = left.seal(b"vote");
        for offset in 0..datagram.len() {
            let mut corrupt = datagram.clone();
            corrupt[offset] ^= 1;
            assert!(right.open(&corrupt).is_err());
            assert!(right.open(&datagram[..offset]).is_err());
        }
        assert_eq!(right.open(&datagram), Ok(&b"vote"[..]));
        assert_eq!(right.open(&datagram), Err(DatagramError::Replayed));
        assert_eq!(left.open(&datagram), Err(DatagramError::UnknownNode));
        let wrong_key = Key::derive("lab", b"other");
        let name = |name| NodeName::new(name).unwrap();
        let mut forger = Channel::new(wrong_key, name("a"), name("w"), 11);
        assert_eq!(right.open(&forger.seal(b"vote")), Err(DatagramError::Unauthentic));
    }

    /// The left voter's next run makes itself known to the right one.
    fn restart(incarnation: u64, right: &mut Channel) -> Channel {
        let mut next = Channel { local_incarnation: incarnation, ..channels().0 };
        assert_eq!(right.open(&next.seal(b"early")), Ok(&[][..]));
        assert_eq!(next.open(&right.seal(b"")), Ok(&[][..]));
        assert_eq!(right.open(&next.seal(b"vote")), Ok(&b"vote"[..]));
        assert_eq!(next.open(&right.seal(b"hello")), Ok(&b"hello"[..]));
        next
    }

    #[test]
    fn datagram_from_ended_incarnation_is_rejected() {
        let (mut left, mut right) = connected();
        let late = left.seal(b"late");
        restart(33, &mut right);
        assert_eq!(right.open(&late), Err(DatagramError::Replayed));
    }

    #[test]
    fn late_datagram_cannot_displace_a_newer_incarnation() {
        let (_, mut right) = connected();
        let mut unknown = Channel { local_incarnation: 33, ..channels().0 };
        assert_eq!(unknown.open(&right.seal(b"")), Ok(&[][..]));
        let late = unknown.seal(b"late");
        let mut current = restart(44, &mut right);
        assert_eq!(right.open(&late), Ok(&[][..]));
        assert_eq!(right.open(&current.seal(b"vote")), Ok(&b"vote"[..]));
    }
}
