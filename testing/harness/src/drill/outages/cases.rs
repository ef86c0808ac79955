//! The outages, and what each load balancer must achieve in them.

use clap::ValueEnum;
use harness::{elapse, peer_of, wait_for};
use serde::Serialize;

use super::Args;
use super::clients::Load;
use super::site::{Product, Site};

/// The default holder timeout, the detection of the failure, and the probes of the VIP.
const SURVIVOR_S: f64 = 6.0;

#[derive(Clone, Copy, PartialEq, Serialize, ValueEnum)]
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
    /// The primary dies under about 1,000 new connections per second, each of which lasts 0.4 s
    Calm,
    /// The primary dies under as many new connections as the machine can open
    Churn,
    /// Like calm, and 10 % of the replication packets are lost
    Loss,
    /// Like calm, and replication is interrupted for the last 40 % of a detection timeout
    Interruption,
    /// Like calm, and replication is interrupted for the last 2 s
    Partition,
    /// Like calm, but the machine returns, and then its peer dies
    Rejoin,
}

pub struct Bounds {
    pub downtime_s: f64,
    pub survivors: Survivors,
}

/// The connections that must survive. Each class includes the previous ones.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub enum Survivors {
    None,
    /// The established forwarded connections.
    Forwarded,
    /// The established relayed connections too.
    Established,
    /// The connections of the reconnecting clients too, all of which must also open.
    All,
}

impl Case {
    /// Returns whether the case compares the replication of new connections, which needs many of them.
    fn is_busy(self) -> bool {
        use Case::{Calm, Churn, Interruption, Loss, Partition, Rejoin};
        matches!(self, Calm | Churn | Loss | Interruption | Partition | Rejoin)
    }

    pub fn runs_on(self, product: Product) -> bool {
        match product {
            Product::Host | Product::Keepalived => true,
            // Unlike conntrackd, it does not replicate over the LAN.
            Product::Appliance => !self.is_busy(),
            // The hash matters only for connections that were not replicated.
            Product::KeepalivedHash => self.is_busy(),
        }
    }

    /// Returns the load of the forwarded service.
    pub fn load(self, connections: u32) -> Load {
        let busy = Load { established: connections, reconnecting: 400, lifetime_ms: 400 };
        match self {
            Case::Churn => Load { lifetime_ms: 10, ..busy },
            _ if self.is_busy() => busy,
            _ => Load { reconnecting: 10, ..Load::RELAYED },
        }
    }

    /// Sets up the conditions under which the clients run before the fault.
    pub fn prepare(self, site: &Site) {
        if self == Case::Loss {
            site.drop_replication(10);
        }
    }

    /// Causes the faults, and returns Holdfast's bounds for them.
    pub fn inject(self, site: &Site, args: &Args) -> Bounds {
        let primary = site.active();
        let backup = peer_of(primary);
        let (downtime_s, survivors) = match self {
            Case::DeafBackup => {
                site.deafen(backup);
                (2.0, Survivors::Established)
            }
            Case::RestartingBackup => {
                site.stop_daemons(backup, "TERM");
                site.cut_power(primary);
                site.start_daemons(backup);
                // The new process has to start first, and knows no connections.
                (2.0 + SURVIVOR_S, Survivors::None)
            }
            Case::PausedBackup => {
                site.signal(backup, "STOP");
                elapse(2000);
                site.cut_power(primary);
                site.signal(backup, "CONT");
                (SURVIVOR_S, Survivors::Forwarded)
            }
            Case::FailingNic => {
                site.drop_frames(primary, 70);
                elapse(5000);
                site.cut_power(primary);
                // A primary that is only lossy may keep its role until it dies.
                (5.0 + SURVIVOR_S, Survivors::Forwarded)
            }
            Case::NoMajority => {
                site.stop_daemons("w", "KILL");
                site.cut_power(backup);
                (f64::INFINITY, Survivors::Forwarded)
            }
            Case::Promotion => {
                Case::NoMajority.inject(site, args);
                elapse(2000);
                site.promote(primary);
                (5.0, Survivors::Forwarded)
            }
            Case::UnpluggedStart => {
                // The node that won the first start is the one that the pair prefers.
                site.reboot_with_unplugged(primary);
                // The healthy node waits for its peer for the default `lone_start_ms`.
                (15.0, Survivors::None)
            }
            Case::Calm | Case::Churn | Case::Loss => {
                site.cut_power(primary);
                (SURVIVOR_S, Survivors::All)
            }
            Case::Interruption => {
                site.drop_replication(100);
                elapse(u64::from(args.detection_ms) * 2 / 5);
                site.cut_power(primary);
                (SURVIVOR_S, Survivors::All)
            }
            Case::Partition => {
                site.drop_replication(100);
                elapse(2000);
                // Either node may have won the witness's vote.
                site.cut_power(site.active());
                (SURVIVOR_S, Survivors::Forwarded)
            }
            Case::Rejoin => {
                site.cut_power(primary);
                wait_for("the first takeover", 10, || site.is_active(backup));
                elapse(1000);

                site.restore_power(primary);
                elapse(args.rejoin_ms);
                let is_in_sync = site.lab.node(backup).in_sync;
                site.cut_power(backup);
                if is_in_sync {
                    (SURVIVOR_S, Survivors::All)
                } else {
                    (2.0 + SURVIVOR_S, Survivors::None)
                }
            }
        };
        Bounds { downtime_s, survivors }
    }

    /// The only bound shows that conntrackd works, without which the comparison would be unfair.
    pub fn keepalived_bounds(self) -> Bounds {
        let survivors = if self == Case::Calm { Survivors::Forwarded } else { Survivors::None };
        Bounds { downtime_s: f64::INFINITY, survivors }
    }
}
