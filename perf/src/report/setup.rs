//! The settings under which a run was measured, and how those of two runs differ.

use std::collections::{BTreeMap, BTreeSet};

use super::html::format_value;
use crate::result::{NodeResult, RunResult};

type Settings = BTreeMap<String, String>;

#[derive(Debug, PartialEq, Eq)]
pub struct Setup {
    load: Settings,
    /// What the status of every release shows.
    nodes: Settings,
    /// The nodes' configuration.
    configuration: Settings,
}

impl Setup {
    /// For a sweep, `run` is its first run.
    pub fn of(run: &RunResult) -> Setup {
        let mut load = Settings::from([("load.transport".to_owned(), run.backend.clone())]);
        load.extend(
            run.generator.map(|generator| ("load.threads".into(), generator.threads.to_string())),
        );
        for (name, value) in run.parameters.as_object().into_iter().flatten() {
            if !value.is_null() {
                load.insert(format!("load.{name}"), format_value(Some(value)));
            }
        }

        let nodes = merge(&run.nodes, status_facts);
        Setup { load, nodes, configuration: merge(&run.nodes, |node| node.settings.clone()) }
    }

    pub fn has_configuration(&self) -> bool {
        !self.configuration.is_empty()
    }

    /// Returns the name and both values of each setting that differs. What only one side has recorded is left out.
    pub fn differences(&self, other: &Setup) -> Vec<Vec<String>> {
        let parts = [
            (&self.load, &other.load),
            (&self.nodes, &other.nodes),
            (&self.configuration, &other.configuration),
        ];

        let mut rows = BTreeSet::new();
        for (ours, theirs) in parts.into_iter().filter(|(a, b)| !a.is_empty() && !b.is_empty()) {
            for name in ours.keys().chain(theirs.keys()) {
                let values = [ours, theirs].map(|side| side.get(name).map_or("-", String::as_str));
                if values[0] != values[1] {
                    rows.insert(vec![name.clone(), values[0].to_owned(), values[1].to_owned()]);
                }
            }
        }
        rows.into_iter().collect()
    }
}

fn status_facts(node: &NodeResult) -> Settings {
    let facts = [
        ("node.version", node.version.clone()),
        ("node.build", node.build.clone()),
        ("node.driver", node.driver.clone()),
        ("cluster.detection_timeout_ms", node.detection_timeout_ms.map(|ms| ms.to_string())),
    ];
    facts.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
}

/// Combines the settings of all nodes. A value on which they disagree is listed for each node.
fn merge(nodes: &[NodeResult], settings_of: impl Fn(&NodeResult) -> Settings) -> Settings {
    // The roles and the order of the --node options must not matter.
    let by_node = BTreeMap::from_iter(nodes.iter().map(|node| (&node.name, settings_of(node))));
    let mut values = BTreeMap::<&String, Vec<(&String, &String)>>::new();
    for (node, settings) in &by_node {
        for (name, value) in settings {
            values.entry(name).or_default().push((node, value));
        }
    }

    let combine = |values: Vec<(&String, &String)>| {
        if values.len() == by_node.len() && values.iter().all(|(_, value)| *value == values[0].1) {
            return values[0].1.clone();
        }
        Vec::from_iter(values.iter().map(|(node, value)| format!("{node}: {value}"))).join(", ")
    };
    values.into_iter().map(|(name, values)| (name.clone(), combine(values))).collect()
}
