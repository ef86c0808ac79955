//! Tests of the health checks against scripted backends.

use std::io::{Read as _, Write as _};
use std::sync::Arc;

use engine::addr::{Addr, Endpoint, Flow};
use engine::content::Content;
use engine::egress::{Egress, Outgoing};
use engine::pool::BackendCounts;
use engine::service::ByteStream;
use engine::service::external::Events;
use engine::settings::{PoolSettings, ProxyHeader, ServiceKind, ServiceSettings, SettingsBuilder};
use engine::shard::{Client, End, Shard};
use engine::time::Instant;
use engine::wire::Checksums;
use engine::wire::segment::Segment;
use engine::wire::{checksum, proxy};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection};

use super::*;

/// Returns a check for the first pool, with an interval of 1 s and a timeout of 500 ms.
pub(super) fn check(kind: CheckKind) -> PoolCheck {
    PoolCheck {
        name: "pool".into(),
        pool: 0,
        kind,
        port: None,
        every_us: 1_000_000,
        timeout_us: 500_000,
        rise: 2,
        fall: 3,
        resets: false,
        resets_backups: false,
        backend_ports: Default::default(),
        fast_us: None,
    }
}

const NODE: &str = "10.77.0.1";
const BACKEND: &str = "10.77.0.20";
/// The port on which the scripted backend listens. The next port is closed.
const PORT: u16 = 80;

/// An egress that collects the emitted packets.
#[derive(Default)]
struct Wire(Vec<Vec<u8>>);

impl Egress for Wire {
    const WANTS_PAYLOAD: bool = true;

    fn emit(&mut self, packet: &Outgoing<'_>) {
        let mut header = packet.header.to_vec();
        checksum::finish_tcp(&mut header, packet.ip_header_len.into(), packet.payload);
        self.0.push([&header[..], &packet.payload.concat()].concat());
    }
}

fn parse(packets: &[Vec<u8>]) -> Vec<Segment<'_>> {
    packets.iter().map(|packet| Segment::parse(packet, Checksums::Verify).unwrap()).collect()
}

/// The behavior of the scripted backend.
#[derive(Clone, Copy, Default)]
struct Script {
    /// The backend ignores all packets, including SYNs.
    is_dead: bool,
    greeting: &'static [u8],
    /// The response that the backend sends whenever it receives data.
    response: &'static [u8],
    /// The backend closes after responding, instead of waiting for the client to close.
    closes: bool,
    /// The backend sends a RST after responding.
    resets: bool,
    /// The backend never closes the connection.
    stays_open: bool,
}

/// A prober and the scripted backend that it checks.
struct World {
    now_us: u64,
    prober: Prober,
    findings: Arc<Findings>,
    backend: Client,
    script: Script,
    to_prober: Wire,
    /// The number of connections that the backend accepted, how they ended, and the data it received.
    accepted: usize,
    ends: Vec<End>,
    received: Vec<u8>,
    /// For an `https` backend, the TLS configuration and the state of the current connection.
    tls: Option<(Arc<ServerConfig>, ServerConnection)>,
    syns: Vec<u64>,
}

impl World {
    fn new(check: PoolCheck, port: u16, script: Script) -> World {
        let backend = Endpoint { addr: BACKEND.parse().unwrap(), port };
        World::with_pool(check, PoolSettings::new("pool", &[backend]), script)
    }

    fn with_pool(check: PoolCheck, pool: PoolSettings, script: Script) -> World {
        let findings = Arc::new(Findings::new(&[check], &[pool]));
        let service = ServiceSettings::new("server", PORT, ServiceKind::External);
        let config = SettingsBuilder::default().with(|it| {
            it.services = vec![service];
            it.max_connections = 64;
        });
        World {
            now_us: 0,
            prober: Prober::new(Arc::clone(&findings), lan(), 7),
            findings,
            backend: Shard::new(0, config.build().unwrap(), Arc::new(Content::default())).into(),
            script,
            to_prober: Wire::default(),
            accepted: 0,
            ends: Vec::new(),
            received: Vec::new(),
            tls: None,
            syns: Vec::new(),
        }
    }

