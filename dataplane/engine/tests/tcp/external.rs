//! Tests of the external service API, with an application that uses a shard as a TCP client.

use engine::service::ByteStream;
use engine::service::external::Events;
use engine::settings::SettingsBuilder;
use engine::shard::{Client, ConnectError, ConnectionId, End, Ready, Shard};
use engine::time::Instant;

use crate::support::{
    DISCARD, ECHO, Recorder, STREAM_N, Step, app_config, client, client_shard, config, copy_of,
    parse_all, read_all, server, shard,
};

/// An upper bound on the number of steps, well above what any of these tests needs.
const MAX_STEPS: usize = 10_000;

/// The test application: a client shard with one service, connected directly to a server shard.
struct Program {
    now_us: u64,
    client: Client,
    server: Shard,
    to_client: Vec<Vec<u8>>,
    report_count: Vec<Ready>,
}

fn client_config() -> SettingsBuilder {
    app_config(1).with(|it| it.isn_key = [7; 16])
}

impl Program {
    fn new() -> Program {
        Program {
            now_us: 1_000_000,
            client: client_shard(client_config()),
            server: shard(config()),
            to_client: Vec::new(),
            report_count: Vec::new(),
        }
    }

    fn now(&self) -> Instant {
        Instant::from_micros(self.now_us)
    }

    fn open(&mut self, local: u16, port: u16) -> ConnectionId {
        self.client
            .open(self.now(), client(local), server(port), 0)
            .expect("a connection slot must be free")
    }

    /// Runs one iteration of the application's poll loop, calling `act` for each ready connection.
    fn poll(&mut self, act: &mut impl FnMut(&mut Client, Ready)) {
        self.now_us += 10;
        let mut out = Recorder::default();
        let arrived = std::mem::take(&mut self.to_client);
        self.client.take_in(Instant::from_micros(self.now_us), &parse_all(&arrived), &mut out);
        while let Some(ready) = self.client.next_ready() {
            self.report_count.push(ready);
            act(&mut self.client, ready);
        }
        self.client.flush(&mut out);
        let mut back = Recorder::default();
        self.server.step(self.now(), &parse_all(&out.packets), &mut back);
        self.to_client = back.packets;
    }

    fn run(&mut self, done: impl Fn(&Program) -> bool, mut act: impl FnMut(&mut Client, Ready)) {
        for _ in 0..MAX_STEPS {
            if done(self) {
                return;
            }
            self.poll(&mut act);
            let deadline = self.client.next_deadline().map_or(0, Instant::as_micros);
            if self.to_client.is_empty() && deadline > self.now_us {
                self.now_us = deadline;
            }
        }
        panic!("the condition was never met: {:?}", self.report_count);
    }

    /// Runs until a connection has ended.
    fn end(&mut self, act: impl FnMut(&mut Client, Ready)) -> End {
        self.run(|program| program.report_count.iter().any(|ready| ready.end.is_some()), act);
        self.report_count
            .iter()
            .find_map(|ready| ready.end)
            .expect("the end must have been reported")
    }
}

fn write(shard: &mut Client, id: ConnectionId, bytes: &[u8]) -> usize {
    shard.stream(id).expect("the connection must exist").write(bytes)
}

fn read(shard: &mut Client, id: ConnectionId) -> Vec<u8> {
    read_all(&mut shard.stream(id).expect("the connection must exist"))
}

#[test]
fn open_data_and_close_are_each_reported_once() {
    let mut program = Program::new();
    let id = program.open(4000, ECHO);
    let mut response = Vec::new();
    let end = program.end(|shard, ready| {
        assert_eq!(ready.id, id);
        if ready.events.has(Events::OPENED) {
            assert_eq!(write(shard, id, b"hello"), 5);
        }
        if ready.events.has(Events::READABLE) {
            response.extend(read(shard, id));
            shard.stream(id).expect("the connection must exist").close();
        }
    });
    assert_eq!((end, response.as_slice()), (End::Closed, b"hello".as_slice()));
    let count =
        |events| program.report_count.iter().filter(|ready| ready.events.has(events)).count();
    assert_eq!((count(Events::OPENED), count(Events::READABLE)), (1, 1));
    assert_eq!(count(Events::PEER_CLOSED), 1);

    // TIME-WAIT and the removal of the connection are not reported to the application.
    let report_count = program.report_count.len();
    program.run(|program| program.client.memory().connections == 0, |_, _| {});
    assert_eq!(program.report_count.len(), report_count);
}

