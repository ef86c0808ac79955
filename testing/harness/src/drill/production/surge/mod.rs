//! A crowd overloads one service, while the quiet clients of another measure their latency.

mod storm;
mod subscribers;

use std::time::Duration;

use harness::elapse;

use super::active::Active;
use super::{Load as _, Outcome, Site};
use storm::Storm;
use subscribers::Subscribers;

const BROADCAST_BYTES: usize = 32_000;
/// With 10,000 subscribers, this is almost twice the default buffers.
const UNDELIVERED_BYTES: usize = 48_000;

#[derive(Clone, Copy)]
pub enum Surge {
    Broadcast,
    Disappearance,
    TlsStorm,
}

impl Surge {
    pub const ALL: [Surge; 3] = [Surge::Broadcast, Surge::Disappearance, Surge::TlsStorm];

    pub fn name(self) -> &'static str {
        match self {
            Surge::Broadcast => "broadcast",
            Surge::Disappearance => "vanish",
            Surge::TlsStorm => "storm",
        }
    }

    /// Calls `fault` at the peak of the load, and returns when the whole crowd has been served.
    pub fn run(self, site: &Site, outcome: &mut Outcome, fault: impl FnOnce()) {
        let errors = match self {
            Surge::Broadcast => {
                let mut subscribers = Subscribers::connect(site);
                subscribers.publish(BROADCAST_BYTES, fault);
                subscribers.receive()
            }
            Surge::Disappearance => {
                let mut subscribers = Subscribers::connect(site);
                subscribers.disappear(site);
                subscribers.publish(UNDELIVERED_BYTES, || {});
                fault();
                elapse(site.size.outage_ms);
                subscribers.reappear(site);
                subscribers.receive()
            }
            Surge::TlsStorm => {
                let storm = Storm::start(site);
                fault();
                storm.finish()
            }
        };

        if errors.total() > 0 {
            outcome.fail(format!("Clients of the crowded service failed ({errors})"));
        }
    }
}

/// The clients of a service that shares only the nodes with the crowd.
pub struct Bystanders {
    lasting: Active,
    churning: Active,
}

impl Bystanders {
    pub fn start(site: &Site) -> Bystanders {
        Bystanders {
            lasting: Active::lasting_bystanders(site),
            churning: Active::churning_bystanders(site),
        }
    }

    /// Checks the pauses since the last call.
    pub fn check(&mut self, site: &Site, has_failed_over: bool, outcome: &mut Outcome) {
        self.lasting.observed(site, outcome);
        self.churning.observed(site, outcome);

        // A failover costs the detection timeout, and a SYN that it loses is repeated after 1 s.
        let allowance = Duration::from_millis(if has_failed_over { 1500 } else { 0 });
        let limit = Duration::from_millis(site.size.max_bystander_pause_ms) + allowance;
        // A new connection needs two more round trips through the node than a request does.
        for (column, limit) in [("pause_us", limit), ("churn_pause_us", 3 * limit)] {
            let pause = Duration::from_micros(harness::count(&outcome.row[column]));
            if pause > limit {
                outcome.fail(format!("A bystander waited for {pause:?}, but may wait {limit:?}"));
            }
        }
    }
}
