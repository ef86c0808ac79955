//! Changes the addresses of the peers in a running node.
//!
//! A backup that stops receiving heartbeats takes over, and a spare may start alone. An address can therefore change
//! only if the peer no longer uses it, or is drained. Reachability does not show that, because a node accepts
//! heartbeats from any address, including those of a replacement.

use admin::Unavailable;
use config::NodeConfig;
use controlplane::status::PeerStatus;
use worker::{Clock, Query, query::PeerAddresses};

use super::{Sources, send_query};
use crate::run::host_mode;

impl Sources {
    /// Returns why the peers' addresses cannot change from those in `old` to those in `new`, if they cannot.
    pub fn peer_obstacle(
        &self,
        old: &NodeConfig,
        new: &NodeConfig,
    ) -> Result<Option<String>, Unavailable> {
        // In this order, a stall between the steps can only cause a refusal.
        let now_us = self.clock.clone().now_us();
        let members = self.members()?;
        let ports = send_query(&self.workers[0], Query::PeersSeen)?;
        let obstacle = |(index, peer): (usize, &PeerStatus)| {
            let addresses = old.peer_addresses(index).into_iter().zip(new.peer_addresses(index));
            let ((address, _), _) = addresses.zip(&ports).find(|((old, new), seen_us)| {
                old != new && depends_on_address(peer, seen_us[index], now_us)
            })?;
            let name = &peer.name;
            Some(format!(
                "cannot change the addresses of peer {name}: it is still active at {address}; drain or stop {name} \
                 first, and reload again once this node has detected that"
            ))
        };
        Ok(members.iter().flat_map(|member| member.peers.iter().enumerate()).find_map(obstacle))
    }

    pub(super) fn set_peer_addresses(&self, config: &NodeConfig) -> Result<(), Unavailable> {
        let on_link =
            |link: usize| config.peers.iter().map(|peer| peer.links[link].into()).collect();
        let addresses = PeerAddresses {
            lan: config.peers.iter().map(|peer| peer.lan.into()).collect(),
            links: (0..config.node.links.len()).map(on_link).collect(),
            hosts: config.node.host.iter().flat_map(|host| &host.peers).copied().collect(),
        };
        // The groups share a worker's ports.
        for worker in self.workers_of(0) {
            send_query(worker, |done| Query::PeerAddresses(Box::new(addresses.clone()), done))?;
        }
        let Some(host) = &config.node.host else { return Ok(()) };
        let peers = host_mode::peers(host);
        self.control(move |control, _| control.set_host_peers(peers))
    }
}

/// Returns whether `peer` may still need heartbeats at an address from which the last one arrived at `seen_us`.
fn depends_on_address(peer: &PeerStatus, seen_us: Option<u64>, now_us: u64) -> bool {
    let paths = peer.paths().filter(|path| path.heard);
    let window_us = paths.map(|path| path.last_heard_us_ago.unwrap_or(0) + path.timeout_us).max();
    // Until it has been removed from the in-sync set, an unresponsive peer may merely be stalled.
    let Some(window_us) = window_us else { return peer.in_sync };
    let is_drained = peer.drained && matches!(peer.state.as_deref(), Some("spare" | "withdrawn"));
    !is_drained && seen_us.is_some_and(|seen_us| seen_us + window_us >= now_us)
}
