//! Identifies the other release, and checks that this one supports the step between it and the running one.

use std::{
    fmt,
    path::{Path, PathBuf},
    process::Command,
};

use admin::Status;
use anyhow::{Context, ensure};
use config::{ModeReason, NodeConfig, versions};
use controlplane::status::{PeerStatus, Versions};
use serde::Serialize;

use super::Findings;
use crate::exit::Failure;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The only earlier series with which this one exchanges state. `LAST_RELEASE` in `scripts/release.sh` belongs to it.
const LAST_SERIES: Series = Series { major: 0, minor: 7 };
/// The log version of that series.
pub const LAST_LOG: u16 = 7;

/// The release that is compared with the running node.
pub struct Release {
    pub name: String,
    pub versions: Versions,
    /// `None` for this binary and for a peer.
    pub binary: Option<PathBuf>,
    /// `None` for a peer, whose heartbeats have only the format versions.
    series: Option<Series>,
}

impl Release {
    pub fn own() -> Release {
        Release {
            name: "this binary".into(),
            versions: versions::own(),
            binary: None,
            series: Series::of(VERSION),
        }
    }

    pub fn of_binary(binary: &Path) -> anyhow::Result<Release> {
        let name = binary.display().to_string();
        let versions = serde_json::from_str(&output_of(binary, &["upgrade-check", "--print"])?)
            .with_context(|| format!("cannot parse the format versions reported by {name}"))?;

        let line = output_of(binary, &["--version"])?;
        let series = line.split_whitespace().nth(1).and_then(Series::of);
        ensure!(series.is_some(), "cannot parse the version {:?} reported by {name}", line.trim());
        Ok(Release { name, versions, binary: Some(binary.into()), series })
    }

    /// Prefers a peer whose versions differ, since that is the informative case.
    pub fn of_peer(status: &Status) -> anyhow::Result<Release> {
        let versions_of = |peer: &PeerStatus| Some((peer.versions?, peer.name.clone()));
        let mut peers = status.member.peers.iter().filter_map(versions_of);
        let first = peers.next().context("cannot compare versions: no peer has been seen yet")?;
        let (versions, name) =
            peers.find(|(versions, _)| *versions != status.versions).unwrap_or(first);
        Ok(Release { name, versions, binary: None, series: None })
    }
}

fn output_of(binary: &Path, arguments: &[&str]) -> anyhow::Result<String> {
    let shown = binary.display();
    let output = Command::new(binary).args(arguments).output();
    let output = output.map_err(|error| Failure::usage(format!("cannot run {shown}: {error}")))?;
    ensure!(
        output.status.success(),
        "{shown} did not report its versions; is it a compatible holdfast binary?"
    );
    Ok(String::from_utf8_lossy(&output.stdout).into())
}

/// Returns the output of `--print`.
pub fn own_formats() -> serde_json::Result<String> {
    #[derive(Serialize)]
    struct Formats {
        #[serde(flatten)]
        versions: Versions,
        /// The `upgrade-check` of 0.7.0 refuses a binary that does not list the kinds of connections in use.
        features: [&'static str; 2],
    }
    let features = ["transparent", "host_direct"];
    serde_json::to_string(&Formats { versions: versions::own(), features })
}

pub fn examine(status: &Status, other: &Release, findings: &mut Findings) {
    let own = Series::of(VERSION);
    let running = Series::of(&status.version);
    let version = &status.version;
    if running < Some(LAST_SERIES) {
        findings.obstacles.push(format!(
            "the node runs {version}, but this release takes over only from {LAST_SERIES}; upgrade all machines to \
             {LAST_SERIES} first, or plan a full stop"
        ));
    } else if running > own {
        findings.obstacles.push(format!(
            "the node runs the newer release {version}; use that release's upgrade-check, and pass it this binary"
        ));
    }

    if other.series.is_some_and(|series| series < LAST_SERIES) || other.versions.log < LAST_LOG {
        findings.obstacles.push(format!(
            "it is older than {LAST_SERIES}; roll all machines back to {LAST_SERIES} first, or plan a full stop"
        ));
    } else if other.series > own {
        findings
            .unchecked
            .push("the requirements of the newer release; use its upgrade-check".into());
    }

    // Both a log and a snapshot need these formats.
    for (name, ours, theirs) in [
        ("snapshot", status.versions.snapshot, other.versions.snapshot),
        ("link", status.versions.link, other.versions.link),
        ("control", status.versions.control, other.versions.control),
    ] {
        if ours != theirs {
            findings.obstacles.push(format!("the {name} versions differ"));
        }
    }
}

/// Reports the connections that the other release cannot restore.
pub fn examine_connections(status: &Status, other: &Release, findings: &mut Findings) {
    let count = status.connections.late_bound;
    if count > 0 && other.versions.log == LAST_LOG {
        findings.obstacles.push(format!(
            "{LAST_SERIES} cannot take over late-bound connections, and the node has {count};\n\
             set forward = false in their pools, reload all nodes, and let the connections end (see `holdfast conns`)"
        ));
    }
}

/// Reports the pools that the running release relays, and the other one forwards.
pub fn examine_defaults(
    status: &Status,
    other: &Release,
    config: &NodeConfig,
    findings: &mut Findings,
) {
    if status.versions.log != LAST_LOG || other.versions.log == LAST_LOG {
        return;
    }

    let pools = config.cluster.pools.iter().zip(&config.cluster.mode_reasons);
    for (pool, _) in pools.filter(|(_, reason)| **reason == ModeReason::Default) {
        findings.changes.push(format!(
            "pool {} will forward its new connections; to keep relaying them, set forward = false",
            pool.name
        ));
    }
}

/// A minor release and its patch releases. Several series have the same format versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Series {
    major: u32,
    minor: u32,
}

