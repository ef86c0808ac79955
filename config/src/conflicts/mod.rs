//! The features that exclude each other. One [table](CONFLICTS) rejects their combinations, and generates the manual's.

pub mod features;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};

use engine::settings::{PoolSettings, ServiceSettings};

use crate::checker::Checker;
use crate::schema::{NodeFile, PoolSection, ServiceSection};
use crate::{Cluster, Node, Register};

pub use table::CONFLICTS;

/// Something that a file can turn on.
#[derive(Debug)]
pub struct Feature {
    /// A noun phrase for messages and the manual.
    pub name: &'static str,
    /// The setting that turns it on, in Markdown.
    pub setting: &'static str,
    /// The key at which a conflict is reported. It is relative to the feature's service or pool, if it has one.
    key: &'static str,
    test: Test,
}

/// Tests whether a feature is on, at the level of the file to which it applies.
#[derive(Debug)]
enum Test {
    File(fn(&File<'_>) -> bool),
    Service(fn(&Service<'_>) -> bool),
    Pool(fn(&Pool<'_>) -> bool),
}

/// A feature that cannot be combined with any of some others.
#[derive(Debug)]
pub struct Conflict {
    /// The error is reported at this feature's key. Between a service and a pool, this is the service's feature.
    pub feature: &'static Feature,
    pub excludes: &'static [&'static Feature],
    /// A clause that follows "because".
    pub reason: &'static str,
    pub remedy: &'static str,
}

struct File<'a> {
    cluster: &'a Cluster,
    node: &'a Node,
    register: &'a Register,
    peers: usize,
    /// An invalid service is `None`.
    services: Vec<Option<Service<'a>>>,
    pools: Vec<Pool<'a>>,
}

struct Service<'a> {
    section: &'a ServiceSection,
    settings: &'a ServiceSettings,
}

/// A pool's settings have only one mode, so the section shows whether it asks for several.
struct Pool<'a> {
    section: &'a PoolSection,
    settings: &'a PoolSettings,
    /// The number of groups that use the pool.
    groups: usize,
}

/// The table in which a feature is on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    File,
    Service(usize),
    Pool(usize),
}

/// Reports every conflict in a file.
pub(crate) fn check(
    sections: &NodeFile,
    cluster: &Cluster,
    node: &Node,
    register: &Register,
    check: &mut Checker,
) {
    let file = File::new(sections, cluster, node, register);

    for Conflict { feature, excludes, reason, remedy } in CONFLICTS {
        let scopes = file.scopes_of(feature);
        for other in *excludes {
            let other_scopes = file.scopes_of(other);
            for &scope in &scopes {
                let Some(other_scope) = file.overlap(scope, &other_scopes) else { continue };
                let message = format!(
                    "{} cannot be combined with {} ({}), because {reason}",
                    feature.name,
                    other.name,
                    other.key_in(other_scope)
                );
                check.fail(&feature.key_in(scope), message, *remedy);
            }
        }
    }
}

impl Feature {
    fn key_in(&self, scope: Scope) -> String {
        match scope {
            Scope::File => self.key.into(),
            Scope::Service(index) => format!("cluster.service[{index}].{}", self.key),
            Scope::Pool(index) => format!("cluster.pool[{index}].{}", self.key),
        }
    }
}

impl<'a> File<'a> {
    fn new(
        sections: &'a NodeFile,
        cluster: &'a Cluster,
        node: &'a Node,
        register: &'a Register,
    ) -> File<'a> {
        let valid: HashMap<_, _> =
            cluster.services.iter().map(|service| (&service.name, service)).collect();
        let services =
            sections.cluster.services.iter().map(|section| {
                valid.get(&section.name).map(|settings| Service { section, settings })
            });

        let pools = sections.cluster.pools.iter().zip(cluster.pools_with_vips());
        let pools = pools.map(|(section, (settings, vips))| {
            let groups = cluster.groups_at(|vip| vips.contains(&vip)).len();
            Pool { section, settings, groups }
        });

        let peers = sections.peer.0.len();
        File {
            cluster,
            node,
            register,
            peers,
            services: services.collect(),
            pools: pools.collect(),
        }
    }

    fn scopes_of(&self, feature: &Feature) -> BTreeSet<Scope> {
        match feature.test {
            Test::File(is_on) => is_on(self).then_some(Scope::File).into_iter().collect(),
            Test::Service(is_on) => (0..self.services.len())
                .filter(|&index| self.services[index].as_ref().is_some_and(is_on))
                .map(Scope::Service)
                .collect(),
            Test::Pool(is_on) => (0..self.pools.len())
                .filter(|&index| is_on(&self.pools[index]))
                .map(Scope::Pool)
                .collect(),
        }
    }

    /// Returns one of `others` that applies to the same connections as `scope`.
    fn overlap(&self, scope: Scope, others: &BTreeSet<Scope>) -> Option<Scope> {
        let pools = match scope {
            Scope::File => return others.first().copied(),
            Scope::Service(index) => self.services[index].as_ref()?.settings.pools().collect(),
            Scope::Pool(_) => Vec::new(),
        };

        let pools = pools.into_iter().map(|pool| Scope::Pool(pool.into()));
        [Scope::File, scope].into_iter().chain(pools).find(|related| others.contains(related))
    }
}
