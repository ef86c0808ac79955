//! Tests of reloads that change services, limits and files while connections are open.

use std::sync::Arc;

use engine::content::{Content, SourceFile};
use engine::egress::CountingEgress;
use engine::service::ByteStream;
use engine::settings::{ServiceKind, ServiceSettings, SettingsBuilder};
use engine::shard::{Client, ConnectionId, Input, Misfit, ReloadError, Shard};
use engine::time::Instant;

use crate::support::{
    DISCARD, ECHO, HTTP, Recorder, SERVER, Step, app_config, body, client, client_shard, config,
    parse_all, read_all, saved, server, try_reload,
};

const NEW_PORT: u16 = 77;
const OLD: u8 = b'o';
const NEW: u8 = b'n';
const LEN: usize = 300_000;

/// Returns two files that are filled with `byte`.
fn files(byte: u8) -> Arc<Content> {
    let file = |path, len| SourceFile::new("www", path, vec![byte; len].into(), 1_700_000_000);
    Arc::new(
        Content::new([file("/large", LEN), file("/small", 10)]).expect("the files must be valid"),
    )
}

/// A client shard, a server shard, and a backup that runs the same steps as the server.
struct World {
    now_us: u64,
    clients: Client,
    server: Shard,
    backup: Shard,
    to_clients: Vec<Vec<u8>>,
    next_port: u16,
    /// The data received on each connection.
    received: Vec<(ConnectionId, Vec<u8>)>,
    ended: Vec<ConnectionId>,
}

impl World {
    fn new(config: SettingsBuilder) -> World {
        let clients = app_config(1).with(|it| it.isn_key = [7; 16]);
        let server = || Shard::new(0, config.clone().build().unwrap(), files(OLD));
        World {
            now_us: 1_000_000,
            clients: client_shard(clients),
            server: server(),
            backup: server(),
            to_clients: Vec::new(),
            next_port: 4000,
            received: Vec::new(),
            ended: Vec::new(),
        }
    }

    fn now(&self) -> Instant {
        Instant::from_micros(self.now_us)
    }

    /// Runs one round: first the clients, then the server and its backup.
    fn round(&mut self) {
        self.now_us += 10;
        let (now, mut out) = (self.now(), Recorder::default());
        let arrived = std::mem::take(&mut self.to_clients);
        let segments = parse_all(&arrived);
        self.clients.take_in(now, &segments, &mut out);
        while let Some(ready) = self.clients.next_ready() {
            if ready.end.is_some() {
                self.ended.push(ready.id);
            }
            let Some(mut stream) = self.clients.stream(ready.id) else { continue };
            let bytes = read_all(&mut stream);
            let known = self.received.iter_mut().find(|(id, _)| *id == ready.id);
            known.expect("the connection must belong to a known client").1.extend(bytes);
        }
        self.clients.flush(&mut out);
        let segments = parse_all(&out.packets);
        let mut back = Recorder::default();
        self.server.step(now, &segments, &mut back);
        self.backup.step(now, &segments, &mut CountingEgress::default());
        self.to_clients.extend(back.packets);
        self.compare();
        let due = self.server.next_deadline().into_iter().chain(self.clients.next_deadline()).min();
        if let Some(due) = due.filter(|_| self.to_clients.is_empty()) {
            self.now_us = self.now_us.max(due.as_micros().min(self.now_us + 50_000));
        }
    }

    fn compare(&self) {
        assert_eq!(self.server.digest(), self.backup.digest());
        assert_eq!((self.server.check(), self.backup.check()), (Ok(()), Ok(())));
    }

    fn run(&mut self, rounds: usize) {
        (0..rounds).for_each(|_| self.round());
    }

    fn open(&mut self, port: u16) -> ConnectionId {
        self.next_port += 1;
        let now = self.now();
        let id = self
            .clients
            .open(now, client(self.next_port), server(port), 0)
            .expect("a connection slot must be free");
        self.received.push((id, Vec::new()));
        self.run(5);
        id
    }

    fn send_bytes(&mut self, id: ConnectionId, bytes: &[u8]) {
        assert_eq!(
            self.clients.stream(id).expect("the connection must exist").write(bytes),
            bytes.len()
        );
    }

    fn get(&mut self, id: ConnectionId, path: &str) {
        self.send_bytes(id, format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes());
    }

    /// Returns the data received on a connection since the previous call.
    fn take_received(&mut self, id: ConnectionId) -> Vec<u8> {
        let (_, bytes) = self
            .received
            .iter_mut()
            .find(|(known, _)| *known == id)
            .expect("the connection must belong to a known client");
        std::mem::take(bytes)
    }

