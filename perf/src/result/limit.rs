//! Finds what limited the rate of a run, from how busy and how late the generator and the nodes were.

use serde::{Deserialize, Serialize};

use super::RunResult;

/// A part that is busy for this fraction of the time is saturated.
const SATURATED: f64 = 0.85;
/// A single delay of this fraction of a run explains a missed rate.
const STALLED: f64 = 0.1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Limit {
    Generator,
    Primary,
    Backup,
    /// No part was saturated, but the cores of the generator's machine were.
    SharedCores,
    /// Something that was not measured, such as a backend, the network or a node without `--node`.
    Other,
}

/// The load of one part of the setup.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Strain {
    /// The fraction of the time in which its busiest thread was working.
    pub busy: f64,
    /// Its longest delay.
    pub late_ns: u64,
}

impl Limit {
    /// The parts whose load is measured.
    pub const PARTS: [Limit; 3] = [Limit::Generator, Limit::Primary, Limit::Backup];

    pub fn name(self) -> &'static str {
        match self {
            Limit::Generator => "generator",
            Limit::Primary => "primary",
            Limit::Backup => "backup",
            Limit::SharedCores => "shared cores",
            Limit::Other => "other",
        }
    }
}

impl RunResult {
    /// Returns the load of one of [`Limit::PARTS`], if it was measured.
    pub fn strain(&self, part: Limit) -> Option<Strain> {
        let (busy_ns, late_ns) = if part == Limit::Generator {
            self.generator.map(|generator| (generator.busy_ns, generator.late_ns))?
        } else {
            let nodes = || self.nodes.iter().filter(|node| node.role == part.name());
            let stalls = nodes().filter_map(|node| node.histograms.get("stall_ns"));
            let busy_ns = nodes().flat_map(|node| &node.busy_ns).max()?;
            (*busy_ns, stalls.map(|stalls| stalls.max).max().unwrap_or(0))
        };
        Some(Strain { busy: self.fraction(busy_ns).min(1.0), late_ns })
    }

    /// Returns what limited this run, given that its rate could not be higher.
    pub fn find_limit(&self) -> Limit {
        let parts = Limit::PARTS.into_iter().filter_map(|part| Some((part, self.strain(part)?)));
        let parts: Vec<_> = parts.collect();
        let latest = parts.iter().max_by_key(|(_, strain)| strain.late_ns);
        let busiest = parts.iter().max_by(|a, b| a.1.busy.total_cmp(&b.1.busy));
        let machine_busy = self.generator.and_then(|generator| generator.machine_busy);

        if let Some((part, _)) = latest.filter(|(_, it)| self.fraction(it.late_ns) >= STALLED) {
            *part
        } else if let Some((part, _)) = busiest.filter(|(_, strain)| strain.busy >= SATURATED) {
            *part
        } else if machine_busy.is_some_and(|busy| busy >= SATURATED) {
            Limit::SharedCores
        } else {
            Limit::Other
        }
    }

    fn fraction(&self, ns: u64) -> f64 {
        ns as f64 / 1e3 / self.duration_us.max(1) as f64
    }
}

#[cfg(test)]
mod tests {
    use hdrhistogram::Histogram;

    use super::*;
    use crate::report::fixtures;
    use crate::result::{GeneratorLoad, LatencySummary, NodeResult};

    const MS: u64 = 1_000_000;

    /// Returns the limit of a run of 1 s, given how busy and how late each part was, in milliseconds.
    fn limit(busy_ms: [u64; 3], late_ms: [u64; 3], machine_busy: f64) -> Limit {
        let node = |role: &str, index: usize| {
            let mut stalls = Histogram::new(3).unwrap();
            stalls.record(late_ms[index] * MS).unwrap();
            let stalls = ("stall_ns".to_owned(), LatencySummary::of(&stalls).unwrap().unwrap());
            let busy_ns = vec![0, busy_ms[index] * MS];
            NodeResult {
                role: role.into(),
                busy_ns,
                histograms: [stalls].into(),
                ..NodeResult::default()
            }
        };

        let mut run = fixtures::run("", 5);
        run.nodes = vec![node("backup", 2), node("primary", 1)];
        run.generator = Some(GeneratorLoad {
            threads: 1,
            busy_ns: busy_ms[0] * MS,
            late_ns: late_ms[0] * MS,
            machine_busy: Some(machine_busy),
        });
        run.find_limit()
    }

    #[test]
    fn saturated_part_is_the_limit() {
        assert_eq!(limit([990, 300, 100], [1, 1, 1], 1.0), Limit::Generator);
        assert_eq!(limit([900, 970, 100], [1, 1, 1], 1.0), Limit::Primary);
        assert_eq!(limit([100, 300, 950], [1, 1, 1], 0.1), Limit::Backup);
    }

    #[test]
    fn long_stall_outranks_the_load() {
        assert_eq!(limit([900, 300, 100], [1, 1, 400], 1.0), Limit::Backup);
    }

    #[test]
    fn idle_parts_are_not_blamed() {
        assert_eq!(limit([600, 700, 100], [1, 1, 1], 0.97), Limit::SharedCores);
        assert_eq!(limit([600, 700, 100], [1, 1, 1], 0.2), Limit::Other);
    }
}