impl Series {
    fn of(version: &str) -> Option<Series> {
        let mut numbers = version.split('.').map(|number| number.parse().ok());
        Some(Series { major: numbers.next()??, minor: numbers.next()?? })
    }
}

impl fmt::Display for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::status::testing;

    fn findings(running: &str, other: &Release) -> Findings {
        let versions = Versions { log: LAST_LOG, ..versions::own() };
        let status = Status { version: running.into(), versions, ..testing::primary() };
        let mut findings = Findings::default();
        examine(&status, other, &mut findings);
        findings
    }

    #[track_caller]
    fn assert_obstacle(findings: &Findings, expected: Option<&str>) {
        match (&findings.obstacles[..], expected) {
            ([], None) => {}
            ([obstacle], Some(expected)) if obstacle.contains(expected) => {}
            _ => panic!("expected {expected:?}: {findings:?}"),
        }
    }

    #[test]
    fn no_series_lies_between_the_last_one_and_this_one() {
        let own = Series::of(VERSION).unwrap();
        let next_minor = Series { minor: LAST_SERIES.minor + 1, ..LAST_SERIES };
        let next_major = Series { major: LAST_SERIES.major + 1, minor: 0 };
        assert!([LAST_SERIES, next_minor, next_major].contains(&own), "update LAST_SERIES");
    }

    #[test]
    fn node_must_run_the_last_series_or_this_one() {
        let own = Series::of(VERSION).unwrap();
        for (running, expected) in [
            (format!("{LAST_SERIES}.0"), None),
            (format!("{LAST_SERIES}.3"), None),
            (format!("{own}.12"), None),
            ("0.6.9".into(), Some("upgrade all machines to")),
            ("unknown".into(), Some("upgrade all machines to")),
            (format!("{}.{}.0", own.major, own.minor + 10), Some("use that release's")),
        ] {
            assert_obstacle(&findings(&running, &Release::own()), expected);
        }
    }

    #[test]
    fn rollback_cannot_skip_the_last_series() {
        for (series, log, expected) in [
            (Some(LAST_SERIES), LAST_LOG, None),
            (Series::of("0.6.9"), LAST_LOG, Some("roll all machines back")),
            (None, LAST_LOG, None),
            (None, LAST_LOG - 1, Some("roll all machines back")),
        ] {
            let versions = Versions { log, ..versions::own() };
            let other = Release { series, versions, ..Release::own() };
            assert_obstacle(&findings(VERSION, &other), expected);
        }
    }

    #[test]
    fn late_bound_connections_prevent_only_a_rollback() {
        for (late_bound, log, expected) in
            [(3, LAST_LOG, Some("the node has 3")), (0, LAST_LOG, None), (3, LAST_LOG + 1, None)]
        {
            let mut status = testing::primary();
            status.connections.late_bound = late_bound;
            let other = Release { versions: Versions { log, ..versions::own() }, ..Release::own() };

            let mut findings = Findings::default();
            examine_connections(&status, &other, &mut findings);
            assert_obstacle(&findings, expected);
        }
    }

    #[test]
    fn only_the_log_version_may_differ() {
        let own = versions::own();
        for (versions, expected) in [
            (Versions { log: u16::MAX, ..own }, None),
            (Versions { snapshot: 0, ..own }, Some("snapshot versions")),
            (Versions { link: 0, ..own }, Some("link versions")),
            (Versions { control: 0, ..own }, Some("control versions")),
        ] {
            assert_obstacle(&findings(VERSION, &Release { versions, ..Release::own() }), expected);
        }
    }
}