    fn run_for(&mut self, us: u64) {
        let until_us = self.now_us + us;
        while self.now_us < until_us {
            self.run_once();
            let backend_us = self.backend.next_deadline().map_or(u64::MAX, |at| at.as_micros());
            let next_us = self.prober.next_deadline_us().min(backend_us);
            let busy = !self.to_prober.0.is_empty();
            self.now_us = if busy { 0 } else { next_us }.clamp(self.now_us + 10, until_us);
        }
    }

    fn run_once(&mut self) {
        let (mut to_backend, arrived) = (Wire::default(), std::mem::take(&mut self.to_prober.0));
        self.prober.await_tls();
        self.prober.step(self.now_us, &parse(&arrived), &mut to_backend);
        let segments = parse(&to_backend.0);
        let syns = segments.iter().filter(|segment| segment.flags.syn());
        self.syns.extend(syns.map(|_| self.now_us));
        if self.script.is_dead {
            return;
        }
        let now = Instant::from_micros(self.now_us);
        self.backend.take_in(now, &segments, &mut self.to_prober);
        while let Some(ready) = self.backend.next_ready() {
            self.ends.extend(ready.end);
            let Some(mut stream) = self.backend.stream(ready.id) else { continue };
            if ready.events.has(Events::OPENED) {
                self.accepted += 1;
                stream.write(self.script.greeting);
                self.tls.iter_mut().for_each(|(config, tls)| {
                    *tls = ServerConnection::new(Arc::clone(config)).unwrap();
                });
            }
            let mut bytes = vec![0; stream.readable()];
            stream.peek(0, &mut bytes);
            stream.consume(bytes.len());
            if let Some((_, tls)) = &mut self.tls {
                bytes = serve_tls(tls, &bytes, &self.script, &mut stream);
            } else if !bytes.is_empty() {
                stream.write(self.script.response);
            }
            if self.script.resets && !bytes.is_empty() {
                // Send the response before the RST.
                self.backend.flush(&mut self.to_prober);
                self.backend.stream(ready.id).unwrap().abort();
                self.received.extend(bytes);
                continue;
            }
            let responded = self.script.closes && !bytes.is_empty();
            if responded || stream.peer_closed() && !self.script.stays_open {
                stream.close();
            }
            self.received.extend(bytes);
        }
        self.backend.flush(&mut self.to_prober);
    }

    /// Returns the backend's state and most recent fault.
    fn status(&self) -> (Option<bool>, Option<Fault>) {
        let finding = self.prober.findings(self.now_us, |_, _| None).next().unwrap();
        let (_, mut shared) = self.findings.pools().next().unwrap();
        assert_eq!(shared.next(), Some(finding.is_up), "the shared state must match the prober's");
        (finding.is_up, finding.fault)
    }
}

/// Feeds `bytes` to the backend's TLS connection, responds to any request, and returns the received plaintext.
fn serve_tls(
    tls: &mut ServerConnection,
    mut bytes: &[u8],
    script: &Script,
    stream: &mut impl ByteStream,
) -> Vec<u8> {
    let mut received = Vec::new();
    while !bytes.is_empty() {
        tls.read_tls(&mut bytes).unwrap();
        // A client that does not trust the certificate sends an alert, which is expected in some tests.
        let _refused = tls.process_new_packets();
        let _end = tls.reader().read_to_end(&mut received);
    }
    if !received.is_empty() {
        tls.writer().write_all(script.response).unwrap();
        tls.send_close_notify();
    }
    let mut to_send = Vec::new();
    while tls.wants_write() {
        tls.write_tls(&mut to_send).unwrap();
    }
    stream.write(&to_send);
    received
}

fn http() -> CheckKind {
    let (method, path, host) = ("GET".into(), "/".into(), None);
    CheckKind::Http { method, path, host, status: vec![(200, 399)], tls: None }
}

fn redis() -> CheckKind {
    CheckKind::Expect { send: "PING\r\n".into(), expect: "+PONG".into() }
}

const UP: (Option<bool>, Option<Fault>) = (Some(true), None);

fn down(fault: Fault) -> (Option<bool>, Option<Fault>) {
    (Some(false), Some(fault))
}

fn unexpected(bytes: &[u8]) -> Fault {
    Fault::Unexpected(Excerpt::new(bytes))
}

fn lan() -> crate::NetworkConfig {
    let own =
        crate::AddressConfig { address: NODE.parse().unwrap(), prefix_len: 24, gateway: None };
    crate::NetworkConfig::new(own, [own.address; 0])
}

