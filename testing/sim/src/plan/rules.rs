//! The access rules and routes of a service. They are evaluated here as `docs/load-balancing.md` describes them, with
//! no code from the product.

use std::net::IpAddr;

use engine::settings::{Route, ServiceSettings};

use crate::host::preamble::Preamble;

/// A network address and its prefix length.
pub(super) type Network = (IpAddr, u32);

/// The rules of one service in one edition of the configuration.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    /// The VIPs that the service listens on. An empty list means all of them.
    pub vips: Vec<IpAddr>,
    pub allow: Vec<Network>,
    pub deny: Vec<Network>,
    pub proxy_from: Vec<Network>,
    /// Server name patterns and their pools.
    pub routes: Vec<(&'static str, usize)>,
    /// The verdict for an admitted client that matches no route.
    pub fallback: Verdict,
}

/// What a service must do with a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    #[default]
    Refused,
    /// A built-in service serves the client.
    Served,
    Pool(usize),
}

fn contains(networks: &[Network], address: IpAddr) -> bool {
    networks.iter().any(|(network, len)| match (network, address) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= *len,
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= *len,
        _ => false,
    })
}

impl Rules {
    /// Returns the verdict for a client that connects from `source` to `vip`.
    #[must_use]
    pub fn verdict(&self, source: IpAddr, vip: IpAddr, preamble: &Preamble) -> Verdict {
        let allows =
            |ip| !contains(&self.deny, ip) && (self.allow.is_empty() || contains(&self.allow, ip));
        let is_admitted = if self.is_proxy(source) {
            preamble.claim.is_some() && preamble.claimed_address().is_none_or(allows)
        } else {
            allows(source)
        };
        if !is_admitted || !self.vips.is_empty() && !self.vips.contains(&vip) {
            return Verdict::Refused;
        }
        let name = preamble.server_name.unwrap_or_default().to_lowercase();
        let wildcards = name.match_indices('.').map(|(at, _)| format!("*{}", &name[at..]));
        let mut patterns = std::iter::once(name.clone()).chain(wildcards);
        let route = patterns.find_map(|pattern| self.routes.iter().find(|it| it.0 == pattern));
        route.map_or(self.fallback, |(_, pool)| Verdict::Pool(*pool))
    }

    pub(super) fn is_proxy(&self, source: IpAddr) -> bool {
        contains(&self.proxy_from, source)
    }

    pub(super) fn configure(&self, service: &mut ServiceSettings) {
        let parse = |(address, len): &Network| {
            format!("{address}/{len}").parse().expect("the plan's networks should be valid")
        };
        let route = |(name, pool): &(&str, usize)| Route {
            server_names: vec![(*name).to_owned()],
            pool: *pool as u16,
        };
        service.vips = self.vips.iter().map(|vip| (*vip).into()).collect();
        let clients = &mut service.clients;
        [clients.allow, clients.deny, clients.proxy_from] =
            [&self.allow, &self.deny, &self.proxy_from].map(|it| it.iter().map(parse).collect());
        clients.routes = self.routes.iter().map(route).collect();
        clients.routes_only = self.fallback == Verdict::Refused;
    }
}
