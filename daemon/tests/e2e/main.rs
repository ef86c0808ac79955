//! End-to-end tests with two to four nodes and unmodified kernel clients in the namespaces of `scripts/lab`.
//!
//! These tests require root. Each has its own lab, so they run concurrently, except for those that call
//! [`harness::run_alone`]. Ignored tests run only with `scripts/test --all`. The tests inject faults and collect the
//! results from `holdfast-probe`, `curl` and `socat`, which verify that every byte is correct and that no connection is
//! reset.

#![allow(clippy::unwrap_used)]

mod addresses;
mod automation;
mod backend_selection;
mod bulk;
mod capture;
mod changes;
mod checks;
mod client_address;
mod decisions;
mod device_reset;
mod direct;
mod disconnect;
mod etcd;
mod fast_path;
mod fitness;
mod flood;
mod forwarding;
mod groups;
mod guard;
mod host;
mod incidents;
mod ingress;
mod init;
mod input;
mod ipv6;
mod keys;
mod kills;
mod lab_config;
mod lan;
mod late_binding;
mod latency;
mod life;
mod link_offload;
mod links;
mod lvs;
mod machine;
mod metrics;
mod mtu;
mod names;
mod networks;
mod outages;
mod outcomes;
mod page;
mod pools;
mod relay;
mod reload;
mod removed_backends;
mod replay;
mod rollback;
mod routed;
mod scale;
mod services;
mod smoke;
mod standby;
mod sticky;
mod supervisor;
mod switchover;
mod systemd;
mod takeover;
mod tls;
mod transparent_appliance;
mod trio;
mod troubleshooting;
mod unit;
mod upgrade;
mod upgrade_relays;
mod vdevs;
mod vlan;
mod witness;
