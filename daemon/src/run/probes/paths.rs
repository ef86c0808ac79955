//! Runs the rounds of path probes, and samples the real traffic that outranks them and the health checks.

use std::net::SocketAddr;
use std::sync::Arc;

use config::{Cluster, NodeConfig};
use contract::Outcomes;
use controlplane::fitness::clients::{Client, Sample, Survey};
use controlplane::fitness::rounds::{Round, Rounds};
use engine::addr::{Endpoint, Flow};
use engine::settings::{PoolSettings, ServiceKind};
use host::{PathProber, Targets};
use worker::query::TrafficSample;

use crate::run::api::{ClientCursor, Sources};

pub struct PathTests {
    node: Arc<Sources>,
    /// Without it, the traffic applies only to the health checks.
    prober: Option<PathProber>,
    rounds: Rounds,
    survey: Survey,
    cursor: ClientCursor,
}

impl PathTests {
    pub fn new(node: Arc<Sources>, prober: Option<PathProber>) -> PathTests {
        PathTests {
            node,
            prober,
            rounds: Rounds::default(),
            survey: Survey::default(),
            cursor: ClientCursor::default(),
        }
    }

    /// Runs a round, and reports its results to the control plane.
    pub fn run(&mut self, config: &NodeConfig) -> anyhow::Result<()> {
        if self.prober.is_none() && config.cluster.checks.is_empty() {
            return Ok(());
        }
        // Without the traffic of a stalled worker, the probes would have the last word.
        let Ok(traffic) = self.node.traffic() else { return Ok(()) };

        let outcome = self.probe(config, &traffic);
        let (mut round, clients) = outcome.as_ref().copied().unwrap_or_default();
        round.traffic.checks = served_checks(&config.cluster, &traffic);

        let results = self.rounds.add(round);
        let _stalled = self.node.control(move |control, _| {
            control.node.note_paths(results);
            control.node.note_clients(&clients);
        });
        outcome.map(drop)
    }

    fn probe(
        &mut self,
        config: &NodeConfig,
        traffic: &TrafficSample,
    ) -> anyhow::Result<(Round, Sample)> {
        let (Some(prober), Some(host)) = (&mut self.prober, &config.node.host) else {
            return Ok(Default::default());
        };
        let cluster = &config.cluster;
        if self.survey.needs_clients()
            && let Ok((flows, next)) = self.node.clients(self.cursor)
        {
            let clients = flows.iter().filter_map(|flow| client(cluster, flow));
            self.survey.add_clients(clients.collect(), next.is_none());
            self.cursor = next.unwrap_or_default();
        }

        let listings = self.node.control(|control, now_us| control.node.client_listings(now_us));
        let listings = listings.unwrap_or_default();
        let agenda = self.survey.begin_round(&listings);

        let syns = traffic.syns.iter().filter(|syn| !syn.is_reply).map(|syn| syn.flow);
        let results = prober.run(&Targets {
            service_ports: cluster.services.iter().map(|service| service.port).collect(),
            backends: backends(cluster, |_| true),
            transparent: backends(cluster, |pool| pool.is_transparent),
            clients: &agenda,
            newcomers: syns
                .map(|flow| (socket_address(flow.local), flow.remote.addr.to_ip()))
                .collect(),
            accepting: accepting(traffic).map(socket_address).collect(),
            peers: &host.peers,
        })?;
        Ok((results.round, self.survey.end_round(&listings, &agenda, &results.clients)))
    }
}

fn client(cluster: &Cluster, flow: &Flow) -> Option<Client> {
    let vip = cluster.vips.iter().position(|vip| vip.address == flow.local.addr.to_ip())?;
    Some(Client { address: flow.remote.addr.to_ip(), vip: vip as u8, port: flow.local.port })
}

fn socket_address(endpoint: Endpoint) -> SocketAddr {
    SocketAddr::new(endpoint.addr.to_ip(), endpoint.port)
}

/// Returns the backends that have accepted a client's connection.
fn accepting(traffic: &TrafficSample) -> impl Iterator<Item = Endpoint> {
    traffic.syns.iter().filter(|syn| syn.is_reply).map(|syn| syn.flow.remote)
}

/// Returns the backends that accept clients, and those that get none because they are marked as down. The items are
/// numbered like those of the health checks.
fn served_checks(cluster: &Cluster, traffic: &TrafficSample) -> Outcomes {
    let pools = cluster.checks.iter().map(|check| usize::from(check.pool));
    let pools = pools.filter_map(|pool| cluster.pools.get(pool).zip(traffic.backends.get(pool)));
    let backends = pools.flat_map(|(pool, counts)| pool.backends.iter().zip(counts));

    let mut outcomes = Outcomes::default();
    for (item, (backend, counts)) in backends.enumerate() {
        let is_backend = |remote: Endpoint| {
            counts.addr == Some(remote.addr) && [0, remote.port].contains(&backend.endpoint.port)
        };
        if counts.down || accepting(traffic).any(is_backend) {
            outcomes.add(item, !counts.down);
        }
    }
    outcomes
}

/// Returns the backends to probe. One with a host name is covered only by its health check.
fn backends(cluster: &Cluster, selects: fn(&PoolSettings) -> bool) -> Vec<SocketAddr> {
    let mut service_ports = vec![None; cluster.pools.len()];
    for service in &cluster.services {
        if let ServiceKind::Relay { pool } = service.kind {
            service_ports[usize::from(pool)].get_or_insert(service.port);
        }
    }

    let mut backends = Vec::new();
    for (pool, service_port) in
        cluster.pools.iter().zip(service_ports).filter(|(pool, _)| selects(pool))
    {
        let endpoints = pool.backends.iter().map(|backend| backend.endpoint);
        for endpoint in endpoints.filter(|endpoint| endpoint.addr.is_host()) {
            let port = Some(endpoint.port).filter(|port| *port != 0);
            let port = port.or(service_port);
            backends.extend(port.map(|port| socket_address(Endpoint { port, ..endpoint })));
        }
    }
    backends
}
