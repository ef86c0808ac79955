//! The faults and operations of the drill.

use harness::{Fault, count, items, peer_of, wait_for};

use super::{Site, TIMEOUT_S, config};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Crash,
    Rejoin,
    Switchover,
    Reload,
    ChangeWriter,
}

impl Step {
    pub const ALL: [Step; 5] =
        [Step::Crash, Step::Rejoin, Step::Switchover, Step::Reload, Step::ChangeWriter];

    pub fn name(self) -> &'static str {
        match self {
            Step::Crash => "crash",
            Step::Rejoin => "rejoin",
            Step::Switchover => "switchover",
            Step::Reload => "reload",
            Step::ChangeWriter => "writer",
        }
    }

    pub fn is_failover(self) -> bool {
        matches!(self, Step::Crash | Step::Switchover)
    }

    /// Returns the event of the role change that the step causes.
    pub fn event(self) -> Option<&'static str> {
        match self {
            Step::Crash => Some("took_over"),
            Step::Rejoin => Some("admission_began"),
            Step::Switchover => Some("switched_over"),
            Step::Reload | Step::ChangeWriter => None,
        }
    }

    /// Returns when the nodes have completed the step.
    pub fn run(self, site: &Site) {
        let lab = &site.lab;
        let primary = lab.primary();

        match self {
            Step::Crash => {
                Fault::Kill(primary).inject(lab);
                Fault::Kill(primary).await_handled(lab);
            }
            Step::Rejoin => {
                lab.run_with(&[("LAB_NO_WAIT", "1")], &["start", peer_of(primary)]);
                lab.settle();
            }
            Step::Switchover => _ = lab.holdfast("switchover", primary, &["--wait"]),
            Step::Reload => {
                config::add_spare_backend(lab);
                lab.holdfast("reload", peer_of(primary), &[]);
                lab.holdfast("reload", primary, &["--wait"]);
                wait_for("the added backend to get clients", TIMEOUT_S, || {
                    items(&lab.pool(config::MAIN_POOL)["backends"])
                        .iter()
                        .any(|backend| backend["name"] == "spare" && count(&backend["opened"]) > 0)
                });
            }
            Step::ChangeWriter => {
                lab.holdfast("backends", primary, &["drain", "writer/backend1"]);
            }
        }
    }
}
