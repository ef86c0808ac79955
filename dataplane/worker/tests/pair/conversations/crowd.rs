//! Events that concern more connections than any queue can hold.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use engine::addr::Endpoint;
use engine::seq::SeqNumber;
use engine::settings::{Keepalive, PoolMode, ProxyHeader, SettingsBuilder};
use engine::shard::BackendChange;
use engine::wire::segment::Segment;
use engine::wire::tcp::Flags;

use super::cases::fail_over;
use super::outdated::{remove_backup, start_survivor};
use super::rig::{BACKEND, Rig, config};
use crate::forwarding::usage;
use crate::packets::{packet, syn_from};

const CLIENTS: usize = 3_000;
/// Every endpoint has the initial sequence number 1, and sends no data.
const NEXT: SeqNumber = SeqNumber(2);

/// The sockets of all clients and of the backend.
#[derive(Default)]
struct Sockets {
    open: BTreeSet<(Endpoint, Endpoint)>,
    probes: usize,
}

impl Sockets {
    fn reply_to(&mut self, segment: &Segment<'_>) -> Option<Vec<u8>> {
        let Segment { flow, flags, seq, ack, .. } = *segment;
        let socket = (flow.local, flow.remote);
        let reply = |flags, seq| Some(packet(flow, flags, (seq, NEXT), &[]));

        if flags.syn() {
            self.open.insert(socket);
            return if flags.ack() {
                reply(Flags::ACK, NEXT)
            } else {
                reply(flags | Flags::ACK, seq)
            };
        }
        if flags.rst() {
            if seq == NEXT {
                self.open.remove(&socket);
            }
            return None;
        }
        if !self.open.contains(&socket) {
            return reply(Flags::RST, ack);
        }

        self.probes += usize::from(seq != NEXT);
        reply(Flags::ACK, NEXT).filter(|_| seq != NEXT)
    }
}

fn crowd(change: impl FnOnce(&mut SettingsBuilder)) -> (Rig, Rc<RefCell<Sockets>>) {
    crowd_on(|config| Rig::new(1, config), change)
}

fn crowd_on(
    create: impl FnOnce(&SettingsBuilder) -> Rig,
    change: impl FnOnce(&mut SettingsBuilder),
) -> (Rig, Rc<RefCell<Sockets>>) {
    let mut config = config(PoolMode::Forward, &[BACKEND]).with(change);
    config.max_connections = 1024;
    config.pools[0].proxy_header = ProxyHeader::None;
    let mut rig = create(&config);

    let sockets = Rc::new(RefCell::new(Sockets::default()));
    let shared = Rc::clone(&sockets);
    rig.filter =
        Box::new(move |segment| Some(Vec::from_iter(shared.borrow_mut().reply_to(segment))));

    for port in (10_000..).take(CLIENTS) {
        rig.send(true, syn_from(port, 7));
        rig.run_ms(u64::from(port % 30 == 0));
    }
    rig.run_ms(100);
    assert_eq!(usage(&mut rig.world, 0), (CLIENTS as u32, 0));
    (rig, sockets)
}

#[test]
fn every_endpoint_is_reset_even_if_the_primary_changes_meanwhile() {
    for failover in [None, Some(false), Some(true)] {
        let (mut rig, sockets) = crowd(|_| ());
        rig.command(0, BackendChange::Weight(0), true);
        assert!(rig.run_until(100, |_| sockets.borrow().open.len() < 2 * CLIENTS - 100));
        assert!(sockets.borrow().open.len() > CLIENTS, "the resets should be paced");

        if let Some(is_planned) = failover {
            fail_over(&mut rig, is_planned);
        }
        rig.run_ms(3_000);
        assert_eq!(sockets.borrow().open.len(), 0, "{failover:?}");
        assert_eq!(rig.ended_connections().len(), CLIENTS, "{failover:?}");
    }
}

#[test]
fn lost_resets_are_repeated() {
    let (mut rig, sockets) = crowd(|_| ());
    rig.fault_rate = 300;
    rig.command(0, BackendChange::Weight(0), true);
    rig.run_ms(400);
    assert_ne!(sockets.borrow().open.len(), 0);

    rig.fault_rate = 0;
    assert!(rig.run_until(2_000, |_| sockets.borrow().open.is_empty()));
}

#[test]
fn resets_outlast_an_outage_of_the_network() {
    let (mut rig, sockets) = crowd(|_| ());
    rig.fault_rate = 1_000;
    rig.command(0, BackendChange::Weight(0), true);
    rig.run_ms(8_000);
    assert_eq!(sockets.borrow().open.len(), 2 * CLIENTS);

    rig.fault_rate = 0;
    assert!(rig.run_until(2_000, |_| sockets.borrow().open.is_empty()));
}

#[test]
fn new_primary_verifies_idle_connections_slowly() {
    let (mut rig, sockets) = crowd(|_| ());
    fail_over(&mut rig, true);
    rig.run_ms(900);
    assert_eq!(sockets.borrow().probes, 0);

    rig.run_ms(2_100);
    assert!((500..1_200).contains(&sockets.borrow().probes), "{}", sockets.borrow().probes);

    rig.run_ms(8_000);
    assert_eq!(sockets.borrow().probes, CLIENTS);
}

#[test]
fn keepalives_continue_on_schedule_after_a_failover() {
    let keepalive = Keepalive { idle_us: 10_000_000, interval_us: 10_000_000, probes: 3 };
    let (mut rig, sockets) = crowd(|config| config.services[0].keepalive = Some(keepalive));
    rig.run_ms(18_000);
    assert_eq!(sockets.borrow().probes, CLIENTS);

    fail_over(&mut rig, false);
    assert!(rig.run_until(3_000, |_| sockets.borrow().probes >= 2 * CLIENTS));
}

#[test]
fn survivor_soon_confirms_or_removes_every_remembered_connection() {
    let (mut rig, sockets) = crowd_on(|config| Rig::scripted(1, [1, 2], config), |_| ());
    remove_backup(&mut rig);
    sockets.borrow_mut().open.retain(|(local, _)| local.port % 3 != 0);
    let remaining = CLIENTS * 2 / 3;

    start_survivor(&mut rig);
    assert!(sockets.borrow().probes < CLIENTS / 4, "the probes should be paced");
    rig.run_ms(2_000);

    let counters = rig.world.counters(1);
    assert_eq!(counters.remembered_confirmed, remaining as u64);
    assert_eq!(counters.remembered_ended, (CLIENTS - remaining) as u64);
    assert_eq!(usage(&mut rig.world, 1), (remaining as u32, 0));
    assert_eq!(sockets.borrow().open.len(), 2 * remaining);
}
