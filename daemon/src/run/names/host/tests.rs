//! Tests how a host's state changes after successful and failed lookups.

use super::*;

const A: RecordType = RecordType::A;
const AAAA: RecordType = RecordType::AAAA;

fn found(addresses: &[&str]) -> Result<Response, String> {
    Ok(Response {
        name: String::new(),
        exists: true,
        addresses: addresses.iter().map(|ip| SocketAddr::new(ip.parse().unwrap(), 0)).collect(),
        ttl: (!addresses.is_empty()).then_some(Duration::from_secs(60)),
    })
}

fn missing() -> Result<Response, String> {
    Ok(Response::default())
}

fn failed() -> Result<Response, String> {
    Err("name server 10.0.0.1 returned SERVFAIL".into())
}

/// Validates an address for a service whose VIP is `10.77.0.100`.
fn misplaced(ip: IpAddr) -> Option<InvalidBackend> {
    let vip = "10.77.0.100/24".parse().unwrap();
    let other = "fd77::100/64".parse().unwrap();
    InvalidBackend::of(ip, Some(&[vip, other]), &[])
}

struct Fixture {
    host: Host,
    now: Instant,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture { host: Host::new(&[A, AAAA]), now: Instant::now() }
    }

    fn record(&mut self, kind: RecordType, result: Result<Response, String>) -> &mut Fixture {
        self.host.record(kind, result, misplaced, self.now);
        self
    }

    /// Returns the addresses for a backend whose previous address was `known`.
    fn addresses(&self, known: &str) -> Vec<String> {
        let known =
            Vec::from_iter(known.parse::<engine::addr::Addr>().map(|addr| Endpoint::new(addr, 0)));
        let addresses = self.host.addresses(&known, None, self.now);
        addresses.iter().map(|address| address.addr.to_string()).collect()
    }
}

#[test]
fn failed_lookup_keeps_previous_addresses() {
    let mut fixture = Fixture::new();
    fixture.record(AAAA, found(&["fd77::21"]));
    assert!(fixture.addresses("").is_empty(), "the IPv4 lookup is still pending");
    fixture.record(A, found(&["10.77.0.21"]));
    assert_eq!(fixture.addresses(""), ["10.77.0.21"]);
    fixture.record(A, failed());
    assert_eq!(fixture.addresses("10.77.0.21"), ["10.77.0.21"]);
    assert_eq!(fixture.host.new_fault().unwrap(), "name server 10.0.0.1 returned SERVFAIL");
    assert_eq!(fixture.host.new_fault(), None, "an error is reported only once");
    fixture.record(A, found(&[]));
    assert_eq!(fixture.addresses("10.77.0.21"), ["fd77::21"]);
    assert_eq!(fixture.host.new_fault(), None);
}

#[test]
fn only_a_deleted_name_loses_its_addresses() {
    for (result, remaining) in [(missing(), 0), (found(&[]), 0), (failed(), 1)] {
        let mut fixture = Fixture::new();
        fixture.record(A, found(&["10.77.0.21"])).record(AAAA, failed()).record(A, result.clone());
        fixture.now += GRACE - RETRY_DELAY;
        assert_eq!(fixture.record(A, result).addresses("10.77.0.21").len(), 1);
        fixture.now += RETRY_DELAY;
        assert_eq!(fixture.addresses("10.77.0.21").len(), remaining);
    }
}

#[test]
fn missing_family_does_not_block_the_other() {
    let mut fixture = Fixture::new();
    fixture.record(A, found(&["10.77.0.21"]));
    assert_eq!(fixture.addresses(""), ["10.77.0.21"]);
    assert_eq!(fixture.host.new_fault(), None);
    let mut fixture = Fixture::new();
    fixture.record(AAAA, found(&["fd77::21"])).record(A, failed());
    assert_eq!(fixture.addresses(""), ["fd77::21"]);
    // After a restart, the shards may have an address that this node has not resolved yet.
    assert_eq!(fixture.addresses("10.77.0.21"), ["10.77.0.21"]);
}

#[test]
fn invalid_backend_address_is_rejected() {
    for invalid in ["127.0.0.1", "0.0.0.0", "224.0.0.1", "10.77.0.100"] {
        let mut fixture = Fixture::new();
        fixture
            .record(A, found(&["10.77.0.21"]))
            .record(AAAA, found(&[]))
            .record(A, found(&[invalid]));
        assert_eq!(fixture.addresses("10.77.0.21"), ["10.77.0.21"], "{invalid}");
        let fault = fixture.host.new_fault().unwrap();
        assert!(fault.starts_with(&format!("it has the address {invalid}, but that is ")));
        fixture.record(A, found(&[invalid, "10.77.0.22"]));
        assert_eq!(fixture.addresses("10.77.0.21"), ["10.77.0.22"], "{invalid}");
    }
}

#[test]
fn fault_includes_the_response_code() {
    let mut fixture = Fixture::new();
    fixture.record(A, missing());
    assert_eq!(fixture.host.new_fault(), None, "the name may still have IPv6 addresses");
    fixture.record(AAAA, missing());
    assert_eq!(fixture.host.new_fault().unwrap(), "the name does not exist (NXDOMAIN)");
    assert!(fixture.host.is_unknown());
    fixture.record(A, found(&["10.77.0.21"]));
    assert_eq!(fixture.host.new_fault(), None);
    fixture.record(A, missing());
    assert!(
        fixture.host.new_fault().is_some(),
        "the error is reported again after a successful lookup"
    );
}

#[test]
fn name_is_resolved_again_when_ttl_expires() {
    let mut fixture = Fixture::new();
    let start = fixture.now;
    let due = |fixture: &mut Fixture, after_s: u64| {
        fixture.now = start + Duration::from_secs(after_s);
        fixture.host.queries(fixture.now)
    };
    assert_eq!(due(&mut fixture, 0), [A, AAAA]);
    assert_eq!(due(&mut fixture, 0), []);
    fixture.record(A, found(&["10.77.0.21"]));
    assert_eq!(due(&mut fixture, 59), []);
    assert_eq!(due(&mut fixture, 60), [A], "the AAAA lookup is still pending");
    fixture.record(A, found(&["10.77.0.21"])).record(AAAA, found(&[]));
    assert_eq!(due(&mut fixture, 119), []);
    assert_eq!(due(&mut fixture, 120), [A, AAAA]);
    fixture.record(A, failed()).record(AAAA, found(&[]));
    assert_eq!(due(&mut fixture, 124), []);
    assert_eq!(due(&mut fixture, 125), [A, AAAA]);
}
