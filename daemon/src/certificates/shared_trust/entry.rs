//! One version of a service's client CAs and revocation lists, and which of two versions is the newer one.

use std::collections::BTreeMap;

use base64::{DecodeError, Engine, prelude::BASE64_STANDARD};
use handshake::{ClientTrust, TrustDer};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The time of the edit, in µs since 1970.
    pub at_us: u64,
    pub digest: String,
    /// When each CA issued its newest list, in seconds since 1970.
    #[serde(default)]
    issued: BTreeMap<String, u64>,
    /// DER in Base64.
    authorities: Vec<String>,
    crls: Vec<String>,
}

pub fn digest_of(trust: &ClientTrust) -> String {
    blake3::Hash::from(trust.contents_digest()).to_string()
}

impl Entry {
    pub fn new(trust: &ClientTrust, at_us: u64, now_us: u64) -> Entry {
        // A list with a date in the future is a mistake, which must not outrank its correction.
        let mut issued = BTreeMap::new();
        for (name, unix) in trust.lists_issued().filter(|(_, unix)| *unix <= now_us / 1_000_000) {
            let newest: &mut u64 = issued.entry(name.to_owned()).or_default();
            *newest = unix.max(*newest);
        }

        let encode = |all: &[Vec<u8>]| all.iter().map(|der| BASE64_STANDARD.encode(der)).collect();
        let (authorities, crls) = (encode(&trust.der().authorities), encode(&trust.der().crls));
        Entry { at_us, digest: digest_of(trust), issued, authorities, crls }
    }

    /// Returns whether this entry replaces `other`. The later edit wins, unless it would bring back an earlier list.
    pub fn outranks(&self, other: &Entry) -> bool {
        (other.has_older_list_than(self), self.at_us, &self.digest, &self.issued)
            > (self.has_older_list_than(other), other.at_us, &other.digest, &other.issued)
    }

    fn has_older_list_than(&self, other: &Entry) -> bool {
        self.issued.iter().any(|(name, unix)| other.issued.get(name) > Some(unix))
    }

    pub fn der(&self) -> Result<TrustDer, DecodeError> {
        let decode = |all: &[String]| {
            all.iter().map(|text| BASE64_STANDARD.decode(text)).collect::<Result<_, _>>()
        };
        Ok(TrustDer { authorities: decode(&self.authorities)?, crls: decode(&self.crls)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(at_us: u64, lists: &[(&str, u64)]) -> Entry {
        let issued = lists.iter().map(|(name, unix)| (name.to_string(), *unix)).collect();
        Entry { at_us, issued, ..Entry::default() }
    }

    #[test]
    fn later_edit_wins_unless_it_has_an_earlier_list_of_the_same_ca() {
        for (winner, loser) in [
            (entry(2, &[("a", 5)]), entry(1, &[("a", 5)])),
            (entry(1, &[("a", 6)]), entry(2, &[("a", 5)])),
            (entry(1, &[("a", 6)]), entry(2, &[("a", 5), ("b", 9)])),
            (entry(2, &[("b", 5)]), entry(1, &[("a", 6)])),
            (entry(2, &[]), entry(1, &[("a", 6)])),
        ] {
            assert!(winner.outranks(&loser) && !loser.outranks(&winner), "{winner:?} {loser:?}");
        }
    }
}
