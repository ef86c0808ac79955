//! Explains why the kernel's fast path is off.

use admin::AdminClient;
use config::{Host, NodeConfig};

use super::finding::Report;
use crate::run::host_mode;

const AREA: &str = "fast path";

pub fn check(config: &NodeConfig, host: &Host, report: &mut Report) {
    if !host.fast_path {
        return report
            .note(AREA, "node.fast_path is false, so the node forwards all packets itself");
    }
    // A running node may have other privileges than this command.
    let running =
        AdminClient::new(&config.admin_socket).status().ok().and_then(|status| status.fast_path);
    let reason = match running {
        Some(status) => status.off_reason,
        None => fastpath::diagnose(&host_mode::plan(config, host))
            .err()
            .map(|error| format!("{error:#}")),
    };
    match reason {
        None => report.ok(AREA, "the kernel can forward established connections"),
        Some(reason) => report.warn(
            AREA,
            format!("the kernel fast path is off: {reason}"),
            "the node works without it, but is slower; remove the cause, or set fast_path = false in [node]",
        ),
    }
}
