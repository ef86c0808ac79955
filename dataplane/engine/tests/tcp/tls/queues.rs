//! Which handshakes give way at `tls_max_handshakes`.

use engine::guard::{Guard, MAX_REPLY_LEN, Verdict};
use engine::settings::TlsSettings;
use engine::wire::tcp::{Flags, Options};

use super::rig::{FINISHED, FLIGHTS, HELLO, Rig, with_tls};
use crate::support::{ECHO, HTTP, config, parse, peer::Peer};

fn limited_to_two() -> Rig {
    let options = TlsSettings { max_handshakes: 2, ..TlsSettings::default() };
    Rig::new(config(), options)
}

fn connect(rig: &mut Rig, count: usize, bytes: &[u8]) {
    for _ in 0..count {
        rig.connect(ECHO, bytes);
        rig.run_ms(10);
    }
}

fn ended(rig: &Rig) -> Vec<bool> {
    rig.clients.iter().map(|client| client.end.is_some()).collect()
}

#[test]
fn storm_waits_and_loses_no_handshake() {
    let mut rig = limited_to_two();
    rig.is_paused = true;
    connect(&mut rig, 5, HELLO);
    assert_eq!(rig.shard().tls().handshakes_in_progress(), 2);

    // This is longer than the timeout of a handshake.
    rig.run_ms(12_000);
    rig.is_paused = false;
    rig.clients.iter_mut().for_each(|client| client.unsent.extend(FINISHED));
    rig.run_ms(60_000);

    assert!(rig.clients.iter().all(|client| client.received.starts_with(&FLIGHTS.concat())));
    assert_eq!(rig.finish(), [].into());
}

#[test]
fn full_queue_does_not_affect_another_service() {
    let mut rig = limited_to_two();
    rig.is_paused = true;
    connect(&mut rig, 3, HELLO);
    rig.connect(HTTP, HELLO);
    rig.run_ms(10);

    assert_eq!(rig.shard().tls().handshakes_in_progress(), 3);
}

#[test]
fn services_take_turns() {
    let mut rig = Rig::new(config(), TlsSettings::default());
    rig.is_paused = true;
    connect(&mut rig, 10, HELLO);
    let bystander = rig.connect(HTTP, HELLO);
    rig.run_ms(10);

    assert!(rig.step_handshake() && rig.step_handshake());
    rig.run_ms(10);
    assert_eq!(rig.clients[bystander].received, FLIGHTS[0]);
}

#[test]
fn idle_clients_displace_only_each_other() {
    let mut rig = limited_to_two();
    connect(&mut rig, 1, HELLO);
    rig.is_paused = true;
    connect(&mut rig, 1, HELLO);
    connect(&mut rig, 4, &[]);
    assert_eq!(ended(&rig), [false, false, true, true, false, false]);

    rig.is_paused = false;
    let client = rig.establish(ECHO);
    assert_eq!(rig.clients[client].received, FLIGHTS.concat());
}

#[test]
fn signed_handshake_is_reset_only_if_its_client_has_stopped_responding() {
    let mut rig = limited_to_two();
    connect(&mut rig, 4, HELLO);
    assert_eq!(ended(&rig), [false; 4]);

    rig.run_ms(2_000);
    connect(&mut rig, 1, HELLO);
    assert_eq!(ended(&rig), [true, false, false, false, false]);
}

#[test]
fn client_that_has_left_the_queue_gets_no_signature() {
    let mut rig = limited_to_two();
    rig.is_paused = true;
    connect(&mut rig, 1, HELLO);
    rig.run_ms(2_000);
    rig.clients[0].closes = true;
    rig.run_ms(10);

    assert!(!rig.step_handshake());
    assert_eq!(rig.finish(), [("closed", 1)].into());
}

#[test]
fn full_queue_sends_no_syn_cookies() {
    let options = TlsSettings { max_handshakes: 2, ..TlsSettings::default() };
    let config = config().with(|it| it.services.iter_mut().for_each(|it| it.cookies_above = 0));
    let settings = with_tls(config.clone(), Some(options)).build().unwrap();
    let syn = Peer::new(config.clone(), ECHO).packet(Flags::SYN, 0, 0, &[], Options::default());
    let mut rig = Rig::new(config, options);
    rig.is_paused = true;

    let mut guard = Guard::new(&settings, 64);
    let mut sends_cookie = |rig: &Rig| {
        let verdict = guard.screen(rig.shard(), rig.net.now, &parse(&syn), &mut [0; MAX_REPLY_LEN]);
        matches!(verdict, Verdict::Reply(_))
    };
    connect(&mut rig, 1, HELLO);
    assert!(sends_cookie(&rig));
    connect(&mut rig, 1, HELLO);
    assert!(!sends_cookie(&rig));
}
