//! A property test that runs random concurrent exchanges, interleaved with takeovers.

use engine::shard::End;
use proptest::prelude::*;

use super::bad_link;
use super::net::{Exchange, KEEPALIVE, Net, relay_config};
use crate::support::shard;

fn exchange() -> impl Strategy<Value = Exchange> {
    let bytes = || prop_oneof![Just(0), 1_u64..2_000, 1_u64..400_000];
    let read_start = || prop_oneof![3 => Just(0), 1 => 1_000_000_u64..9_000_000];
    let aborts = || prop_oneof![7 => Just(None), 1 => (0_u64..200_000).prop_map(Some)];
    (bytes(), bytes(), 0..3, read_start(), read_start(), aborts(), aborts()).prop_map(
        |(up, down, waits, client_reads_at, backend_reads_at, client_aborts, backend_aborts)| {
            Exchange {
                preamble: b"",
                up,
                down,
                client_waits: waits == 1,
                backend_waits: waits == 2,
                client_reads_at,
                backend_reads_at,
                client_aborts_after: client_aborts,
                backend_aborts_after: backend_aborts,
            }
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_exchange_ends_as_scripted(
        seed: u64,
        exchanges in prop::collection::vec((exchange(), 0_u64..400_000), 1..12),
        kills in prop::collection::vec(1_u64..1_500_000, 0..4),
        (refuses, silent, low_memory) in (any::<bool>(), any::<bool>(), any::<bool>()),
    ) {
        let mut config = relay_config(3);
        // Allow time for several SYNs, so that a lost SYN does not count against the backend.
        config.pools[0].connect_timeout_us = 8_000_000;
        // If the last ACK is lost, TIME-WAIT must outlast the peer's retransmission timeout, or its FIN gets a RST.
        config.tcp.msl_us = 30_000_000;
        config.services[0].keepalive = Some(KEEPALIVE);
        if low_memory {
            (config.pool_blocks, config.tx_segments) = (300, 300);
        }
        let mut net = Net::new(config, bad_link(), seed);
        if refuses {
            net.backends[0].shard = shard(crate::support::config()).into();
        }
        net.backends[1].reachable = !silent;
        for (exchange, pause_us) in &exchanges {
            net.begin(*exchange);
            net.run(*pause_us);
        }
        for pause_us in kills {
            net.run(pause_us);
            net.kill(55_000);
        }
        // Run for longer than any backed-off timer.
        net.run(900_000_000);
        for (number, (exchange, _)) in exchanges.iter().enumerate() {
            let (client, backend) = (net.clients[number], net.backend_side(number));
            let aborts = exchange.client_aborts_after.is_some() || exchange.backend_aborts_after.is_some();
            if !aborts {
                prop_assert_eq!(client.received, exchange.down, "{} {:?} {:?}", number, client, backend);
                prop_assert_eq!(client.end, Some(End::Closed), "{} {:?}", number, client);
                prop_assert_eq!(backend.map(|side| side.received), Some(exchange.up + 8));
                prop_assert_eq!(backend.and_then(|side| side.end), Some(End::Closed));
            }
            prop_assert!(client.end.is_some(), "{} {:?} {:?}", number, client, backend);
        }
        net.assert_empty();
    }
}
