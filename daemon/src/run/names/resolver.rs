//! Looks up a name in `/etc/hosts`, or else through the search domains, as glibc does with `hosts: files dns`.
//!
//! `hickory-resolver` performs the queries. Its own search is not used, because it continues after a failure and reports
//! only the last result. An outage could then move a backend to another domain, or look like a deleted name.
//!
//! Nor does it choose the server. It would accept the first response of any, although a public fallback does not know
//! internal names, and it gives up after a refusal.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use hickory_resolver::{
    Hosts, TokioResolver,
    config::{NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts},
    net::{DnsError, NetError, runtime::TokioRuntimeProvider},
    proto::{
        op::{Query, ResponseCode},
        rr::{Name, RData, Record, RecordType},
    },
    system_conf::parse_resolv_conf,
};

/// The name server of a system that lists none, as in glibc.
const LOCAL_SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 53);

/// The result of looking up one IP version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response {
    /// The full name that was looked up.
    pub name: String,
    /// Whether the name exists, with or without addresses.
    pub exists: bool,
    /// The ports are 0 unless they come from SRV records.
    pub addresses: BTreeSet<SocketAddr>,
    /// The lowest TTL of all records, because aliases expire too.
    pub ttl: Option<Duration>,
}

pub struct Resolver {
    /// One for each name server, in order of preference.
    clients: Vec<TokioResolver>,
    ndots: usize,
    hosts: Hosts,
    search: Vec<Name>,
}

impl Resolver {
    /// Reads the system's files. `servers` replace its name servers and search domains, unless the list is empty.
    pub fn from_system(servers: &[SocketAddr]) -> Result<Resolver, String> {
        let (config, options) = match servers {
            [] => {
                // The library rejects a file without a name server, although `hosts` may be all that is needed.
                let text = fs::read("/etc/resolv.conf").unwrap_or_default();
                parse_resolv_conf(text)
                    .unwrap_or_else(|_| (with_servers(&[LOCAL_SERVER]), ResolverOpts::default()))
            }
            _ => (with_servers(servers), ResolverOpts::default()),
        };
        Resolver::new(config, options, Hosts::from_system().unwrap_or_default())
    }

    fn new(
        config: ResolverConfig,
        mut options: ResolverOpts,
        hosts: Hosts,
    ) -> Result<Resolver, String> {
        options.use_hosts_file = ResolveHosts::Never;
        options.preserve_intermediates = true;
        // The client already retransmits until its timeout, and the next server should get its turn then.
        options.attempts = 0;

        let search = if config.search.is_empty() {
            Vec::from_iter(config.domain.clone())
        } else {
            config.search.clone()
        };
        let client = |server: NameServerConfig| {
            let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
            let builder =
                TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
            builder.with_options(options.clone()).build().map_err(|error| error.to_string())
        };
        let clients = config.name_servers.into_iter().map(client).collect::<Result<_, _>>()?;
        Ok(Resolver { clients, ndots: options.ndots, hosts, search })
    }

    /// Returns the addresses of one IP version. `name` ends with a dot if no search domain applies. `previous` is the
    /// full name under which it was last found.
    pub async fn resolve(
        &self,
        name: &str,
        previous: &str,
        is_srv: bool,
        kind: RecordType,
    ) -> Result<Response, String> {
        let name = Name::from_str_relaxed(name).map_err(|error| error.to_string())?;
        let result = match is_srv {
            true => self.resolve_service(&name, previous, kind).await,
            false => self.resolve_host(&name, previous, kind).await,
        };
        result.map_err(|error| match error {
            NetError::Timeout => "no name server responded".into(),
            NetError::Dns(DnsError::ResponseCode(code)) => {
                format!("the name server returned {}", code.to_str())
            }
            error => format!("cannot query the name server: {error}"),
        })
    }

    async fn resolve_host(
        &self,
        name: &Name,
        previous: &str,
        kind: RecordType,
    ) -> Result<Response, NetError> {
        match self.listed_in_hosts(name, kind) {
            Some(response) => Ok(response),
            None => Ok(self.search(name, previous, kind).await?.0),
        }
    }

    /// Returns the targets with the lowest priority value, which clients must prefer (RFC 2782).
    async fn resolve_service(
        &self,
        name: &Name,
        previous: &str,
        kind: RecordType,
    ) -> Result<Response, NetError> {
        let (mut response, records) = self.search(name, previous, RecordType::SRV).await?;
        let services = records.iter().filter_map(|record| match &record.data {
            RData::SRV(service) if !service.target.is_root() && service.port != 0 => Some(service),
            _ => None,
        });
        let first = services.clone().map(|service| service.priority).min();

        for service in services.filter(|service| Some(service.priority) == first) {
            let target = self.resolve_host(&service.target, "", kind).await?;
            let with_port = |address: &SocketAddr| SocketAddr::new(address.ip(), service.port);
            response.addresses.extend(target.addresses.iter().map(with_port));
            response.ttl = response.ttl.into_iter().chain(target.ttl).min();
        }
        Ok(response)
    }

