//! Tests of how a shard turns a relay into a forwarded connection, and of when it must not.

use engine::addr::{Addr, Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::settings::{
    PoolMode, PoolSettings, ProxyHeader, ServiceKind, ServiceSettings, SettingsBuilder,
};
use engine::shard::{EndReason, ForwardChange, NewlyBound};
use engine::wire::segment::{Segment, SegmentHeader};
use engine::wire::tcp::{Flags, Options, Timestamps};

use crate::forwarding::Harness;
use crate::support::{build_packet, parse, saved};

const HEADER: &[u8] = b"PROXY TCP4 192.0.2.7 192.0.2.8 5000 443\r\n";
/// The header crosses the end of the sequence space.
const CLIENT_ISN: SeqNumber = SeqNumber(u32::MAX - 10);
const FIRST_BYTE: SeqNumber = SeqNumber(CLIENT_ISN.0.wrapping_add(1 + HEADER.len() as u32));
const BACKEND_ISN: SeqNumber = SeqNumber(77_000);

fn endpoint(host: u8, port: u16) -> Endpoint {
    Endpoint::new(Addr::from_ipv4_octets([10, 0, 0, host]), port)
}

/// A service whose clients come through a proxy, so that each begins as a relay.
fn config() -> SettingsBuilder {
    SettingsBuilder::default().with(|it| {
        it.vips = vec![endpoint(100, 0).addr];
        it.shards = 1;
        it.max_connections = 64;
        it.services = vec![ServiceSettings::new("web", 80, ServiceKind::Relay { pool: 0 })];
        it.services[0].clients.proxy_from = vec!["10.0.0.9/32".parse().unwrap()];
        it.services[0].clients.log = true;
        it.pools = vec![
            PoolSettings::new("web", &[endpoint(1, 80)]).with(|it| it.mode = PoolMode::Forward),
        ];
    })
}

fn syn_options(scale: u8, clock: u32) -> Options {
    Options {
        mss: Some(1460),
        window_scale: Some(scale),
        sack_permitted: true,
        timestamps: Some(Timestamps { value: clock, echo: 0 }),
        ..Options::default()
    }
}

fn reversed(flow: Flow) -> Flow {
    Flow { local: flow.remote, remote: flow.local }
}

/// A client that has completed its handshake with the node.
struct Client {
    node: Harness,
    /// The header of the client's next segment.
    next: SegmentHeader,
}

impl Client {
    fn connect(config: SettingsBuilder, options: Options) -> Client {
        let mut node = Harness::of_shard(0, config);
        let flow = Flow { local: endpoint(9, 4000), remote: endpoint(100, 80) };
        let syn = SegmentHeader {
            flow,
            seq: CLIENT_ISN,
            ack: SeqNumber(0),
            flags: Flags::SYN,
            window: 64_000,
            options,
        };
        let sent = node.step(&build_packet(&syn, &[]));
        let response = parse(&sent[0].1);

        let timestamps =
            response.options.timestamps.map(|own| Timestamps { value: own.echo, echo: own.value });
        let next = SegmentHeader {
            seq: CLIENT_ISN + 1,
            ack: response.seq + 1,
            flags: Flags::ACK,
            options: Options { timestamps, ..Options::default() },
            ..syn
        };
        Client { node, next }
    }

    fn send(&mut self, data: &[u8]) -> Vec<Vec<u8>> {
        let sent = self.node.step(&build_packet(&self.next, data));
        self.next.seq += data.len() as u32;
        sent.into_iter().map(|(_, packet)| packet).collect()
    }

    /// Sends the PROXY header and `request`. Returns the SYN, which must be the node's only packet.
    fn request(&mut self, request: &[u8]) -> Vec<u8> {
        let [syn] = self.send(&[HEADER, request].concat()).try_into().expect("no ACK is sent");
        assert!(parse(&syn).flags.syn());
        syn
    }

    fn accept(&mut self, syn: &[u8], edit: impl FnOnce(&mut SegmentHeader)) -> Vec<Vec<u8>> {
        let syn = parse(syn);
        let mut response = SegmentHeader {
            flow: syn.flow,
            seq: BACKEND_ISN,
            ack: syn.seq + 1,
            flags: Flags::SYN | Flags::ACK,
            window: 64_000,
            options: syn_options(9, 900_000),
        };
        edit(&mut response);
        self.node
            .step(&build_packet(&response, &[]))
            .into_iter()
            .map(|(_, packet)| packet)
            .collect()
    }

    fn counter(&self, name: &str) -> u64 {
        self.node.shard.stats().iter().find(|(own, _)| *own == name).unwrap().1
    }
}

fn usual_client() -> Client {
    Client::connect(config(), syn_options(8, 5_000))
}

/// Returns the bytes that `packets` carry to the backend.
fn upload(packets: &[Vec<u8>]) -> Vec<u8> {
    let segments = packets.iter().map(|packet| parse(packet));
    let to_backend = |segment: &Segment<'_>| segment.flow.local == endpoint(1, 80);
    segments.filter(to_backend).flat_map(|segment| segment.payload.to_vec()).collect()
}

#[test]
fn accepted_client_is_forwarded_with_continuous_numbers() {
    let mut client = usual_client();
    let syn = client.request(&[7; 1400]);
    assert!(client.send(&[7; 600]).is_empty());
    let sent = client.accept(&syn, |_| ());
    assert_eq!((sent.len(), upload(&sent)), (2, vec![7; 2000]));

    let shard = &client.node.shard;
    assert_eq!(shard.forwarded().newly_bound(), [NewlyBound { id: 0, sent: client.next.seq }]);
    assert_eq!(shard.connections().states().count(), 0);
    assert_eq!((client.node.usage(), client.node.connections()), ((1, 1), vec![1]));

    let connection = shard.forwarded().connection(0).unwrap();
    let offsets = connection.offsets().unwrap();
    let first = parse(&sent[0]);
    assert_eq!((connection.first_byte(), connection.backend), (FIRST_BYTE, reversed(first.flow)));
    assert_eq!(
        (offsets.seq(0, FIRST_BYTE), offsets.ack(0, client.next.ack)),
        (first.seq, first.ack)
    );
    assert_eq!(5_000_u32.wrapping_add(offsets.clock[0]), first.options.timestamps.unwrap().value);
    assert_eq!((offsets.sender_scale, offsets.receiver_scale), ([8, 9], [8, 7]));
}

#[test]
fn backend_gets_the_window_of_the_client() {
    for request in [&b""[..], b"hello"] {
        let mut client = usual_client();
        client.next.window = 10;
        let syn = client.send(&[HEADER, request].concat()).pop().unwrap();
        let sent = client.accept(&syn, |_| ());
        assert_eq!(parse(sent.last().unwrap()).window, 10);
    }
}

#[test]
fn backend_is_offered_only_the_options_of_the_client() {
    let options = Options { mss: Some(1200), ..Options::default() };
    let mut client = Client::connect(config(), options.clone());
    let syn = client.request(b"hello");
    assert_eq!(parse(&syn).options, Options { window_scale: Some(0), ..options });

    // The retransmission comes from a node that has joined meanwhile.
    client.node = client.node.restored();
    let again = client.node.wait(1_000_000);
    assert!(again.iter().any(|packet| parse(packet).options == parse(&syn).options));
}

#[test]
fn backend_gets_the_original_client_in_its_own_header() {
    let config = config().with(|it| it.pools[0].proxy_header = ProxyHeader::V1);
    let mut client = Client::connect(config, syn_options(7, 1));
    let syn = client.request(b"hello");
    let sent = client.accept(&syn, |_| ());
    assert_eq!(upload(&sent), [HEADER, b"hello"].concat());

    let connection = client.node.shard.forwarded().connection(0).unwrap();
    let at_backend = connection.offsets().unwrap().seq(0, FIRST_BYTE);
    assert_eq!(
        (&connection.header()[..], at_backend),
        (HEADER, parse(&syn).seq + 1 + HEADER.len() as u32)
    );
}

#[test]
fn header_that_nothing_follows_is_acknowledged() {
    let mut client = Client::connect(config().with(|it| it.tcp.quick_acks = 0), syn_options(7, 1));
    let syn = client.request(b"");
    let sent = client.accept(&syn, |_| ());
    let acks: Vec<_> = sent.iter().map(|packet| parse(packet).ack).collect();
    assert_eq!((acks, client.counter("late_bound")), (vec![FIRST_BYTE, BACKEND_ISN + 1], 1));
}

#[test]
fn backend_that_differs_is_relayed_and_counted() {
    type Edit = fn(&mut SegmentHeader);
    let cases: [(Edit, &str); 5] = [
        (|response| response.options.sack_permitted = false, "unbound_options"),
        (|response| response.options.timestamps = None, "unbound_options"),
        (|response| response.options.mss = Some(1459), "unbound_mss"),
        (|response| response.window = 999, "unbound_window"),
        (|response| response.options.window_scale = None, "late_bound"),
    ];
    for (edit, counter) in cases {
        let mut client = usual_client();
        let syn = client.request(&[7; 1000]);
        let sent = client.accept(&syn, edit);

        let is_bound = counter == "late_bound";
        let is_acknowledged = sent.iter().any(|packet| parse(packet).ack == client.next.seq);
        assert_eq!((client.counter(counter), is_acknowledged), (1, !is_bound), "{counter}");
        assert_eq!(client.node.shard.forwarded().count(), usize::from(is_bound), "{counter}");
    }
}

#[test]
fn client_of_a_slow_backend_is_acknowledged_before_it_times_out() {
    let mut client = usual_client();
    let syn = client.request(b"hello");
    assert!(client.node.wait(100_000).is_empty());
    let [ack] = client.node.wait(90_000).try_into().unwrap();
    assert_eq!(parse(&ack).ack, client.next.seq);

    assert_eq!(upload(&client.accept(&syn, |_| ())), b"hello");
    assert_eq!((client.counter("unbound_acknowledged"), client.counter("late_bound")), (1, 0));
}

#[test]
fn client_with_selectively_acknowledged_bytes_is_relayed() {
    let mut client = usual_client();
    let syn = client.send(HEADER).pop().unwrap();
    client.next.seq += 100;
    let [ack] = client.send(b"behind a gap").try_into().unwrap();
    assert_eq!(parse(&ack).options.sack.len(), 1);

    client.accept(&syn, |_| ());
    assert_eq!((client.counter("unbound_acknowledged"), client.counter("late_bound")), (1, 0));
}

#[test]
fn relaying_pool_acknowledges_at_once_and_never_binds() {
    let mut client =
        Client::connect(config().with(|it| it.pools[0].mode = PoolMode::Relay), syn_options(7, 1));
    let [ack, syn] = client.send(&[HEADER, b"hello"].concat()).try_into().unwrap();
    assert_eq!(parse(&ack).ack, client.next.seq);

    client.accept(&syn, |_| ());
    assert_eq!(client.node.shard.connections().states().count(), 2);
}

#[test]
fn restored_shard_makes_the_same_decision_after_a_reload() {
    let relaying = config().with(|it| it.pools[0].mode = PoolMode::Relay);
    let without_service = config().with(|it| {
        it.services = vec![ServiceSettings::new("echo", 7, ServiceKind::Echo)];
        it.pools.clear();
    });

    for (new, bindings) in [(relaying, 0), (without_service, 1)] {
        let mut client = usual_client();
        let syn = client.request(b"hello");
        client.node.reload(new);

        let mut copy = Client { node: client.node.restored(), next: client.next.clone() };
        assert_eq!(client.accept(&syn, |_| ()), copy.accept(&syn, |_| ()));
        assert_eq!(saved(&client.node.shard), saved(&copy.node.shard));
        assert_eq!(client.counter("late_bound"), bindings);
    }
}

#[test]
fn client_behind_the_proxy_is_limited_and_logged_after_a_restore() {
    let config = config().with(|it| it.sources.max_connections = Some(1));
    let mut client = Client::connect(config, syn_options(7, 1));
    let syn = client.request(b"hello");
    client.accept(&syn, |_| ());
    client.node.apply_change(0, ForwardChange::Established);

    let mut node = client.node.restored();
    assert_eq!(saved(&node.shard), saved(&client.node.shard));
    let binding = |node: &Harness| node.shard.forwarded().connection(0).unwrap().binding().copied();
    assert_eq!(binding(&node), binding(&client.node));

    // A second connection of the proxy names the same client.
    let mut second = client.next.clone();
    second.flow.local.port += 1;
    second.flags = Flags::SYN;
    let response = node.step(&build_packet(&second, &[]));
    second = SegmentHeader {
        seq: second.seq + 1,
        ack: parse(&response[0].1).seq + 1,
        flags: Flags::ACK,
        ..second
    };
    assert!(parse(&node.step(&build_packet(&second, HEADER))[0].1).flags.rst());

    node.apply_change(0, ForwardChange::Ended);
    let mut ends = Vec::new();
    node.shard.take_connection_log(|end| ends.push((end.behind.unwrap().to_string(), end.reason)));
    let behind = || "192.0.2.7:5000".to_owned();
    assert_eq!(ends, [(behind(), EndReason::Limit), (behind(), EndReason::Unknown)]);
    assert_eq!((node.usage(), node.shard.forwarded().late_bound_count()), ((0, 0), 0));
}
