//! The threads that test the host's [paths](PathProber) and [BGP sessions](bgp), and report to the control plane.

mod paths;

use std::{
    io,
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError, Sender},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use config::{IngressSettings, NodeConfig};
use host::{Attachment, PathProber, bgp};
use tracing::warn;

use super::{api::Sources, reload::ConfigStore};
use paths::PathTests;

const PATH_INTERVAL: Duration = Duration::from_secs(1);
/// A drain withdraws its route for a second. Within that time, it must learn that the peers have lost their sessions.
const SESSION_INTERVAL: Duration = Duration::from_millis(400);
const BACKEND_INTERVAL: Duration = Duration::from_secs(2);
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
        let sources = Arc::clone(node);
        let mut warned_at = None;
        probes.spawn("backends", "failing backends", BACKEND_INTERVAL, move || {
            sources.review_backends();
            sources.warn_of_return_routes(&mut warned_at);
            Ok(())
        })?;

        let host = config.node.host.as_ref().zip(attachment);
        if let Some((host, _)) = host.filter(|_| config.cluster.ingress == IngressSettings::Routed)
        {
            let (node, peers) = (Arc::clone(node), host.peers.clone());
            let vips = Vec::from_iter(config.cluster.vips.iter().map(|vip| vip.address));
            probes.spawn("sessions", "BGP sessions", SESSION_INTERVAL, move || {
                let outcome = bgp::sessions(&vips, &peers);
                let sessions = outcome.as_ref().copied().unwrap_or_default();
                let _stalled = node.control(move |control, _| control.node.note_sessions(sessions));
                outcome.map(drop)
            })?;
        }

        let prober = host.filter(|(host, _)| host.path_probe).and_then(|(_, attachment)| {
            PathProber::new(attachment).inspect_err(|error| report(PATHS, error)).ok()
        });
        let mut tests = PathTests::new(Arc::clone(node), prober);
        let configs = Arc::clone(configs);
        probes
            .spawn("paths", PATHS, PATH_INTERVAL, move || tests.run(&configs.current().config))?;
        Ok(probes)
    }

    /// Repeats `probe` in a new thread, and logs the first error of each series.
    fn spawn(
        &mut self,
        name: &str,
        subject: &'static str,
        interval: Duration,
        mut probe: impl FnMut() -> anyhow::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let (stop, stopped) = mpsc::channel();
        let work = move || {
            let mut has_failed = false;
            loop {
                let error = probe().err();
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
