//! Tests lookups against mock name servers.

use hickory_resolver::proto::{
    op::Message,
    rr::rdata::{A, CNAME, SRV},
};
use tokio::{net::UdpSocket, runtime};

use super::*;

/// Returns a mock server's records for a name and a type, or its error.
type Zone = fn(&str, RecordType) -> Result<Vec<(u32, RData)>, ResponseCode>;

fn name(text: &str) -> Name {
    Name::from_str_relaxed(text).unwrap()
}

fn address(last: u8) -> (u32, RData) {
    (60, RData::A(A::new(10, 0, 5, last)))
}

async fn serve(zone: Zone) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut bytes = [0; 1500];
        while let Ok((len, from)) = socket.recv_from(&mut bytes).await {
            let request = Message::from_vec(&bytes[..len]).unwrap();
            let query = request.queries[0].clone();
            let mut response = Message::response(request.metadata.id, request.metadata.op_code);

            let mut owner = query.name().clone();
            match zone(&owner.to_string(), query.query_type()) {
                Ok(records) => {
                    for (ttl, data) in records {
                        response.add_answer(Record::from_rdata(owner.clone(), ttl, data.clone()));
                        if let RData::CNAME(alias) = data {
                            owner = alias.0;
                        }
                    }
                }
                Err(code) => response.metadata.response_code = code,
            }
            response.add_query(query);
            socket.send_to(&response.to_vec().unwrap(), from).await.unwrap();
        }
    });
    address
}

/// Looks up IPv4 addresses with the search domains `one` and `two`.
fn resolve(host: &str, previous: &str, zones: &[Zone]) -> Result<Response, String> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut servers = Vec::new();
        for zone in zones {
            servers.push(serve(*zone).await);
        }
        let mut config = with_servers(&servers);
        config.search = vec![name("one"), name("two")];

        let mut hosts = Hosts::default();
        hosts.read_hosts_conf(&b"127.0.1.1 db\n10.0.5.99 listed # old\r\n"[..]).unwrap();
        let resolver = Resolver::new(config, ResolverOpts::default(), hosts)?;
        resolver.resolve(host, previous, config::is_srv_name(host, 0), RecordType::A).await
    })
}

fn found(host: &str, zone: Zone) -> Option<String> {
    let addresses = resolve(host, "", &[zone]).ok()?.addresses;
    Some(Vec::from_iter(addresses.iter().map(ToString::to_string)).join(" "))
}

#[test]
fn ttl_is_the_minimum_of_all_records() {
    let zone: Zone =
        |_, _| Ok(vec![(10, RData::CNAME(CNAME(name("pg7.example.org.")))), address(11)]);
    let response = resolve("db.example.org.", "", &[zone]).unwrap();
    assert_eq!((response.addresses.len(), response.ttl), (1, Some(Duration::from_secs(10))));
}

#[test]
fn another_server_replaces_one_that_fails() {
    let failing: [Zone; 2] =
        [|_, _| Err(ResponseCode::ServFail), |_, _| Err(ResponseCode::Refused)];
    for failing in failing {
        let response = resolve("db.example.org.", "", &[failing, |_, _| Ok(vec![address(11)])]);
        assert_eq!(response.unwrap().addresses.len(), 1);
    }
}

#[test]
fn later_server_is_not_asked_while_the_first_one_responds() {
    let internal: Zone = |_, _| Ok(vec![address(11)]);
    let public: Zone = |_, _| Err(ResponseCode::NXDomain);
    for _ in 0..20 {
        assert!(resolve("db.example.org.", "", &[internal, public]).unwrap().exists);
    }
}

#[test]
fn missing_name_is_a_response_but_a_failure_is_not() {
    let missing = resolve("db", "", &[|_, _| Err(ResponseCode::NXDomain)]).unwrap();
    assert!(!missing.exists && missing.addresses.is_empty());

    let partly_broken: Zone = |name, _| match name {
        "db.one." => Err(ResponseCode::ServFail),
        _ => Err(ResponseCode::NXDomain),
    };
    assert_eq!(
        resolve("db", "", &[partly_broken]).unwrap_err(),
        "the name server returned Server Failure"
    );
}

#[test]
fn search_continues_only_past_a_domain_that_lacks_the_name_or_is_broken() {
    fn zone(name: &str, in_first: ResponseCode) -> Result<Vec<(u32, RData)>, ResponseCode> {
        match name {
            "db.one." | "db.ns." => Err(in_first),
            "db.two." | "db.ns.two." => Ok(vec![address(2)]),
            _ => Err(ResponseCode::NXDomain),
        }
    }
    let second = Some("10.0.5.2:0".to_owned());
    assert_eq!(found("db", |name, _| zone(name, ResponseCode::NXDomain)), second);
    assert_eq!(found("db", |name, _| zone(name, ResponseCode::NoError)), second);
    assert_eq!(found("db", |name, _| zone(name, ResponseCode::ServFail)), second);
    assert_eq!(found("db", |name, _| zone(name, ResponseCode::Refused)), None);

    let refusing: [Zone; 1] = [|name, _| zone(name, ResponseCode::Refused)];
    assert!(resolve("db.ns", "", &refusing).is_ok());
    assert!(resolve("db.ns", "db.ns.", &refusing).is_err(), "an outage must not move the backend");
}

#[test]
fn hosts_file_comes_first_except_for_loopback_addresses() {
    let zone: Zone = |_, _| Ok(vec![address(1)]);
    assert_eq!(found("listed", zone).unwrap(), "10.0.5.99:0");
    assert_eq!(found("db", zone).unwrap(), "10.0.5.1:0");
}

#[test]
fn srv_name_yields_the_preferred_targets_with_their_ports() {
    let zone: Zone = |query, kind| {
        let service =
            |priority, port, target| (5, RData::SRV(SRV::new(priority, 1, port, name(target))));
        Ok(match (query, kind) {
            ("_web._tcp.consul.", RecordType::SRV) => {
                vec![
                    service(1, 81, "a.consul."),
                    service(1, 82, "a.consul."),
                    service(2, 83, "b.consul."),
                ]
            }
            ("a.consul.", RecordType::A) => vec![address(1)],
            _ => vec![address(2)],
        })
    };
    assert_eq!(found("_web._tcp.consul", zone).unwrap(), "10.0.5.1:81 10.0.5.1:82");
}
