//! Authenticated datagrams between voters, each carrying an announcement, a Raft message or both.
//!
//! The format is little-endian: the magic `HFRV`, the version (u16), the sender's and receiver's names (each with a u8
//! length), four u64 values, the message, and a 16-byte keyed BLAKE3 tag over all preceding bytes.
//! The u64 values are the sender's incarnation, the receiver's incarnation (0 if unknown), a sequence number that
//! increases with each datagram of an incarnation, and the highest sequence number that the sender has received from
//! the receiver's incarnation.
//!
//! Raft itself tolerates loss, duplication and reordering. Including the receiver's incarnation also prevents replay
//! attacks with datagrams recorded during an earlier incarnation. A new incarnation of a voter replaces the known one
//! only if it echoes a datagram that was sent after the known one was accepted. An ended incarnation cannot do that, so
//! a delayed datagram never makes it current again.

use controlplane::NodeName;
use thiserror::Error;

const MAGIC: [u8; 4] = *b"HFRV";
const VERSION: u16 = 2;
/// Version 1 has the same format. 0.7.0 sends it unless the cluster has groups.
const OLDEST_VERSION: u16 = 1;
const TAG_BYTES: usize = 16;
/// Number of ended incarnations to remember for each voter, since their datagrams may still be in flight.
const MAX_STALE_INCARNATIONS: usize = 16;
/// The number of unanswered datagrams after which a replaced incarnation may return.
const RETURN_AFTER: u64 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum DatagramError {
    #[error("invalid register datagram: malformed or truncated")]
    Malformed,
    #[error(
        "unsupported register datagram version {0}: this release supports up to version {VERSION}"
    )]
    Version(u16),
    #[error(
        "invalid authentication tag in register datagram; check that [cluster] name and secret match on all voters"
    )]
    Unauthentic,
    #[error("register datagram has an unexpected sender or receiver")]
    UnknownNode,
    #[error("register datagram is stale or a duplicate")]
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
    /// Derives the key. `secret` may have any length, and the key is only as strong as the secret's entropy.
    #[must_use]
    pub fn derive(cluster: &str, secret: &[u8]) -> Key {
        let mut hasher = blake3::Hasher::new_derive_key("holdfast register datagrams v1");
        hasher.update(&(cluster.len() as u64).to_le_bytes());
        hasher.update(cluster.as_bytes());
        hasher.update(secret);
        Key(*hasher.finalize().as_bytes())
    }
}

/// The authenticated channel between this voter and one peer.
#[derive(Debug)]
pub(crate) struct Channel {
    key: Key,
    me: NodeName,
    peer: NodeName,
    local_incarnation: u64,
    /// The peer incarnation that outgoing datagrams address. `echo` is the highest sequence number received from it.
    addressed: u64,
    echo: u64,
    /// The peer incarnation that has proven that it knows ours. `accepted_at` is the value of `sent` at that time.
    peer_incarnation: u64,
    accepted_at: u64,
    stale: Vec<u64>,
    sent: u64,
    received: u64,
    /// The value of `sent` when the last message was accepted.
    last_received_at: u64,
}

/// The contents of an authentic datagram, which may still be a replay.
struct Envelope<'a> {
    incarnation: u64,
    /// The receiver's incarnation, or 0 if the sender does not know it.
    to: u64,
    sequence: u64,
    /// The highest sequence number that the sender has received from that incarnation.
    echo: u64,
    message: &'a [u8],
}

impl Channel {
    /// Creates a channel. `incarnation` identifies this process and must be random and nonzero.
    pub fn new(key: Key, me: NodeName, peer: NodeName, incarnation: u64) -> Channel {
        Channel {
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
            last_received_at: 0,
        }
    }

    pub fn peer(&self) -> NodeName {
        self.peer
    }

    pub fn seal(&mut self, message: &[u8]) -> Vec<u8> {
        self.sent += 1;
        let mut out = Vec::with_capacity(message.len() + 128);
        out.extend(MAGIC);
        out.extend(VERSION.to_le_bytes());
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

    /// Verifies a datagram and returns its message, unless it is not addressed to this incarnation, since it could
    /// then be a replay attack.
    ///
    /// # Errors
    /// Returns an error if the datagram is malformed, stale, or not an authentic one from the peer to this voter.
    pub fn open<'a>(&mut self, datagram: &'a [u8]) -> Result<Option<&'a [u8]>, DatagramError> {
        let content = self.authenticate(datagram)?;
        let Envelope { incarnation, to, sequence, echo, message } = self.parse(content)?;
        let knows_us = to == self.local_incarnation;

        if self.stale.contains(&incarnation) {
            // A replaced incarnation may return only if it is still running, and the clone that
            // replaced it has disappeared.
            let may_return = knows_us && echo > self.last_received_at + RETURN_AFTER;
            if !may_return {
                return Err(DatagramError::Replayed);
            }
            self.stale.retain(|stale| *stale != incarnation);
        }

        // An ended incarnation cannot echo a datagram that was sent after its successor was known.
        let is_current = incarnation == self.peer_incarnation;
        let may_replace = self.peer_incarnation == 0 || (knows_us && echo > self.accepted_at);
        if !is_current && !may_replace {
            return Ok(None);
        }

        // The sender is addressed even if it does not know this incarnation yet. Otherwise, two
        // new voters would wait for each other.
        self.update_echo(incarnation, sequence);
        if !knows_us {
            return Ok(None);
        }
        if !is_current {
            self.accept_incarnation(incarnation);
        }

