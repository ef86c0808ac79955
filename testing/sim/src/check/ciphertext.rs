//! Checks that each sequence number of a TLS connection only ever carries one byte value, whichever node sends it. A
//! second value would mean that a nonce has been used with two plaintexts. Unlike the other checks, this one still
//! applies after a fault for which the loss of connections is allowed.

use std::collections::BTreeMap;

use super::Key;
use super::segment::{Segment, flags};

#[derive(Debug, Default)]
pub struct Ciphertext {
    /// The sequence number of the first byte, and the values so far, by connection.
    streams: BTreeMap<Key, (u32, Vec<Option<u8>>)>,
}

impl Ciphertext {
    /// Checks a segment that a node sends from a service with TLS.
    ///
    /// # Errors
    /// Fails if a byte differs from an earlier transmission.
    pub fn check(&mut self, segment: &Segment) -> Result<(), String> {
        let key = (segment.destination.0, segment.destination.1, segment.source.1);
        if segment.has(flags::SYN)
            && self.streams.get(&key).is_some_and(|it| it.0 != segment.seq.wrapping_add(1))
        {
            self.streams.remove(&key);
        }
        if segment.payload.is_empty() {
            return Ok(());
        }
        let (first, values) = self.streams.entry(key).or_insert((segment.seq, Vec::new()));
        let distance = segment.seq.wrapping_sub(*first).cast_signed();
        if distance < 0 {
            // The first segments were lost when their node failed, so the stream begins with a retransmission.
            values.splice(0..0, std::iter::repeat_n(None, distance.unsigned_abs() as usize));
            *first = segment.seq;
        }
        let start = distance.max(0) as usize;
        values.resize(values.len().max(start + segment.payload.len()), None);
        let mut pairs = values[start..].iter_mut().zip(&segment.payload);
        match pairs.position(|(old, new)| *old.get_or_insert(*new) != *new) {
            Some(at) => Err(format!(
                "TLS byte {} was sent with two values\n  {}",
                start + at,
                segment.describe()
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_second_value_in_any_order() {
        let mut checker = Ciphertext::default();
        let mut send = |seq, payload: &[u8]| {
            checker.check(&Segment { seq, payload: payload.into(), ..Segment::default() })
        };
        assert_eq!(
            [send(1, b"cd"), send(u32::MAX, b"abc"), send(4, b"f"), send(2, b"def")],
            [const { Ok(()) }; 4]
        );
        assert!(
            send(0, b"bcdX")
                .is_err_and(|error| error.contains("TLS byte 4 was sent with two values"))
        );
    }
}
