//! Checks the register: a voter's folder, or etcd.

use std::path::Path;

use etcd::thread::{self, Found};

use super::finding::Report;
use crate::config::{NodeConfig, Register};

const REGISTER: &str = "register";
/// File systems that write a block elsewhere when it is overwritten, by the numbers that statfs gives
/// them.
const COPY_ON_WRITE: [(u32, &str); 3] =
    [(0x9123_683e, "btrfs"), (0x2fc1_2fc1, "ZFS"), (0xca45_1a4e, "bcachefs")];

/// Looks at where a voter keeps its memory.
pub fn voter(config: &NodeConfig, report: &mut Report) {
    let Register::Raft(raft) = &config.register else { return };
    // The first start makes the folder.
    let there = raft.folder.ancestors().find(|folder| folder.exists());
    if let Some(status) = there.and_then(|folder| rustix::fs::statfs(folder).ok()) {
        judge_disk(&raft.folder, status.f_type as u32, report);
    }
}

fn judge_disk(folder: &Path, kind: u32, report: &mut Report) {
    let folder = folder.display();
    match COPY_ON_WRITE.iter().find(|(number, _)| *number == kind) {
        None => report.ok(REGISTER, format!("{folder} can be overwritten when the disk is full")),
        Some((_, name)) => report.warn(
            REGISTER,
            format!("{folder} is on {name}: a full disk would take this node's vote away"),
            "name a register.folder on ext4 or XFS, or keep room there",
        ),
    }
}

/// Asks etcd, member by member.
pub fn etcd(config: &NodeConfig, report: &mut Report) {
    let Register::Etcd(etcd) = &config.register else { return };
    for group in 0..config.cluster.groups {
        let setup = etcd.setup().of_group(group);
        let mut answers = match thread::survey(&setup) {
            Ok(answers) => answers,
            Err(problem) => return report.note(REGISTER, format!("etcd was not asked: {problem}")),
        };
        // A silent member is reported once.
        answers.retain(|found| group == 0 || found.is_there.is_ok());
        judge(&setup.key, &answers, report);
    }
}

fn judge(key: &str, answers: &[Found], report: &mut Report) {
    let silent = answers.iter().filter(|found| found.is_there.is_err()).count();
    for Found { endpoint, is_there } in answers {
        let Err(problem) = is_there else { continue };
        let message = format!("etcd at {endpoint}: {problem}");
        let fix = format!(
            "etcdctl --endpoints {endpoint} endpoint health; where etcd has --listen-client-http-urls, \
             name one of those in register.endpoints"
        );
        if silent == answers.len() {
            report.error(REGISTER, message, fix);
        } else {
            report.warn(REGISTER, message, fix);
        }
    }
    if answers.iter().any(|found| found.is_there == Ok(true)) {
        report.ok(REGISTER, format!("etcd answers, and has {key}"));
    } else if silent < answers.len() {
        let message = format!("etcd answers, and has no {key} yet: start one node with --init");
        report.note(REGISTER, message);
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::*;

    fn severities(answers: &[Result<bool, &str>]) -> Vec<Severity> {
        let found = |is_there: &Result<bool, &str>| Found {
            endpoint: "https://e:2379".parse().unwrap(),
            is_there: is_there.map_err(str::to_owned),
        };
        let answers: Vec<_> = answers.iter().map(found).collect();
        let mut report = Report::default();
        judge("/holdfast/lab/view", &answers, &mut report);
        report.findings.iter().map(|finding| finding.severity).collect()
    }

    #[test]
    fn one_member_that_answers_is_enough() {
        assert_eq!(severities(&[Ok(true), Ok(true)]), [Severity::Ok]);
        assert_eq!(severities(&[Err("refused"), Ok(true)]), [Severity::Warning, Severity::Ok]);
        assert_eq!(severities(&[Err("refused"), Err("refused")]), [Severity::Error; 2]);
    }

    #[test]
    fn disk_that_needs_room_to_overwrite_is_named() {
        let of = |kind| {
            let mut report = Report::default();
            judge_disk(Path::new("/var/lib/holdfast/a"), kind, &mut report);
            report.findings.remove(0)
        };
        assert_eq!(of(0xef53).severity, Severity::Ok);
        let btrfs = of(0x9123_683e);
        assert_eq!(btrfs.severity, Severity::Warning);
        assert!(btrfs.message.contains("btrfs"), "{btrfs:?}");
    }

    #[test]
    fn missing_key_is_no_error_before_the_first_start() {
        assert_eq!(severities(&[Ok(false)]), [Severity::Note]);
    }
}
