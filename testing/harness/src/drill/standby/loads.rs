//! The backends and clients of each case. The drill feeds and drains the clients, so they run until after the kill.

use std::ops::Range;
use std::time::Instant;

use harness::{Backend, Client, Lab, Node, Workload, web_address};

const PIECE: usize = 32 << 10;
/// The name, the backend port and the `standby` value of each pool.
pub const POOLS: [(&str, u16, &str); 5] = [
    ("nbd", 10809, "true"),
    ("threads", 10810, "true"),
    ("web", 8080, "'http'"),
    ("paced", 8081, "'http'"),
    ("redis", 6379, "true"),
];

/// Returns the port of a service. Each pair of backends has one service for each release rule.
pub fn port(kind: &str, release: &str) -> u16 {
    POOLS.iter().find(|pool| pool.0 == kind).unwrap().1 + if release == "both" { 100 } else { 0 }
}

pub fn backend(lab: &Lab, kind: &str, host: Node) -> Backend {
    let (address, port) = (web_address(host), port(kind, "active"));
    let nbdkit = |threads, ms| {
        let line = format!(
            "nbdkit -fi {address} -p {port} -t {threads} --filter=delay file image-{host} wdelay={ms}ms"
        );
        Backend::start(lab, kind, host, port, &line)
    };
    let site = format!("sendfile on; client_body_temp_path $WORK/root-{host}/partial; server {{ listen {port}; root $WORK;
         location = /upload {{ root $WORK/root-{host}; dav_methods PUT; }}
         location = /paced {{ limit_rate 512k; sendfile_max_chunk 4k; }} }}");
    match kind {
        // The write delay paces the copy, so that a request is almost always outstanding.
        "nbd" => nbdkit(1, 10),
        "threads" => nbdkit(16, 1),
        "redis" => Backend::redis(lab, host),
        _ => Backend::nginx(lab, host, port, &site),
    }
}

/// The clients of one case in one round.
pub struct Load<'a> {
    lab: &'a Lab,
    pub kind: &'a str,
    pub pool: String,
    pub clients: Vec<Client>,
    /// The disk image before the round.
    image: Vec<u8>,
}

impl<'a> Load<'a> {
    pub fn start(lab: &'a Lab, kind: &'a str, release: &str) -> Load<'a> {
        let (port, image) =
            (port(kind, release), if kind == "nbd" { lab.read("image-a") } else { Vec::new() });
        let curl = |rest| lab.shell("client", &format!("curl -q -fsSN $VIP:{port}/{rest}"));
        let nbdcopy = |source| {
            lab.shell(
                "client",
                &format!("nbdcopy --request-size={PIECE} {source} nbd://$VIP:{port}"),
            )
        };
        let random = |_: &[u8]| {
            let mut piece = vec![0; PIECE];
            fastrand::fill(&mut piece);
            piece
        };
        let clients = match kind {
            "nbd" => vec![Client::fed(kind, nbdcopy("-"), 0, random)],
            "threads" => vec![Client::start(kind, nbdcopy("--connections=1 --requests=64 large"))],
            "paced" => vec![Client::start(kind, curl("paced"))],
            // New keys make the round independent of the data that a restarted backend has lost.
            "redis" => (0..4).map(|_| counter(lab, port, fastrand::u64(..), 1)).collect(),
            _ => {
                lab.sh("rm -f root-?/upload");
                vec![
                    Client::throttled(kind, curl("large"), 50),
                    Client::fed(kind, curl("upload -T -"), 10, random),
                ]
            }
        };
        Load { lab, kind, pool: format!("{kind}-{release}"), clients, image }
    }

    /// Starts Redis clients that share a key, so that their replies depend on the order of arrival.
    pub fn racing(lab: &'a Lab) -> Load<'a> {
        let clients = [fastrand::u64(..); 8].map(|key| counter(lab, 6379, key, 5)).into();
        Load { lab, kind: "redis", pool: "redis-active".into(), clients, image: Vec::new() }
    }

    pub fn is_running(&self) -> bool {
        self.clients.iter().all(Client::is_running)
    }

    pub fn is_in_flight(&self) -> bool {
        let is_partial = match self.kind {
            // A pipe holds two pieces, and nbdcopy reads the next one only after the previous write has completed.
            "nbd" => self.clients[0].sent().len() > 4 * PIECE,
            // The remaining two thirds do not fit in the buffers between nginx and the drill.
            "web" => (1..8 << 20).contains(&self.clients[0].received().len()),
            "paced" => (1..1460 << 10).contains(&self.clients[0].received().len()),
            _ => true,
        };
        is_partial && self.is_running()
    }

    /// Verifies what the finished clients have received, and what a surviving backend has stored.
    pub fn is_intact(&self, host: Node) -> bool {
        let (lab, first) = (self.lab, &self.clients[0]);
        let image = || lab.read(&format!("image-{host}"));
        match self.kind {
            "nbd" => image() == [&first.sent(), &self.image[first.sent().len()..]].concat(),
            "threads" => image().starts_with(&lab.read("large")),
            "paced" => first.received() == lab.read("paced"),
            "web" => {
                first.received() == lab.read("large")
                    && self.clients[1].sent() == lab.read(&format!("root-{host}/upload"))
            }
            _ => self.clients.chunk_by(|a, b| a.name() == b.name()).all(|clients| {
                let sent = clients.iter().flat_map(Client::sent).filter(|it| *it == b'\n').count();
                let numbers = |it: &Client| {
                    it.output().lines().map(|it| it[1..].parse().unwrap_or(0)).collect()
                };
                let replies: Vec<Vec<usize>> = clients.iter().map(numbers).collect();
                let mut all = replies.concat();
                all.sort_unstable();
                replies.iter().all(|it| it.is_sorted())
                    && all.into_iter().eq(1..=sent)
                    && redis(lab, host, &format!("GET {}", clients[0].name())) == sent.to_string()
            }),
        }
    }

    /// Returns the longest gap in any client's data that ends within `period`, in milliseconds.
    pub fn longest_gap(&self, period: Range<Instant>) -> f64 {
        let times: Vec<_> = self.clients.iter().map(Client::times).collect();
        let gaps = times.iter().flat_map(|it| it.windows(2)).filter(|it| period.contains(&it[1]));
        gaps.map(|it| it[1] - it[0]).max().unwrap_or_default().as_secs_f64() * 1e3
    }
}

/// Starts a client that is named after its key. An interactive redis-cli would not do, because it starts with COMMAND
/// DOCS, whose reply has a different order in each server process.
fn counter(lab: &Lab, port: u16, key: u64, batch: usize) -> Client {
    let socat = lab.shell("client", &format!("socat -t 30 - TCP:$VIP:{port},nodelay"));
    Client::fed(&key.to_string(), socat, 10, move |_| format!("INCR {key}\n").repeat(batch).into())
}

/// Queries a backend directly.
pub fn redis(lab: &Lab, host: Node, command: &str) -> String {
    lab.sh(&format!("redis-cli -h {} {command}", web_address(host)))
}