#[test]
fn response_sets_state_and_connection_closes_cleanly() {
    let closing = |response| Script { response, closes: true, ..Script::default() };
    let open = |response| Script { response, ..Script::default() };
    let tls = || CheckKind::Tls { host: None };
    let smtp = || CheckKind::Expect { send: "".into(), expect: "220".into() };
    let greeting = Script { greeting: b"220 mail ESMTP\r\n", ..Script::default() };
    for (kind, script, expected) in [
        (http(), closing(b"HTTP/1.1 200 OK\r\n\r\nhello"), UP),
        (http(), closing(b"HTTP/1.1 503 No\r\n\r\n"), down(Fault::Status(503))),
        (http(), closing(b""), down(Fault::Closed)),
        (tls(), open(&[22, 3, 3, 0, 9, 2, 0, 0, 5, 1, 2, 3, 4, 5]), UP),
        (tls(), closing(&[21, 3, 3, 0, 2, 2, 40]), down(Fault::Alert(40))),
        (redis(), open(b"+PONG\r\n"), UP),
        (redis(), closing(b"-NOAUTH\r\n"), down(unexpected(b"-NOAUTH"))),
        (smtp(), greeting, UP),
    ] {
        let mut world = World::new(check(kind.clone()), PORT, script);
        world.run_for(900_000);
        assert_eq!(world.status(), expected, "{kind:?}");
        assert_eq!(world.ends, [End::Closed], "{kind:?}");
    }
}

#[test]
fn unresponsive_backend_is_down_after_the_timeout() {
    let dead = Script { is_dead: true, ..Script::default() };
    let wrong = Script { response: b"-ERR", ..Script::default() };
    for (kind, port, script, fault, at_us) in [
        (CheckKind::Connect, PORT + 1, Script::default(), Fault::Refused, 1_000),
        (CheckKind::Connect, PORT, dead, Fault::NoResponse, 500_100),
        (http(), PORT, Script::default(), Fault::NoResponse, 500_100),
        (redis(), PORT, Script { response: b"-ERR", ..dead }, Fault::NoResponse, 500_100),
        (redis(), PORT, wrong, unexpected(b"-ERR"), 500_100),
    ] {
        let mut world = World::new(check(kind.clone()), port, script);
        world.run_for(at_us - 200);
        assert!(
            fault == Fault::Refused || world.status() == (None, None),
            "{kind:?}: failed before the timeout"
        );
        world.run_for(300);
        assert_eq!(world.status(), down(fault), "{kind:?}");
    }
}

#[test]
fn next_check_starts_on_time_regardless_of_the_last() {
    let stays_open = Script { stays_open: true, ..Script::default() };
    for script in [Script::default(), stays_open, Script { is_dead: true, ..stays_open }] {
        let mut world = World::new(check(CheckKind::Connect), PORT, script);
        world.run_for(20_500_000);
        let mut seconds: Vec<_> = world.syns.iter().map(|at_us| at_us / 1_000_000).collect();
        seconds.dedup();
        assert_eq!(seconds, (0..=20).collect::<Vec<_>>());
        assert!(script.is_dead || world.syns.len() == 21, "{:?}", world.syns);
    }
}

#[test]
fn backend_is_down_after_three_failures_up_after_two_passes() {
    let mut world = World::new(check(CheckKind::Connect), PORT, Script::default());
    world.run_for(900_000);
    assert_eq!(world.status().0, Some(true));
    world.script.is_dead = true;
    world.run_for(2_000_000);
    assert_eq!(world.status().0, Some(true), "two failed checks must not mark the backend down");
    world.run_for(1_000_000);
    assert_eq!(world.status(), down(Fault::NoResponse));
    world.script.is_dead = false;
    world.run_for(1_000_000);
    assert_eq!(world.status().0, Some(false), "one successful check must not mark the backend up");
    world.run_for(1_000_000);
    assert_eq!(world.status().0, Some(true));
}

