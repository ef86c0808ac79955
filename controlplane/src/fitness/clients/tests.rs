use std::net::Ipv4Addr;

use super::PathKind::{Absent, Attached, Blocked, Default, Learned, Static};
use super::*;
use crate::fields::Fields;

fn path(kind: PathKind, gateways: &[u8]) -> ClientPath {
    let bits = gateways.iter().map(|host| gateway_bits([192, 0, 2, *host].into()));
    let gateways = bits.fold(0, |all, bits| all | bits);
    ClientPath { kind, gateways, home: 0, is_diverted: false, is_confirmed: true }
}

#[test]
fn only_a_path_that_may_lead_elsewhere_is_worse_than_the_primarys() {
    let diverted = |path| ClientPath { is_diverted: true, ..path };
    let (default, inner) = (path(Default, &[1]), path(Static, &[2]));
    let tunnel = diverted(path(Static, &[]));
    let side = |kind| diverted(path(kind, &[]));
    for (name, backup, primary, is_worse) in [
        ("missing route", default, inner, true),
        ("stopped routing daemon", default, path(Learned, &[2]), true),
        ("wrong gateway", path(Static, &[3]), inner, true),
        ("leftover route", inner, default, true),
        ("diverted into a VPN", tunnel, default, true),
        ("management gateway", diverted(path(Default, &[9])), default, true),
        ("overlapping subnet", side(Absent), default, true),
        ("firewall", path(Blocked, &[]), default, true),
        ("shared firewall", path(Blocked, &[]), path(Blocked, &[]), false),
        (
            "shared dead gateway",
            path(Blocked, &[]),
            ClientPath { is_confirmed: false, ..default },
            false,
        ),
        ("vanished client", side(Absent), side(Attached), false),
        ("own default gateway", path(Default, &[3]), default, false),
        ("own BGP router", path(Learned, &[3]), path(Learned, &[2]), false),
        ("ECMP", path(Static, &[2, 3]), inner, false),
        ("same router by default", path(Default, &[2]), inner, false),
        ("other rack", ClientPath { home: 1, ..default }, inner, false),
        ("primary's VPN", default, tunnel, false),
        ("primary's guest", default, side(Attached), false),
        ("backup's guest", side(Attached), default, false),
    ] {
        assert_eq!(backup.is_worse_than(primary, true), is_worse, "{name}");
    }
    assert!(!inner.is_worse_than(default, false), "a backup's route is not a reference");
}

/// Node 0 is the primary. The clients are in 10.0.0.0/8, and a network's number is that of its /24.
struct Cluster {
    nodes: Vec<(Survey, Sample)>,
    clients: Vec<Client>,
}

impl Cluster {
    fn new(nodes: usize, networks: u32, hosts: u32) -> Cluster {
        let client = |index: u32| {
            let address = Ipv4Addr::from(10 << 24 | (index / hosts) << 8 | (index % hosts));
            Client { address: address.into(), vip: 0, port: 80 }
        };
        Cluster {
            nodes: (0..nodes).map(|_| (Survey::default(), Sample::default())).collect(),
            clients: (0..networks * hosts).map(client).collect(),
        }
    }

    /// Returns the network for which each node fails the test in the end.
    fn run(&mut self, rounds: usize, path: impl Fn(usize, u16) -> ClientPath) -> Vec<Option<u16>> {
        let network = |address| (u128::from_be_bytes(path::octets(address)) >> 8) as u16;
        for node in (0..self.nodes.len()).cycle().take(rounds * self.nodes.len()) {
            let peers = (0..self.nodes.len()).filter(|peer| *peer != node);
            let peers = peers.map(|peer| Listing { serves: peer == 0, sample: self.nodes[peer].1 });
            let listings = Listings { serves: node == 0, peers: peers.collect() };

            let (survey, sample) = &mut self.nodes[node];
            if survey.needs_clients() {
                survey.add_clients(self.clients.clone(), true);
            }
            let agenda = survey.begin_round(&listings);
            let probe = |client: &Client| {
                let path = path(node, network(client.address));
                (*client, Probed { path, prefix: if path.kind == Static { 24 } else { 0 } })
            };
            let results =
                BTreeMap::from_iter(agenda.compared.iter().chain(&agenda.swept).map(probe));
            assert!(results.len() <= 100);
            *sample = transmit(survey.end_round(&listings, &agenda, &results));
        }
        self.nodes.iter().map(|(_, sample)| sample.failed_client().map(network)).collect()
    }
}

fn transmit(clients: Sample) -> Sample {
    let mut bytes = Vec::new();
    Fields { clients, ..Fields::default() }.write(|part| bytes.extend(part));
    assert_eq!(Fields::read(&bytes).unwrap().clients, clients);
    clients
}

fn blocked_if(is_blocked: bool) -> ClientPath {
    if is_blocked { path(Blocked, &[]) } else { path(Default, &[1]) }
}

#[test]
fn one_blocked_network_among_many_is_reported_until_its_repair() {
    let mut cluster = Cluster::new(3, 640, 10);
    let broken = |node, network| blocked_if(node == 2 && network == 600);
    assert_eq!(cluster.run(15, broken), [None, None, Some(600)]);
    for _ in 0..40 {
        assert_eq!(cluster.run(1, broken), [None, None, Some(600)]);
    }
    assert_eq!(cluster.run(1, |_, _| blocked_if(false)), [None; 3]);
}

#[test]
fn one_missing_route_among_many_is_reported() {
    let routes = |node, network| match (node, network) {
        (1, 77) => path(Default, &[1]),
        _ => path(Static, &[2]),
    };
    assert_eq!(Cluster::new(2, 80, 3).run(15, routes), [None, Some(77)]);
}

#[test]
fn bans_on_the_primary_or_on_all_nodes_hide_no_blocked_backup() {
    let mut cluster = Cluster::new(2, 30, 1);
    let is_banned = |node, network| network < 10 || node == 0 && network < 20;
    assert_eq!(cluster.run(20, |node, network| blocked_if(is_banned(node, network)))[1], None);

    let broken = |node, network| blocked_if(is_banned(node, network) || (node, network) == (1, 29));
    assert_eq!(cluster.run(10, broken)[1], Some(29));
}

#[test]
fn backup_that_blocks_everything_fails_steadily_until_the_clients_leave() {
    let mut cluster = Cluster::new(2, 200, 1);
    let broken = |node, _| blocked_if(node == 1);
    assert_eq!(cluster.run(3, broken), [None; 2], "the primary may be about to get the same rule");
    cluster.run(3, broken);
    for _ in 0..30 {
        assert!(cluster.run(1, broken)[1].is_some());
    }

    cluster.clients.clear();
    assert_eq!(cluster.run(80, broken), [None; 2]);
}
