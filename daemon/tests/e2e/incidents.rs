//! After a client's complaint, the log, the events and the metrics name the cause.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use harness::{Lab, Service, Signal, VIP, count, elapse, wait_for};

use crate::relay::serve;
use crate::takeover::paired;
use crate::troubleshooting::{await_symptoms, status};

const BACKEND: &str = "10.77.0.10:9000";
const CLOSED: &str = "10.77.0.10:9001";
const MODES: [(&str, u16, &str); 2] =
    [("relayed", 7001, "forward = false"), ("forwarded", 7002, "forward = true")];

fn connect(lab: &Lab, port: u16) -> std::io::Result<TcpStream> {
    let address = format!("{VIP}:{port}").parse().unwrap();
    lab.as_client(|| TcpStream::connect_timeout(&address, Duration::from_secs(10)))
}

fn exchange(stream: &mut TcpStream) -> std::io::Result<()> {
    stream.write_all(b"ping")?;
    stream.read_exact(&mut [0; 4])
}

/// Waits for a line that has all the words, and returns it.
#[track_caller]
fn await_line(lab: &Lab, node: &str, words: &[&str]) -> String {
    let find = || {
        let log = lab.log(node);
        log.lines().find(|line| words.iter().all(|word| line.contains(word))).map(String::from)
    };
    wait_for(&format!("a line with {words:?}"), 20, || find().is_some());
    find().unwrap()
}

#[track_caller]
fn number(line: &str, field: &str) -> u128 {
    let (_, rest) = line.split_once(&format!(" {field}=")).expect(line);
    rest.split(' ').next().unwrap().parse().expect(line)
}

#[test]
fn refusals_and_abnormal_ends_are_logged_by_default() {
    let service = |name: &str, port, address| Service::relay(name, port).backend("one", address);
    let mut services = service("private", 7000, BACKEND)
        .keys("allow = ['198.51.100.0/24']\nat_limit = 'reset'")
        .to_string();
    for (name, port, mode) in MODES {
        let limited = service(name, port, BACKEND).keys("max_connections = 1\nat_limit = 'reset'");
        let dead = service(&format!("dead-{name}"), port + 10, CLOSED);
        services += &format!("{}{}", limited.pool_keys(mode), dead.pool_keys(mode));
    }
    let lab = Lab::up().with_slow_detection().serving(services);
    serve(&lab, BACKEND);
    let node = lab.primary();

    connect(&lab, 7000).unwrap_err();
    await_line(&lab, node, &["connection_refused", "client=10.77.0.10:", "\"private\"", "denied"]);
    await_symptoms(|| status(&lab, node), &["1 denied"]);

    for (name, port, _) in MODES {
        let service = format!("service=\"{name}\"");
        exchange(&mut connect(&lab, port).unwrap()).unwrap();
        wait_for("the normal end", 10, || {
            count(&lab.pool(name)["backends"][0]["traffic"]["ends"]["client_closed"]) == 1
        });

        let mut open = connect(&lab, port).unwrap();
        exchange(&mut open).unwrap();
        connect(&lab, port).unwrap_err();
        await_line(&lab, node, &["connection_refused", &service, "service.max_connections"]);

        lab.holdfast("backends", node, &["disable", &format!("{name}/one")]);
        let client = format!("client={} ", open.local_addr().unwrap());
        await_line(&lab, node, &["connection_ended", &client, &service, "server_disabled"]);
        assert!(lab.holdfast("events", node, &[]).contains(&format!("{name}/one was disabled")));

        connect(&lab, port + 10).and_then(|mut stream| exchange(&mut stream)).unwrap_err();
        let line = await_line(&lab, node, &[&format!("dead-{name}/one"), "reason=\"no_backend\""]);
        assert!(number(&line, "attempts") > 1 && !line.contains("connect_ms"), "{line}");
    }
    assert!(!lab.log(node).contains("client_closed"), "a normal end was logged");

    lab.signal(node, Signal::STOP);
    elapse(400);
    lab.signal(node, Signal::CONT);
    wait_for("the stall's event", 10, || lab.holdfast("events", node, &[]).contains("stalled for"));
}

