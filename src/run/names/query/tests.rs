//! Tests lookups against mock name servers that exhibit common faults.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use domain::{base::Ttl, rdata::Cname};
use tokio::{net::TcpListener, runtime};

use super::*;

type Query = Message<Vec<u8>>;

/// A mock name server.
struct Server {
    address: SocketAddr,
    /// The number of queries received.
    queries: Arc<AtomicU32>,
}

/// Builds a mock server's response from the query's 1-based number, the query, and whether it came over TCP.
type Reply = fn(u32, &Query, bool) -> Option<Vec<u8>>;

/// Binds the same port for UDP and TCP. Retries, because a free UDP port may be in use for TCP.
async fn sockets() -> (UdpSocket, TcpListener) {
    loop {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        if let Ok(listener) = TcpListener::bind(socket.local_addr().unwrap()).await {
            return (socket, listener);
        }
    }
}

async fn serve(reply: Reply) -> Server {
    let (socket, listener) = sockets().await;
    let address = socket.local_addr().unwrap();
    let queries = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&queries);
    let respond = move |bytes: &[u8], tcp| {
        let number = counted.fetch_add(1, Ordering::Relaxed) + 1;
        reply(number, &Message::from_octets(bytes.to_vec()).unwrap(), tcp)
    };
    let respond_tcp = respond.clone();
    tokio::spawn(async move {
        let mut bytes = [0; 1500];
        loop {
            let (len, from) = socket.recv_from(&mut bytes).await.unwrap();
            if let Some(reply) = respond(&bytes[..len], false) {
                socket.send_to(&reply, from).await.unwrap();
            }
        }
    });
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut bytes = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut bytes).await.unwrap();
            if let Some(reply) = respond_tcp(&bytes, true) {
                stream.write_u16(reply.len() as u16).await.unwrap();
                stream.write_all(&reply).await.unwrap();
            }
        }
    });
    Server { address, queries }
}

fn with_rcode(query: &Query, code: Rcode) -> Option<Vec<u8>> {
    Some(MessageBuilder::new_vec().start_answer(query, code).unwrap().finish())
}

/// Builds a response with the address `10.0.5.x` for each x in `last`, and a TTL of one minute.
fn with_addresses(query: &Query, last: &[u8]) -> Option<Vec<u8>> {
    let mut response = MessageBuilder::new_vec().start_answer(query, Rcode::NOERROR).unwrap();
    let name = query.sole_question().unwrap().into_qname();
    for &last in last {
        response.push((&name, Ttl::from_secs(60), A::new([10, 0, 5, last].into()))).unwrap();
    }
    Some(response.finish())
}

/// Looks up a name's IPv4 addresses on mock servers. Also returns the number of queries that each received.
fn lookup_with(replies: &[Reply]) -> (Result<Response, String>, Vec<u32>) {
    resolve_with("db.example.org.", "", replies)
}

fn resolve_with(
    name: &str,
    previous: &str,
    replies: &[Reply],
) -> (Result<Response, String>, Vec<u32>) {
    let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut servers = Vec::new();
        for &reply in replies {
            servers.push(serve(reply).await);
        }
        let resolver = Resolver {
            servers: servers.iter().map(|server| server.address).collect(),

            timeout: Duration::from_secs(2),
            rounds: 2,
            search: vec!["one".into(), "two".into()],
            ndots: 1,
            ..Resolver::default()
        };
        let response =
            crate::run::names::search::resolve(&resolver, name, previous, Rtype::A).await;
        let queries = servers.iter().map(|server| server.queries.load(Ordering::Relaxed)).collect();
        (response, queries)
    })
}

fn last_bytes(response: &Response) -> Vec<u8> {
    let last = |address: &IpAddr| match address {
        IpAddr::V4(address) => address.octets()[3],
        IpAddr::V6(_) => 0,
    };
    response.addresses.iter().map(last).collect()
}

#[test]
fn ttl_is_the_minimum_of_all_records() {
    let (response, _) = lookup_with(&[|_, query, _| {
        let mut response = MessageBuilder::new_vec().start_answer(query, Rcode::NOERROR).unwrap();
        let name = query.sole_question().unwrap().into_qname();
        let alias: Name<Vec<u8>> = "pg7.example.org".parse().unwrap();
        response.push((name, Ttl::from_secs(10), Cname::new(alias.clone()))).unwrap();
        for last in [12, 11] {
            response.push((&alias, Ttl::from_secs(60), A::new([10, 0, 5, last].into()))).unwrap();
        }
        Some(response.finish())
    }]);
    let response = response.unwrap();
    assert_eq!(
        (last_bytes(&response), response.ttl),
        (vec![11, 12], Some(Duration::from_secs(10)))
    );
}

