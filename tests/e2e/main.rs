//! End to end: two to four nodes and unmodified kernel clients in the namespaces of `scripts/lab`.
//!
//! These tests need root, and share one lab: `scripts/test` runs them one after the other, the ignored
//! ones with `--all` only. What a client must see (every byte right, no reset) is judged by
//! `holdfast-probe`, `curl` and `socat`; here the trouble is made and the verdicts are collected.

mod backend_selection;
mod bulk;
mod checks;
mod direct;
mod etcd;
mod flood;
mod forwarding;
mod groups;
mod guard;
mod ingress;
mod input;
mod ipv6;
mod keys;
mod lab;
mod lan;
mod latency;
mod links;
mod machine;
mod metrics;
mod mtu;
mod names;
mod page;
mod relay;
mod reload;
mod replay;
mod scale;
mod services;
mod supervisor;
mod switchover;
mod takeover;
mod trio;
mod upgrade;
mod vlan;
mod witness;
