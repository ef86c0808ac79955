//! Counts TCP state transitions. States are sampled between iterations of the poll loop, so all changes within one
//! iteration count as a single transition.

use std::collections::BTreeMap;

use engine::tcp::State;

use crate::coverage::Coverage;

/// The transitions that a service can make (RFC 9293 section 3.3.2, figure 5).
pub const SERVICE_TRANSITIONS: [&str; 12] = [
    "LISTEN -> SYN-RECEIVED",
    "SYN-RECEIVED -> ESTABLISHED",
    "ESTABLISHED -> FIN-WAIT-1",
    "ESTABLISHED -> CLOSE-WAIT",
    "FIN-WAIT-1 -> FIN-WAIT-2",
    "FIN-WAIT-1 -> CLOSING",
    "FIN-WAIT-1 -> TIME-WAIT",
    "FIN-WAIT-2 -> TIME-WAIT",
    "CLOSING -> TIME-WAIT",
    "CLOSE-WAIT -> LAST-ACK",
    "LAST-ACK -> CLOSED",
    "TIME-WAIT -> CLOSED",
];

/// The connection states of one node or client at the last sample.
#[derive(Clone, Debug)]
pub struct States<K> {
    known: BTreeMap<K, State>,
    /// The previous input, kept for a fast comparison because it rarely changes.
    listed: Vec<(K, State)>,
}

impl<K> Default for States<K> {
    fn default() -> States<K> {
        States { known: BTreeMap::new(), listed: Vec::new() }
    }
}

impl<K: Copy + Ord> States<K> {
    /// Counts the transitions since the last sample. New connections start in the state `origin`.
    pub fn sample(
        &mut self,
        kind: &'static str,
        origin: &str,
        now: impl Iterator<Item = (K, State)>,
        coverage: &Coverage,
    ) {
        let listed: Vec<_> = now.collect();
        if listed == self.listed {
            return;
        }
        self.listed = listed;
        let now: BTreeMap<K, State> = self.listed.iter().copied().collect();
        let count = |from: &str, to: State| {
            if from != to.name() {
                coverage.count(kind, &format!("{from} -> {}", to.name()));
            }
        };
        for (key, state) in &now {
            count(self.known.get(key).map_or(origin, |before| before.name()), *state);
        }
        for (_, before) in self.known.iter().filter(|(key, _)| !now.contains_key(*key)) {
            count(before.name(), State::Closed);
        }
        self.known = now;
    }

    /// Clears the states after the node has lost or given up its connections.
    pub fn clear(&mut self) {
        self.known.clear();
        self.listed.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_each_transition_once_including_close() {
        let (mut states, coverage) = (States::default(), Coverage::default());
        let samples: [&[(u8, State)]; 4] = [
            &[(1, State::SynReceived), (2, State::Established)],
            &[(1, State::Established), (2, State::Established)],
            &[(1, State::Established), (2, State::TimeWait)],
            &[(1, State::Closed)],
        ];
        for sample in samples {
            states.sample("server", "LISTEN", sample.iter().copied(), &coverage);
        }
        states.clear();
        states.sample("server", "LISTEN", [].into_iter(), &coverage);
        let expected = [
            ("LISTEN -> SYN-RECEIVED", 1),
            ("LISTEN -> ESTABLISHED", 1),
            ("SYN-RECEIVED -> ESTABLISHED", 1),
            ("ESTABLISHED -> TIME-WAIT", 1),
            ("ESTABLISHED -> CLOSED", 1),
            ("TIME-WAIT -> CLOSED", 1),
            ("CLOSED -> CLOSED", 0),
        ];
        for (name, times) in expected {
            assert_eq!(coverage.get("server", name), times, "{name}");
        }
    }
}