/// The backend responds immediately, but the poll loop stalls.
#[test]
fn local_stall_does_not_fail_the_check() {
    let script = Script { response: b"HTTP/1.1 200 OK\r\n", closes: true, ..Script::default() };
    let mut world = World::new(check(http()), PORT, script);
    world.run_once();
    assert!(
        !world.to_prober.0.is_empty(),
        "the SYN-ACK should be in flight, with the HTTP response still to come"
    );
    world.now_us = 10_000_000;
    world.run_for(1_000);
    assert_eq!(world.status(), UP);

    let mut world = World::new(check(CheckKind::Connect), PORT, Script::default());
    world.run_once();
    world.prober.pause(world.now_us);
    world.to_prober.0.clear();
    world.run_for(900_000);
    assert_eq!(world.status(), (None, None), "an abandoned check must not change the state");
    world.run_for(1_000_000);
    assert_eq!(world.status(), UP);
}

#[test]
fn long_response_is_not_read_to_the_end() {
    const LONG: &[u8] = &[b'x'; 200_000];
    let mut world = World::new(
        check(http()),
        PORT,
        Script { greeting: b"HTTP/1.1 200 ", response: LONG, ..Script::default() },
    );
    world.run_for(400_000);
    assert_eq!((world.status(), &world.ends[..]), (UP, &[End::Reset][..]));
}

#[test]
fn checks_are_spread_over_the_interval() {
    let backend = |last| Endpoint { addr: Addr::from_ipv4_octets([10, 77, 1, last]), port: 80 };
    let backends: Vec<_> = (1..=200).map(backend).collect();
    let slow = PoolCheck { every_us: 4_000_000, ..check(CheckKind::Connect) };
    let findings = Arc::new(Findings::new(&[slow], &[PoolSettings::new("pool", &backends)]));
    let mut prober = Prober::new(findings, lan(), 1);
    let mut syns = vec![0; 12];
    for now_us in (0..12_000_000).step_by(10_000) {
        let mut wire = Wire::default();
        prober.step(now_us, &[], &mut wire);
        let flows = parse(&wire.0).iter().filter(|segment| segment.flags.syn()).count();
        assert!(flows <= 12, "{flows} SYNs were sent in one step");
        syns[now_us as usize / 1_000_000] += flows;
    }
    assert!(syns[0] >= 400, "the first round must start without delay: {syns:?}");
    assert!(
        syns[4..].iter().all(|&syns| (150..=200).contains(&syns)),
        "expected 50 checks per second plus retransmissions: {syns:?}"
    );
}

#[test]
fn frequent_checks_start_in_small_batches() {
    let closed = Endpoint { addr: BACKEND.parse().unwrap(), port: PORT + 1 };
    let pool = PoolSettings::new("pool", &[closed; 240]);
    let frequent = PoolCheck { every_us: 100_000, ..check(CheckKind::Connect) };
    let mut world = World::with_pool(frequent, pool, Script::default());
    world.run_for(199_000);

    world.syns.clear();
    world.run_for(100_000);
    let batches = Vec::from_iter(world.syns.chunk_by(u64::eq).map(<[u64]>::len));
    assert_eq!(batches, [16; 15]);
}

#[test]
fn only_flows_of_checks_are_recognized() {
    let mut world = World::new(check(CheckKind::Connect), PORT, Script::default());
    let flow = |local, last, port| Flow {
        local: Endpoint { addr: NODE.parse().unwrap(), port: local },
        remote: Endpoint { addr: Addr::from_ipv4_octets([10, 77, 0, last]), port },
    };
    let findings = Arc::clone(&world.findings);
    let is_check = |local, last, port| findings.is_check_flow(&flow(local, last, port));
    let find_port = || (1..=u16::MAX).find(|&local| is_check(local, 20, PORT));
    assert_eq!(find_port(), None);
    world.run_once();
    let local = find_port().unwrap();
    assert!(!is_check(local, 21, PORT) && !is_check(local, 20, 81));
    assert!(!is_check(local + 1, 20, PORT));
}

