//! CPU core and clock checks. A poll loop that is preempted for too long appears dead to its peer.

use hw_profiles::IdleStrategy;

use super::finding::{Report, Severity};
use crate::machine::system::{System, number_list};
use config::NodeConfig;

const CORES: &str = "cores";
const CLOCK: &str = "clock";

/// Checks the source of the monotonic clock, which is read in every poll loop iteration.
pub fn clock_source(system: &System, report: &mut Report) {
    const DIRECTORY: &str = "/sys/devices/system/clocksource/clocksource0";
    let Some(current) = system.read(&format!("{DIRECTORY}/current_clocksource")) else {
        report.note(CLOCK, "cannot determine the kernel's clock source");
        return;
    };
    // These clock sources are read through the vDSO, without a system call.
    if ["tsc", "kvm-clock", "hyperv_clocksource_tsc_page", "arch_sys_counter"]
        .contains(&current.as_str())
    {
        report.ok(CLOCK, format!("clock source {current} is read without a system call"));
        return;
    }
    let available = system.read(&format!("{DIRECTORY}/available_clocksource")).unwrap_or_default();
    let message = format!("clock source {current} is slow: every poll requires a system call");
    let better = available.split(' ').find(|name| *name == "tsc" || *name == "kvm-clock");
    let fix = match better {
        Some(better) => format!(
            "echo {better} > {DIRECTORY}/current_clocksource\n\
             to make this permanent, add to the kernel command line: clocksource={better}"
        ),
        None => format!(
            "no faster clock source is available ({available}): check the BIOS or hypervisor settings"
        ),
    };
    report.warn(CLOCK, message, fix);
}

/// Checks that the worker cores are online, permitted by the cpuset, isolated and running at full speed.
pub fn cores(config: Option<&NodeConfig>, system: &System, report: &mut Report) {
    let online = number_list(&system.read("/sys/devices/system/cpu/online").unwrap_or_default());
    let isolated =
        number_list(&system.read("/sys/devices/system/cpu/isolated").unwrap_or_default());
    let Some(config) = config else {
        report.note(CORES, format!("{} online, {} isolated", online.len(), isolated.len()));
        return;
    };
    let allowed = allowed(system).unwrap_or_else(|| online.clone());
    let errors = report.count(Severity::Error);
    for &core in &config.node.cores {
        if !online.contains(&core) {
            let message = format!("core {core} in node.cores does not exist or is offline");
            let fix = format!("set node.cores to a subset of: {}", join(&online));
            report.error(CORES, message, fix);
        } else if !allowed.contains(&core) {
            let message = format!("this process is not allowed to use core {core}");
            let fix = "add the core to the cgroup's cpuset (AllowedCPUs= in the systemd unit)";
            report.error(CORES, message, fix);
        }
    }
    if report.count(Severity::Error) > errors {
        return;
    }
    report.ok(CORES, format!("workers on {}; {} online", join(&config.node.cores), online.len()));
    isolation(config, &isolated, online.len(), report);
    governors(config, system, report);
}

/// Returns the cores to which this process may pin threads. The current affinity mask is not a reliable guide, because
/// it excludes isolated cores and can be changed.
fn allowed(system: &System) -> Option<Vec<u16>> {
    let groups = system.read("/proc/self/cgroup")?;
    let file = groups.lines().find_map(|line| {
        let (controllers, directory) = line.split_once(':')?.1.split_once(':')?;
        match controllers {
            "" => Some(format!("/sys/fs/cgroup{directory}/cpuset.cpus.effective")),
            "cpuset" => Some(format!("/sys/fs/cgroup/cpuset{directory}/cpuset.effective_cpus")),
            _ => None,
        }
    })?;
    // If the cpuset controller is disabled, the file does not exist and there is no limit.
    Some(number_list(&system.read(&file)?)).filter(|cores| !cores.is_empty())
}

fn isolation(config: &NodeConfig, isolated: &[u16], online: usize, report: &mut Report) {
    let cores = &config.node.cores;
    if cores.iter().all(|core| isolated.contains(core)) {
        report.ok(CORES, "worker cores are isolated from other processes");
        return;
    }
    let message = "worker cores are not isolated: other processes may delay a poll loop".to_owned();
    if config.profiles.lan.idle.strategy == IdleStrategy::Spin {
        let list = join(cores);
        let fix = format!(
            "add to the kernel command line: isolcpus={list} nohz_full={list} rcu_nocbs={list}"
        );
        report.warn(CORES, message, fix);
        if online <= cores.len() {
            let message =
                "workers busy-poll on all cores, leaving none for the kernel and other processes";
            let fix = "list fewer cores in node.cores, or use a profile that sleeps when idle";
            report.warn(CORES, message, fix);
        }
    } else {
        let note = format!("{message} (acceptable, because this profile yields the CPU when idle)");
        report.note(CORES, note);
    }
}

fn governors(config: &NodeConfig, system: &System, report: &mut Report) {
    let slow = |core: &&u16| {
        let path = format!("/sys/devices/system/cpu/cpu{core}/cpufreq/scaling_governor");
        system.read(&path).is_some_and(|governor| governor != "performance")
    };
    let slow: Vec<u16> = config.node.cores.iter().filter(slow).copied().collect();
    if !slow.is_empty() {
        let message =
            format!("the frequency governor is not `performance` on these cores: {}", join(&slow));
        let fix = format!(
            "cpupower --cpu {} frequency-set --governor performance\n\
             to make this permanent, add to the kernel command line: cpufreq.default_governor=performance",
            join(&slow)
        );
        report.warn(CORES, message, fix);
    }
}

fn join(numbers: &[u16]) -> String {
    numbers.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::machine::testing::Machine;

    #[test]
    fn offline_core_skips_remaining_checks() {
        let machine = Machine::empty();
        let config = config::testing::with("cores = [0]", "cores = [2]").unwrap();
        for (online, expected) in
            [("0-1", &[Severity::Error][..]), ("0-2", &[Severity::Ok, Severity::Note])]
        {
            machine.write("sys/devices/system/cpu/online", online);
            let mut report = Report::default();
            cores(Some(&config), &machine.system, &mut report);
            let found: Vec<Severity> =
                report.findings.iter().map(|finding| finding.severity).collect();
            assert_eq!(found, expected, "{online}");
        }
    }

    #[test]
    fn allowed_cores_are_read_from_cpuset() {
        let machine = Machine::empty();
        machine.write("proc/self/status", "Cpus_allowed_list:\t0-1\n");
        machine.write("proc/self/cgroup", "0::/system.slice/holdfast.service\n");
        assert_eq!(allowed(&machine.system), None, "no cpuset limit is set");
        let cpuset = "sys/fs/cgroup/system.slice/holdfast.service/cpuset.cpus.effective";
        machine.write(cpuset, "0-3\n");
        assert_eq!(allowed(&machine.system), Some(vec![0, 1, 2, 3]), "isolated cores are included");
        machine.write("proc/self/cgroup", "4:cpuset:/a\n2:cpu:/b\n");
        machine.write("sys/fs/cgroup/cpuset/a/cpuset.effective_cpus", "2\n");
        assert_eq!(allowed(&machine.system), Some(vec![2]));
    }
}
