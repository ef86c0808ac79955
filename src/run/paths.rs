//! The thread that [probes the host's paths](host::PathProber) in host mode, and reports them to the control plane.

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

use config::{Cluster, IngressSettings};
use engine::settings::ServiceKind;
use host::{Attachment, PathProber, Targets};
use tracing::warn;

use super::{api::Sources, reload::ConfigStore};

const INTERVAL: Duration = Duration::from_secs(1);
/// Listing connections takes time in the poll loops, so a sample is used for several rounds.
const ROUNDS_PER_SAMPLE: u32 = 3;
const MAX_CLIENTS: usize = 16;

pub struct PathThread {
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

impl PathThread {
    /// Returns `None`, after a warning, if the host does not support the probes.
    pub fn start(
        attachment: &Attachment,
        node: Arc<Sources>,
        configs: Arc<ConfigStore>,
    ) -> io::Result<Option<PathThread>> {
        let Ok(mut prober) = PathProber::new(attachment).inspect_err(report) else {
            return Ok(None);
        };
        let (stop, stopped) = mpsc::channel();
        let work = move || {
            let (mut clients, mut has_failed) = (Vec::new(), false);
            for round in 0.. {
                if round % ROUNDS_PER_SAMPLE == 0 {
                    clients = node.sample_clients(MAX_CLIENTS).unwrap_or_default();
                }
                let results =
                    prober.run(&targets(&configs.current().config.cluster, clients.clone()));
                if !std::mem::replace(&mut has_failed, results.is_err()) {
                    results.as_ref().err().into_iter().for_each(report);
                }
                let results = results.unwrap_or_default();
                let _stalled = node.control(move |control, _| control.node.note_paths(results));
                if stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        Ok(Some(PathThread {
            stop,
            thread: thread::Builder::new().name("paths".into()).spawn(work)?,
        }))
    }

    pub fn stop(self) {
        drop(self.stop);
        let _panicked = self.thread.join();
    }
}

fn report(error: &anyhow::Error) {
    warn!(
        "cannot probe this host's routing and firewall: {error:#}; `holdfast status --check` does not cover them"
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
        is_routed: cluster.ingress == IngressSettings::Routed,
    }
}
