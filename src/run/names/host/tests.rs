//! What follows from answers and from their absence.

use super::*;

const SERVER: &str = "10.0.0.1";
const A: Rtype = Rtype::A;
const AAAA: Rtype = Rtype::AAAA;

fn answer(addresses: &[&str], code: Rcode) -> Result<Answer, String> {
    Ok(Answer {
        server: SERVER.parse().unwrap(),
        code,
        addresses: addresses.iter().map(|it| it.parse().unwrap()).collect(),
        ttl: (!addresses.is_empty()).then_some(Duration::from_secs(60)),
    })
}

fn found(addresses: &[&str]) -> Result<Answer, String> {
    answer(addresses, Rcode::NOERROR)
}

fn failed() -> Result<Answer, String> {
    Err("the name server 10.0.0.1 answered SERVFAIL".into())
}

/// `10.77.0.100` is the service's own address.
fn misplaced(ip: IpAddr) -> Option<Misplaced> {
    let vip = "10.77.0.100/24".parse().unwrap();
    let other = "fd77::100/64".parse().unwrap();
    Misplaced::of(ip, Some(&[vip, other]), &[])
}

struct Asked {
    host: Host,
    now: Instant,
}

impl Asked {
    fn new() -> Asked {
        Asked { host: Host::new(&[A, AAAA]), now: Instant::now() }
    }

    fn hear(&mut self, kind: Rtype, result: Result<Answer, String>) -> &mut Asked {
        self.host.hear(kind, result, misplaced, self.now);
        self
    }

    /// Where a server is that was at `known`.
    fn has(&self, known: &str) -> Vec<String> {
        let known: Vec<Addr> = known.parse().into_iter().collect();
        self.host.addresses(&known).iter().map(ToString::to_string).collect()
    }
}

#[test]
fn failed_half_is_no_news() {
    let mut asked = Asked::new();
    asked.hear(AAAA, found(&["fd77::21"]));
    assert!(asked.has("").is_empty(), "IPv4 addresses may come yet");
    asked.hear(A, found(&["10.77.0.21"]));
    assert_eq!(asked.has(""), ["10.77.0.21"]);
    asked.hear(A, failed());
    assert_eq!(asked.has("10.77.0.21"), ["10.77.0.21"]);
    assert_eq!(asked.host.news().unwrap(), "the name server 10.0.0.1 answered SERVFAIL");
    assert_eq!(asked.host.news(), None, "once is enough");
    asked.hear(A, found(&[]));
    assert_eq!(asked.has("10.77.0.21"), ["fd77::21"]);
    assert_eq!(asked.host.news(), None);
}

#[test]
fn half_that_never_comes_does_not_hold_up_the_other() {
    let mut asked = Asked::new();
    asked.hear(A, found(&["10.77.0.21"]));
    assert_eq!(asked.has(""), ["10.77.0.21"]);
    assert_eq!(asked.host.news(), None);
    let mut asked = Asked::new();
    asked.hear(AAAA, found(&["fd77::21"])).hear(A, failed());
    assert_eq!(asked.has(""), ["fd77::21"]);
    // A node that has restarted knows less than the shards.
    assert_eq!(asked.has("10.77.0.21"), ["10.77.0.21"]);
}

#[test]
fn address_where_no_server_can_be_is_refused() {
    for wrong in ["127.0.0.1", "0.0.0.0", "224.0.0.1", "10.77.0.100"] {
        let mut asked = Asked::new();
        asked.hear(A, found(&["10.77.0.21"])).hear(AAAA, found(&[])).hear(A, found(&[wrong]));
        assert_eq!(asked.has("10.77.0.21"), ["10.77.0.21"], "{wrong}");
        let news = asked.host.news().unwrap();
        assert!(
            news.starts_with(&format!("the name server 10.0.0.1 answered {wrong}, but that is "))
        );
        asked.hear(A, found(&[wrong, "10.77.0.22"]));
        assert_eq!(asked.has("10.77.0.21"), ["10.77.0.22"], "{wrong}");
    }
}

#[test]
fn log_names_the_code() {
    let mut asked = Asked::new();
    asked.hear(A, answer(&[], Rcode::NXDOMAIN));
    assert_eq!(asked.host.news(), None, "there may be IPv6 addresses");
    asked.hear(AAAA, answer(&[], Rcode::NXDOMAIN));
    assert_eq!(asked.host.news().unwrap(), "the name server 10.0.0.1 answered NXDOMAIN");
    assert!(asked.host.is_unknown());
    asked.hear(A, found(&["10.77.0.21"]));
    assert_eq!(asked.host.news(), None);
    asked.hear(A, answer(&[], Rcode::NXDOMAIN));
    assert!(asked.host.news().is_some(), "it was good in between");
}

#[test]
fn name_is_asked_for_when_an_answer_expires() {
    let mut asked = Asked::new();
    let start = asked.now;
    let due = |asked: &mut Asked, after_s: u64| {
        asked.now = start + Duration::from_secs(after_s);
        asked.host.questions(asked.now)
    };
    assert_eq!(due(&mut asked, 0), [A, AAAA]);
    assert_eq!(due(&mut asked, 0), []);
    asked.hear(A, found(&["10.77.0.21"]));
    assert_eq!(due(&mut asked, 59), []);
    assert_eq!(due(&mut asked, 60), [A], "the other question is still open");
    asked.hear(A, found(&["10.77.0.21"])).hear(AAAA, found(&[]));
    assert_eq!(due(&mut asked, 119), []);
    assert_eq!(due(&mut asked, 120), [A, AAAA]);
    asked.hear(A, failed()).hear(AAAA, found(&[]));
    assert_eq!(due(&mut asked, 124), []);
    assert_eq!(due(&mut asked, 125), [A, AAAA]);
}
