//! Tests the admin API client and server together over a real socket.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;
use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use admin::{
    AdminClient, AdminError, AdminSocket, AdminSource, BackendCommand, CaptureRequest,
    CaptureStream, ConnPage, ConnRow, ConnStats, EventRecord, Filter, KeyNames, LatencyReport,
    ReloadReport, RequestError, Status, StickyCleared, StickyFilter, StickyPage, TcpState,
    Unavailable, serve,
};
use controlplane::{Accepted, NodeName, RoleCommand, RoleCommandError};

/// A mock node with two connections, whose status request always fails.
struct Source;

impl AdminSource for Source {
    fn status(&self) -> Result<Status, Unavailable> {
        Err(Unavailable("worker 1 did not respond".to_owned()))
    }

    fn connections(&self, filter: &Filter, limit: usize) -> Result<ConnPage, RequestError> {
        let all = [row(80, TcpState::Established), row(7, TcpState::CloseWait)];
        let matching: Vec<ConnRow> = all.into_iter().filter(|row| filter.matches(row)).collect();
        let matched = matching.len() as u64;
        let rows = matching.into_iter().take(limit).collect();
        Ok(ConnPage { rows, matched, total: 2, warnings: Vec::new() })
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
        (1..=5).filter(|seq| *seq > after).take(limit).map(event).collect()
    }

    fn role_command(&self, command: RoleCommand) -> Result<Accepted, RequestError> {
        match command {
            RoleCommand::Switchover { to: Some(_), .. } => Ok(Accepted::Began { attempt: 7 }),
            RoleCommand::Switchover { to: None, .. } => Err(RoleCommandError::Busy.into()),
            RoleCommand::Drain => Err(Unavailable("stuck".to_owned()).into()),
            RoleCommand::Undrain | RoleCommand::Promote => Ok(Accepted::NothingToDo),
        }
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
        Ok(ReloadReport { waits_for: vec!["b".into()], ..ReloadReport::default() })
    }

    fn reload_keys(&self, force: bool) -> Result<KeyNames, RequestError> {
        match force {
            true => Ok(KeyNames { keys: vec!["0badcafe".to_owned()] }),
            false => Err(RequestError::Conflict("b does not have key 0badcafe".to_owned())),
        }
    }

    fn sticky(&self, _: &StickyFilter, _limit: usize) -> Result<StickyPage, RequestError> {
        Ok(StickyPage::default())
    }

    fn clear_sticky(&self, _: &StickyFilter) -> Result<StickyCleared, RequestError> {
        Ok(StickyCleared::default())
    }

    fn backend_command(&self, command: BackendCommand) -> Result<BackendCommand, RequestError> {
        match command.weight {
            Some(_) => Ok(command),
            None => Err(RequestError::Conflict("unknown backend".to_owned())),
        }
    }

    /// Sends one chunk for each requested second, then waits for the client to disconnect.
    fn capture(
        &self,
        filter: &Filter,
        request: CaptureRequest,
    ) -> Result<CaptureStream, RequestError> {
        if filter.expression().is_some() {
            return Err(RequestError::Conflict("another capture is running".to_owned()));
        }
        let (chunks, stream) = tokio::sync::mpsc::channel(1);
        std::thread::spawn(move || {
            let mut sizes = (1..=request.seconds).map(|size| vec![0; size as usize]);
            let all_sent = sizes.all(|chunk| chunks.blocking_send(chunk).is_ok());
            while request.max_packets.is_some() && !chunks.is_closed() {
                std::thread::sleep(Duration::from_millis(1));
            }
            CAPTURES_ENDED.fetch_add(u32::from(all_sent), Ordering::Relaxed);
        });
        Ok(CaptureStream(stream))
    }
}

static CAPTURES_ENDED: AtomicU32 = AtomicU32::new(0);

fn row(port: u16, state: TcpState) -> ConnRow {
    ConnRow {
        group: None,
        shard: 0,
        state,
        local: ([10, 77, 0, 100], port).into(),
        remote: ([10, 77, 0, 9], 40_000).into(),
        service: "web".to_owned(),
        stats: ConnStats {
            send_queue: 17,
            rtt_us: Some(120),
            rtt_var_us: Some(10),
            rto_us: 200_000,
            cwnd: 14_600,
            mss: 1_460,
            bytes_in: 1,
            bytes_out: 2,
            ..ConnStats::default()
        },
        client: None,
        backend: None,
        standby_backend: None,
        forwarded: false,
        mode: None,
    }
}

/// Starts a server on a temporary socket, runs `test` against it, and stops the server.
fn with_server(test: impl FnOnce(AdminClient, &Path)) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.sock");
    let socket = AdminSocket::bind(&path).unwrap();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let server = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(serve(socket, Arc::new(Source), async {
            let _ = stopped.await;
        }))
    });
    test(AdminClient::new(&path), &path);
    stop.send(()).unwrap();
    server.join().unwrap().unwrap();
    assert!(!path.exists(), "the socket file should be removed on shutdown");
}

#[test]
fn returns_rows_that_match_the_filter() {
    with_server(|client, _| {
        let all = client.connections("", 10).unwrap();
        assert_eq!((all.rows.len(), all.matched, all.total), (2, 2, 2));
        assert_eq!(all.rows[0], row(80, TcpState::Established));
        let filtered = client.connections("sport >= :80 && not state closing", 10).unwrap();
        assert_eq!((filtered.rows.len(), filtered.matched), (1, 1));
        let truncated = client.connections("src 10.0.0.0/8", 1).unwrap();
        assert_eq!((truncated.rows.len(), truncated.matched), (1, 2));
        let events = client.events(2, 2).unwrap();
        assert_eq!(events.iter().map(|event| event.seq).collect::<Vec<_>>(), [3, 4]);
    });
}

