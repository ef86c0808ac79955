//! The predecessors of [`ServiceSettings`].

use serde::{Deserialize, Serialize};

use super::convert;
use crate::addr::Addr;
use crate::content::Content;
use crate::service::{ByteStream, Context, Event, ServiceState};
use crate::settings::{
    Clients, CommitRule, CongestionControl, Keepalive, PortMap, PortRange, ServiceKind,
    ServiceLimits, ServiceSettings, TlsSettings,
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "ServiceSettings", into = "ServiceSettings")]
pub struct ServiceConfig {
    pub name: String,
    pub port: u16,
    pub ports: Vec<PortRange>,
    pub vips: Vec<Addr>,
    pub kind: ServiceKind,
    pub commit: CommitRule,
    pub nagle: bool,
    pub dscp: u8,
    pub congestion: CongestionControl,
    pub keepalive: Option<Keepalive>,
    pub send_buffer_bytes: u32,
    pub recv_buffer_bytes: u32,
    pub initial_recv_buffer_bytes: u32,
    pub backlog: u32,
    pub cookies_above: u32,
    pub limits: ServiceLimits,
    pub idle_timeout_us: Option<u64>,
    pub user_timeout_us: Option<u64>,
    pub max_segment_bytes: Option<u16>,
    pub clients: Clients,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ServiceOptions {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsSettings>,
}

impl From<ServiceConfig> for ServiceSettings {
    fn from(from: ServiceConfig) -> ServiceSettings {
        convert!(from => ServiceSettings {
            name port ports vips kind commit nagle dscp congestion keepalive send_buffer_bytes
            recv_buffer_bytes initial_recv_buffer_bytes backlog cookies_above limits idle_timeout_us
            user_timeout_us max_segment_bytes clients;
            ..ServiceSettings::new("", 0, ServiceKind::Echo)
        })
    }
}

impl From<ServiceSettings> for ServiceConfig {
    fn from(from: ServiceSettings) -> ServiceConfig {
        convert!(from => ServiceConfig {
            name port ports vips kind commit nagle dscp congestion keepalive send_buffer_bytes
            recv_buffer_bytes initial_recv_buffer_bytes backlog cookies_above limits idle_timeout_us
            user_timeout_us max_segment_bytes clients;
        })
    }
}

impl ServiceConfig {
    #[must_use]
    pub fn new(name: &str, port: u16, kind: ServiceKind) -> ServiceConfig {
        ServiceSettings::new(name, port, kind).into()
    }

    #[must_use]
    pub fn uses_cookies(&self) -> bool {
        self.cookies_above < self.backlog
    }

    pub fn port_ranges(&self) -> impl Iterator<Item = PortRange> {
        let single = PortRange::new(self.port, self.port).filter(|_| self.ports.is_empty());
        self.ports.iter().copied().chain(single)
    }

    #[inline]
    #[must_use]
    pub fn has_port(&self, port: u16) -> bool {
        port != 0 && (self.port == port || self.ports.iter().any(|range| range.contains(port)))
    }

    #[inline]
    #[must_use]
    pub fn has_vip(&self, vip: Addr) -> bool {
        self.vips.is_empty() || self.vips.contains(&vip)
    }

    #[must_use]
    pub fn clash(&self, other: &ServiceConfig) -> Option<u16> {
        ServiceSettings::from(self.clone()).clash(&other.clone().into())
    }
}

impl PortMap {
    /// See [`PortMap::add`].
    pub fn insert(&mut self, index: usize, service: &ServiceConfig) -> Option<(usize, u16)> {
        self.add(index, &service.clone().into())
    }
}

macro_rules! events {
    ($($method:ident: $event:ident),*) => {
        impl ServiceState {$(
            pub fn $method<S: ByteStream>(&mut self, config: &ServiceConfig, content: &Content, stream: &mut S) {
                let window = config.initial_recv_buffer_bytes.min(config.recv_buffer_bytes);
                let context = Context { kind: &config.kind, commit: config.commit, window, content };
                self.handle(Event::$event, context, stream);
            }
        )*}
    };
}
events!(accept: Accept, data: Data, writable: Writable, closed: Closed, timer: Timer, urgent: Urgent);
