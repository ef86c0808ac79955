//! Formats a node's services, one per line.

use admin::{ServiceStatus, Status};

use crate::output::text::{self, Table};

/// Renders a table of each service's resource usage and refused connections.
pub fn render(status: &Status) -> String {
    if status.services.is_empty() {
        return String::new();
    }
    let headings = ["service", "port", "connections", "half-open", "buffers", "cookies", "refused"];
    let mut table = Table::with_headings(&headings);
    let if_known = |cell| text::if_known(status.knows_counts(), cell);
    for service in &status.services {
        table.row([
            text::printable(&service.name),
            listens(service),
            if_known(text::count(service.connections)),
            if_known(text::count(service.half_open)),
            if_known(text::bytes(service.buffer_bytes)),
            if_known(cookies(service)),
            if_known(refused(service)),
        ]);
    }
    format!("\n{}", table.render(0))
}

fn listens(service: &ServiceStatus) -> String {
    let port = service.port.to_string();
    if service.listens.is_empty() { port } else { text::printable(&service.listens) }
}

fn cookies(service: &ServiceStatus) -> String {
    let counter = |name: &str| service.counters.get(name).copied().unwrap_or(0);
    let (sent, accepted) = (counter("cookies_sent"), counter("cookies_accepted"));
    let active = if service.syn_cookies { "SENDING, " } else { "" };
    match sent + accepted {
        0 => format!("{active}none"),
        _ => format!("{active}{} sent, {} accepted", text::count(sent), text::count(accepted)),
    }
}

fn refused(service: &ServiceStatus) -> String {
    let reasons: Vec<String> = service
        .counters
        .iter()
        .filter(|(_, count)| **count > 0)
        .filter_map(|(name, count)| {
            let reason = name.strip_prefix("refused_").or((name == "denied").then_some("denied"));
            let reason = reason?.replace('_', " ");
            Some(format!("{} {reason}", text::count(*count)))
        })
        .collect();
    if reasons.is_empty() { "none".into() } else { reasons.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_syn_cookies_and_refusals() {
        let mut service = ServiceStatus { syn_cookies: true, ..ServiceStatus::default() };
        service.counters.extend([
            ("cookies_sent".to_owned(), 12_345),
            ("cookies_accepted".to_owned(), 6),
            ("refused_source_rate".to_owned(), 7),
            ("refused_full".to_owned(), 0),
        ]);
        assert_eq!(cookies(&service), "SENDING, 12,345 sent, 6 accepted");
        assert_eq!(refused(&service), "7 source rate");
        let quiet = ServiceStatus::default();
        assert_eq!((cookies(&quiet), refused(&quiet)), ("none".to_owned(), "none".to_owned()));
    }
}
