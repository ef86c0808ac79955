//! Fuzzes the admin API: filter expressions, HTTP requests in arbitrary chunks, and the client's parsing of responses.
//! Each row must match either a filter or its negation, and every HTTP status must be one that the API uses.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use admin::{
    AdminSource, BackendCommand, CaptureRequest, CaptureStream, ConnPage, ConnRow, ConnStats,
    EventRecord, Filter, KeyNames, LatencyReport, ReloadReport, RequestError, Status,
    StickyCleared, StickyFilter, StickyPage, TcpState, Unavailable, router,
};
use controlplane::{Accepted, RoleCommand, RoleCommandError};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Runtime;

pub fn run(input: &[u8]) {
    let Some((&mode, bytes)) = input.split_first() else { return };
    match mode % 3 {
        0 => filter(bytes),
        1 => request(mode >> 2, bytes),
        _ => parse_response(bytes),
    }
}

fn filter(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    match Filter::parse(text) {
        Ok(filter) => {
            let selected = rows().iter().filter(|row| filter.matches(row)).count();
            // The negation must select all other rows, unless it exceeds the depth or length limit.
            if let Ok(negated) = Filter::parse(&format!("not ({text})")) {
                let others = rows().iter().filter(|row| negated.matches(row)).count();
                assert_eq!(selected + others, rows().len(), "{text}");
            }
        }
        Err(error) => {
            let columns = text.chars().count() + 1;
            assert!((1..=columns.max(4097)).contains(&error.column), "{error}");
            assert!(!error.message.is_empty());
        }
    }
}

fn rows() -> Vec<ConnRow> {
    let row = |local: &str, remote: &str, state| ConnRow {
        group: None,
        shard: 0,
        state,
        local: local.parse().expect("the address literal is valid"),
        remote: remote.parse().expect("the address literal is valid"),
        service: "web".to_owned(),
        stats: ConnStats::default(),
        client: None,
        backend: None,
        standby_backend: None,
        forwarded: false,
        mode: None,
    };
    vec![
        row("10.77.0.100:80", "10.77.0.9:40000", TcpState::Established),
        row("10.77.0.100:7", "192.0.2.1:1", TcpState::CloseWait),
        row("[fd00::1]:80", "[fd00::2]:65535", TcpState::SynRecv),
    ]
}

/// A mock node with three connections and two events, whose status is unavailable.
struct Source;

impl AdminSource for Source {
    fn role_command(&self, order: RoleCommand) -> Result<Accepted, RequestError> {
        match order {
            RoleCommand::Switchover { .. } => Ok(Accepted::Began { attempt: 1 }),
            RoleCommand::Drain | RoleCommand::Undrain | RoleCommand::Promote => {
                Err(RoleCommandError::Busy.into())
            }
        }
    }

    fn status(&self) -> Result<Status, Unavailable> {
        Err(Unavailable("worker 1 did not respond".to_owned()))
    }

    fn connections(&self, filter: &Filter, limit: usize) -> Result<ConnPage, RequestError> {
        let matching: Vec<_> = rows().into_iter().filter(|row| filter.matches(row)).collect();
        let matched = matching.len() as u64;
        Ok(ConnPage {
            rows: matching.into_iter().take(limit).collect(),
            matched,
            total: 3,
            warnings: Vec::new(),
        })
    }

    fn disconnect(
        &self,
        filter: &Filter,
        _: &admin::DisconnectRequest,
        limit: usize,
    ) -> Result<admin::Disconnected, RequestError> {
        let ConnPage { rows, matched, .. } = self.connections(filter, limit)?;
        Ok(admin::Disconnected { rows, matched, partial: false })
    }

    fn events(&self, after: u64, limit: usize) -> Vec<EventRecord> {
        let event = |seq| EventRecord {
            group: None,
            seq,
            unix_ms: 1_000,
            severity: "info".to_owned(),
            name: "pair_formed".to_owned(),
            text: "primary of epoch 1".to_owned(),
        };
        (1..=2).filter(|seq| *seq > after).take(limit).map(event).collect()
    }

