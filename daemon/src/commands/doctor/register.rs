//! Checks the register: a voter's state directory, or etcd.

use std::path::Path;

use etcd::thread::{self, ProbeResult};

use super::finding::Report;
use crate::machine::system::nearest_existing;
use config::{NodeConfig, Register};

const REGISTER: &str = "register";
/// Copy-on-write file systems, which need free space to overwrite a block, with their statfs magic numbers.
const COPY_ON_WRITE: [(u32, &str); 3] =
    [(0x9123_683e, "btrfs"), (0x2fc1_2fc1, "ZFS"), (0xca45_1a4e, "bcachefs")];

/// Checks the file system on which a voter stores its state.
pub fn voter(config: &NodeConfig, report: &mut Report) {
    let Register::Raft(raft) = &config.register else { return };
    // The directory is created on first start, so check its nearest existing ancestor.
    if let Ok(status) = rustix::fs::statfs(nearest_existing(&raft.directory)) {
        validate_disk(&raft.directory, status.f_type as u32, report);
    }
}

fn validate_disk(directory: &Path, kind: u32, report: &mut Report) {
    let directory = directory.display();
    match COPY_ON_WRITE.iter().find(|(number, _)| *number == kind) {
        None => report.ok(
            REGISTER,
            format!("the state in {directory} remains writable when the disk is full"),
        ),
        Some((_, name)) => report.warn(
            REGISTER,
            format!("{directory} is on {name}: this node cannot vote if the disk fills up"),
            "set register.folder to a directory on ext4 or XFS, or keep enough disk space free",
        ),
    }
}

/// Queries each etcd member.
pub fn etcd(config: &NodeConfig, report: &mut Report) {
    let Register::Etcd(etcd) = &config.register else { return };
    for group in 0..config.cluster.groups {
        let setup = etcd.setup(config).for_group(group);
        let mut responses = match thread::probe(&setup) {
            Ok(responses) => responses,
            Err(problem) => return report.note(REGISTER, format!("cannot query etcd: {problem}")),
        };
        // Report an unresponsive member only once.
        responses.retain(|found| group == 0 || found.exists.is_ok());
        validate(&setup.key, &responses, report);
    }
}

fn validate(key: &str, responses: &[ProbeResult], report: &mut Report) {
    let unresponsive = responses.iter().filter(|found| found.exists.is_err()).count();
    for ProbeResult { endpoint, exists: is_there } in responses {
        let Err(problem) = is_there else { continue };
        let message = format!("etcd at {endpoint}: {problem}");
        let fix = format!(
            "check register.endpoints and etcd's log; if etcd runs with --listen-client-http-urls, use one of those \
             URLs\nto test only etcd's gRPC port: etcdctl --endpoints {endpoint} endpoint health"
        );
        if unresponsive == responses.len() {
            report.error(REGISTER, message, fix);
        } else {
            report.warn(REGISTER, message, fix);
        }
    }
    if responses.iter().any(|found| found.exists == Ok(true)) {
        report.ok(REGISTER, format!("etcd is reachable and {key} exists"));
    } else if unresponsive < responses.len() {
        let message =
            format!("etcd is reachable, but {key} does not exist yet: start one node with --init");
        report.note(REGISTER, message);
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::*;

    fn severities(responses: &[Result<bool, &str>]) -> Vec<Severity> {
        let found = |is_there: &Result<bool, &str>| ProbeResult {
            endpoint: "https://e:2379".parse().unwrap(),
            exists: is_there.map_err(str::to_owned),
        };
        let responses: Vec<_> = responses.iter().map(found).collect();
        let mut report = Report::default();
        validate("/holdfast/lab/view", &responses, &mut report);
        report.findings.iter().map(|finding| finding.severity).collect()
    }

    #[test]
    fn one_responsive_member_is_enough() {
        assert_eq!(severities(&[Ok(true), Ok(true)]), [Severity::Ok]);
        assert_eq!(severities(&[Err("refused"), Ok(true)]), [Severity::Warning, Severity::Ok]);
        assert_eq!(severities(&[Err("refused"), Err("refused")]), [Severity::Error; 2]);
    }

    #[test]
    fn copy_on_write_file_system_is_reported() {
        let check = |kind| {
            let mut report = Report::default();
            validate_disk(Path::new("/var/lib/holdfast/a"), kind, &mut report);
            report.findings.remove(0)
        };
        assert_eq!(check(0xef53).severity, Severity::Ok);
        let btrfs = check(0x9123_683e);
        assert_eq!(btrfs.severity, Severity::Warning);
        assert!(btrfs.message.contains("btrfs"), "{btrfs:?}");
    }

    #[test]
    fn missing_key_is_not_an_error_before_first_start() {
        assert_eq!(severities(&[Ok(false)]), [Severity::Note]);
    }
}
