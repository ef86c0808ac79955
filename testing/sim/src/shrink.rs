//! Shrinks a failing plan to the faults and connections that are needed to reproduce the failure.

use crate::plan::Plan;
use crate::world::{Failure, World};

/// A minimized failing plan.
#[derive(Debug)]
pub struct Shrunk {
    pub plan: Plan,
    pub failure: Failure,
    /// Number of worlds that were run while shrinking.
    pub tried: usize,
}

/// Shrinks `plan`, which fails with `failure`, in at most `budget` worlds (delta debugging).
#[must_use]
pub fn shrink(plan: Plan, failure: Failure, budget: usize) -> Shrunk {
    let mut shrunk = Shrunk { plan, failure, tried: 0 };
    // Remove later faults first, since faults after the failure cannot have caused it.
    shrunk.drop_parts(
        budget,
        |plan| plan.faults.len(),
        |plan, from, to| {
            drop(plan.faults.drain(from..to));
        },
    );
    let jobs = |plan: &Plan| plan.hosts.iter().map(|host| host.jobs.len()).sum();
    shrunk.drop_parts(budget, jobs, |plan, from, to| {
        let mut number = 0;
        for host in &mut plan.hosts {
            host.jobs.retain(|_| {
                number += 1;
                !(from..to).contains(&(number - 1))
            });
        }
    });
    shrunk
}

/// Returns the start of a failure message without its numbers. A smaller plan must fail for the same reason.
fn kind(failure: &Failure) -> String {
    failure.message.chars().filter(|it| it.is_alphabetic()).take(25).collect()
}

impl Shrunk {
    /// Removes ranges from a list, largest first, as long as the plan still fails.
    fn drop_parts(
        &mut self,
        budget: usize,
        len: impl Fn(&Plan) -> usize,
        remove: impl Fn(&mut Plan, usize, usize),
    ) {
        let mut size = len(&self.plan);
        while size > 0 {
            let mut to = len(&self.plan);
            while to > 0 && self.tried < budget {
                let from = to.saturating_sub(size);
                let mut smaller = self.plan.clone();
                remove(&mut smaller, from, to);
                self.tried += 1;
                let failure = World::new(smaller.clone(), false).run().failure;
                if let Some(failure) = failure.filter(|it| kind(it) == kind(&self.failure)) {
                    self.plan = smaller;
                    self.failure = failure;
                }
                to = from;
            }
            size /= 2;
        }
    }
}
