//! Capture filters, which match connections by the addresses and ports of both sides.

use std::ops::RangeInclusive;

use engine::addr::{Endpoint, Flow};
use engine::network::Network;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    All(Vec<Condition>),
    Any(Vec<Condition>),
    Not(Box<Condition>),
    /// Matches if one endpoint is in the network, if any, and in the ports. ICMP and non-first fragments have port 0.
    Endpoint(Side, Option<Network>, RangeInclusive<u16>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The node's endpoints: the destinations of received packets and the sources of sent packets.
    Local,
    Client,
    Backend,
}

impl Condition {
    /// Evaluates the condition for a connection with these flows to its clients and its backends.
    pub(super) fn matches(&self, clients: &[Flow], backends: &[Flow]) -> bool {
        match self {
            Condition::All(parts) => parts.iter().all(|part| part.matches(clients, backends)),
            Condition::Any(parts) => parts.iter().any(|part| part.matches(clients, backends)),
            Condition::Not(part) => !part.matches(clients, backends),
            Condition::Endpoint(side, network, ports) => {
                let matches = |endpoint: Endpoint| {
                    ports.contains(&endpoint.port)
                        && network.is_none_or(|network| network.contains(endpoint.addr))
                };
                match side {
                    Side::Local => clients.iter().chain(backends).any(|flow| matches(flow.local)),
                    Side::Client => clients.iter().any(|flow| matches(flow.remote)),
                    Side::Backend => backends.iter().any(|flow| matches(flow.remote)),
                }
            }
        }
    }
}
