//! The outages, and what Holdfast must achieve in each.

use clap::ValueEnum;
use harness::{elapse, peer_of};
use serde::Serialize;

use super::site::Site;

/// The default holder timeout, the detection of the failure, and the probes of the VIP.
const SURVIVOR_S: f64 = 6.0;

#[derive(Clone, Copy, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Case {
    /// The backup sends but cannot receive
    DeafBackup,
    /// The primary dies while the backup restarts
    RestartingBackup,
    /// The primary dies as the backup ends a pause of 2 s
    PausedBackup,
    /// The primary's NIC loses 70 % for 5 s, and then it dies
    FailingNic,
    /// The backup and the witness die
    NoMajority,
    /// The backup and the witness die; promotion after 2 s
    Promotion,
    /// Both nodes restart, one without its LAN cable
    UnpluggedStart,
}

pub struct Bounds {
    pub downtime_s: f64,
    pub keeps_forwarded: bool,
    pub keeps_relayed: bool,
}

impl Bounds {
    pub const NONE: Bounds =
        Bounds { downtime_s: f64::INFINITY, keeps_forwarded: false, keeps_relayed: false };
}

impl Case {
    pub fn description(self) -> String {
        self.to_possible_value().unwrap().get_help().unwrap().to_string()
    }

    pub fn bounds(self) -> Bounds {
        let forwarding = Bounds { keeps_forwarded: true, ..Bounds::NONE };
        match self {
            Case::DeafBackup => Bounds { downtime_s: 2.0, keeps_relayed: true, ..forwarding },
            // The new process has to start first, and knows no connections.
            Case::RestartingBackup => Bounds { downtime_s: 2.0 + SURVIVOR_S, ..Bounds::NONE },
            Case::PausedBackup => Bounds { downtime_s: SURVIVOR_S, ..forwarding },
            // A primary that is only lossy may keep its role until it dies.
            Case::FailingNic => Bounds { downtime_s: 5.0 + SURVIVOR_S, ..forwarding },
            Case::NoMajority => forwarding,
            Case::Promotion => Bounds { downtime_s: 5.0, ..forwarding },
            // The healthy node waits for its peer for the default `lone_start_ms`.
            Case::UnpluggedStart => Bounds { downtime_s: 15.0, ..Bounds::NONE },
        }
    }

    pub fn inject(self, site: &Site) {
        let primary = site.pair.active();
        let backup = peer_of(primary);
        match self {
            Case::DeafBackup => site.deafen(backup),
            Case::RestartingBackup => {
                site.stop_daemons(backup, "TERM");
                site.pair.cut_power(primary);
                site.start_daemons(backup);
            }
            Case::PausedBackup => {
                site.signal(backup, "STOP");
                elapse(2000);
                site.pair.cut_power(primary);
                site.signal(backup, "CONT");
            }
            Case::FailingNic => {
                site.drop_frames(primary, 70);
                elapse(5000);
                site.pair.cut_power(primary);
            }
            Case::NoMajority => {
                site.stop_daemons("w", "KILL");
                site.pair.cut_power(backup);
            }
            Case::Promotion => {
                Case::NoMajority.inject(site);
                elapse(2000);
                site.promote(primary);
            }
            // The node that won the first start is the one that the pair prefers.
            Case::UnpluggedStart => site.reboot_with_unplugged(primary),
        }
    }
}
