//! Help texts for the metrics that the status reports by name.

use replication::SessionCounters;
use worker::Counter;

/// Returns the help text for the counter, gauge or histogram `name` of `component`.
pub fn describe(component: &str, name: &str) -> &'static str {
    let documented = match (component, name.strip_prefix("tcp_")) {
        ("worker", Some(name)) => engine::counters::describe(name),
        ("worker", None) => Counter::ALL.iter().find(|it| it.name() == name).map(|it| it.about()),
        ("link", _) => SessionCounters::describe(name),
        _ => None,
    };
    let help = documented.or_else(|| other(&format!("{component}_{name}")));
    debug_assert!(help.is_some(), "{component}_{name} has no help text");
    help.unwrap_or_default()
}

/// Describes the values whose doc comments are not available at run time.
fn other(name: &str) -> Option<&'static str> {
    Some(match name {
        "latency_batch_segments" => "Segments per poll loop iteration, excluding empty iterations.",
        "latency_gate_ns" => "Time from building a packet to its release from the gate.",
        "latency_link_rtt_ns" => "Time from sending a log batch to receiving its confirmation.",
        "latency_poll_ns" => "Duration of each busy iteration of the poll loop.",
        "latency_rx_to_tx_ns" => "Time from receiving a segment to sending the response.",
        "latency_stall_ns" => {
            "Delay of each iteration of the poll loop that started at least 1 ms late."
        }
        "link_gate_discarded" => "Packets discarded from the gate after a role change.",
        "link_gate_held" => "Packets added to the gate.",
        "link_gate_refused" => "Packets rejected because the gate was full.",
        "link_gate_released" => "Packets released from the gate for transmission.",
        "pool_covered" => "Client connections that started with replay coverage.",
        "pool_diverged" => "Client connections reset because the new backend's response differed.",
        "pool_no_backend" => "Client connections that were reset because no backend accepted them.",
        "pool_no_port" => "Clients reset because no source port or connection slot was free.",
        "pool_no_route" => "Clients reset because no route matched their TLS server name.",
        "pool_opened" => "Connections opened to the pool's backends.",
        "pool_proxy_refused" => {
            "Proxy connections reset due to a bad PROXY header or a denied client."
        }
        "pool_queue_timeouts" => "Clients that timed out in the queue.",
        "pool_queued" => "Clients queued because all backends were full.",
        "pool_replayed" => "Successful failovers to another backend.",
        "pool_retried" => "Backend connections opened as a retry after another backend failed.",
        "pool_uncovered" => "Client connections that lost replay coverage.",
        "service_cookie_periods" => "Number of times SYN cookies were activated.",
        "service_cookies_accepted" => "Connections established from a valid SYN cookie.",
        "service_cookies_invalid" => "Unmatched segments that failed the SYN cookie check.",
        "service_cookies_sent" => "SYN cookies sent.",
        "service_denied" => "SYNs rejected by the allow or deny list.",
        "service_refused" => "Connections refused, by the limit that was exceeded.",
        "service_strays" => "Unmatched segments, other than failed SYN cookie checks.",
        "worker_events_lost" => "Log events dropped because the worker's event queue was full.",
        "worker_neighbours" => "Number of known neighbors on the service LAN.",
        _ => return None,
    })
}