    fn reload(&mut self, config: &SettingsBuilder, files: &Arc<Content>) {
        let (now, mut out) = (self.now(), Recorder::default());
        try_reload(&mut self.server, now, config, files, &mut out).unwrap();
        try_reload(&mut self.backup, now, config, files, &mut CountingEgress::default()).unwrap();
        self.to_clients.extend(out.packets);
        self.compare();
    }

    /// Replaces the backup with a newly joined node that has only the current files.
    fn replace_backup(&mut self, config: &SettingsBuilder, files: &Arc<Content>) {
        let bytes = saved(&self.server);
        let config = config.clone().build().unwrap();
        self.backup =
            Shard::restore(config, Arc::clone(files), &bytes).expect("the snapshot must be valid");
        let again = saved(&self.backup);
        assert!(bytes == again, "the restored shard must produce an identical snapshot");
    }
}

#[test]
fn download_continues_after_conversion_to_other_sizes_and_services() {
    let mut world = World::new(config());
    let (download, echo) = (world.open(HTTP), world.open(ECHO));
    world.get(download, "/large");
    world.run(8);
    // Full-sized segments are lost, and must be retransmitted within the new MTU.
    world.to_clients.clear();
    let mut new = config().with(|it| (it.max_connections, it.mtu) = (2 * it.max_connections, 1000));
    new.services.retain(|service| service.port != ECHO);
    let (settings, mut bytes) = (new.clone().build().unwrap(), Vec::new());
    assert_eq!(world.server.misfit(&settings, &files(OLD)), None);
    world.server.save_portable(&mut bytes);
    let restore = || Shard::restore(Arc::clone(&settings), files(OLD), &bytes).unwrap();
    (world.server, world.backup) = (restore(), restore());
    assert!(world.server.awaits_settings());
    world.reload(&new, &files(OLD));
    world.replace_backup(&new, &files(OLD));
    world.send_bytes(echo, b"retired");
    for _ in 0..3000 {
        world.round();
        assert!(world.to_clients.iter().all(|packet| packet.len() <= 1000));
    }
    assert!(body(&world.take_received(download)) == [OLD; LEN]);
    assert_eq!(world.take_received(echo), b"retired");
}

#[test]
fn misfit_names_what_the_connections_need() {
    let config = || config().with(|it| it.vips = vec![SERVER.into()]);
    let mut world = World::new(config());
    let (download, _) = (world.open(HTTP), world.open(ECHO));
    world.get(download, "/large");
    world.run(2);
    let misfit = |change: fn(&mut SettingsBuilder), byte| {
        world.server.misfit(&config().with(change).build().unwrap(), &files(byte))
    };
    assert_eq!(misfit(|it| it.max_connections = 2, OLD), None);
    assert_eq!(misfit(|it| it.max_connections = 1, OLD), Some(Misfit::Connections(2)));
    let other_vip = |it: &mut SettingsBuilder| it.vips = vec!["10.9.9.9".parse().unwrap()];
    assert_eq!(misfit(other_vip, OLD), Some(Misfit::Vip(config().vips[0])));
    assert_eq!(misfit(|_| {}, NEW), Some(Misfit::Files));
}

#[test]
fn running_download_keeps_old_file_and_next_gets_new() {
    let mut world = World::new(config());
    let (busy, idle) = (world.open(HTTP), world.open(HTTP));
    world.get(busy, "/large");
    world.get(idle, "/small");
    world.run(8);
    assert_eq!(body(&world.take_received(idle)), [OLD; 10]);
    let new = files(NEW);
    world.reload(&config(), &new);
    assert!(world.server.has_retired_services());
    // The busy client sends its next request before it has received the whole response.
    world.get(busy, "/small");
    world.get(idle, "/small");
    world.run(4);
    assert_eq!(body(&world.take_received(idle)), [NEW; 10]);
    world.replace_backup(&config(), &new);
    world.run(1000);
    let responses = world.take_received(busy);
    let (first, second) = body(&responses).split_at(LEN);
    assert!(first.iter().all(|&byte| byte == OLD), "the running download must use the old file");
    assert_eq!(body(second), [NEW; 10]);
    assert_eq!(world.ended, []);
}