#[test]
fn next_server_is_queried_after_error_or_timeout() {
    let refusals: [Reply; 4] = [
        |_, query, _| with_rcode(query, Rcode::SERVFAIL),
        |_, query, _| with_rcode(query, Rcode::REFUSED),
        |_, query, _| with_rcode(query, Rcode::NOTIMP),
        |_, _, _| None,
    ];
    for refusal in refusals {
        let (response, queries) =
            lookup_with(&[refusal, |_, query, _| with_addresses(query, &[11])]);
        assert_eq!((last_bytes(&response.unwrap()), queries), (vec![11], vec![1, 1]));
    }
}

#[test]
fn lost_query_is_retransmitted() {
    let (response, queries) =
        lookup_with(&[|number, query, _| with_addresses(query, &[11]).filter(|_| number == 2)]);
    assert_eq!((last_bytes(&response.unwrap()), queries), (vec![11], vec![2]));
}

#[test]
fn truncated_response_is_retried_over_tcp() {
    let (response, _) = lookup_with(&[|_, query, tcp| {
        let mut response = with_addresses(query, if tcp { &[11, 12, 13] } else { &[11] })?;
        response[2] |= if tcp { 0 } else { 2 };
        Some(response)
    }]);
    assert_eq!(last_bytes(&response.unwrap()), [11, 12, 13]);
}

#[test]
fn response_to_another_query_is_ignored() {
    let (response, queries) = lookup_with(&[|number, query, _| {
        let mut response = with_addresses(query, &[number as u8])?;
        match number {
            1 => response[0] ^= 1,
            // Corrupt the first letter of the name.
            2 => response[13] ^= 1,
            _ => {}
        }
        Some(response)
    }]);
    let message = response.unwrap_err();
    assert!(message.contains("127.0.0.1 did not respond"), "{message}");
    assert_eq!(queries, [2]);
}

#[test]
fn query_is_retried_without_edns() {
    let (response, _) = lookup_with(&[|_, query, _| match query.opt() {
        // A server without EDNS support may respond with only the header (RFC 6891 7).
        Some(_) => Some([&query.as_slice()[..2], &[0x80, 1, 0, 0, 0, 0, 0, 0, 0, 0]].concat()),
        None => with_addresses(query, &[11]),
    }]);
    assert_eq!(last_bytes(&response.unwrap()), [11]);
}

#[test]
fn nxdomain_is_a_final_response() {
    let (response, queries) = lookup_with(&[
        |_, query, _| with_rcode(query, Rcode::NXDOMAIN),
        |_, query, _| with_addresses(query, &[11]),
    ]);
    let response = response.unwrap();
    assert_eq!(
        (response.code, response.addresses.len(), queries),
        (Rcode::NXDOMAIN, 0, vec![1, 0])
    );
}

#[test]
fn error_lists_each_name_server() {
    let (response, queries) =
        lookup_with(&[|_, query, _| with_rcode(query, Rcode::SERVFAIL), |_, _, _| None]);
    let expected = "name server 127.0.0.1 did not respond, name server 127.0.0.1 returned SERVFAIL";
    assert_eq!((response.unwrap_err().as_str(), queries), (expected, vec![2, 2]));
}

#[test]
fn search_continues_only_past_a_domain_that_lacks_the_name_or_is_broken() {
    fn reply(query: &Query, in_first: Rcode) -> Option<Vec<u8>> {
        match &*query.sole_question().unwrap().qname().to_string() {
            "db.one" | "db.ns" => with_rcode(query, in_first),
            "db.two" | "db.ns.two" => with_addresses(query, &[2]),
            _ => with_rcode(query, Rcode::NXDOMAIN),
        }
    }
    let found = |reply| resolve_with("db", "", &[reply]).0.ok().as_ref().map(last_bytes);
    assert_eq!(found(|_, query, _| reply(query, Rcode::NXDOMAIN)), Some(vec![2]));
    assert_eq!(found(|_, query, _| reply(query, Rcode::NOERROR)), Some(vec![2]));
    assert_eq!(found(|_, query, _| reply(query, Rcode::SERVFAIL)), Some(vec![2]));
    assert_eq!(found(|_, query, _| reply(query, Rcode::REFUSED)), None);
    let refusing: [Reply; 1] = [|_, query, _| reply(query, Rcode::REFUSED)];
    assert!(resolve_with("db.ns", "", &refusing).0.is_ok());
    assert!(
        resolve_with("db.ns", "db.ns", &refusing).0.is_err(),
        "an outage must not move the backend"
    );
}