/// The backend's kernel discards the half-open connection without notifying the application.
#[test]
fn connect_check_never_completes_the_handshake() {
    let mut world = World::new(check(CheckKind::Connect), PORT, Script::default());
    world.run_for(5_900_000);
    assert_eq!((world.status(), world.syns.len()), (UP, 6));
    assert_eq!((world.accepted, &world.ends[..], &world.received[..]), (0, &[][..], &b""[..]));
    // If the RST is lost, the backend retransmits its SYN-ACK and gets another RST.
    world.run_for(100_010);
    let syn_acks = std::mem::take(&mut world.to_prober.0);
    assert!(parse(&syn_acks)[0].flags.syn(), "expected a SYN-ACK");
    for _ in 0..2 {
        let mut response = Wire::default();
        world.prober.step(world.now_us, &parse(&syn_acks), &mut response);
        let flags: Vec<_> = parse(&response.0).iter().map(|segment| segment.flags.rst()).collect();
        assert_eq!(flags, [true]);
    }
}

#[test]
fn check_starts_with_the_configured_proxy_header() {
    let backend = Endpoint { addr: BACKEND.parse().unwrap(), port: PORT };
    let received = |proxy_header, change: fn(&mut PoolCheck)| {
        let pool = PoolSettings::new("pool", &[backend]).with(|it| it.proxy_header = proxy_header);
        let mut check = check(redis());
        change(&mut check);
        let script = Script { response: b"+PONG\r\n", ..Script::default() };
        let mut world = World::with_pool(check, pool, script);
        world.run_for(900_000);
        assert_eq!(world.status(), UP);
        world.received
    };
    assert_eq!(received(ProxyHeader::None, |_| {}), b"PING\r\n");
    assert_eq!(received(ProxyHeader::V2, |_| {}), [&proxy::OWN[..], b"PING\r\n"].concat());
    assert_eq!(received(ProxyHeader::V2, |check| check.port = Some(PORT)), b"PING\r\n");
    let text = String::from_utf8(received(ProxyHeader::V1, |_| {})).unwrap();
    let port = text.strip_prefix("PROXY TCP4 10.77.0.1 10.77.0.20 ").expect(&text);
    let port: u16 = port.strip_suffix(" 80\r\nPING\r\n").expect(&text).parse().unwrap();
    assert!(port >= super::findings::FIRST_PORT);
}

#[test]
fn mysql_check_sends_quit() {
    let script = Script {
        greeting: b"\x0c\0\0\0\x0a5.5.5-10.11",
        response: b"\x07\0\0\x02\0\0\0\x02\0\0\0",
        ..Script::default()
    };
    let mut world = World::new(check(CheckKind::MySql { user: "check".into() }), PORT, script);
    world.run_for(900_000);
    assert_eq!((world.status(), &world.ends[..]), (UP, &[End::Closed][..]));
    assert!(
        world.received.ends_with(b"mysql_native_password\0\x01\0\0\0\x01"),
        "{:?}",
        world.received
    );
}

/// A backend sends a RST if it closes the connection with unread input.
#[test]
fn response_followed_by_rst_is_evaluated() {
    let script = Script { response: b"HTTP/1.1 200 OK\r\n\r\n", resets: true, ..Script::default() };
    let mut world = World::new(check(http()), PORT, script);
    world.run_for(900_000);
    assert_eq!(world.status(), UP);
}

/// Runs an `https` check against a backend whose certificate is for `db.example.org`.
fn run_https_check(host: Option<&str>, trust: Trust, response: &'static [u8]) -> World {
    let (method, path, host) = ("GET".into(), "/ready".into(), host.map(str::to_owned));
    let status = vec![(200, 399)];
    let kind = CheckKind::Http { method, path, host, status, tls: Some(trust) };
    let script = Script { response, closes: true, ..Script::default() };
    let mut world = World::new(check(kind), PORT, script);
    let certificate = CertificateDer::from_pem_slice(include_bytes!("testdata/server.pem"));
    let key = PrivateKeyDer::from_pem_slice(include_bytes!("testdata/server.key"));
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let versions =
        ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = versions.unwrap().with_no_client_auth();
    let config = config.with_single_cert(vec![certificate.unwrap()], key.unwrap()).unwrap();
    let config = Arc::new(config);
    world.tls = Some((Arc::clone(&config), ServerConnection::new(config).unwrap()));
    world.run_for(900_000);
    world
}