#[test]
fn data_received_with_final_fin_is_readable() {
    let mut program = Program::new();
    let id = program.open(4000, STREAM_N);
    let mut bytes = 0;
    let end = program.end(|shard, ready| {
        if ready.events.has(Events::OPENED) {
            write(shard, id, b"1000\n");
            shard.stream(id).expect("the connection must exist").close();
        }
        if ready.events.has(Events::READABLE) {
            assert_eq!(
                ready.end,
                Some(End::Closed),
                "the data and the FIN must arrive in one burst"
            );
            bytes += read(shard, id).len();
        }
    });
    assert_eq!((end, bytes), (End::Closed, 1000));
    assert_eq!(program.client.memory().pool_used, 0);
}

#[test]
fn data_is_readable_after_both_sides_close() {
    let mut program = Program::new();
    let id = program.open(4000, STREAM_N);
    let end = program.end(|shard, ready| {
        if ready.events.has(Events::OPENED) {
            write(shard, id, b"1000\n");
        }
        if ready.events.has(Events::PEER_CLOSED) && ready.end.is_none() {
            shard.stream(id).expect("the connection must exist").close();
        }
    });
    assert_eq!(end, End::Closed);
    assert_eq!(read(&mut program.client, id).len(), 1000);
    program.run(|program| program.client.memory().connections == 0, |_, _| {});
}

#[test]
fn abort_resets_the_peer_and_frees_the_flow() {
    let mut program = Program::new();
    let id = program.open(4000, ECHO);
    program.run(|program| !program.report_count.is_empty(), |_, _| {});
    program.client.stream(id).expect("the connection must exist").abort();
    assert!(program.client.stream(id).is_none());
    assert_eq!(program.end(|_, _| {}), End::Aborted);
    assert_eq!(program.server.memory().connections, 0);
    program.open(4000, ECHO);
}

#[test]
fn flow_is_in_use_during_time_wait() {
    let mut program = Program::new();
    let id = program.open(4000, DISCARD);
    let end = program.end(|shard, ready| {
        if ready.events.has(Events::OPENED) {
            shard.stream(id).expect("the connection must exist").close();
        }
    });
    assert_eq!(end, End::Closed);
    let again = program.client.open(program.now(), client(4000), server(DISCARD), 0);
    assert_eq!(again, Err(ConnectError::FlowInUse));
}

#[test]
fn upload_resumes_when_writable() {
    const TOTAL: usize = 3_000_000;
    let mut program = Program::new();
    let id = program.open(4000, DISCARD);
    let mut left = TOTAL;
    let end = program.end(|shard, ready| {
        if ready.end.is_some() || !ready.events.has(Events::OPENED | Events::WRITABLE) {
            return;
        }
        let mut stream = shard.stream(id).expect("the connection must exist");
        while left > 0 {
            let written = stream.write(&[1; 10_000][..left.min(10_000)]);
            left -= written;
            if written == 0 {
                return;
            }
        }
        stream.close();
    });
    assert_eq!((end, left), (End::Closed, 0));
    assert_eq!(program.server.stats().bytes_in, TOTAL as u64);
}

#[test]
fn take_in_plus_flush_equals_step() {
    let (mut whole, mut halves) = (Program::new(), client_shard(config()));
    let id = whole.open(4000, ECHO);
    let mut packets = Vec::new();
    for round in 0..20_u64 {
        let mut sent = Recorder::default();
        let now = Instant::from_micros(2_000_000 + round * 10);
        whole.client.take_in(now, &parse_all(&packets), &mut sent);
        while whole.client.next_ready().is_some() {}
        if let Some(mut stream) = whole.client.stream(id) {
            stream.write(b"all the same");
        }
        whole.client.flush(&mut sent);
        let segments = parse_all(&sent.packets);
        let (mut step_output, mut flush_output) = (Recorder::default(), Recorder::default());
        whole.server.step(now, &segments, &mut step_output);
        halves.take_in(now, &segments, &mut flush_output);
        halves.flush(&mut flush_output);
        assert_eq!(step_output.packets, flush_output.packets);
        packets = step_output.packets;
    }
    assert_eq!(whole.server.full_digest(), halves.full_digest());
    assert!(whole.server.stats().bytes_in > 0);
}

#[test]
fn snapshot_preserves_unreported_events() {
    let mut program = Program::new();
    let id = program.open(4000, ECHO);
    program.run(|program| !program.to_client.is_empty(), |_, _| {});
    let mut out = Recorder::default();
    let arrived = std::mem::take(&mut program.to_client);
    program.client.take_in(program.now(), &parse_all(&arrived), &mut out);
    let mut copy = Client::from(copy_of(&program.client, &client_config()));
    let ready = copy.next_ready().expect("the open event must still be pending");
    assert_eq!((ready.id, ready.end), (id, None));
    assert!(ready.events.has(Events::OPENED));
}
