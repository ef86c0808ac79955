//! One round of each kind of relay through a kill under load. A new scenario can start as a copy of one of these.

use harness::{Backend, Client, Fault, Lab, Scenario, Service, VIP, count, wait_for};

use crate::takeover::INTERACTIVE;

#[test]
fn relayed_and_forwarded_clients_survive_the_loss_of_each_node() {
    let lab = Lab::up_with(&["--backend"]);
    let _backend = Backend::echo(&lab, "backend", 9000);
    let service = |name, port| Service::relay(name, port).to(&["backend"], 9000);
    let forwarded = service("forwarded", 1002).pool_keys("forward = true");
    let lab = lab.serving(format!("{}{forwarded}", service("relayed", 1001)));
    let clients = [1001, 1002].map(|port| lab.load("echo", &format!("{VIP}:{port}"), INTERACTIVE));
    let scenario = Scenario::new(&lab, &clients);
    scenario.round(&[Fault::Kill("a")]);
    scenario.survive(&[Fault::Kill("b")]);
    scenario.verify();
    assert_eq!(
        ["relayed", "forwarded"].map(|it| count(&lab.pool(it)["backends"][0]["opened"])),
        [20; 2]
    );
}

#[test]
fn download_is_replayed_after_the_loss_of_a_node_and_its_backend() {
    let lab = Lab::up().with_web_ports();
    lab.sh("head -c 64M /dev/urandom >file");
    let server = "python3 -m http.server --protocol HTTP/1.1 8080";
    let backends = ["a", "b"].map(|host| Backend::start(&lab, "web", host, 8080, server));
    let service = Service::relay("replayed", 1001).to(&["a", "b"], 8080);
    let lab = lab.serving(service.pool_keys("replay = true\nreplay_pause_ms = 60000"));
    let client = Client::throttled("curl", lab.shell("client", "curl -fsS $VIP:1001/file"), 20);
    let scenario = Scenario::new(&lab, [&client]);
    scenario.await_progress();
    let busy = backends.iter().find(|backend| !backend.written().is_empty()).unwrap();
    scenario.survive(&[Fault::Kill("a"), Fault::KillBackend(busy)]);
    scenario.verify();
    assert!(client.received() == lab.read("file"), "the download differs");
    assert_eq!(lab.pool("replayed")["counters"]["replayed"], 1);
}

#[test]
fn tls_session_continues_on_the_standby_after_the_loss_of_a_node_and_its_backend() {
    let lab = Lab::up_with(&["--tls"]).with_web_ports();
    let backends = ["a", "b"].map(|host| Backend::echo(&lab, host, 9000));
    let service = Service::relay("mirrored", 1001).to(&["a", "b"], 9000);
    let lab = lab.serving(service.keys(Service::TLS).pool_keys("standby = true"));
    let socat =
        lab.shell("client", r#"socat -t 30 - "OPENSSL:$VIP:1001,cafile=$LAB_DIR/tls/ca.pem""#);
    let client = Client::fed("socat", socat, 5, |echoed| format!("{:999}\n", echoed.len()).into());
    let scenario = Scenario::new(&lab, [&client]);
    scenario.survive(&[Fault::Kill("a"), Fault::KillBackend(&backends[0])]);
    scenario.verify();
    assert!(client.received() == client.sent(), "the echo differs");
    assert!(lab.pool("mirrored")["backends"][0]["stale"].is_string());
}

#[test]
fn tapped_bulk_load_survives_a_takeover() {
    bulk_takeovers("flood", 1);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn bulk_load_survives_twenty_takeovers_with_and_without_the_tap() {
    bulk_takeovers("flood", 20);
    bulk_takeovers("switch", 20);
}

fn bulk_takeovers(ingress: &str, rounds: usize) {
    let _alone = harness::run_alone();
    let lab = Lab::up_with(&["--backend", "--ingress", ingress]);
    let _backend = Backend::echo(&lab, "backend", 9000);
    let lab = lab.serving(Service::relay("relayed", 1001).to(&["backend"], 9000));
    let target = format!("{VIP}:1001");
    let counter = if ingress == "flood" { "tap_hit_bytes" } else { "bytes_sent" };
    for _ in 0..rounds {
        let primary = lab.primary();
        let replicated = || count(&lab.status()[primary]["details"]["link"]["counters"][counter]);
        let before = replicated();
        let client =
            lab.probe(&["upload-echo", "--target", &target, "-n", "4", "--bytes", "100000000"]);
        wait_for("10 MB of replicated traffic", 30, || replicated() > before + 10_000_000);
        let status = lab.holdfast("status", primary, &[]);
        assert_eq!(status.contains("tap hit rate"), ingress == "flood", "{status}");
        lab.run(&["kill", primary]);
        assert!(client.is_running(), "the transfer ended too early");
        lab.run(&["start", primary]);
        client.must_succeed();
        lab.settle();
    }
}