#[test]
fn https_check_evaluates_the_status_code() {
    let world = run_https_check(None, Trust::Anyone, b"HTTP/1.1 200 OK\r\n\r\n");
    assert_eq!((world.status(), &world.ends[..]), (UP, &[End::Closed][..]));
    let received = String::from_utf8(world.received).unwrap();
    assert!(received.starts_with("GET /ready HTTP/1.1\r\nHost: 10.77.0.20:80\r\n"), "{received}");
    let world = run_https_check(None, Trust::Anyone, b"HTTP/1.1 500 No\r\n\r\n");
    assert_eq!(world.status(), down(Fault::Status(500)));
    let mut world = World::new(check(world.prober.kind()), PORT, Script::default());
    world.script.greeting = b"220 mail.example.org ESMTP\r\n";
    world.run_for(900_000);
    let (state, fault) = world.status();
    assert!(state == Some(false) && matches!(fault, Some(Fault::Tls(_))), "{fault:?}");
}

#[test]
fn certificate_is_verified_against_the_configured_cas() {
    let [trusted, untrusted] =
        [include_str!("testdata/ca.pem"), include_str!("testdata/server.pem")].map(|pem| {
            let mut authorities = Authorities::default();
            authorities.add(CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()).unwrap();
            authorities
        });
    let result = |host, authorities: &Authorities| {
        let trust = Trust::Authorities(authorities.clone());
        let (is_up, fault) =
            run_https_check(Some(host), trust, b"HTTP/1.1 200 OK\r\n\r\n").status();
        (is_up, fault.map(|fault| fault.to_string()).unwrap_or_default())
    };
    assert_eq!(result("db.example.org:8443", &trusted), (Some(true), String::new()));
    let (is_up, fault) = result("web.example.org", &trusted);
    assert!(is_up == Some(false) && fault.contains("not valid for name"), "{fault}");
    let (is_up, fault) = result("db.example.org", &untrusted);
    assert!(is_up == Some(false) && fault.contains("UnknownIssuer"), "{fault}");
}

#[test]
fn results_survive_a_pool_change() {
    let mut world = World::new(check(CheckKind::Connect), PORT, Script::default());
    world.run_for(900_000);
    let backend = |last| Endpoint { addr: Addr::from_ipv4_octets([10, 77, 0, last]), port: PORT };
    let pool = PoolSettings::new("pool", &[backend(19), backend(20)]);
    let findings = Arc::new(Findings::new(&[check(CheckKind::Connect)], &[pool]));
    let mut prober = Prober::new(Arc::clone(&findings), lan(), 7);
    prober.inherit_results(Some(&world.prober));
    let (_, known) = findings.pools().next().unwrap();
    assert_eq!(known.collect::<Vec<_>>(), [None, Some(true)]);
}

#[test]
fn backends_are_matched_by_pool_then_address_then_name() {
    let findings = |pools: &[(&str, &[(u8, &str)])]| {
        let (mut checks, mut configs) = (Vec::new(), Vec::new());
        for (pool, &(name, backends)) in (0..).zip(pools) {
            let endpoint = |last| Endpoint::new(Addr::from_ipv4_octets([10, 77, 0, last]), PORT);
            let endpoints: Vec<_> = backends.iter().map(|&(last, _)| endpoint(last)).collect();
            let mut config = PoolSettings::new(name, &endpoints);
            for (backend, &(_, name)) in config.backends.iter_mut().zip(backends) {
                backend.name = name.into();
            }
            configs.push(config);
            checks.push(PoolCheck { name: name.into(), pool, ..check(CheckKind::Connect) });
        }
        Findings::new(&checks, &configs)
    };
    let old = findings(&[("a", &[(1, "x")]), ("b", &[(1, "x"), (1, "y"), (1, "y"), (2, "z")])]);
    let new = findings(&[
        ("b", &[(2, "x"), (1, "y"), (1, "renamed"), (3, "z")]),
        ("c", &[(1, "x")]),
        ("a", &[(1, "x")]),
    ]);
    assert_eq!(new.indices_in(&old), [Some(4), Some(2), Some(1), None, None, Some(0)]);
    let renamed = findings(&[("a", &[(1, "x")]), ("c", &[(3, "w"), (1, "x")])]);
    assert_eq!(renamed.indices_in(&old), [Some(0), None, Some(1)]);
}