        if sequence <= self.received {
            return Err(DatagramError::Replayed);
        }
        self.received = sequence;
        self.last_received_at = self.sent;
        Ok(Some(message))
    }

    /// Verifies the magic, the version and the tag. Returns the bytes between the last two.
    fn authenticate<'a>(&self, datagram: &'a [u8]) -> Result<&'a [u8], DatagramError> {
        use DatagramError::{Malformed, Unauthentic};

        if datagram.get(..4) != Some(&MAGIC) {
            return Err(Malformed);
        }
        let version = datagram.get(4..6).ok_or(Malformed)?;
        let version = u16::from_le_bytes([version[0], version[1]]);
        if !(OLDEST_VERSION..=VERSION).contains(&version) {
            return Err(DatagramError::Version(version));
        }

        let signed = datagram.len().checked_sub(TAG_BYTES).ok_or(Malformed)?;
        let (content, tag) = datagram.split_at_checked(signed).ok_or(Malformed)?;
        let expected = blake3::keyed_hash(&self.key.0, content);
        let mut actual = *expected.as_bytes();
        actual[..TAG_BYTES].copy_from_slice(tag);
        // `blake3::Hash` compares in constant time.
        if expected != blake3::Hash::from_bytes(actual) {
            return Err(Unauthentic);
        }

        content.get(6..).ok_or(Malformed)
    }

    /// Parses the result of [`Self::authenticate`], which must be from the peer to this voter.
    fn parse<'a>(&self, mut rest: &'a [u8]) -> Result<Envelope<'a>, DatagramError> {
        use DatagramError::{Malformed, UnknownNode};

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
        let to = number().ok_or(Malformed)?;
        let sequence = number().ok_or(Malformed)?;
        let echo = number().ok_or(Malformed)?;
        Ok(Envelope { incarnation, to, sequence, echo, message: rest })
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

    /// Returns two channels that know each other's incarnations.
    fn connected() -> (Channel, Channel) {
        let (mut left, mut right) = channels();
        for _ in 0..2 {
            right.open(&left.seal(b"")).unwrap();
            left.open(&right.seal(b"")).unwrap();
        }
        (left, right)
    }

    #[test]
    fn original_returns_only_after_its_clone_has_fallen_silent() {
        let (mut original, mut right) = connected();
        let mut clone = Channel::new(original.key.clone(), original.me, original.peer, 33);
        let mut round = |clone: Option<&mut Channel>| {
            let datagram = right.seal(b"");
            if let Some(clone) = clone {
                clone.open(&datagram).unwrap();
                right.open(&clone.seal(b"")).unwrap();
            }
            original.open(&datagram).unwrap();
            right.open(&original.seal(b"")).is_ok()
        };
        let with_clone = Vec::from_iter((0..50).map(|_| round(Some(&mut clone))));
        assert!(!with_clone[3..].contains(&true));
        assert_eq!((0..50).position(|_| round(None)), Some(RETURN_AFTER as usize));
    }

    #[test]
    fn messages_are_ignored_until_incarnations_are_known() {
        let (mut left, mut right) = channels();
        assert_eq!(right.open(&left.seal(b"one")), Ok(None));
        assert_eq!(left.open(&right.seal(b"two")), Ok(Some(&b"two"[..])));
        assert_eq!(right.open(&left.seal(b"three")), Ok(Some(&b"three"[..])));
    }

    #[test]
    fn version_2_is_sent_and_version_1_is_also_accepted() {
        let (mut left, mut right) = connected();
        assert_eq!(left.seal(b"")[4], 2);

        for (version, expected) in [
            (0, Err(DatagramError::Version(0))),
            (1, Ok(Some(&b"vote"[..]))),
            (3, Err(DatagramError::Version(3))),
        ] {
            let mut datagram = left.seal(b"vote");
            datagram[4] = version;
            let (content, tag) = datagram.split_last_chunk_mut::<TAG_BYTES>().unwrap();
            tag.copy_from_slice(&blake3::keyed_hash(&left.key.0, content).as_bytes()[..TAG_BYTES]);
            assert_eq!(right.open(&datagram), expected);
        }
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
        assert_eq!(right.open(&datagram), Ok(Some(&b"vote"[..])));
        assert_eq!(right.open(&datagram), Err(DatagramError::Replayed));
        assert_eq!(left.open(&datagram), Err(DatagramError::UnknownNode));
        let wrong_key = Key::derive("lab", b"other");
        let name = |name| NodeName::new(name).unwrap();
        let mut forger = Channel::new(wrong_key, name("a"), name("w"), 11);
        assert_eq!(right.open(&forger.seal(b"vote")), Err(DatagramError::Unauthentic));
    }

    /// Restarts the left voter and establishes its new incarnation with the right voter.
    fn restart(incarnation: u64, right: &mut Channel) -> Channel {
        let mut next = Channel { local_incarnation: incarnation, ..channels().0 };
        assert_eq!(right.open(&next.seal(b"early")), Ok(None));
        assert_eq!(next.open(&right.seal(b"")), Ok(None));
        assert_eq!(right.open(&next.seal(b"vote")), Ok(Some(&b"vote"[..])));
        assert_eq!(next.open(&right.seal(b"hello")), Ok(Some(&b"hello"[..])));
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
        assert_eq!(unknown.open(&right.seal(b"")), Ok(None));
        let late = unknown.seal(b"late");
        let mut current = restart(44, &mut right);
        assert_eq!(right.open(&late), Ok(None));
        assert_eq!(right.open(&current.seal(b"vote")), Ok(Some(&b"vote"[..])));
    }
}
