//! The table of conflicts. After an edit, `UPDATE_DOCS=1 cargo test` rewrites `docs/combinations.md`.

use super::Conflict;
use super::features::*;

const ONE_PRIMARY: &str = "configure [register] as described in high-availability.md, or accept the risk with \
    allow_split_brain = true in [cluster]; while 0.7.0 runs, write tls_without_fence instead";

pub static CONFLICTS: &[Conflict] = &[
    Conflict {
        feature: &REPLAY,
        excludes: &[&FORWARDING, &DIRECT],
        reason: "forwarded connections are not buffered",
        remedy: "remove forward or replay",
    },
    Conflict {
        feature: &STANDBY,
        excludes: &[&FORWARDING, &DIRECT],
        reason: "forwarded connections are not buffered",
        remedy: "remove forward or standby",
    },
    Conflict {
        feature: &STANDBY,
        excludes: &[&REPLAY],
        reason: "a pool has only one kind of backend failover",
        remedy: "remove replay or standby; see backend-failover.md",
    },
    Conflict {
        feature: &STANDBY,
        excludes: &[&SINGLE_WRITER],
        reason: "a standby receives every write too",
        remedy: "remove standby or balance",
    },
    Conflict {
        feature: &HOST_NAMES,
        excludes: &[&STATEFUL_STANDBY],
        reason: "a name could resolve to a server that has missed earlier writes",
        remedy: "use IP addresses, or set standby_stateless = true if the backends keep no state",
    },
    Conflict {
        feature: &FEWER_COPIES,
        excludes: &[&STATEFUL_STANDBY],
        reason: "a node learns of a stale backend only from the groups that it holds",
        remedy: "remove copies, or set standby_stateless = true if the backends keep no state",
    },
    Conflict {
        feature: &STICKY,
        excludes: &[&REPLAY, &STANDBY],
        reason: "backend failover decides when clients move",
        remedy: "remove sticky_s",
    },
    Conflict {
        feature: &NO_REDISPATCH,
        excludes: &[&SINGLE_WRITER, &REPLAY, &STANDBY],
        reason: "that feature decides when clients move",
        remedy: "remove redispatch",
    },
    Conflict {
        feature: &RETRIES,
        excludes: &[&REPLAY, &STANDBY],
        reason: "backend failover has its own rules for trying other backends",
        remedy: "remove retries, and set connect_timeout_ms",
    },
    Conflict {
        feature: &RETRIES,
        excludes: &[&DIRECT],
        reason: "the nodes do not see a backend's refusal",
        remedy: "remove retries, and set connect_timeout_ms",
    },
    Conflict {
        feature: &PROXY_HEADER,
        excludes: &[&DIRECT],
        reason: "the backends receive the clients' original packets",
        remedy: "remove proxy_header; the backends already see the clients' addresses",
    },
    Conflict {
        feature: &TRANSPARENT,
        excludes: &[&DIRECT],
        reason: "the backends receive the clients' original packets",
        remedy: "remove transparent; the backends already see the clients' addresses",
    },
    Conflict {
        feature: &HOST_NAMES,
        excludes: &[&DIRECT],
        reason: "a name may resolve to another network",
        remedy: "use the backends' IP addresses on the service LAN",
    },
    Conflict {
        feature: &TLS,
        excludes: &[&FORWARDING, &DIRECT],
        reason: "forwarded connections are not terminated",
        remedy: "remove forward from the pool, or terminate TLS on its backends",
    },
    Conflict {
        feature: &TLS,
        excludes: &[&SPLIT_BRAIN],
        reason: "two primaries would reuse nonces, which breaks the encryption",
        remedy: ONE_PRIMARY,
    },
    Conflict {
        feature: &SINGLE_WRITER,
        excludes: &[&SPLIT_BRAIN],
        reason: "two primaries could choose different writers, and acknowledged writes would be lost",
        remedy: ONE_PRIMARY,
    },
    Conflict {
        feature: &STATEFUL_STANDBY,
        excludes: &[&SPLIT_BRAIN],
        reason: "two primaries could each continue with another backend, and acknowledged writes would be lost",
        remedy: ONE_PRIMARY,
    },
    Conflict {
        feature: &COMMIT_EARLY,
        excludes: &[&TLS],
        reason: "a new primary could reuse a nonce, which breaks the encryption",
        remedy: "use \"all\" or \"majority\"",
    },
    Conflict {
        feature: &COMMIT_NONE,
        excludes: &[&TLS],
        reason: "a new primary could reuse a nonce, which breaks the encryption",
        remedy: "use \"all\" or \"majority\"",
    },
    Conflict {
        feature: &CLEAR_LOG,
        excludes: &[&TLS],
        reason: "the log carries the keys of all sessions",
        remedy: "remove cluster.encryption",
    },
    Conflict {
        feature: &STICKY,
        excludes: &[&GROUPS],
        reason: "the groups could choose different backends for a client",
        remedy: "use balance = \"source\" instead, or remove cluster.groups",
    },
    Conflict {
        feature: &SHARED_WRITER,
        excludes: &[&GROUPS],
        reason: "the groups could choose different writers",
        remedy: "set cluster.group_by = \"address\" and give the pool's services the vip of one group, or remove cluster.groups",
    },
    Conflict {
        feature: &TRANSPARENT,
        excludes: &[&GROUPS],
        reason: "a backend's replies could reach another group",
        remedy: "use proxy_header instead, or remove cluster.groups",
    },
    Conflict {
        feature: &CLAIM,
        excludes: &[&GROUPS],
        reason: "the command moves all VIPs to one node",
        remedy: "remove node.claim or cluster.groups",
    },
    Conflict {
        feature: &LEARNER,
        excludes: &[&GROUPS],
        reason: "every node of a cluster with groups must vote",
        remedy: "list this node with its address in register.voters",
    },
    Conflict {
        feature: &GROUPS,
        excludes: &[&HOST_MODE],
        reason: "the host routes all VIPs to one primary",
        remedy: "use a cluster for each group, or give the node its own ports as in appliance.md",
    },
    Conflict {
        feature: &FLOOD,
        excludes: &[&HOST_MODE],
        reason: "flooding needs a virtual MAC address",
        remedy: "remove cluster.ingress, or give the node its own ports as in appliance.md",
    },
    Conflict {
        feature: &NETWORKS,
        excludes: &[&HOST_MODE],
        reason: "the host's own interfaces and routes apply",
        remedy: "remove node.network, or give the node its own ports as in appliance.md",
    },
    Conflict {
        feature: &NETWORKS,
        excludes: &[&FLOOD, &GROUPS, &CLAIM],
        reason: "that feature supports only one network",
        remedy: "remove one of them, and reach the other networks through node.lan.gateway",
    },
    Conflict {
        feature: &ROUTED,
        excludes: &[&APPLIANCE],
        reason: "the hosts' kernels forward the packets",
        remedy: "set node.address as in host-mode.md, or remove cluster.ingress",
    },
    Conflict {
        feature: &ROUTED,
        excludes: &[&CLAIM],
        reason: "the command moves the VIP to one node",
        remedy: "remove node.claim",
    },
    Conflict {
        feature: &ROUTED,
        excludes: &[&COMMIT_MAJORITY, &COMMIT_NONE],
        reason: "a lagging node would forward connections that have ended",
        remedy: "use the commit rule \"all\"",
    },
    Conflict {
        feature: &TRANSPARENT,
        excludes: &[&ROUTED],
        reason: "no VIP can be a backend's gateway",
        remedy: "use proxy_header instead, or remove cluster.ingress",
    },
    Conflict {
        feature: &DIRECT,
        excludes: &[&ROUTED],
        reason: "the hosts' kernels cannot forward to a direct backend",
        remedy: "set forward = true, or remove cluster.ingress",
    },
];