#[test]
fn results_are_looked_up_in_the_right_pool() {
    let at = |port| Endpoint { addr: BACKEND.parse().unwrap(), port };
    let pools = [PoolSettings::new("a", &[at(PORT); 2]), PoolSettings::new("b", &[at(PORT + 1)])];
    let first = check(CheckKind::Connect);
    let checks = [first.clone(), PoolCheck { name: "b".into(), pool: 1, ..first.clone() }];
    let mut world = World::new(first, PORT, Script::default());
    world.findings = Arc::new(Findings::new(&checks, &pools));
    world.prober = Prober::new(Arc::clone(&world.findings), lan(), 7);
    world.run_for(900_000);
    assert_eq!([0, 1].map(|check| world.findings.all_are_down(check)), [false, true]);
    assert_eq!([0, 1].map(|check| world.prober.fault(check, 0)), [None, Some(Fault::Refused)]);
}

/// One of the addresses of a host name is replaced by another.
#[test]
fn health_state_is_reset_when_the_address_changes() {
    let unresolved = Endpoint { addr: Addr::UNSPECIFIED_IPV4, port: PORT };
    let mut pool = PoolSettings::new("pool", &[unresolved, unresolved]);
    for (index, backend) in (0..).zip(&mut pool.backends) {
        (backend.host, backend.place) = ("web.example.org".into(), index);
    }
    let mut world = World::with_pool(check(CheckKind::Connect), pool, Script::default());
    let resolve_to = |world: &mut World, first: Option<&str>| {
        let first = first.map_or(Addr::UNSPECIFIED_IPV4, |addr| addr.parse().unwrap());
        let known = BackendCounts { addr: Some(first).filter(Addr::is_host), ..Default::default() };
        world.findings.update_addresses(|_| [known, BackendCounts::default()]);
        world.prober.check_new_addresses(world.now_us);
    };
    let states = |world: &World| world.findings.pools().next().unwrap().1.collect::<Vec<_>>();
    world.run_for(900_000);
    assert_eq!(states(&world), [None, None]);
    assert!(!world.findings.all_are_down(0), "a pool without resolved backends is not down");
    resolve_to(&mut world, Some(BACKEND));
    world.run_for(900_000);
    assert_eq!(states(&world), [Some(true), None]);
    // The new address is unresponsive, and the first check of a new address sets its state immediately.
    world.script.is_dead = true;
    resolve_to(&mut world, Some("10.77.0.77"));
    world.run_for(1_900_000);
    assert_eq!(states(&world), [Some(false), None]);
    assert!(world.findings.all_are_down(0), "the unresolved backend must be ignored");
    resolve_to(&mut world, None);
    assert!(!world.findings.all_are_down(0));
}

/// A changed check must not take a healthy backend out of service, nor keep one down that failed the old check.
#[test]
fn changed_check_discards_only_down_results() {
    let after = |script, port, change: fn(PoolCheck) -> PoolCheck| {
        let mut world = World::new(check(http()), port, script);
        world.run_for(900_000);
        let backend = Endpoint { addr: BACKEND.parse().unwrap(), port };
        let checks = [change(check(http()))];
        let findings = Arc::new(Findings::new(&checks, &[PoolSettings::new("pool", &[backend])]));
        Prober::new(Arc::clone(&findings), lan(), 7).inherit_results(Some(&world.prober));
        findings.pools().next().unwrap().1.next().unwrap()
    };
    let good = Script { response: b"HTTP/1.1 200 OK\r\n", closes: true, ..Script::default() };
    let bad = Script { response: b"HTTP/1.1 404 No\r\n", ..good };
    let slower = |check| PoolCheck { every_us: 9_000_000, ..check };
    let connect = |check| PoolCheck { kind: CheckKind::Connect, ..check };
    let other_port = |check| PoolCheck { port: Some(81), ..check };
    assert_eq!(after(good, PORT, slower), Some(true));
    assert_eq!(after(good, PORT, connect), Some(true));
    assert_eq!(after(good, PORT, other_port), Some(true));
    assert_eq!(after(bad, PORT, slower), Some(false));
    assert_eq!(after(bad, PORT, connect), None);
    let renamed = |check| PoolCheck { name: "other".into(), ..check };
    assert_eq!(after(good, PORT, renamed), Some(true));
    let other_pool = |check| PoolCheck { name: "other".into(), port: Some(81), ..check };
    assert_eq!(after(good, PORT, other_pool), None);
}

