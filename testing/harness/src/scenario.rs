//! The loop that all tests and drills share: await progress, inject a fault, await recovery, and verify.

use std::cell::OnceCell;
use std::process::Command;

use rustix::process::{Pid, getpgid};

use crate::{Fault, Lab, eventually, stdout_of, wait_for};

/// The number of polls in which a workload must advance. A single advance could be data from before a fault.
const ADVANCES: u32 = 5;

/// Traffic that must survive faults. It starts on construction.
pub trait Workload {
    fn name(&self) -> &str;
    fn progress(&self, sockets: &Sockets) -> Progress;
    /// Asks the workload to finish, without waiting for it.
    fn stop(&self);
    /// Waits until the stopped workload has finished, and checks its data.
    fn verify(&self) -> Result<(), String>;
}

pub enum Progress {
    /// A number that grows while data is moving.
    At(u64),
    /// The workload has ended, or is connected and is not meant to move data.
    Idle,
}

/// The connections of the client's host, which are read on first use.
#[derive(Default)]
pub struct Sockets(OnceCell<Vec<(Pid, u64)>>);

impl Sockets {
    /// Returns the number of bytes that each connection of a process group has transferred.
    pub(crate) fn bytes_of(&self, group: Pid) -> impl Iterator<Item = u64> {
        let parse = |line: &str| {
            let group = getpgid(Some(Pid::from_raw(number_after(line, "pid=") as i32)?)).ok()?;
            Some((
                group,
                number_after(line, "bytes_acked:") + number_after(line, "bytes_received:"),
            ))
        };
        let all = self.0.get_or_init(|| {
            let arguments = "-N hf-client -HOtnip state synchronized".split(' ');
            stdout_of(Command::new("ss").args(arguments)).lines().filter_map(parse).collect()
        });
        all.iter().filter(move |it| it.0 == group).map(|it| it.1)
    }
}

/// Returns a field in the output of `ss`, which omits zeros.
pub(crate) fn number_after(line: &str, label: &str) -> u64 {
    let rest = line.split_once(label).unwrap_or_default().1;
    rest.split([' ', ',']).next().and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

pub struct Scenario<'a> {
    lab: &'a Lab,
    workloads: Vec<&'a dyn Workload>,
}

impl<'a> Scenario<'a> {
    pub fn new<W: Workload + 'a>(lab: &'a Lab, workloads: impl IntoIterator<Item = &'a W>) -> Self {
        Scenario { lab, workloads: workloads.into_iter().map(|it| it as &dyn Workload).collect() }
    }

    #[track_caller]
    pub fn await_progress(&self) {
        let stalled = stalled(&self.workloads, 60);
        assert!(stalled.is_empty(), "timed out waiting for traffic of {stalled:?}");
    }

    /// Calls `inject` while data is moving, and waits until `recovered` is true and data is moving again.
    #[track_caller]
    pub fn disturb(&self, inject: impl FnOnce(&Lab), recovered: impl Fn(&Lab) -> bool) {
        self.await_progress();
        inject(self.lab);
        wait_for("the cluster to recover", 20, || recovered(self.lab));
        self.await_progress();
    }

    /// Injects simultaneous faults into a healthy cluster, and waits until data is moving again.
    #[track_caller]
    pub fn survive(&self, faults: &[Fault<'_>]) {
        let inject = |lab: &Lab| {
            // A busy machine may have delayed a backup for longer than the detection timeout.
            lab.settle();
            faults.iter().for_each(|fault| fault.inject(lab));
        };
        self.disturb(inject, |lab| faults.iter().all(|fault| fault.is_handled(lab)));
    }

    /// [Survives](Self::survive) the faults, and then repairs them.
    #[track_caller]
    pub fn round(&self, faults: &[Fault<'_>]) {
        self.survive(faults);
        faults.iter().rev().for_each(|fault| fault.repair(self.lab));
    }

    /// Ends the workloads, prints their errors, and returns the names of those that have failed.
    pub fn failures(&self) -> Vec<String> {
        self.workloads.iter().for_each(|workload| workload.stop());
        let failure = |workload: &&dyn Workload| {
            eprintln!("client {} failed: {}", workload.name(), workload.verify().err()?);
            Some(workload.name().to_owned())
        };
        self.workloads.iter().filter_map(failure).collect()
    }

    /// Ends the workloads. Panics if one has failed.
    #[track_caller]
    pub fn verify(&self) {
        let failures = self.failures();
        assert!(failures.is_empty(), "clients failed: {}", failures.join(" "));
    }
}

/// Returns the workloads that do not advance within `seconds`.
fn stalled<'a>(workloads: &[&'a dyn Workload], seconds: u64) -> Vec<&'a str> {
    let mut waiting: Vec<_> = workloads.iter().map(|workload| (*workload, u64::MAX, 0)).collect();
    eventually(seconds, || {
        let sockets = Sockets::default();
        waiting.retain_mut(|(workload, last, advances)| {
            let Progress::At(now) = workload.progress(&sockets) else { return false };
            *advances += u32::from(now > std::mem::replace(last, now));
            *advances < ADVANCES
        });
        waiting.is_empty()
    });
    waiting.iter().map(|it| it.0.name()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;

    #[test]
    fn silent_client_is_stalled_and_failed_client_does_not_verify() {
        let [busy, silent, failed] =
            [("cat", "x"), ("sort", ""), ("false", "")].map(|(program, input)| match input {
                "" => Client::fed(program, Command::new(program), 60_000, |_| Vec::new()),
                _ => Client::fed(program, Command::new(program), 1, move |_| input.into()),
            });
        assert_eq!(stalled(&[&busy, &failed], 60), [""; 0]);
        assert_eq!(stalled(&[&silent], 1), ["sort"]);
        silent.kill();
        busy.stop();
        assert!(busy.verify().is_ok() && failed.verify().is_err());
    }
}
