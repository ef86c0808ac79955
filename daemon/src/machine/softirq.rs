//! The priority of the kernel threads that process packets on the workers' cores.
//!
//! Under load, Linux defers soft interrupts to the thread `ksoftirqd/N`, which runs at nice 0. A worker at nice -20
//! that polls for a confirmation leaves that thread about 1% of the core. The confirmation, and every other packet
//! whose interrupt is handled on that core, is then delayed for longer than the detection timeout.

use rustix::process::{Pid, getpriority_process, setpriority_process};

use super::Outcome;
use crate::machine::system::System;

/// `PF_KTHREAD` from linux/sched.h. A user process can choose any name, but cannot set this flag.
const KERNEL_THREAD: u32 = 0x0020_0000;

/// The `ksoftirqd` thread of one core.
#[derive(Debug, PartialEq, Eq)]
struct Ksoftirqd {
    pid: Pid,
    core: u16,
    nice: i32,
}

impl Ksoftirqd {
    /// Parses `/proc/PID/stat` (proc(5)). Returns `None` for any other process.
    fn parse(stat: &str) -> Option<Ksoftirqd> {
        let (pid, rest) = stat.split_once(" (")?;
        let (name, fields) = rest.rsplit_once(") ")?;
        // proc(5) numbers the fields from 1, and the name is the second.
        let field = |number: usize| fields.split(' ').nth(number - 3);
        let flags: u32 = field(9)?.parse().ok()?;
        (flags & KERNEL_THREAD != 0).then_some(Ksoftirqd {
            pid: Pid::from_raw(pid.parse().ok()?)?,
            core: name.strip_prefix("ksoftirqd/")?.parse().ok()?,
            nice: field(19)?.parse().ok()?,
        })
    }
}

/// Returns the `ksoftirqd` threads on `cores` that have a lower priority than a worker at `nice`.
fn outranked(cores: &[u16], nice: i32, system: &System) -> Vec<Ksoftirqd> {
    let processes = system.names("/proc").into_iter();
    processes
        .filter_map(|pid| Ksoftirqd::parse(&system.read(&format!("/proc/{pid}/stat"))?))
        .filter(|thread| cores.contains(&thread.core) && thread.nice > nice)
        .collect()
}

/// Raises the `ksoftirqd` threads of `cores` to the priority of this process.
pub fn match_priority(cores: &[u16], system: &System, outcome: &mut Outcome) {
    let Ok(nice) = getpriority_process(None) else { return };
    for Ksoftirqd { pid, core, .. } in outranked(cores, nice, system) {
        match setpriority_process(Some(pid), nice) {
            Ok(()) => outcome.done.push(format!("raised ksoftirqd/{core} to nice {nice}")),
            Err(error) => outcome.warnings.push(format!(
                "cannot raise ksoftirqd/{core} to the node's priority: {error}. The worker on core \
                 {core} may delay packets \
                 that the kernel handles there; run `renice -n {nice} -p {}` as root",
                pid.as_raw_nonzero()
            )),
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::machine::testing::Machine;

    #[test]
    fn selects_lower_priority_ksoftirqd_on_worker_cores() {
        const KERNEL: u32 = 0x0420_8040;
        const USER: u32 = 0x0040_0100;
        let machine = Machine::empty();
        for (pid, name, flags, nice) in [
            (14, "ksoftirqd/0", KERNEL, 0),
            (21, "ksoftirqd/1", KERNEL, 0),
            (22, "migration/1", KERNEL, 0),
            (28, "ksoftirqd/2", KERNEL, -20),
            (35, "ksoftirqd/11", KERNEL, 0),
            (900, "ksoftirqd/1", USER, 0),
        ] {
            let stat = format!(
                "{pid} ({name}) S 2 0 0 0 -1 {flags} 0 0 0 0 2 1429 0 0 20 {nice} 1 0 14\n"
            );
            machine.write(&format!("proc/{pid}/stat"), &stat);
        }
        let expected = Ksoftirqd { pid: Pid::from_raw(21).unwrap(), core: 1, nice: 0 };
        assert_eq!(outranked(&[1, 2], -20, &machine.system), [expected]);
        assert_eq!(outranked(&[1, 2], 0, &machine.system), []);
    }
}
