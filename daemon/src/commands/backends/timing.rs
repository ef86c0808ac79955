//! The second table of `holdfast backends`: how fast each backend is, and how its connections end.

use std::cmp::Reverse;

use admin::{BackendStatus, BackendTraffic, PoolStatus};

use crate::output::text::{self, Table};

/// Returns an empty string if nothing has been measured.
pub fn render(pools: &[PoolStatus]) -> String {
    let headings = ["TIMING", "CHECK", "CONNECT", "P99", "RTT", "RETRANS", "ENDS"];
    let mut table = Table::with_headings(&headings);
    let mut is_empty = true;
    for pool in pools {
        for backend in &pool.backends {
            if backend.traffic.is_some() || check_us(backend).is_some() {
                table.row(row(&pool.name, backend));
                is_empty = false;
            }
        }
    }
    if is_empty { String::new() } else { format!("\n{}", table.render(0)) }
}

fn check_us(backend: &BackendStatus) -> Option<u64> {
    backend.health.as_ref()?.duration_us
}

fn row(pool: &str, backend: &BackendStatus) -> [String; 7] {
    let traffic = backend.traffic.clone().unwrap_or_default();
    let duration = |time_us: Option<u64>| time_us.map_or("-".into(), text::duration_us);
    [
        format!("{pool}/{}", backend.name),
        duration(check_us(backend)),
        duration(traffic.connect_sum_us.checked_div(traffic.connects())),
        slow_connects(&traffic).unwrap_or("-".into()),
        duration(traffic.rtt_sum_us.checked_div(traffic.rtt_samples)),
        text::if_known(traffic.has_relayed(), text::count(traffic.retransmissions)),
        ends(&traffic),
    ]
}

/// Returns the bound of the bucket that has the 99th percentile of the connect times.
fn slow_connects(traffic: &BackendTraffic) -> Option<String> {
    let mut rank = (traffic.connects() * 99).div_ceil(100);
    let bucket = traffic.connect_us.iter().find(|bucket| {
        rank = rank.saturating_sub(bucket.count);
        rank == 0
    })?;
    Some(match bucket.to {
        u64::MAX => format!("> {}", text::duration_us(bucket.from)),
        to => format!("< {}", text::duration_us(to)),
    })
}

fn ends(traffic: &BackendTraffic) -> String {
    let mut ends = Vec::from_iter(&traffic.ends);
    ends.sort_by_key(|(_, count)| Reverse(**count));
    let end = |(reason, count): (&String, &u64)| {
        format!("{} {}", text::count(*count), text::printable(reason))
    };
    text::if_known(!ends.is_empty(), Vec::from_iter(ends.into_iter().map(end)).join(", "))
}

#[cfg(test)]
mod tests {
    use admin::Bucket;

    use super::*;

    #[test]
    fn row_has_the_means_the_slow_connects_and_the_most_frequent_end_first() {
        let traffic = BackendTraffic {
            connect_us: vec![
                Bucket { from: 0, to: 200, count: 97 },
                Bucket { from: 1_000_001, to: 2_000_000, count: 2 },
                Bucket { from: 5_000_001, to: u64::MAX, count: 1 },
            ],
            connect_sum_us: 9_000_000,
            rtt_samples: 4,
            rtt_sum_us: 8_000,
            retransmissions: 5,
            ends: [("client_closed".into(), 3), ("server_reset".into(), 40)].into(),
        };
        let backend =
            BackendStatus { name: "one".into(), traffic: Some(traffic), ..Default::default() };
        assert_eq!(
            row("web", &backend),
            [
                "web/one",
                "-",
                "90.0 ms",
                "< 2.0 s",
                "2.0 ms",
                "5",
                "40 server_reset, 3 client_closed"
            ]
        );
    }
}
