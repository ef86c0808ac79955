//! Tests against a real etcd. `scripts/setup` fetches Debian's build. Set `ETCD=…` to use another binary.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod certificates;
mod process;

use std::time::{Duration, Instant};

use certificates::Certificates;
use contract::Incarnation;
use controlplane::register::{Proposal, Register as _};
use controlplane::{NodeId, NodeName, QuorumRegister, View};
use etcd::thread::{self, RegisterError, RegisterThread, Setup};
use etcd::{Identity, Tls};
use process::Etcd;

const KEY: &str = "/holdfast/lab/view";
/// The body of a request that refers to `KEY`.
const KEY_REQUEST: &str = r#"{"key":"L2hvbGRmYXN0L2xhYi92aWV3"}"#;

fn setup(ports: &[u16], key: &str) -> Setup {
    let endpoint = |port: &u16| format!("http://127.0.0.1:{port}").parse().unwrap();
    Setup {
        endpoints: ports.iter().map(endpoint).collect(),
        key: key.into(),
        owner: etcd::Owner::default(),
        login: None,
        tls: None,
        timeout: Duration::from_millis(1_000),
    }
}

/// One node's handle to the register.
struct Node {
    me: NodeId,
    register: QuorumRegister,
    thread: RegisterThread,
}

impl Node {
    fn start(name: &str, setup: Setup) -> Node {
        let (register, channels) = QuorumRegister::new(View::default());
        let me = NodeId { name: NodeName::new(name).unwrap(), incarnation: Incarnation(7) };
        Node { me, register, thread: setup.start(channels).unwrap() }
    }

    fn propose(&mut self, next: &View) -> Proposal {
        self.register.refresh();
        self.register.compare_and_set(next.epoch.previous(), next)
    }

    /// Proposes a view and waits for the outcome.
    fn change(&mut self, next: &View) -> Proposal {
        let mut outcome = Proposal::Pending;
        wait_until("the outcome of the proposal", || {
            outcome = self.propose(next);
            outcome != Proposal::Pending
        });
        outcome
    }

    fn next(&self) -> View {
        self.register.view().next(self.me, &[])
    }

    fn epoch(&mut self) -> u64 {
        self.register.refresh();
        self.register.view().epoch.0
    }

    fn problem(&self) -> String {
        self.thread.status().borrow().problem.clone().unwrap_or_default()
    }

