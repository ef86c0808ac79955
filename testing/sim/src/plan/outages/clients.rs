//! Generates the clients that show what an outage costs.

use random::Random;

use super::Outage;
use crate::host::exchange::{Exchange, HEADER_LEN, RELAY_PORT};
use crate::host::work::{Behavior, Work};
use crate::net::{Conditions, Direction, Station};
use crate::plan::{Goodbye, HostPlan, JobPlan, Plan, Stack, TlsPlan};
use crate::time::{MS, S, US};

const CHUNK: u64 = 2 * HEADER_LEN;
const PAUSE_NS: u64 = 200 * MS;
const ARRIVAL_INTERVAL_NS: u64 = 250 * MS;
/// A backend's port is free this long after its connection has been closed.
const LINGER_NS: u64 = 1500 * MS;
/// A failover can interrupt a handshake of TLS 1.2.
const TLS: TlsPlan = TlsPlan {
    is_tls12: false,
    cipher: "AES_128",
    needs_retry: false,
    max_record_len: None,
    key_updates: 0,
    goodbye: Goodbye::CloseNotifyAndFin,
    expects_alpn: false,
};

/// A connection that is not yet assigned to a host.
struct Client {
    start_ns: u64,
    up: u64,
    down: u64,
    behavior: Behavior,
}

/// Adds the two hosts of `outage`, whose lasting faults begin at `breaks_ns`.
pub(super) fn add(plan: &mut Plan, outage: &Outage, breaks_ns: u64, random: &mut Random) {
    let end_ns = plan.faults_end_ns + S;
    let lasting: [_; Outage::LASTING_CONNECTIONS] =
        [trickling(end_ns), trickling(end_ns), idle(end_ns), idle(end_ns)];
    let mut regulars = Vec::from(lasting);

    // These clients leave while the core may be out of sync, and others get their ports.
    let leaves_ns = outage.begins_ns + PAUSE_NS;
    if breaks_ns > leaves_ns + LINGER_NS {
        regulars.extend((0..5).map(|_| trickling(leaves_ns)));
        regulars.extend((0..5).map(|_| slow(random.between(leaves_ns + LINGER_NS, breaks_ns))));
    }
    add_host(plan, 8 << 10, regulars);

    let early_ns = (0..6).map(|_| random.below(outage.due_ns));
    let due_ns = (0..6).map(|nth| outage.due_ns + nth * ARRIVAL_INTERVAL_NS);
    let newcomers = early_ns.chain(due_ns).map(|start_ns| Client {
        start_ns,
        up: 100,
        down: 100,
        behavior: Behavior::PROMPT,
    });
    add_host(plan, 64 << 10, newcomers.collect());
}

/// Adds a host with an active and an idle connection, which last until `end_ns`.
pub fn add_lasting_clients(plan: &mut Plan, end_ns: u64) {
    add_host(plan, 8 << 10, vec![trickling(end_ns), idle(end_ns)]);
}

/// Returns a client that keeps sending until `end_ns`.
fn trickling(end_ns: u64) -> Client {
    let behavior = Behavior { chunk: CHUNK, pause_ns: PAUSE_NS, ..Behavior::PROMPT };
    Client { start_ns: 0, up: CHUNK * end_ns.div_ceil(PAUSE_NS), down: 500, behavior }
}

/// Returns a client that sends half of its data, and the rest at `end_ns`.
fn idle(end_ns: u64) -> Client {
    let behavior = Behavior { chunk: CHUNK, silence_ns: end_ns, ..Behavior::PROMPT };
    Client { start_ns: 0, up: 2 * CHUNK - HEADER_LEN, down: 500, behavior }
}

/// Returns a client whose backend has data to send for several seconds.
fn slow(start_ns: u64) -> Client {
    let behavior = Behavior { read_pause_ns: 1500 * MS, ..Behavior::PROMPT };
    Client { start_ns, up: 0, down: 60_000, behavior }
}

fn add_host(plan: &mut Plan, buffer: u32, mut clients: Vec<Client>) {
    let index = plan.hosts.len();
    let tls = plan.machines[0].tls.ports.contains(&RELAY_PORT).then_some(TLS);

    clients.sort_by_key(|client| client.start_ns);
    let jobs = clients.into_iter().enumerate().map(|(number, client)| {
        let work = Work::Exchange(Exchange::of(index, number, client.up, client.down));
        JobPlan { tls, ..JobPlan::new(client.start_ns, work, client.behavior) }
    });

    // smoltcp ignores a keepalive probe with an outdated ACK number, contrary to RFC 9293 3.10.7.4.
    let stack = Stack::Engine { buffer };
    let mtu = plan.machines[0].mtu;
    plan.hosts.push(HostPlan { stack, mtu, jobs: jobs.collect(), ..plan.hosts[0].clone() });

    let conditions = Conditions { delay_ns: 200 * US, ..Conditions::IDEAL };
    for direction in [Direction::Out, Direction::In] {
        plan.lines.push(((Station::Host(index), direction), conditions));
    }
}
