//! Initializes the EAL and opens a port from a profile, in the same way as a node.

use dpdk::{Eal, EalConfig, Mempool, Port, PortConfig, QueuePair};
use hw_profiles::Profile;

pub struct Node {
    pub pool: Mempool,
    pub port: Port,
    pub queues: QueuePair,
    /// The queue pairs of the remaining workers.
    pub extra_queues: Vec<QueuePair>,
    pub eal: Eal,
}

pub fn eal(profile: &Profile) -> Eal {
    show_log();
    let prefix = format!("hf-t-{}", std::process::id());
    let config = EalConfig::from_profile(&profile.eal, &prefix, Vec::new());
    Eal::init(&config).unwrap_or_else(|error| panic!("{error}"))
}

/// Enables DPDK's log output if `DPDK_TEST_LOG` is set.
fn show_log() {
    if std::env::var_os("DPDK_TEST_LOG").is_some() {
        tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG).init();
    }
}

/// Opens a port with one queue pair on `device`, using the named profile.
pub fn node(profile: &str, device: &str, mtu: u16) -> Node {
    node_with_workers(profile, device, 1, mtu)
}

/// Opens a port with one queue pair per worker.
pub fn node_with_workers(profile: &str, device: &str, workers: u16, mtu: u16) -> Node {
    open(profile, device, workers, mtu, |_| ())
}

/// Opens a port with one queue pair and assigns it to `vlan`.
pub fn node_in_vlan(profile: &str, device: &str, vlan: u16) -> Node {
    open(profile, device, 1, 1500, |port| port.set_vlan(vlan))
}

fn open(
    profile: &str,
    device: &str,
    workers: u16,
    mtu: u16,
    prepare: impl FnOnce(&mut Port),
) -> Node {
    let profile = hw_profiles::load(profile, None).unwrap();
    let eal = eal(&profile);
    let config = PortConfig::from_profile(&profile, 0, device, workers, mtu).unwrap();
    let pool = Mempool::new(&eal, "frames", &config.mempool(&profile).unwrap()).unwrap();
    let mut port = Port::open(&eal, &config, &pool).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(port.driver(), profile.device.driver);
    assert_eq!(port.mtu(), mtu);
    prepare(&mut port);
    let mut queues = port.take_queues();
    assert!(port.take_queues().is_empty(), "the queues can be taken only once");
    assert_eq!(queues.len(), usize::from(workers));
    Node { pool, port, queues: queues.remove(0), extra_queues: queues, eal }
}
