//! The threads that test the host's [paths](PathProber) and [BGP sessions](bgp), and report to the control plane.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError, Sender},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use config::{Cluster, IngressSettings, NodeConfig};
use engine::settings::ServiceKind;
use host::{Attachment, PathProber, Targets, bgp};
use tracing::warn;

use super::{api::Sources, reload::ConfigStore};

const PATH_INTERVAL: Duration = Duration::from_secs(1);
/// A drain withdraws its route for a second. Within that time, it must learn that the peers have lost their sessions.
const SESSION_INTERVAL: Duration = Duration::from_millis(400);
/// Listing connections takes time in the poll loops, so a sample is used for several rounds.
const ROUNDS_PER_SAMPLE: u64 = 3;
const MAX_CLIENTS: usize = 16;
const PATHS: &str = "routing and firewall";

#[derive(Default)]
pub struct Probes(Vec<(Sender<()>, JoinHandle<()>)>);

impl Probes {
    /// Starts the probes that apply to this node. One that the host does not support causes only a warning.
    pub fn start(
        config: &NodeConfig,
        attachment: Option<&Attachment>,
        node: &Arc<Sources>,
        configs: &Arc<ConfigStore>,
    ) -> io::Result<Probes> {
        let mut probes = Probes::default();
        let Some((host, attachment)) = config.node.host.as_ref().zip(attachment) else {
            return Ok(probes);
        };
        if config.cluster.ingress == IngressSettings::Routed {
            let (node, peers) = (Arc::clone(node), host.peers.clone());
            let vips = Vec::from_iter(config.cluster.vips.iter().map(|vip| vip.address));
            probes.spawn("sessions", "BGP sessions", SESSION_INTERVAL, move |_| {
                let outcome = bgp::sessions(&vips, &peers);
                let sessions = outcome.as_ref().copied().unwrap_or_default();
                let _stalled = node.control(move |control, _| control.node.note_sessions(sessions));
                outcome.map(drop)
            })?;
        }
        if host.path_probe
            && let Ok(mut prober) =
                PathProber::new(attachment).inspect_err(|error| report(PATHS, error))
        {
            let (node, configs, mut clients) = (Arc::clone(node), Arc::clone(configs), Vec::new());
            probes.spawn("paths", PATHS, PATH_INTERVAL, move |round| {
                if round % ROUNDS_PER_SAMPLE == 0 {
                    clients = node.sample_clients(MAX_CLIENTS).unwrap_or_default();
                }
                let outcome =
                    prober.run(&targets(&configs.current().config.cluster, clients.clone()));
                let results = outcome.as_ref().copied().unwrap_or_default();
                let _stalled = node.control(move |control, _| control.node.note_paths(results));
                outcome.map(drop)
            })?;
        }
        Ok(probes)
    }

    /// Repeats `probe` in a new thread, and logs the first error of each series.
    fn spawn(
        &mut self,
        name: &str,
        subject: &'static str,
        interval: Duration,
        mut probe: impl FnMut(u64) -> anyhow::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let (stop, stopped) = mpsc::channel();
        let work = move || {
            let mut has_failed = false;
            for round in 0.. {
                let error = probe(round).err();
                if !std::mem::replace(&mut has_failed, error.is_some()) {
                    error.iter().for_each(|error| report(subject, error));
                }
                if stopped.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        self.0.push((stop, thread::Builder::new().name(name.into()).spawn(work)?));
        Ok(())
    }

    pub fn stop(self) {
        for (stop, thread) in self.0 {
            drop(stop);
            let _panicked = thread.join();
        }
    }
}

fn report(subject: &str, error: &anyhow::Error) {
    warn!(
        "cannot probe this host's {subject}: {error:#}; `holdfast status --check` does not cover them"
    );
}

fn targets(cluster: &Cluster, clients: Vec<(SocketAddr, IpAddr)>) -> Targets {
    let mut backends = Vec::new();
    for (index, pool) in (0..).zip(&cluster.pools) {
        let service = cluster
            .services
            .iter()
            .find(|service| service.kind == ServiceKind::Relay { pool: index });
        // A backend with a host name is covered only by its health check.
        for endpoint in pool
            .backends
            .iter()
            .map(|backend| backend.endpoint)
            .filter(|endpoint| endpoint.addr.is_host())
        {
            let port = Some(endpoint.port)
                .filter(|port| *port != 0)
                .or(service.map(|service| service.port));
            backends.extend(port.map(|port| SocketAddr::new(endpoint.addr.to_ip(), port)));
        }
    }
    Targets {
        service_ports: cluster.services.iter().map(|service| service.port).collect(),
        backends,
        clients,
    }
}
