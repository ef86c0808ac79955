//! Looks up a client in a service's `allow`, `deny` and `proxy_from` lists in logarithmic time.
//!
//! The lists keep their order, because nodes compare them. Retired services have no index: they
//! accept no new clients, and a reload would have to build it in the poll loop.

use super::{Clients, Settings};
use crate::addr::Addr;
use crate::network::NetworkSet;

/// The index of one service's lists.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AccessIndex {
    /// `None` allows all networks.
    allow: Option<NetworkSet>,
    deny: NetworkSet,
    proxies: NetworkSet,
}

impl AccessIndex {
    pub(super) fn new(clients: &Clients) -> AccessIndex {
        AccessIndex {
            allow: (!clients.allow.is_empty()).then(|| NetworkSet::new(&clients.allow)),
            deny: NetworkSet::new(&clients.deny),
            proxies: NetworkSet::new(&clients.proxy_from),
        }
    }
}

impl Settings {
    /// Returns the address whose limits apply to a new connection from `remote`. Returns `None` for a proxy, whose
    /// header will name the client.
    #[inline]
    pub(crate) fn source_at_syn(&self, service: u16, remote: Addr) -> Option<Addr> {
        (!self.is_proxy(service.into(), remote)).then_some(remote)
    }

    /// Returns whether `addr` may open a connection, either as a client or as a proxy.
    #[inline]
    pub(crate) fn accepts(&self, service: usize, addr: Addr) -> bool {
        self.allows_client(service, addr) || self.is_proxy(service, addr)
    }

    /// Like [`Clients::may_come`].
    #[inline]
    pub(crate) fn allows_client(&self, service: usize, addr: Addr) -> bool {
        let Some(AccessIndex { allow, deny, .. }) = self.access(service) else {
            return self.services[service].clients.may_come(addr);
        };
        !deny.contains(addr) && allow.as_ref().is_none_or(|allow| allow.contains(addr))
    }

    /// Like [`Clients::is_proxy`].
    #[inline]
    pub(crate) fn is_proxy(&self, service: usize, addr: Addr) -> bool {
        match self.access(service) {
            Some(index) => index.proxies.contains(addr),
            None => self.services[service].clients.is_proxy(addr),
        }
    }

    /// Like [`SettingsBuilder::forwards_to`](super::SettingsBuilder::forwards_to), but faster.
    #[must_use]
    pub fn forwards_to(&self, service: u16, client: Addr) -> Option<u16> {
        self.forwarding_pool(service).filter(|_| !self.is_proxy(service.into(), client))
    }

    #[inline]
    fn access(&self, service: usize) -> Option<&AccessIndex> {
        self.access.get(service)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::network::Network;
    use crate::settings::{ServiceKind, ServiceSettings};

    /// The addresses are close together, so that networks nest and touch.
    fn address() -> impl Strategy<Value = Addr> {
        let prefix = prop::sample::select(vec!["10.0.0.", "255.255.255.", "::", "fd00::"]);
        (prefix, 224..=255).prop_map(|(prefix, last)| format!("{prefix}{last}").parse().unwrap())
    }

    fn networks() -> impl Strategy<Value = Vec<Network>> {
        let host_bits = prop_oneof![20 => 0..5_u8, 1 => Just(128)];
        let network = (address(), host_bits).prop_map(|(addr, host_bits)| {
            let bits: u8 = if addr.is_ipv4() { 32 } else { 128 };
            Network::new(addr, bits.saturating_sub(host_bits)).unwrap()
        });
        prop::collection::vec(network, 0..16)
    }

    proptest! {
        #[test]
        fn index_agrees_with_the_lists(
            allow in networks(), deny in networks(), proxy_from in networks(),
            addresses in prop::collection::vec(address(), 64),
        ) {
            let clients = Clients { allow, deny, proxy_from, ..Clients::default() };
            let mut builder = Settings::builder();
            builder.services.push(ServiceSettings::new("echo", 7, ServiceKind::Echo));
            builder.services[0].clients = clients.clone();
            let settings = builder.build().unwrap();

            prop_assert!(settings.access(0).is_some());
            for addr in addresses {
                prop_assert_eq!(settings.allows_client(0, addr), clients.may_come(addr));
                prop_assert_eq!(settings.is_proxy(0, addr), clients.is_proxy(addr));
            }
        }
    }
}