    fn settings(&self) -> Result<BTreeMap<String, String>, Unavailable> {
        Ok(BTreeMap::new())
    }

    fn latency(&self, period: admin::LatencyPeriod) -> Result<LatencyReport, Unavailable> {
        let reset = period == admin::LatencyPeriod::UntilReset;
        Ok(LatencyReport { since_us: u64::from(reset), ..LatencyReport::default() })
    }

    fn preview_reload(
        &self,
        _candidate: Option<admin::Candidate>,
    ) -> Result<admin::ReloadPreview, RequestError> {
        Ok(admin::ReloadPreview::default())
    }

    fn reload(&self, _force: bool, _digest: Option<&str>) -> Result<ReloadReport, RequestError> {
        Err(RequestError::Conflict("node.toml:1: duplicate key".to_owned()))
    }

    fn reload_keys(&self, force: bool) -> Result<KeyNames, RequestError> {
        match force {
            true => Ok(KeyNames { keys: Vec::new() }),
            false => Err(RequestError::Conflict("no key file is configured".to_owned())),
        }
    }

    fn sticky(&self, _: &StickyFilter, _limit: usize) -> Result<StickyPage, RequestError> {
        Ok(StickyPage::default())
    }

    fn clear_sticky(&self, _: &StickyFilter) -> Result<StickyCleared, RequestError> {
        Ok(StickyCleared::default())
    }

    fn backend_command(&self, order: BackendCommand) -> Result<BackendCommand, RequestError> {
        match order.weight {
            Some(_) => Ok(order),
            None => Err(RequestError::Conflict("unknown backend".to_owned())),
        }
    }

    fn capture(&self, _: &Filter, _: CaptureRequest) -> Result<CaptureStream, RequestError> {
        Err(RequestError::Conflict("another capture is already running".to_owned()))
    }
}

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    tokio::runtime::Builder::new_current_thread().build().expect("cannot create the Tokio runtime")
});

/// Sends `bytes` as a request in chunks. Any response must be HTTP, with a status that the API uses.
fn request(splits: u8, bytes: &[u8]) {
    let service = TowerToHyperService::new(router(Arc::new(Source)));
    let (mut client, server) = tokio::io::duplex(1 << 20);
    let response = RUNTIME.block_on(async {
        let served = http1::Builder::new().serve_connection(TokioIo::new(server), service);
        let exchange = async {
            let size = bytes.len().div_ceil(usize::from(splits) + 1).max(1);
            for chunk in bytes.chunks(size) {
                // The server may have closed already.
                if client.write_all(chunk).await.is_err() {
                    break;
                }
                tokio::task::yield_now().await;
            }
            let _ = client.shutdown().await;
            let mut response = Vec::new();
            let _ = client.read_to_end(&mut response).await;
            response
        };
        let (_, response) = tokio::join!(served, exchange);
        response
    });
    if response.is_empty() {
        return;
    }
    let status = response.strip_prefix(b"HTTP/1.").and_then(|rest| rest.get(2..5));
    let known: [&[u8]; 10] =
        [b"200", b"400", b"404", b"405", b"409", b"414", b"431", b"501", b"503", b"100"];
    let text = String::from_utf8_lossy(&response);
    assert!(status.is_some_and(|status| known.contains(&status)), "{text}");
}

fn parse_response(bytes: &[u8]) {
    let _ = serde_json::from_slice::<Status>(bytes);
    let _ = serde_json::from_slice::<Vec<EventRecord>>(bytes);
    let _ = serde_json::from_slice::<LatencyReport>(bytes);
    if let Ok(page) = serde_json::from_slice::<ConnPage>(bytes) {
        let text = serde_json::to_vec(&page).expect("a page is always serializable");
        let reparsed: ConnPage =
            serde_json::from_slice(&text).expect("the serialized page should parse");
        assert_eq!(reparsed, page);
    }
}