    async fn search(
        &self,
        name: &Name,
        previous: &str,
        kind: RecordType,
    ) -> Result<(Response, Vec<Record>), NetError> {
        let candidates = self.candidates(name);
        let mut first_failure = None;
        let mut last_empty = Default::default();
        let mut uses_search_domains = true;

        for candidate in &candidates {
            let has_search_domain = candidate.num_labels() != name.num_labels();
            if has_search_domain && !uses_search_domains {
                continue;
            }

            match self.query(candidate, kind).await {
                Ok((response, records)) if !records.is_empty() => return Ok((response, records)),
                // Both IP versions must settle on the same domain.
                Ok(empty)
                    if empty.0.exists && self.may_have_other_version(candidate, kind).await =>
                {
                    return Ok(empty);
                }
                Ok(empty) => last_empty = empty,
                Err(error) if candidate.to_string() == previous => return Err(error),
                Err(error) => {
                    // SERVFAIL may concern only this domain, so it does not end the search.
                    let is_local = matches!(
                        error,
                        NetError::Dns(DnsError::ResponseCode(ResponseCode::ServFail))
                    );
                    uses_search_domains &= is_local || !has_search_domain;
                    first_failure.get_or_insert(error);
                }
            }
        }

        // A candidate whose lookup failed may have addresses.
        first_failure.map_or(Ok(last_empty), Err)
    }

    /// Returns the full names to query, in order.
    fn candidates(&self, name: &Name) -> Vec<Name> {
        let mut absolute = name.clone();
        absolute.set_fqdn(true);
        if name.is_fqdn() {
            return vec![absolute];
        }

        let domains = self.search.iter().filter(|domain| !domain.is_root());
        let mut names: Vec<_> =
            domains.filter_map(|domain| name.clone().append_domain(domain).ok()).collect();
        let is_first = usize::from(name.num_labels()) > self.ndots;
        names.insert(if is_first { 0 } else { names.len() }, absolute);
        names
    }

    async fn may_have_other_version(&self, name: &Name, kind: RecordType) -> bool {
        let other = match kind {
            RecordType::A => RecordType::AAAA,
            RecordType::AAAA => RecordType::A,
            _ => return false,
        };
        !self.search.is_empty()
            && !self.query(name, other).await.is_ok_and(|(_, records)| records.is_empty())
    }

    /// Queries a full name. A response without records is not an error.
    async fn query(
        &self,
        name: &Name,
        kind: RecordType,
    ) -> Result<(Response, Vec<Record>), NetError> {
        let (exists, records) = self.ask_in_order(name, kind).await?;

        let ttl = records.iter().map(|record| Duration::from_secs(record.ttl.into())).min();
        let records =
            Vec::from_iter(records.into_iter().filter(|record| record.record_type() == kind));
        Ok((
            Response { name: name.to_string(), exists, addresses: addresses(&records), ttl },
            records,
        ))
    }

    /// Returns whether the name exists, and its records, according to the first server that knows.
    async fn ask_in_order(
        &self,
        name: &Name,
        kind: RecordType,
    ) -> Result<(bool, Vec<Record>), NetError> {
        let mut failure = NetError::NoConnections;
        for client in &self.clients {
            match client.lookup(name.clone(), kind).await {
                Ok(lookup) => return Ok((true, lookup.answers().to_vec())),
                Err(NetError::Dns(DnsError::NoRecordsFound(empty))) => {
                    return Ok((empty.response_code != ResponseCode::NXDomain, Vec::new()));
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Ignores loopback addresses, since Debian maps the machine's own name to one, and a backend cannot use it.
    fn listed_in_hosts(&self, name: &Name, kind: RecordType) -> Option<Response> {
        let listed = |kind| {
            let found = self.hosts.lookup_static_host(&Query::query(name.clone(), kind));
            let mut all = found.map(|lookup| addresses(lookup.answers())).unwrap_or_default();
            all.retain(|address| !address.ip().is_loopback());
            all
        };

        let exists =
            [RecordType::A, RecordType::AAAA].into_iter().any(|kind| !listed(kind).is_empty());
        exists.then(|| Response {
            name: name.to_string(),
            exists,
            addresses: listed(kind),
            ttl: Some(Duration::ZERO),
        })
    }
}

fn with_servers(servers: &[SocketAddr]) -> ResolverConfig {
    let server = |address: &SocketAddr| {
        let mut server = NameServerConfig::udp_and_tcp(address.ip());
        server.connections.iter_mut().for_each(|connection| connection.port = address.port());
        server
    };
    ResolverConfig::from_parts(None, Vec::new(), servers.iter().map(server).collect())
}

fn addresses(records: &[Record]) -> BTreeSet<SocketAddr> {
    records.iter().filter_map(|record| Some(SocketAddr::new(record.data.ip_addr()?, 0))).collect()
}

#[cfg(test)]
mod tests;
