//! Turns on TLS for most services of a world.

use std::sync::Arc;

use engine::settings::{CommitRule, ServiceKind};

use super::{Level, Plan};
use random::Random;

/// The application protocol of services that use ALPN.
pub const ALPN: &str = "http/1.1";

/// How a client uses TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TlsPlan {
    pub is_tls12: bool,
    /// A substring of the cipher suite's name.
    pub cipher: &'static str,
    /// Whether the client's first key share is for a group that the nodes do not support.
    pub needs_retry: bool,
    /// The maximum length of the client's records.
    pub max_record_len: Option<usize>,
    /// The number of KeyUpdates that the client requests.
    pub key_updates: u8,
    pub goodbye: Goodbye,
    /// Whether the client offers [`ALPN`] and expects the service to select it.
    pub expects_alpn: bool,
}

/// How a client closes its sending direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goodbye {
    /// Sends only a FIN.
    Fin,
    CloseNotifyAndFin,
    /// Sends its FIN only after it has received the service's `close_notify`.
    CloseNotifyFirst,
}

/// The TLS settings of a node.
#[derive(Clone, Debug, Default)]
pub struct TlsServices {
    /// The ports of the services with TLS.
    pub ports: Vec<u16>,
    pub certificate_len: usize,
    pub requires_tls13: bool,
    pub has_alpn: bool,
    pub disables_tickets: bool,
    /// The maximum number of concurrent handshakes, and their timeout in microseconds.
    pub handshake_limits: Option<(u32, u64)>,
}

pub(super) fn plan(seed: u64) -> Plan {
    let mut random = Random::new(seed, 24);
    let level = random.pick(&[Level::Mixed, Level::Mixed, Level::Standby, Level::Replay]);
    let mut plan = Plan::at(level, seed);
    let config = &plan.machines[0].shard;
    let forwards = |kind: &ServiceKind| matches!(kind, ServiceKind::Relay { pool } if config.pools[usize::from(*pool)].forwards());
    let services = config.services.iter().filter(|it| !forwards(&it.kind) && random.permille(900));
    let ports: Vec<u16> = services.map(|service| service.port).collect();
    let tls = TlsServices {
        ports,
        certificate_len: random.magnitude(300, 8_000) as usize,
        ..TlsServices::default()
    };
    for machine in &mut plan.machines {
        // `holdfast check` rejects the early commit rule with TLS.
        let services = Arc::make_mut(&mut machine.shard).services.iter_mut();
        let early =
            services.filter(|it| it.commit == CommitRule::Early && tls.ports.contains(&it.port));
        early.for_each(|service| service.commit = CommitRule::All);
        (machine.tls, machine.member.forward_secrecy) = (tls.clone(), true);
    }
    for job in plan.hosts.iter_mut().flat_map(|host| &mut host.jobs) {
        job.tls = tls.ports.contains(&job.work.port()).then(|| client(&mut random));
    }
    plan
}

pub(super) fn client(random: &mut Random) -> TlsPlan {
    let is_tls12 = random.permille(300);
    TlsPlan {
        is_tls12,
        cipher: random.pick(&["AES_128", "AES_256", "CHACHA20"]),
        needs_retry: random.permille(200),
        max_record_len: random.permille(200).then(|| random.magnitude(64, 2_000) as usize),
        key_updates: if is_tls12 { 0 } else { random.pick(&[0, 0, 1, 8]) },
        goodbye: random.pick(&[
            Goodbye::Fin,
            Goodbye::CloseNotifyAndFin,
            // TLS 1.2 has no half-close (RFC 5246 section 7.2.1).
            if is_tls12 { Goodbye::CloseNotifyAndFin } else { Goodbye::CloseNotifyFirst },
        ]),
        expects_alpn: false,
    }
}
