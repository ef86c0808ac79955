//! Checks that a cluster with mixed releases runs the latest step that all of its members have. The simulated releases
//! share their code, so a shard with too high a revision would not diverge here, as it would in reality.

use contract::{LOG_REVISION, Role};
use engine::shard::Shard;

use super::{CheckResult, World};

impl World {
    pub(super) fn check_revisions(&self) -> CheckResult {
        for (index, process) in self.processes() {
            let supported = self.nodes[index].log_revision;
            if supported == LOG_REVISION {
                continue;
            }

            let mut shards = self.plan.groups().flat_map(|group| process.shards_of(group));
            if let Some(shard) = shards.find(|shard| shard.revision() > supported) {
                let revision = shard.revision();
                return Err(format!(
                    "node {index} has revision {supported}, but a shard has {revision}"
                ));
            }
        }
        Ok(())
    }

    /// Describes a primary whose revision is lower than its group requires, if there is one.
    pub(super) fn outdated_revision(&self) -> Option<String> {
        self.checked_groups().find_map(|group| {
            let members =
                || self.processes().filter(|(_, process)| process.role(group) != Role::Spare);
            let common = members().map(|(index, _)| self.nodes[index].log_revision).min()?;
            let (index, primary) = members().find(|(_, process)| process.serves(group))?;

            let revision = primary.shards_of(group).map(Shard::revision).min()?;
            (revision < common)
                .then(|| format!("node {index} stays at revision {revision} of {common}"))
        })
    }
}
