//! The threads that perform TLS handshake steps. Each worker has one, because the ephemeral key of a TLS 1.2 handshake
//! cannot leave the thread that created it.
//!
//! A client can keep such a thread busy, so the thread must not inherit the priority of the poll loops.

use std::thread::Builder;
use std::time::Instant;

use anyhow::Context;
use engine::tls::HandshakeRequest;
use handshake::{RefusedCertificate, StepRunner};
use rustix::process::{getpriority_process, setpriority_process};
use rustix::thread::{CpuSet, gettid, sched_getaffinity, sched_setaffinity};
use tracing::{info, warn};
use worker::Waker;

/// The difference in nice values at which a thread gets a quarter of a core that it shares with a busy worker.
const NICE_STEP: i32 = 5;
/// Clients must not be able to fill the disk. The counters still include every refusal.
const LOGGED_REFUSALS_PER_SECOND: u32 = 10;

#[derive(Debug, PartialEq, Eq)]
struct Placement {
    cores: Vec<usize>,
    nice: i32,
}

impl Placement {
    /// Places the thread of the worker on `own`. It uses that core only if there are fewer spare cores than workers.
    fn new(allowed: &[usize], workers: &[u16], own: u16, worker_nice: i32) -> Placement {
        let is_spare = |core: &usize| workers.iter().all(|worker| usize::from(*worker) != *core);
        let mut cores: Vec<usize> = allowed.iter().copied().filter(is_spare).collect();
        if cores.len() < workers.len() {
            cores.push(own.into());
        }
        Placement { cores, nice: worker_nice + NICE_STEP }
    }

    /// Applies the placement to the calling thread. A failure does not prevent the remaining changes.
    fn apply(&self) -> anyhow::Result<()> {
        let policy = dpdk::use_batch_scheduling();
        let nice = setpriority_process(Some(gettid()), self.nice);
        let mut cores = CpuSet::new();
        self.cores.iter().filter(|core| **core < CpuSet::MAX_CPU).for_each(|core| cores.set(*core));
        sched_setaffinity(None, &cores).context("cannot set the CPU affinity")?;
        nice.context("cannot set the nice value")?;
        policy.context("cannot set the scheduling policy")
    }
}

/// Starts one thread for each worker. A thread exits once its worker has been dropped.
pub fn start(
    runners: impl Iterator<Item = (StepRunner, Waker)>,
    workers: &[u16],
) -> anyhow::Result<()> {
    let (affinity, nice) = (sched_getaffinity(None)?, getpriority_process(None)?);
    let allowed: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|core| affinity.is_set(*core)).collect();
    for (index, ((runner, waker), core)) in runners.zip(workers).enumerate() {
        let placement = Placement::new(&allowed, workers, *core, nice);
        Builder::new().name(format!("handshake-{index}")).spawn(move || {
            if let Err(error) = placement.apply() {
                warn!(worker = index, "TLS handshakes may delay the poll loop: {error:#}");
            }
            runner.run(|| waker.wake(), refusal_log());
        })?;
    }
    Ok(())
}

fn refusal_log() -> impl FnMut(&HandshakeRequest, RefusedCertificate) {
    let (mut since, mut count) = (Instant::now(), 0);
    move |request, RefusedCertificate { subject, issuer, cause }| {
        if since.elapsed().as_secs() > 0 {
            (since, count) = (Instant::now(), 0);
        }
        count += 1;
        if count <= LOGGED_REFUSALS_PER_SECOND {
            let (client, service) = (request.client.map(tracing::field::display), &request.service);
            info!(
                event = "client_certificate_refused",
                client, service, subject, issuer, cause, "client certificate refused"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_shares_only_its_own_workers_core_and_only_if_spare_cores_are_scarce() {
        for (allowed, cores) in
            [(&[0, 1, 2, 3][..], vec![0, 1]), (&[0], vec![0, 3]), (&[2, 3], vec![3])]
        {
            assert_eq!(Placement::new(allowed, &[2, 3], 3, -20), Placement { cores, nice: -15 });
        }
    }
}
