//! The features that take part in a conflict.

use engine::settings::{CommitRule, ProxyHeader};

use super::{Feature, Test};
use crate::pools::{direct::Forward, replay::ProtocolSetting};
use crate::services::tls::has_tls;
use crate::{Encryption, IngressSettings, Register, Rule};

pub static FORWARDING: Feature = Feature {
    name: "forwarding",
    setting: "`forward = true`",
    key: "forward",
    test: Test::Pool(|pool| pool.section.forward == Forward::Yes),
};

pub static DIRECT: Feature = Feature {
    name: "direct server return",
    setting: "`forward = \"direct\"`",
    key: "forward",
    test: Test::Pool(|pool| pool.section.forward == Forward::Direct),
};

pub static REPLAY: Feature = Feature {
    name: "replay",
    setting: "`replay`",
    key: "replay",
    test: Test::Pool(|pool| !matches!(pool.section.replay, ProtocolSetting::Off)),
};

pub static STANDBY: Feature = Feature {
    name: "a standby",
    setting: "`standby`",
    key: "standby",
    test: Test::Pool(|pool| !matches!(pool.section.standby, ProtocolSetting::Off)),
};

pub static STATEFUL_STANDBY: Feature = Feature {
    name: "a stateful standby",
    setting: "`standby` without `standby_stateless`",
    key: "standby",
    test: Test::Pool(|pool| pool.settings.is_stateful()),
};

pub static STICKY: Feature = Feature {
    name: "sticky clients",
    setting: "`sticky_s`",
    key: "sticky_s",
    test: Test::Pool(|pool| pool.settings.is_sticky()),
};

pub static TRANSPARENT: Feature = Feature {
    name: "a transparent pool",
    setting: "`transparent = true`",
    key: "transparent",
    test: Test::Pool(|pool| pool.settings.is_transparent),
};

pub static SINGLE_WRITER: Feature = Feature {
    name: "a single writer",
    setting: "`balance = \"single_writer\"`",
    key: "balance",
    test: Test::Pool(|pool| pool.settings.has_single_writer()),
};

pub static SHARED_WRITER: Feature = Feature {
    name: "a shared single writer",
    setting: "`balance = \"single_writer\"` in a pool that several groups use",
    key: "balance",
    test: Test::Pool(|pool| pool.settings.has_single_writer() && pool.groups > 1),
};

pub static RETRIES: Feature = Feature {
    name: "counted retries",
    setting: "`retries`",
    key: "retries",
    test: Test::Pool(|pool| pool.section.retries.is_some()),
};

pub static NO_REDISPATCH: Feature = Feature {
    name: "a fixed backend",
    setting: "`redispatch = false`",
    key: "redispatch",
    test: Test::Pool(|pool| !pool.settings.redispatch),
};

pub static PROXY_HEADER: Feature = Feature {
    name: "a PROXY header",
    setting: "`proxy_header`",
    key: "proxy_header",
    test: Test::Pool(|pool| pool.settings.proxy_header != ProxyHeader::None),
};

pub static HOST_NAMES: Feature = Feature {
    name: "backends by DNS name",
    setting: "a host name as a backend's `address`",
    key: "backend",
    test: Test::Pool(|pool| pool.settings.backends.iter().any(|backend| !backend.host.is_empty())),
};

pub static TLS: Feature = Feature {
    name: "TLS termination",
    setting: "`tls_cert_file`",
    key: "tls_cert_file",
    test: Test::Service(|service| has_tls(service.section)),
};

pub static COMMIT_EARLY: Feature = Feature {
    name: "early commits",
    setting: "`commit = \"early\"`",
    key: "commit",
    test: Test::Service(|service| service.settings.commit == CommitRule::Early),
};

pub static COMMIT_MAJORITY: Feature = Feature {
    name: "majority commits",
    setting: "`commit = \"majority\"` in any service",
    key: "commit = \"majority\"",
    test: Test::File(|file| file.cluster.waits_for_majority()),
};

pub static COMMIT_NONE: Feature = Feature {
    name: "unconfirmed commits",
    setting: "`cluster.commit.rule = \"none\"`",
    key: "cluster.commit.rule",
    test: Test::File(|file| file.cluster.commit.rule == Rule::None),
};

pub static CLEAR_LOG: Feature = Feature {
    name: "an unencrypted log",
    setting: "`cluster.encryption = \"none\"`",
    key: "cluster.encryption",
    test: Test::File(|file| file.cluster.encryption == Encryption::None),
};

pub static SPLIT_BRAIN: Feature = Feature {
    name: "a pair without a witness, etcd or a fence",
    setting: "no `[register]`, unless you set `allow_split_brain`",
    key: "register",
    test: Test::File(|file| {
        !file.register.prevents_split_brain() && !file.cluster.allow_split_brain
    }),
};

pub static LEARNER: Feature = Feature {
    name: "a learner",
    setting: "a node that `register.voters` does not list",
    key: "register.voters",
    test: Test::File(|file| matches!(file.register, Register::Learner(_))),
};

pub static GROUPS: Feature = Feature {
    name: "groups",
    setting: "`cluster.groups`",
    key: "cluster.groups",
    test: Test::File(|file| file.cluster.groups > 1),
};

pub static FEWER_COPIES: Feature = Feature {
    name: "fewer copies than nodes",
    setting: "`cluster.copies`, with groups",
    key: "cluster.copies",
    test: Test::File(|file| {
        file.cluster.groups > 1
            && file.cluster.copies.is_some_and(|copies| usize::from(copies) <= file.peers)
    }),
};

pub static FLOOD: Feature = Feature {
    name: "flood mode",
    setting: "`cluster.ingress = \"flood\"`",
    key: "cluster.ingress",
    test: Test::File(|file| matches!(file.cluster.ingress, IngressSettings::Flood { .. })),
};

pub static ROUTED: Feature = Feature {
    name: "routed mode",
    setting: "`cluster.ingress = \"routed\"`",
    key: "cluster.ingress",
    test: Test::File(|file| file.cluster.ingress == IngressSettings::Routed),
};

pub static CLAIM: Feature = Feature {
    name: "a claim command",
    setting: "`node.claim`",
    key: "node.claim",
    test: Test::File(|file| file.node.claim.is_some()),
};

pub static NETWORKS: Feature = Feature {
    name: "further networks",
    setting: "`[[node.network]]`",
    key: "node.network",
    test: Test::File(|file| !file.node.networks.is_empty()),
};

pub static HOST_MODE: Feature = Feature {
    name: "host mode",
    setting: "`node.address`",
    key: "node.address",
    test: Test::File(|file| file.node.host.is_some()),
};

pub static APPLIANCE: Feature = Feature {
    name: "an appliance",
    setting: "`[node.lan]`",
    key: "node.lan",
    test: Test::File(|file| file.node.host.is_none()),
};