#[test]
fn capture_streams_and_stops_when_client_disconnects() {
    with_server(|client, _| {
        let mut bytes = 0;
        let mut on_chunk = |chunk: &[u8]| {
            bytes += chunk.len();
            true
        };
        let request = CaptureRequest { seconds: 9, ..CaptureRequest::default() };
        client.capture(&request, &mut on_chunk).unwrap();
        assert_eq!((bytes, CAPTURES_ENDED.load(Ordering::Relaxed)), (45, 1));

        let endless = CaptureRequest { max_packets: Some(1), ..request };
        bytes = 0;
        let on_chunk = |chunk: &[u8]| {
            bytes += chunk.len();
            // An empty chunk means that the capture is idle.
            !chunk.is_empty()
        };
        client.capture(&endless, on_chunk).unwrap();
        assert_eq!(bytes, 45);
        let deadline = Instant::now() + Duration::from_secs(10);
        while CAPTURES_ENDED.load(Ordering::Relaxed) < 2 {
            assert!(
                Instant::now() < deadline,
                "the capture continued after the client disconnected"
            );
            std::thread::sleep(Duration::from_millis(1));
        }

        let refused = CaptureRequest { filter: "sport = 80".into(), ..endless };
        let error = client.capture(&refused, |_| true).unwrap_err();
        assert!(matches!(error, AdminError::Refused { status: 409, .. }), "{error}");
    });
}

#[test]
fn client_that_never_reads_does_not_block_shutdown() {
    let mut client = None;
    let started = Instant::now();
    with_server(|_, path| {
        let mut stream = UnixStream::connect(path).unwrap();
        stream.set_nonblocking(true).unwrap();
        let request = b"GET /v1/events HTTP/1.1\r\nHost: a\r\n\r\n";
        // Write until the server stops reading because its responses are backed up.
        let deadline = started + Duration::from_secs(20);
        let (mut stuck_since, mut written) = (None, 0);
        while stuck_since.is_none_or(|since: Instant| since.elapsed() < Duration::from_millis(200))
        {
            assert!(Instant::now() < deadline, "the server never stopped reading");
            match stream.write(&request[written % request.len()..]) {
                Ok(len) => (stuck_since, written) = (None, written + len),
                Err(_) => _ = stuck_since.get_or_insert_with(Instant::now),
            }
        }
        client = Some(stream);
    });
    assert!(started.elapsed() < Duration::from_secs(25), "{:?}", started.elapsed());
    drop(client);
}

#[test]
fn only_reset_restarts_latency_recording() {
    with_server(|client, _| {
        assert_eq!(client.latency().unwrap().since_us, 0);
        assert_eq!(client.reset_latency().unwrap().since_us, 1);
        // A GET request must not reset the recording.
        let error = client.get::<LatencyReport>("/v1/latency/reset").unwrap_err();
        assert!(!matches!(error, AdminError::NoSocket(_)), "{error:?}");
    });
}

#[test]
fn role_commands_are_accepted_or_rejected() {
    with_server(|client, _| {
        let to = Some(NodeName::new("b").unwrap());
        let started = client.role_command(&RoleCommand::Switchover { to, force: false }).unwrap();
        assert_eq!(started, Accepted::Began { attempt: 7 });
        assert_eq!(client.role_command(&RoleCommand::Undrain).unwrap(), Accepted::NothingToDo);
        let status = |command| match client.role_command(&command).unwrap_err() {
            AdminError::Refused { status, message, .. } => (status, message),
            other => panic!("{other:?}"),
        };
        let refused = status(RoleCommand::Switchover { to: None, force: false });
        assert_eq!(refused, (409, RoleCommandError::Busy.to_string()));
        assert_eq!(status(RoleCommand::Drain), (503, "stuck".to_owned()));
        // A GET request must not change roles.
        assert!(client.get::<Accepted>("/v1/undrain").is_err());
    });
}

#[test]
fn key_reload_needs_force_if_it_would_split_the_cluster() {
    with_server(|client, _| {
        match client.reload_keys(false).unwrap_err() {
            AdminError::Refused { status: 409, message, .. } => {
                assert!(message.contains("does not have key"), "{message}");
            }
            other => panic!("{other:?}"),
        }
        assert_eq!(client.reload_keys(true).unwrap().keys, ["0badcafe"]);
        assert_eq!(client.reload(false, None).unwrap().waits_for, ["b"]);
    });
}

#[test]
fn failed_requests_return_descriptive_errors() {
    with_server(|client, _| {
        match client.connections("sport = :80 and state open", 10).unwrap_err() {
            AdminError::Refused { status: 400, message, column: Some(23), .. } => {
                assert!(message.contains("invalid state \"open\""), "{message}");
            }
            other => panic!("{other:?}"),
        }
        let error = client.status().unwrap_err();
        assert!(matches!(error, AdminError::Refused { status: 503, .. }), "{error:?}");
        assert_eq!(error.to_string(), "worker 1 did not respond");
        for (target, expected) in [("/v2/status", 404), ("/v1/conns?limit=many", 400)] {
            let error = client.get::<Status>(target).unwrap_err();
            let AdminError::Refused { status, .. } = error else { panic!("{error:?}") };
            assert_eq!(status, expected, "{target}");
        }
    });
}

#[test]
fn distinguishes_missing_socket_from_stale_socket() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.sock");
    let client = AdminClient::new(&path);
    assert!(matches!(client.status(), Err(AdminError::NoSocket(_))));
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(matches!(client.status(), Err(AdminError::NotListening(_))));
}
