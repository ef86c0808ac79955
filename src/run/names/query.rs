//! Performs a single DNS lookup: the addresses of a name in one IP version.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use domain::{
    base::{Message, MessageBuilder, Name, Rtype, iana::Rcode},
    rdata::{A, Aaaa},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    task::JoinSet,
    time::timeout,
};

use super::resolver::Resolver;

/// Delay before also querying the next name server. A late response from the previous one is still accepted.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(500);
/// The largest UDP payload that avoids fragmentation on any path (RFC 9715 3.1).
const MAX_UDP_PAYLOAD: u16 = 1232;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The full name that was looked up.
    pub name: String,
    /// The name server, or `None` for `/etc/hosts`.
    pub server: Option<IpAddr>,
    /// `NOERROR`, or `NXDOMAIN` if the name does not exist.
    pub code: Rcode,
    pub addresses: BTreeSet<IpAddr>,
    /// The TTL of the addresses. Meaningless if there are none.
    pub ttl: Option<Duration>,
}

#[derive(Debug)]
pub struct Failure {
    pub message: String,
    /// Whether a name server has returned SERVFAIL, which may concern only this domain.
    pub is_server_failure: bool,
}

#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error("name server {0} returned {1}")]
    Code(IpAddr, Rcode),
    #[error("name server {0} did not respond")]
    Timeout(IpAddr),
    #[error("cannot query name server {0}: {1}")]
    Io(IpAddr, io::Error),
}

/// Queries the name servers in turn until one gives a usable response, as glibc's `__res_context_send` does. Each
/// further round queries all of them again.
///
/// # Errors
/// Fails with the error of each name server if none of them gave a usable response.
pub async fn lookup(resolver: &Resolver, host: &str, kind: Rtype) -> Result<Response, Failure> {
    let mut remaining = Vec::new();
    for round in 0..resolver.rounds {
        // Only the first round uses EDNS, which some name servers and middleboxes reject (RFC 6891 6.2.2).
        remaining.extend(resolver.servers.iter().map(|&server| (server, round == 0)));
    }
    let (mut remaining, mut pending) = (remaining.into_iter(), JoinSet::new());
    let (mut faults, mut is_server_failure) = (BTreeSet::new(), false);
    loop {
        if let Some((server, edns)) = remaining.next() {
            let (query, tcp, limit) =
                (build_query(host, kind, edns), resolver.tcp, resolver.timeout);
            pending.spawn(async move {
                let response = timeout(limit, query_server(server, &query, tcp)).await;
                response.unwrap_or(Err(Fault::Timeout(server.ip())))
            });
        }
        let delay = if remaining.len() > 0 { NEXT_SERVER_DELAY } else { Duration::MAX };
        match timeout(delay, pending.join_next()).await {
            Ok(Some(Ok(Ok(response)))) => return Ok(Response { name: host.into(), ..response }),
            Ok(Some(Ok(Err(fault)))) => {
                is_server_failure |= matches!(fault, Fault::Code(_, Rcode::SERVFAIL));
                faults.insert(fault.to_string());
            }
            Ok(None) => {
                return Err(Failure {
                    message: Vec::from_iter(faults).join(", "),
                    is_server_failure,
                });
            }
            _ => {}
        }
    }
}

fn build_query(host: &str, kind: Rtype, edns: bool) -> Message<Vec<u8>> {
    let name: Name<Vec<u8>> =
        host.parse().expect("hostnames are validated when the configuration is loaded");
    let mut query = MessageBuilder::new_vec();
    query.header_mut().set_random_id();
    query.header_mut().set_rd(true);
    let mut query = query.question();
    query.push((name, kind)).expect("appending to a Vec cannot fail");
    let mut query = query.additional();
    if edns {
        let size = |opt: &mut domain::base::message_builder::OptBuilder<'_, _>| {
            opt.set_udp_payload_size(MAX_UDP_PAYLOAD);
            Ok(())
        };
        query.opt(size).expect("appending to a Vec cannot fail");
    }
    query.into_message()
}

async fn query_server(
    server: SocketAddr,
    query: &Message<Vec<u8>>,
    tcp: bool,
) -> Result<Response, Fault> {
    let failed = |error| Fault::Io(server.ip(), error);
    let mut response = None;
    if !tcp {
        response = Some(query_udp(server, query).await.map_err(failed)?);
    }
    let response = match response.filter(|response| !response.header().tc()) {
        Some(response) => response,
        None => query_tcp(server, query).await.map_err(|error| {
            let message = format!("the response was truncated and the TCP query failed: {error}");
            failed(io::Error::new(error.kind(), message))
        })?,
    };
    match response.header().rcode() {
        code @ (Rcode::NOERROR | Rcode::NXDOMAIN) => {
            let (addresses, ttl) = read(&response)
                .map_err(|error| failed(io::Error::new(io::ErrorKind::InvalidData, error)))?;
            Ok(Response { name: String::new(), server: Some(server.ip()), code, addresses, ttl })
        }
        code => Err(Fault::Code(server.ip(), code)),
    }
}

/// Sends the query over UDP and waits for the matching response, ignoring any other datagram.
async fn query_udp(server: SocketAddr, query: &Message<Vec<u8>>) -> io::Result<Message<Vec<u8>>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query.as_slice()).await?;
    let mut bytes = [0; MAX_UDP_PAYLOAD as usize];
    loop {
        let len = socket.recv(&mut bytes).await?;
        if let Some(response) = matching_response(query, &bytes[..len]) {
            return Ok(response);
        }
    }
}

/// Sends the query over TCP, where each message is prefixed with its length (RFC 1035 4.2.2).
async fn query_tcp(server: SocketAddr, query: &Message<Vec<u8>>) -> io::Result<Message<Vec<u8>>> {
    let mut stream = TcpStream::connect(server).await?;
    let bytes = query.as_slice();
    stream.write_all(&[&(bytes.len() as u16).to_be_bytes(), bytes].concat()).await?;
    let mut bytes = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut bytes).await?;
    let mismatch =
        || io::Error::new(io::ErrorKind::InvalidData, "the response does not match the query");
    matching_response(query, &bytes).ok_or_else(mismatch)
}

fn matching_response(query: &Message<Vec<u8>>, bytes: &[u8]) -> Option<Message<Vec<u8>>> {
    let response = Message::from_octets(bytes.to_vec()).ok()?;
    let (header, count) = (response.header(), response.header_counts().qdcount());
    // A server that cannot parse the query might omit the question section from its response.
    let is_error = header.rcode() != Rcode::NOERROR && count == 0;
    let is_bare = is_error && header.qr() && header.id() == query.header().id();
    (is_bare || response.is_answer(query)).then_some(response)
}

type Found = (BTreeSet<IpAddr>, Option<Duration>);

/// Returns the addresses in a response and the lowest TTL of all its records, because CNAMEs also expire.
fn read(response: &Message<Vec<u8>>) -> Result<Found, domain::base::wire::ParseError> {
    let (mut addresses, mut ttl) = (BTreeSet::new(), None);
    for record in response.answer()? {
        let record_ttl = record?.ttl().into_duration();
        ttl = Some(ttl.map_or(record_ttl, |ttl: Duration| ttl.min(record_ttl)));
    }
    for record in response.answer()?.limit_to::<A>() {
        addresses.insert(IpAddr::V4(record?.data().addr()));
    }
    for record in response.answer()?.limit_to::<Aaaa>() {
        addresses.insert(IpAddr::V6(record?.data().addr()));
    }
    Ok((addresses, ttl))
}

#[cfg(test)]
mod tests;
