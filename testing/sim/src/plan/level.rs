//! The levels of the simulator, each of which selects the features of its worlds.

/// The features that a world may use. Each level extends the previous one, so old seeds keep producing the same worlds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Level {
    /// A pair with one replication link, on IPv4, behind a learning switch.
    Plain,
    /// Adds IPv6, small path MTUs, ECN marks, clients that half-close early, and operator commands.
    Learning,
    /// Adds flooding switches.
    Paired,
    /// Adds larger clusters, binding registers, and the "early" commit rule.
    LinkedOnce,
    /// Adds a second replication link.
    Plugged,
    /// Adds long outages of one node's service LAN.
    ByAll,
    /// Adds the "majority" commit rule, misconfigured nodes, and more diverging backups.
    ServedAlone,
    /// Adds relays.
    Patient,
    /// Adds clients that abort a relayed connection before they receive the response.
    Relayed,
    /// Makes all relays forward their connections.
    Forward,
    /// Makes relays forward in only some worlds, and adds NIC offloads.
    Full,
    /// [`Level::Full`] with two to four groups.
    Groups,
    /// [`Level::Full`] with backend health checks.
    Checked,
    /// [`Level::ServedAlone`] with NIC offloads, and a pool with replay whose backends crash.
    Replay,
    /// Combines all features. Adds Raft, fences, staggered partitions, direct forwarding and reloads.
    Mixed,
    /// A pool with a hot standby in place of replay, at [`Level::Mixed`] for even seeds and [`Level::Replay`] for odd.
    Standby,
    /// [`Level::Mixed`], [`Level::Standby`] or [`Level::Replay`], with TLS on most services.
    Tls,
    /// [`Level::Mixed`] or [`Level::Tls`], with access lists, upstream proxies and routes.
    ///
    /// It checks which client reaches which pool.
    Access,
    /// [`Level::Mixed`] or [`Level::Tls`], with many clients of a relay that has limits or a balancing policy.
    Limits,
    /// [`Level::Standby`] or [`Level::Tls`], with backends that store what clients write.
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
    Change,
    /// Worlds of several levels in which voters are replaced, a pair gains a witness, or the status is checked.
    ///
    /// It kills a primary if `status --check` succeeds despite lasting faults. Some worlds lose a majority of the
    /// voters, and must form a cluster again.
    Machines,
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
}

impl Level {
    /// The levels that a default run covers in addition to [`Level::Full`].
    pub const EXTRA: [Level; 32] = [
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
        Level::Change,
        Level::Machines,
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
    ];
}