#[test]
fn line_has_the_source_the_waits_and_the_duration_after_a_join_and_a_takeover() {
    let service = |(name, port, mode): (&str, u16, &str)| {
        Service::relay(name, port)
            .backend("one", &format!("10.77.0.10:{port}"))
            .keys("log_connections = 'start_and_end'")
            .pool_keys(&format!("{mode}\nmax_connections = 1\nqueue_ms = 20000"))
            .to_string()
    };
    let lab = Lab::up().with_slow_detection().serving(MODES.map(service).concat());
    lab.run(&["kill", "b"]);
    wait_for("the backup's removal", 20, || !lab.node("a").in_sync);

    let open = MODES.map(|(_, port, _)| {
        let listener = lab.as_client(|| TcpListener::bind(("10.77.0.10", port))).unwrap();
        let first = (connect(&lab, port).unwrap(), listener.accept().unwrap().0);
        let began = Instant::now();
        let client = connect(&lab, port).unwrap();
        elapse(500);
        drop(first);

        let (backend, source) = listener.accept().unwrap();
        let words = [format!("client={} ", client.local_addr().unwrap()), format!("={source} ")];
        await_line(&lab, "a", &["connection_opened", &words[0], &words[1]]);
        (began, words, (client, backend))
    });

    lab.run(&["start", "b"]);
    wait_for("the pair to be in sync", 30, || paired(&lab, "a"));
    lab.fail_over_from("a");

    for (began, words, streams) in open {
        let min_ms = began.elapsed().as_millis() - 500;
        drop(streams);
        let line = await_line(&lab, "b", &["connection_ended", &words[0], &words[1]]);
        assert!(
            (min_ms..=began.elapsed().as_millis() + 500).contains(&number(&line, "lasted_ms")),
            "{line}"
        );
        assert!(number(&line, "queue_ms") > 300.max(number(&line, "connect_ms")), "{line}");
        assert!(
            line.contains("backend_address=10.77.0.10:") && line.contains("attempts=1 "),
            "{line}"
        );
    }
}

#[test]
fn backend_that_passes_its_checks_but_fails_clients_is_reported_and_avoided() {
    let service = |(name, port, mode): (&str, u16, &str)| {
        Service::relay(name, port)
            .backend("good", BACKEND)
            .backend("bad", CLOSED)
            .pool_keys(&format!("{mode}\ncheck = 'connect'\ncheck_port = 9000"))
            .to_string()
    };
    let metrics = "[metrics]\nlisten = '127.0.0.1:9464'\n";
    let lab = Lab::up().with_slow_detection().serving(MODES.map(service).concat() + metrics);
    serve(&lab, BACKEND);
    lab.await_backends("");
    let node = lab.primary();

    for (name, port, _) in MODES {
        for _ in 0..60 {
            exchange(&mut connect(&lab, port).unwrap()).unwrap();
            elapse(20);
        }
        // Without the shared cooldown, each shard would fail three clients.
        let failed = count(&lab.pool(name)["backends"][1]["failed"]);
        assert!((3..=8).contains(&failed), "{failed} attempts failed");
        await_line(&lab, node, &["backend_failing", &format!("{name}/bad")]);

        let metrics = lab.sh_on(node, "curl -s http://127.0.0.1:9464/metrics");
        for (metric, backend, value) in
            [("failing", "bad", 1), ("failing", "good", 0), ("connect_seconds_count", "good", 60)]
        {
            let labels = format!("{{pool=\"{name}\",backend=\"{backend}\"}}");
            let sample = format!("holdfast_backend_{metric}{labels} {value}\n");
            assert!(metrics.contains(&sample), "{sample}");
        }
    }
    await_symptoms(|| lab.holdfast("backends", node, &[]), &["FAILING: ", "refused or ignored"]);
}

#[test]
fn lossy_path_to_a_backend_shows_while_the_connection_is_open() {
    let lab = Lab::up()
        .with_slow_detection()
        .serving(Service::relay("lossy", 7000).backend("one", BACKEND));
    serve(&lab, BACKEND);
    let mut stream = connect(&lab, 7000).unwrap();
    let traffic = |field: &str| count(&lab.pool("lossy")["backends"][0]["traffic"][field]);
    wait_for("a round-trip time", 10, || {
        exchange(&mut stream).is_ok() && traffic("rtt_samples") > 0
    });

    let before = traffic("retransmissions");
    let rule = "tcp dport 9000 tcp flags & psh == psh numgen inc mod 2 == 0 drop";
    let chain = format!("chain input {{ type filter hook input priority 0; {rule}; }}");
    lab.sh(&format!("nft 'table inet loss {{ {chain}; }}'"));
    (0..4).for_each(|_| exchange(&mut stream).unwrap());
    wait_for("the retransmissions", 10, || traffic("retransmissions") >= before + 4);
}
