//! The levels of the simulator, each of which selects the features of its worlds.

/// The features that a world may use.
///
/// The levels up to `Datapath` are layers, so their order matters: each one tests its own features together with those
/// of the levels above it in this list. The remaining levels derive their worlds from other levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Level {
    /// TCP and the log of a pair under crashes, stalls and packet loss, on IPv4 with one replication link.
    Pair,
    /// IPv6, small path MTUs, ECN marks, clients that half-close early, and operator commands.
    Internet,
    /// Flood mode, in which the switch delivers the clients' frames to all nodes.
    Flood,
    /// Larger clusters, binding registers, a second replication link, and the "early" commit rule.
    Clusters,
    /// Long outages of one node's service LAN.
    LanOutages,
    /// The "majority" commit rule, misconfigured nodes and diverging backups, with only the built-in services.
    BuiltInServices,
    /// Relayed connections, and backends that fail.
    Relays,
    /// Clients that abort a relayed connection before they receive the response.
    ClientAborts,
    /// Forwarded connections: every pool forwards instead of relaying.
    Forwarding,
    /// Built-in services and pools that either relay or forward, on NICs with and without offloads.
    Datapath,
    /// `Datapath` with two to four groups.
    Groups,
    /// `Datapath` with backend health checks.
    HealthChecks,
    /// `BuiltInServices` with NIC offloads, and a pool with replay whose backends crash.
    Replay,
    /// Random combinations of pools, groups and reloads with Raft, fences, staggered partitions and direct forwarding.
    Mixed,
    /// A pool with a hot standby in place of replay, at `Mixed` for even seeds and `Replay` for odd.
    Standby,
    /// `Mixed`, `Standby` or `Replay`, with TLS on most services.
    Tls,
    /// `Mixed` or `Tls`, with access lists, upstream proxies and routes.
    ///
    /// It checks which client reaches which pool.
    Access,
    /// `Mixed` or `Tls`, with many clients of a relay that has limits or a balancing policy.
    Limits,
    /// `Standby` or `Tls`, with backends that store what clients write.
    ///
    /// It checks that a standby pool loses no write.
    Store,
    /// Worlds of several levels in flood mode, with imperfect taps and workers that block.
    Tap,
    /// Worlds of several levels in host mode, where each machine has one cable that can be unplugged.
    ///
    /// It runs both ends of the lease, and models the result of the gateway probes.
    Host,
    /// Worlds of several levels whose nodes get new sizes and timers, by reloads and by rolling restarts.
    ///
    /// In some worlds, a node misses an edit. The ingress mode does not change.
    ConfigChanges,
    /// Worlds of several levels in which voters are replaced, a pair gains a witness, or the status is checked.
    ///
    /// It kills a primary if `status --check` succeeds despite lasting faults. Some worlds lose a majority of the
    /// voters, and must form a cluster again.
    Voters,
    /// Worlds of several levels with forwarding, in which the kernel's fast path hides most packets from the nodes.
    ///
    /// Keep the worker's `flow_cache/model.rs` in step with `forward.bpf.c`.
    FastPath,
    /// Worlds of several levels with unfit nodes, failing disks and frequent renewals of the view.
    Fitness,
    /// Worlds in host mode whose path probes meet a rate limit, a dead gateway or different routes.
    ///
    /// Exactly the broken host must be reported. Real firewalls and routes are in `daemon/tests/e2e/fitness.rs`.
    Probes,
    /// Worlds of `Limits` and `Access` with pinned clients, slow health checks and limits per source.
    Pools,
    /// Worlds of several levels behind a router that spreads the packets over all nodes, and rehashes at random.
    Routed,
    /// Worlds of several levels with dozens of forwarded clients, small queues and overloaded backends.
    Crowds,
    /// Worlds of several levels whose backends are on a second network, as a VLAN or on another NIC.
    Networks,
    /// Worlds of several levels in which an operator rolls a change back while a node is down.
    Rollback,
    /// Worlds of several levels whose relays size their buffers automatically.
    Buffers,
    /// A pair whose node joins while the shards are large and the clients outpace the link.
    ///
    /// With an even seed, the first attempt to join must succeed.
    Joins,
    /// Worlds of several levels whose clients keep their backends, also after one has recovered.
    Sticky,
    /// Worlds of several levels, including `Sticky`, whose backends see the clients' addresses.
    ///
    /// The host's routing is tested in `daemon/tests/e2e/client_address.rs`.
    Transparent,
    /// Worlds of several levels in which faults last, and a healthy node must serve meanwhile.
    ///
    /// A survivor's start does not excuse a world, because `world/outage` checks what it keeps, resets and sends.
    Outages,
    /// Worlds of several levels that are upgraded or rolled back across a log version, by the manual's procedure.
    ///
    /// Every third world has no fault, and must lose nothing.
    Upgrades,
    /// Clients of a relay fill the buffers and vanish, while the clients of another service must be served.
    Overload,
    /// Worlds with a second network, whose VIP a client reaches through that network's gateway.
    Gateways,
    /// Worlds of several levels that start just before a clock, a TCP timestamp or a sequence number wraps around.
    Uptime,
    /// Worlds in which a second fault hits a switchover, a removal, a join or a takeover at one of its steps.
    Races,
    /// Worlds in which a primary cannot confirm its role or cannot attract the traffic, or only one machine remains.
    Splits,
    /// Worlds in which writers, stale marks and commands must survive restarts of any or all nodes.
    Decisions,
    /// Worlds of several levels whose forwarded connections begin as relays, with faults in each of their phases.
    LateBinding,
    /// Worlds of several levels in which an operator disconnects clients, often just before a fault.
    Disconnects,
}

impl Level {
    /// The levels that a default run covers in addition to [`Level::Datapath`].
    pub const EXTRA: [Level; 34] = [
        Level::Mixed,
        Level::Groups,
        Level::Replay,
        Level::Standby,
        Level::Tls,
        Level::Access,
        Level::Limits,
        Level::Store,
        Level::Tap,
        Level::Host,
        Level::ConfigChanges,
        Level::Voters,
        Level::FastPath,
        Level::Fitness,
        Level::Probes,
        Level::Pools,
        Level::Routed,
        Level::Crowds,
        Level::Networks,
        Level::Rollback,
        Level::Buffers,
        Level::Joins,
        Level::Sticky,
        Level::Transparent,
        Level::Outages,
        Level::Upgrades,
        Level::Overload,
        Level::Gateways,
        Level::Uptime,
        Level::Races,
        Level::Splits,
        Level::Decisions,
        Level::LateBinding,
        Level::Disconnects,
    ];
}