#[test]
fn node_without_old_files_resets_only_their_downloads() {
    let mut world = World::new(config());
    let (busy, idle) = (world.open(HTTP), world.open(HTTP));
    let echo = world.open(ECHO);
    world.get(busy, "/large");
    world.run(8);
    let new = files(NEW);
    world.reload(&config(), &new);
    world.replace_backup(&config(), &new);
    // The backup takes over.
    std::mem::swap(&mut world.server, &mut world.backup);
    let missing: Vec<u16> = world.server.services_without_files().collect();
    assert_eq!((missing.len(), world.backup.services_without_files().count()), (1, 0));
    let (now, mut out) = (world.now(), Recorder::default());
    world.server.apply(now, Input::EndDownloads(missing[0]), &mut out).unwrap();
    world
        .backup
        .apply(now, Input::EndDownloads(missing[0]), &mut CountingEgress::default())
        .unwrap();
    world.to_clients.extend(out.packets);
    world.get(idle, "/small");
    world.send_bytes(echo, b"here");
    world.run(20);
    assert_eq!(world.ended, [busy]);
    assert!(world.take_received(busy).iter().skip(1000).all(|&byte| byte == OLD));
    assert_eq!(
        (body(&world.take_received(idle)), &world.take_received(echo)[..]),
        (&[NEW; 10][..], &b"here"[..])
    );
}

#[test]
fn connections_survive_adding_and_removing_services() {
    let mut world = World::new(config());
    let (echo, discard, web) = (world.open(ECHO), world.open(DISCARD), world.open(HTTP));
    // Remove echo and web, turn discard into an echo service on another port, and insert a new service first.
    let mut new = config();
    new.services.retain(|service| !["echo", "web"].contains(&service.name.as_str()));
    new.services[0].port = NEW_PORT;
    new.services[0].kind = ServiceKind::Echo;
    new.services.insert(0, ServiceSettings::new("new", 78, ServiceKind::Echo));
    world.reload(&new, &files(OLD));
    world.replace_backup(&new, &files(OLD));
    let newer = [world.open(78), world.open(NEW_PORT)];
    for id in [echo, discard, newer[0], newer[1]] {
        world.send_bytes(id, b"still here");
    }
    world.run(20);
    let responses = [echo, newer[0], newer[1]].map(|id| world.take_received(id));
    assert!(responses.iter().all(|response| response == b"still here"), "{responses:?}");
    assert_eq!((world.take_received(discard), &world.ended[..]), (Vec::new(), &[][..]));
    let refused = world.open(ECHO);
    world.run(5);
    assert_eq!(world.ended, [refused]);
    // The web service was removed, so a new request gets no response.
    world.get(web, "/small");
    world.run(20);
    assert_eq!(world.take_received(web), b"");
    // Restore the original configuration.
    world.reload(&config(), &files(OLD));
    world.send_bytes(echo, b"again");
    world.run(20);
    assert_eq!(world.take_received(echo), b"again");
}

#[test]
fn new_limits_count_existing_connections() {
    let mut world = World::new(config());
    let old = [world.open(ECHO), world.open(ECHO)];
    let mut new = config();
    new.services[0].limits.max_connections = Some(3);
    new.services[0].limits.at_limit = engine::settings::AtLimit::Reset;
    // Change a setting, so that the old connections stay in a retired service.
    new.services[0].nagle = true;
    new.sources.max_connections = Some(4);
    world.reload(&new, &files(OLD));
    let (third, fourth) = (world.open(ECHO), world.open(ECHO));
    world.run(5);
    assert_eq!(world.ended, [fourth]);
    // The per-source limit counts connections across all services.
    world.open(DISCARD);
    let over_limit = world.open(DISCARD);
    world.run(5);
    world.send_bytes(third, b"x");
    old.into_iter().for_each(|id| world.send_bytes(id, b"x"));
    world.run(5);
    assert_eq!([third, old[0], old[1]].map(|id| world.take_received(id)), [b"x"; 3]);
    assert_eq!(world.take_received(over_limit), b"");
    assert_eq!(world.server.stats().passive_opens, 4);
}

#[test]
fn invalid_reload_is_rejected_without_effect() {
    let mut world = World::new(config());
    let before = world.server.digest();
    let mut reload_error = |new: &SettingsBuilder| {
        let now = world.now();
        let error = try_reload(&mut world.server, now, new, &files(NEW), &mut Recorder::default());
        assert_eq!(world.server.digest(), before);
        error.unwrap_err()
    };
    assert_eq!(reload_error(&config().with(|it| it.mtu = 1400)), ReloadError::Fixed.into());
    let mut majority = config();
    majority.services[0].commit = engine::settings::CommitRule::Majority;
    assert_eq!(reload_error(&majority), ReloadError::Majority.into());
}