    fn is_healthy(&self) -> bool {
        let status = self.thread.status();
        let status = status.borrow();
        status.last_response.is_some() && status.problem.is_none()
    }
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {description}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
#[ignore = "needs etcd"]
fn nodes_agree_and_watch_reports_changes_promptly() {
    let etcd = Etcd::start();
    thread::create_key(&setup(&[etcd.port], KEY)).unwrap();
    let mut a = Node::start("a", setup(&[etcd.port], KEY));
    let mut b = Node::start("b", setup(&[etcd.port], KEY));
    let (ours, theirs) = (a.next(), b.next());
    let outcomes = [a.propose(&ours), b.propose(&theirs), a.change(&ours), b.change(&theirs)];
    let won = outcomes.iter().filter(|outcome| **outcome == Proposal::Won).count();
    assert_eq!(won, 1, "{outcomes:?}");
    wait_until("the watch to start", || b.thread.status().borrow().watching);
    // With polling alone, ten changes would take ten seconds.
    let started = Instant::now();
    for _ in 0..10 {
        let next = a.next();
        assert_eq!(a.change(&next), Proposal::Won);
        wait_until("the watch to report the change", || b.epoch() == next.epoch.0);
    }
    assert!(started.elapsed() < Duration::from_secs(8), "{:?}", started.elapsed());
}

#[test]
#[ignore = "needs etcd"]
fn clusters_that_share_an_etcd_are_isolated() {
    let etcd = Etcd::start();
    // Use different node names, or one cluster's writes could be mistaken for the other's.
    let clusters = [("a", "/holdfast/one/view"), ("z", "/holdfast/one/viewer")];
    let [mut one, mut other] = clusters.map(|(node, key)| {
        thread::create_key(&setup(&[etcd.port], key)).unwrap();
        Node::start(node, setup(&[etcd.port], key))
    });
    for _ in 0..3 {
        assert_eq!(one.change(&one.next()), Proposal::Won);
    }
    assert_eq!((other.change(&other.next()), other.epoch(), one.epoch()), (Proposal::Won, 1, 3));
}

#[test]
#[ignore = "needs etcd"]
fn pending_change_survives_an_etcd_restart() {
    let mut etcd = Etcd::start();
    thread::create_key(&setup(&[etcd.port], KEY)).unwrap();
    let mut a = Node::start("a", setup(&[etcd.port], KEY));
    assert_eq!(a.change(&a.next()), Proposal::Won);
    etcd.kill();
    let next = a.next();
    assert_eq!(a.propose(&next), Proposal::Pending);
    wait_until("the outage to be detected", || !a.problem().is_empty());
    assert_eq!(a.propose(&next), Proposal::Pending);
    etcd.restart();
    assert_eq!((a.change(&next), a.epoch()), (Proposal::Won, 2));
    wait_until("the register to recover", || a.is_healthy());
}

#[test]
#[ignore = "needs etcd"]
fn changes_stay_consistent_across_repeated_etcd_crashes() {
    let mut etcd = Etcd::start();
    thread::create_key(&setup(&[etcd.port], KEY)).unwrap();
    let mut nodes = ["a", "b"].map(|name| Node::start(name, setup(&[etcd.port], KEY)));
    let (mut won, mut proposed) = (Vec::new(), 0);
    for round in 0..6 {
        let mut pending = [None, None];
        for _ in 0..40 {
            for (node, pending) in nodes.iter_mut().zip(&mut pending) {
                node.register.refresh();
                let next = pending.take().unwrap_or_else(|| {
                    proposed += 1;
                    node.next()
                });
                match node.propose(&next) {
                    Proposal::Pending => *pending = Some(next),
                    Proposal::Lost => {}
                    Proposal::Won => won.push(next.epoch.0),
                }
            }
            std::thread::sleep(Duration::from_millis(round));
        }
        etcd.kill();
        etcd.restart();
        for (node, pending) in nodes.iter_mut().zip(pending) {
            if let Some(next) = pending
                && node.change(&next) == Proposal::Won
            {
                won.push(next.epoch.0);
            }
        }
    }
    let (wins, last) = (won.len(), won.iter().max().copied().unwrap_or_default());
    won.sort_unstable();
    won.dedup();
    assert_eq!(won.len(), wins, "each epoch must be won only once");
    let mut newcomer = Node::start("c", setup(&[etcd.port], KEY));
    wait_until("all nodes to learn the final epoch", || {
        let [a, b] = &mut nodes;
        let end = newcomer.epoch();
        // A node may learn of the next change before it learns that its own change succeeded.
        end >= last && (end, end) == (a.epoch(), b.epoch())
    });
    let end = newcomer.epoch();
    assert!(end <= proposed, "{end} changes were decided, but only {proposed} were proposed");
}

#[test]
#[ignore = "needs etcd"]
fn fails_over_to_the_next_endpoint() {
    let etcd = Etcd::start();
    let closed_port = Etcd::free_port();
    let ports = [closed_port, etcd.port];
    thread::create_key(&setup(&ports, KEY)).unwrap();
    let mut a = Node::start("a", setup(&ports, KEY));
    assert_eq!(a.change(&a.next()), Proposal::Won);
    assert!(a.is_healthy());
}

#[test]
#[ignore = "needs etcd"]
fn key_is_created_once_and_never_recreated() {
    let etcd = Etcd::start();
    let setup = setup(&[etcd.port], KEY);
    let mut a = Node::start("a", setup.clone());
    let next = a.next();
    assert_eq!(a.propose(&next), Proposal::Pending);
    wait_until("the missing key to be reported", || a.problem().contains("--init"));
    thread::create_key(&setup).unwrap();
    assert_eq!(a.change(&next), Proposal::Won);
    assert!(matches!(thread::create_key(&setup), Err(RegisterError::Exists { .. })));
    // An unused key still counts as new, regardless of which node created it.
    let unused = Setup { key: "/holdfast/unused/view".into(), ..setup.clone() };
    thread::create_key(&unused).unwrap();
    thread::create_key(&unused).unwrap();
    etcd.request("/v3/kv/deleterange", KEY_REQUEST);
    wait_until("the deletion to be reported", || a.problem().contains("deleted"));
    let next = a.next();
    assert_eq!(a.propose(&next), Proposal::Pending);
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(
        a.propose(&next),
        Proposal::Pending,
        "a deleted key must not be recreated automatically"
    );
}

#[test]
#[ignore = "needs etcd"]
fn adding_a_group_creates_only_its_key() {
    let etcd = Etcd::start();
    let setup = setup(&[etcd.port], KEY);
    thread::create_group_keys(&setup, 1).unwrap();
    let mut first = Node::start("a", setup.clone());
    assert_eq!(first.change(&first.next()), Proposal::Won);
    let mut second = Node::start("b", setup.for_group(1));
    wait_until("the missing key to be reported", || second.problem().contains("--init"));
    thread::create_group_keys(&setup, 2).unwrap();
    assert_eq!((second.change(&second.next()), second.epoch()), (Proposal::Won, 1));
    assert_eq!((first.change(&first.next()), first.epoch()), (Proposal::Won, 2));
    etcd.request("/v3/kv/deleterange", KEY_REQUEST);
    assert!(matches!(thread::create_group_keys(&setup, 2), Err(RegisterError::Exists { .. })));
    thread::create_group_keys(&setup, 3).unwrap();
    assert_eq!(
        thread::probe(&setup).unwrap()[0].exists,
        Ok(false),
        "a lost key must not be recreated"
    );
}

#[test]
#[ignore = "needs etcd"]
fn authenticates_and_renews_an_invalidated_token() {
    let mut etcd = Etcd::start();
    etcd.require_login();
    let anonymous = setup(&[etcd.port], KEY);
    let login = etcd::Login { user: "root".into(), password: "secret".into() };
    let authenticated = Setup { login: Some(login), ..anonymous.clone() };
    thread::create_key(&authenticated).unwrap();
    let outsider = Node::start("s", anonymous);
    wait_until("the request to be refused", || outsider.problem().contains("refused"));
    let mut a = Node::start("a", authenticated);
    assert_eq!(a.change(&a.next()), Proposal::Won);
    // etcd's simple tokens do not survive a restart.
    etcd.kill();
    etcd.restart();
    assert_eq!(a.change(&a.next()), Proposal::Won);
    // On a watch, etcd reports the invalid token with status 200.
    wait_until("the watch to restart with a new token", || a.thread.status().borrow().watching);
}

/// Returns settings that trust `ca` and, if `client` is given, present that client certificate.
fn tls_setup(port: u16, ca: &Certificates, client: Option<(&Certificates, &str)>) -> Setup {
    let identity = client.map(|(certificates, name)| Identity {
        certificate: certificates.cert_path(name),
        key: certificates.key_path(name),
    });
    let endpoints = vec![format!("https://127.0.0.1:{port}").parse().unwrap()];
    let tls = Some(Tls { authorities: ca.ca(), identity });
    Setup { endpoints, tls, ..setup(&[], KEY) }
}

#[test]
#[ignore = "needs etcd"]
fn mutual_tls_is_enforced_and_certificates_can_be_renewed() {
    let directory = tempfile::tempdir().unwrap();
    let ours = Certificates::generate(&directory.path().join("ours"));
    let others = Certificates::generate(&directory.path().join("others"));
    let mut etcd = Etcd::start_with(Some(ours.clone()));
    let valid = tls_setup(etcd.port, &ours, Some((&ours, "node")));
    let wrong_ca = tls_setup(etcd.port, &others, Some((&ours, "node")));
    let wrong_cert = tls_setup(etcd.port, &ours, Some((&others, "node")));
    let no_cert = tls_setup(etcd.port, &ours, None);
    let (client_error, server_error) = ("invalid peer certificate", "received fatal alert");
    for (setup, expected) in
        [(wrong_ca, client_error), (wrong_cert, server_error), (no_cert, server_error)]
    {
        let error = thread::probe(&setup).unwrap().remove(0).exists.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    thread::create_key(&valid).unwrap();
    assert_eq!(thread::probe(&valid).unwrap().remove(0).exists, Ok(true));

    let mut a = Node::start("a", valid);
    assert_eq!(a.change(&a.next()), Proposal::Won);
    wait_until("the watch to start", || a.thread.status().borrow().watching);
    // Overwrite the files with certificates from a different CA.
    etcd.kill();
    for file in ["ca.pem", "etcd.pem", "etcd.key", "node.pem", "node.key"] {
        let [from, to] = ["others", "ours"].map(|owner| directory.path().join(owner).join(file));
        std::fs::copy(from, to).unwrap();
    }
    etcd.restart();
    assert_eq!(a.change(&a.next()), Proposal::Won);
}