#[test]
fn stopping_the_prober_resets_running_checks() {
    let mut world = World::new(check(http()), PORT, Script::default());
    world.run_for(400_000);
    assert_eq!((world.accepted, world.ends.len()), (1, 0));
    let mut wire = Wire::default();
    world.prober.stop(world.now_us, &mut wire);
    let flags: Vec<_> = parse(&wire.0).iter().map(|segment| segment.flags.rst()).collect();
    assert_eq!(flags, [true]);
}

#[test]
fn long_timeout_allows_for_a_slow_response_but_not_for_a_dead_host() {
    let slow = PoolCheck { timeout_us: 15_000_000, ..check(CheckKind::Redis) };
    let after_ten_seconds = |script| {
        let mut world = World::new(slow.clone(), PORT, script);
        world.run_for(9_900_000);
        (world.status().0, world.accepted)
    };
    assert_eq!(after_ten_seconds(Script::default()), (None, 1));
    assert_eq!(after_ten_seconds(Script { is_dead: true, ..Script::default() }), (Some(false), 0));
    let lingering = Script { response: b"+PONG\r\n", stays_open: true, ..Script::default() };
    assert_eq!(after_ten_seconds(lingering), (Some(true), 10));
}

#[test]
fn fast_interval_applies_only_while_the_state_is_changing() {
    let fast = PoolCheck { fast_us: Some(100_000), ..check(CheckKind::Redis) };
    let mut world = World::new(fast, PORT, Script { response: b"+PONG\r\n", ..Script::default() });
    world.run_for(900_000);
    world.script.response = b"-LOADING\r\n";
    world.run_for(1_000_000);
    assert_eq!((world.status().0, world.accepted), (Some(false), 4));
}

#[test]
fn timeouts_during_own_frame_loss_count_only_after_ten_seconds() {
    let mut world = World::new(check(CheckKind::Connect), PORT, Script::default());
    let overload = |world: &mut World, seconds: u64| {
        for _ in 0..10 * seconds {
            world.prober.set_loss_reports(world.now_us);
            world.run_for(100_000);
        }
    };

    // A check that passes renews the allowance.
    for _ in 0..2 {
        world.script.is_dead = false;
        overload(&mut world, 5);
        let outcomes = world.prober.settled_outcomes(world.now_us);
        world.script.is_dead = true;
        overload(&mut world, 9);
        assert_eq!(world.status(), (Some(true), None));
        assert_eq!(world.prober.settled_outcomes(world.now_us), outcomes);
    }

    overload(&mut world, 5);
    assert_eq!(world.status(), (Some(false), Some(Fault::NoResponse)));
}

#[test]
fn earlier_frame_loss_does_not_delay_detection() {
    let mut world = World::new(check(CheckKind::Connect), PORT, Script::default());
    world.run_for(900_000);
    world.prober.set_loss_reports(1);
    world.script.is_dead = true;
    world.run_for(3_000_000);
    assert_eq!(world.status(), (Some(false), Some(Fault::NoResponse)));
}

#[test]
fn accepted_clients_outrank_only_a_lost_handshake() {
    for (is_dead, is_up) in [(true, true), (false, false)] {
        // The backend either ignores the check's SYN, or never responds to its request.
        let script = Script { is_dead, ..Script::default() };
        let mut world = World::new(check(CheckKind::Redis), PORT, script);
        for _ in 0..100 {
            world.findings.record_clients(&[world.findings.remotes[0].endpoint()].into());
            world.run_for(100_000);
        }
        assert_eq!(world.status().0 != Some(false), is_up);

        world.run_for(3_000_000);
        assert_eq!(world.status(), (Some(false), Some(Fault::NoResponse)));
    }
}

#[test]
fn results_are_lacking_until_every_backend_has_one() {
    let backends = [PORT, PORT + 1].map(|port| Endpoint { addr: BACKEND.parse().unwrap(), port });
    let mut passed = health::Health::default();
    passed.record(0, Ok(()), &check(CheckKind::Connect));
    let findings =
        Findings::new(&[check(CheckKind::Connect)], &[PoolSettings::new("pool", &backends)]);

    // The backend that has passed may be drained.
    findings.set_state(0, 0, &passed);
    assert!(findings.lacks_results());
    findings.set_state(1, 0, &passed);
    assert!(!findings.lacks_results());
}
