//! Counts how often each fault, state and transition occurred. Anything that never occurs is untested, even if all
//! worlds pass.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;

/// Occurrence counts by kind and name. Counting takes `&self`, so that a checker needs no write access to its world.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage(RefCell<BTreeMap<&'static str, BTreeMap<String, u64>>>);

impl Coverage {
    /// Records one occurrence of `name`.
    pub fn count(&self, kind: &'static str, name: &str) {
        self.add(kind, name, 1);
    }

    /// Adds `times` to the count of `name`.
    pub fn add(&self, kind: &'static str, name: &str, times: u64) {
        if times == 0 {
            return;
        }
        let mut kinds = self.0.borrow_mut();
        let names = kinds.entry(kind).or_default();
        // Look up the name first, to avoid copying it if it is already present.
        match names.get_mut(name) {
            Some(count) => *count += times,
            None => drop(names.insert(name.to_owned(), times)),
        }
    }

    /// Adds another world's counts.
    pub fn merge(&mut self, other: &Coverage) {
        for (kind, names) in other.0.borrow().iter() {
            names.iter().for_each(|(name, times)| self.add(kind, name, *times));
        }
    }

    /// Registers `name` as expected, so that it is listed even if it never occurs.
    pub fn expect(&mut self, kind: &'static str, name: &str) {
        self.0.get_mut().entry(kind).or_default().entry(name.to_owned()).or_default();
    }

    /// Returns the expected entries that never occurred.
    #[must_use]
    pub fn missed(&self) -> Vec<(&'static str, String)> {
        let mut missed = Vec::new();
        for (kind, names) in self.0.borrow().iter() {
            let never = names.iter().filter(|(_, times)| **times == 0);
            missed.extend(never.map(|(name, _)| (*kind, name.clone())));
        }
        missed
    }

    /// Returns how often `name` occurred.
    #[must_use]
    pub fn get(&self, kind: &str, name: &str) -> u64 {
        self.0.borrow().get(kind).and_then(|names| names.get(name)).copied().unwrap_or(0)
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (kind, names) in self.0.borrow().iter() {
            writeln!(f, "{kind}")?;
            let width = names.keys().map(String::len).max().unwrap_or(0);
            for (name, times) in names {
                match times {
                    0 => writeln!(f, "  {name:<width$}         never")?,
                    _ => writeln!(f, "  {name:<width$}  {times:>12}")?,
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_adds_counts() {
        let (mut one, other) = (Coverage::default(), Coverage::default());
        one.count("faults", "crash");
        other.add("faults", "crash", 2);
        other.add("faults", "freeze", 0);
        one.merge(&other);
        assert_eq!((one.get("faults", "crash"), one.get("faults", "freeze")), (3, 0));
        assert!(one.to_string().contains("crash") && !one.to_string().contains("freeze"));
    }

    #[test]
    fn reports_expected_entries_that_never_occurred() {
        let mut coverage = Coverage::default();
        coverage.expect("faults", "crash");
        assert_eq!(coverage.to_string(), "faults\n  crash         never\n");
        assert_eq!(coverage.missed(), [("faults", "crash".to_owned())]);
        coverage.count("faults", "crash");
        assert!(coverage.missed().is_empty());
        coverage.expect("faults", "crash");
        assert_eq!(coverage.to_string(), "faults\n  crash             1\n");
    }
}
