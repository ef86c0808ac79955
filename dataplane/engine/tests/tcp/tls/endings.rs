//! Tests of the ways in which a client can end its session. Its data must reach the backend in each case.

use engine::settings::TlsSettings;
use engine::shard::{End, EndReason};

use super::relay;
use super::rig::{FINISHED, HELLO, Rig};
use crate::relay::net::{FRONT, relay_config};

/// Enough one-byte records to exceed the work budget.
const MANY: usize = 2500;

#[test]
fn data_is_delivered_before_a_fin_or_rst_that_arrives_during_the_last_step() {
    for (records, resets) in [(1, true), (MANY, true), (MANY, false)] {
        let mut rig = relay();
        rig.connect(FRONT, HELLO);
        rig.run_ms(10);
        rig.is_paused = true;
        rig.clients[0].unsent.extend(FINISHED);
        (0..records).for_each(|_| rig.clients[0].write(b"x"));
        rig.run_ms(20);
        (rig.clients[0].resets, rig.clients[0].closes) = (resets, !resets);
        rig.run_ms(10);
        rig.is_paused = false;
        rig.run_ms(100);
        let backend = &rig.backends[0];
        assert_eq!(
            (backend.received.len(), backend.fin_received, backend.end),
            (records, !resets, resets.then_some(End::Reset))
        );
        assert_eq!(rig.finish(), [].into());
    }
}

#[test]
fn data_is_delivered_before_a_fin_or_rst_that_follows_deferred_records() {
    for resets in [false, true] {
        let mut rig = relay();
        rig.establish(FRONT);
        // This opens the congestion window, so that all records arrive in one step.
        rig.clients[0].write(&[0; 200_000]);
        rig.run_ms(100);
        (0..MANY).for_each(|_| rig.clients[0].write(b"x"));
        (rig.clients[0].resets, rig.clients[0].closes) = (resets, !resets);
        rig.run_ms(100);
        let backend = &rig.backends[0];
        assert_eq!((backend.received.len(), backend.fin_received), (200_000 + MANY, !resets));
        let counters = rig.shard().stats();
        assert!(counters.deferred_turns > 0);
        assert_eq!(counters.missing_close_notifies, u64::from(!resets));
        assert_eq!(rig.finish(), [].into());
    }
}

#[test]
fn rst_ends_a_handshake_that_cannot_complete() {
    for bytes in [&[][..], &FINISHED[..3], HELLO, b"\x16\x03\x03\0\x01!"] {
        let mut rig = relay();
        rig.connect(FRONT, HELLO);
        rig.run_ms(10);
        (rig.clients[0].unsent, rig.clients[0].resets) = (bytes.to_vec(), true);
        rig.run_ms(2);
        assert_eq!(rig.shard().memory().connections, 0, "{bytes:?}");
    }
}

#[test]
fn valid_records_are_delivered_before_the_reset_for_a_truncated_or_forged_one() {
    for (cut, has_backend) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut rig = relay();
        rig.connect(FRONT, &[HELLO, FINISHED].concat());
        rig.run_ms(if has_backend { 20 } else { 0 });
        let client = &mut rig.clients[0];
        client.write(b"valid");
        let mut record = client.seal(23, b"forged");
        record[6] ^= 1;
        client.unsent.extend(&record[..record.len() - cut]);
        client.closes = true;
        rig.run_ms(100);
        let backend = &rig.backends[0];
        assert_eq!(
            (&backend.received[..], backend.fin_received, backend.end),
            (&b"valid"[..], false, Some(End::Reset))
        );
        assert_eq!(rig.finish().len(), 1);
    }
}

#[test]
fn tls_1_2_close_notify_gets_a_reply_once_the_backend_is_idle_unless_a_fin_follows_it() {
    for sends_fin in [false, true] {
        let mut rig = relay();
        rig.establish(FRONT);
        rig.clients[0].write(b"ping");
        rig.clients[0].close_notify();
        rig.clients[0].closes = sends_fin;
        for byte in *b"pong" {
            rig.run_ms(600);
            rig.backends[0].unsent.push(byte);
        }
        rig.run_ms(1_200);
        assert_eq!(rig.backends[0].received, b"ping");
        assert_eq!(rig.clients[0].read(), (b"pong".to_vec(), !sends_fin));
        assert_eq!(rig.shard().stats().missing_close_notifies, 0);
        assert_eq!(rig.finish(), [].into());
    }
}

#[test]
fn rst_is_logged_as_a_close_only_after_a_close_notify() {
    for notifies in [false, true] {
        let mut config = relay_config(1);
        config.services[0].clients.log = true;
        let mut rig = Rig::new(config, TlsSettings::default());
        rig.establish(FRONT);
        if notifies {
            rig.clients[0].close_notify();
        }
        rig.clients[0].resets = true;
        rig.run_ms(10);
        let is_reset = std::cell::Cell::new(None);
        rig.net.input(|shard, _, _| {
            _ = shard
                .take_connection_log(|it| is_reset.set(Some(it.reason == EndReason::ClientReset)))
        });
        assert_eq!(is_reset.get(), Some(!notifies));
    }
}
