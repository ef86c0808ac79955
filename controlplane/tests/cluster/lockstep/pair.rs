//! Tests for the rules of each phase, in a pair without an external register.

use arrayvec::ArrayVec;
use contract::{
    BatchNumber, Directive, Epoch, Incarnation, KeyRing, Link, Mismatch, Path, PeerIndex, PeerLog,
    Report, Role, Transfer, Votes,
};

use controlplane::Node;
use controlplane::config::MemberConfig;
use controlplane::events::{Difference, Event, Removal, Severity, SpareReason};
use controlplane::identity::{Identity, NodeName};
use controlplane::manifest::Manifest;
use controlplane::message::MessageError;
use controlplane::node_state::NodeState;
use controlplane::role_command::{Accepted, RoleCommand, RoleCommandError};
use controlplane::status::Gate;

use crate::world::{
    ALL, CONFIRMED, FIRST, LAN, LINKS, NONE, OPEN, SECOND, SWITCHOVER, World, identity,
};

mod commands;
mod fence;
mod host;
mod lan;
mod links;
mod rejoin;
mod switchover;

const MISMATCH: Mismatch = Mismatch { shard: 3, position: BatchNumber(9), primary: 1, ours: 2 };

#[test]
fn startup_picks_higher_priority_then_smaller_name() {
    for (priority_b, primary) in [(100, 0), (101, 1)] {
        let config = MemberConfig { priority: priority_b, ..MemberConfig::default() };
        let mut pair = World::pair_with([MemberConfig::default(), config]);
        pair.run_ms(50);
        assert_eq!(pair.role(primary), CONFIRMED);
        assert_eq!(pair.role(1 - primary), Role::Backup);
        let directive = pair.directive(primary);
        assert_eq!(directive.epoch, Epoch(1));
        let log = directive.logs[0].unwrap();
        assert_eq!((log.incarnation, log.workers), (Incarnation(2 - primary as u64), 2));
        assert!(log.required && !log.carries_state);
    }
}

#[test]
fn primary_does_not_serve_before_peer_acknowledges() {
    let mut pair = World::pair(Some(identity("a", 1)), Some(identity("b", 2)));
    for _ in 0..50 {
        pair.run_ms(1);
        let serves = matches!(pair.role(0), Role::Primary(_));
        assert!(!serves || pair.role(1) == Role::Backup);
    }
}

#[test]
fn no_lone_start_while_another_host_uses_vip() {
    let mut pair = World::pair(Some(identity("a", 1)), None);
    for _ in 0..20 {
        pair.reports[0].served_elsewhere_us = Some(pair.now_us);
        pair.run_ms(1_000);
    }
    assert_eq!(pair.role(0), Role::Spare);
    pair.run_ms(MemberConfig::default().lone_start_us / 1000 + 100);
    assert_eq!(pair.role(0), OPEN);
}

#[test]
fn vips_are_probed_several_times_before_a_lone_start() {
    let lone_start_us = MemberConfig::default().lone_start_us;
    let mut pair = World::pair(Some(identity("a", 1)), None);
    let interval_us = |pair: &World| pair.directive(0).vip_probe_interval_us;
    pair.run_ms(1);
    assert!(interval_us(&pair).is_some_and(|interval_us| 3 * interval_us < lone_start_us));
    pair.run_ms(lone_start_us / 1000 + 100);
    assert_eq!((pair.role(0), interval_us(&pair)), (OPEN, None));
}

#[test]
fn lone_node_serves_only_after_lone_start_time() {
    let mut pair = World::pair(Some(identity("a", 1)), None);
    pair.run_ms(3_000);
    assert_eq!(pair.role(0), Role::Spare);
    pair.run_ms(10);
    assert_eq!(pair.role(0), OPEN);
    assert_eq!(pair.directive(0).epoch, Epoch(1));
    pair.start_as(1, identity("b", 2));
    pair.run_ms(5_000);
    assert_eq!(pair.roles(), (OPEN, Role::Joining));
    let reason = SpareReason::PeerServing;
    assert!(pair.happened(1, |e| *e == Event::BecameSpare { epoch: Epoch(1), reason }));
}

#[test]
fn config_mismatch_is_refused_with_diff() {
    let mut b = identity("b", 2);
    b.config = Manifest::new("service[web].port = 8080\nshards = 4\n");
    let mut pair = World::pair(Some(identity("a", 1)), Some(b));
    pair.run_ms(200);
    assert_eq!(pair.roles(), (Role::Spare, Role::Spare));
    let diff = "- service[web].port = 80\n+ service[web].port = 8080\n".to_owned();
    let what = Difference::Config;
    assert!(pair.happened(0, |e| *e == Event::Refused { what, diff: diff.clone() }));
    let diff = "- service[web].port = 8080\n+ service[web].port = 80\n";
    assert_eq!(pair.status(1).refusals[0].diff, diff);
    pair.run_ms(3_100);
    assert_eq!(pair.role(0), OPEN, "the higher-ranked node should serve alone");
    assert_eq!(pair.role(1), Role::Spare);
    assert!(pair.happened(0, |e| e.severity() == Severity::Error && e.name() == "lone_start"));
}

#[test]
fn large_content_mismatch_is_refused_with_diff() {
    let list = |skip: u32| -> String {
        (0..2_000).filter(|n| *n != skip).map(|n| format!("{n:064x} 10 dir/{n}.html\n")).collect()
    };
    let (mut a, mut b) = (identity("a", 1), identity("b", 2));
    a.content = Manifest::new(list(700));
    b.content = Manifest::new(list(1_500));
    b.log_version = 2;
    let mut pair = World::pair(Some(a), Some(b));
    pair.run_ms(1_000);
    let refusals = pair.status(0).refusals;
    assert_eq!(refusals[0].what, "log version (local 1, peer 2)");
    assert_eq!(refusals[1].what, "served files");
    assert_eq!(refusals[1].diff.lines().count(), 2);
    assert!(refusals[1].diff.contains("dir/1500.html") && refusals[1].diff.contains("dir/700"));
}

#[test]
fn content_mismatch_does_not_disturb_serving_peer() {
    let mut pair = World::serving_alone();
    let mut b = identity("b", 2);
    b.content = Manifest::new("");
    pair.start_as(1, b);
    pair.run_ms(300);
    assert_eq!(pair.role(0), OPEN);
    assert!(pair.happened(1, |e| matches!(e, Event::Refused { what: Difference::Content, .. })));
    assert!(!pair.happened(0, |e| matches!(e, Event::Refused { .. })));
}

#[test]
fn pair_does_not_form_on_a_single_path() {
    let mut pair = World::pair(Some(identity("a", 1)), Some(identity("b", 2)));
    pair.cut.fill(LAN);
    pair.run_ms(3_200);
    assert_eq!(pair.roles(), (OPEN, Role::Spare));
    let (link_up, lan_up) = (true, false);
    let peer = NodeName::new("b").unwrap();
    assert!(pair.happened(0, |e| *e == Event::CannotPair { peer, link_up, lan_up }));
}

#[test]
fn local_stall_logs_no_path_events_for_dead_peer() {
    let mut pair = World::formed_pair();
    pair.members[0] = None;
    pair.run_ms(200);
    pair.events[1].clear();
    pair.now_us += 300_000;
    pair.run_ms(200);
    assert!(pair.happened(1, |e| matches!(e, Event::LocalStall { .. })));
    let logged = |e: &Event| matches!(e, Event::PathUp { .. } | Event::PathDown { .. });
    assert!(!pair.happened(1, logged));
}

#[test]
fn takeover_meets_detection_time_and_records_timeline() {
    let mut pair = World::formed_pair();
    pair.run_ms(500);
    let died_us = pair.now_us;
    pair.members[0] = None;
    pair.reports[1].log_applied = true;
    pair.run_ms(52);
    assert_eq!(pair.role(1), OPEN);
    assert_eq!(pair.directive(1).epoch, Epoch(2));
    pair.reports[1].serving_since_us = Some(pair.now_us);
    pair.reports[1].first_packet_us = Some(pair.now_us + 40);
    pair.reports[1].last_kick_us = Some(pair.now_us + 60);
    pair.run_ms(2);
    let status = pair.status(1);
    let timeline = status.takeover.unwrap();
    assert!(timeline.is_complete());
    assert!(timeline.last_heartbeat_us + 6_000 >= died_us);
    assert!(timeline.suspected_us > timeline.last_heartbeat_us + 50_000);
    assert!(timeline.suspected_us <= timeline.last_heartbeat_us + 52_000);
    assert!(pair.happened(1, |e| *e == Event::TakeoverDone { timeline }));
    assert_eq!((status.state, status.gate), (NodeState::Primary, Some(Gate::Open)));
}

#[test]
fn primary_restart_triggers_immediate_takeover() {
    let mut pair = World::formed_pair();
    pair.start_as(0, identity("a", 3));
    pair.run_ms(20);
    assert_eq!(pair.role(1), OPEN);
    pair.run_ms(5_000);
    assert_eq!(pair.role(0), Role::Joining);
}

#[test]
fn gate_opens_after_backup_acknowledges_its_removal() {
    let mut pair = World::formed_pair();
    pair.run_ms(100);
    pair.reports[0].unconfirmed_since_us[0] = Some(pair.now_us);
    pair.run_ms(49);
    assert_eq!(pair.role(0), CONFIRMED);
    let mut waited = false;
    for _ in 0..10 {
        pair.run_ms(1);
        let opened = pair.role(0) == OPEN;
        assert!(!opened || matches!(pair.role(1), Role::Spare | Role::Joining));
        waited |= !opened && pair.happened(0, |e| matches!(e, Event::BackupRemoved { .. }));
        if waited && !opened {
            let log = pair.log(0).unwrap();
            assert_eq!(
                (log.epoch, log.incarnation, log.required),
                (Epoch(1), Incarnation(2), true)
            );
        }
    }
    assert!(waited);
    assert_eq!(pair.role(0), OPEN);
    assert!(pair.happened(0, |e| matches!(e, Event::GateOpened { epoch: Epoch(2), .. })));
}

#[test]
fn diverged_backup_logs_error_and_primary_serves_alone() {
    let mut pair = World::formed_pair();
    pair.reports[1].digest_mismatch = Some(MISMATCH);
    pair.run_ms(3);
    assert_eq!(pair.role(1), Role::Spare);
    assert_eq!(pair.role(0), OPEN);
    assert!(pair.happened(1, |e| *e == Event::Diverged { mismatch: MISMATCH }));
    pair.members[0] = None;
    pair.run_ms(1_000);
    assert_eq!(pair.role(1), Role::Spare);
}

#[test]
fn fresh_start_ignores_stale_view_of_dead_peer() {
    let mut pair = World::formed_pair();
    pair.reports[1].digest_mismatch = Some(MISMATCH);
    pair.run_ms(1);
    pair.members[0] = None;
    pair.sent.clear();
    pair.reports[1] = Report::default();
    pair.run_ms(MemberConfig::default().lone_start_us / 1000 + 1_000);
    // The fresh start uses epoch 1 again, the same epoch as the peer's last reported view.
    assert_eq!(pair.role(1), OPEN);
    let starts = pair.events[1].iter().filter(|e| matches!(e, Event::LoneStart { .. }));
    assert_eq!(starts.count(), 1);
}

#[test]
fn stall_reported_in_several_polls_counts_once() {
    let timeout_us = MemberConfig::default().detection_timeout_us;
    for (stalled_us, takes_over) in [(3 * timeout_us, true), (5 * timeout_us, false)] {
        let mut pair = World::formed_pair();
        pair.run_ms(1_000);
        (pair.members[0], pair.sent) = (None, Default::default());
        pair.now_us += stalled_us;
        pair.reports[1].stalled_for_us = stalled_us;
        pair.run_ms(3);
        pair.reports[1].stalled_for_us = 0;
        pair.run_ms(1_000);
        assert_eq!(matches!(pair.role(1), Role::Primary(_)), takes_over, "{stalled_us} µs");
    }
}

#[test]
fn stalled_primary_is_silent_until_peer_responds() {
    let mut pair = World::formed_pair();
    pair.run_ms(100);
    pair.reports[0].stalled_for_us = 45_000;
    pair.poll_once();
    assert!(pair.directive(0).silent);
    pair.reports[0].stalled_for_us = 0;
    pair.run_ms(4);
    let log = PeerLog {
        epoch: Epoch(1),
        incarnation: Incarnation(2),
        workers: 2,
        link: Link::First,
        required: true,
        carries_state: false,
        votes: Votes::steady(true),
        forward_secret: false,
    };
    let logs = [Some(log), None, None];
    let expected =
        Directive { epoch: Epoch(1), role: CONFIRMED, silent: false, logs, ..Directive::SPARE };
    assert_eq!(pair.directive(0), expected);
    assert!(pair.happened(0, |e| matches!(e, Event::QuarantineLifted { .. })));
}

#[test]
fn replayed_foreign_and_stale_datagrams_are_rejected() {
    let mut pair = World::formed_pair();
    let stale = Node::of_pair(MemberConfig::default(), identity("a", 1), 0).map(|mut member| {
        let mut sent = Vec::new();
        member.poll(0, 0, &Report::default(), &mut |_, _, bytes: &[u8]| sent.push(bytes.to_vec()));
        sent.remove(0)
    });
    let stale = stale.unwrap();
    let now_us = pair.now_us;
    let (path, recorded) = pair.next_from(0);
    let (_, own) = pair.next_from(1);
    pair.run_ms(10);
    let b = pair.member_mut(1);
    assert_eq!(b.receive(now_us, 0, path, &recorded), Err(MessageError::Replayed));
    assert_eq!(b.receive(now_us, 0, path, &own), Err(MessageError::Reflected));
    let mut other = identity("c", 9);
    other.peers = ArrayVec::from_iter([NodeName::new("b").unwrap()]);
    let mut outsider = Node::of_pair(MemberConfig::default(), other, 0).unwrap();
    outsider.poll(0, 0, &Report::default(), &mut |path, _, bytes: &[u8]| {
        let refused = b.receive(now_us, 0, path, bytes);
        assert!(matches!(refused, Err(MessageError::UnknownNode(_))));
    });
    assert_eq!(b.receive(now_us, 0, Path::Lan, b"garbage"), Err(MessageError::Malformed));
    // Once a new incarnation of the primary is seen, messages from the previous one are rejected.
    pair.start_with(0, MemberConfig::default(), identity("a", 7), now_us);
    pair.run_ms(20);
    let b = pair.member_mut(1);
    assert_eq!(
        b.receive(now_us, 0, Path::Link(Link::First), &stale),
        Err(MessageError::StaleIncarnation)
    );
    let counters = b.status(now_us, 0).counters;
    assert_eq!((counters.strangers, counters.malformed, counters.former_run), (2, 1, 1));
}

#[test]
fn late_datagram_does_not_revive_old_incarnation() {
    let mut pair = World::pair(None, Some(identity("b", 2)));
    let (path, introduction) = pair.next_from(1);
    let mut earlier = Node::of_pair(MemberConfig::default(), identity("a", 1), 0).unwrap();
    earlier.receive(pair.now_us, 0, path, &introduction).unwrap();
    let mut late = Vec::new();
    earlier.poll(pair.now_us, 0, &Report::default(), &mut |_, _, bytes: &[u8]| {
        late.push(bytes.to_vec());
    });
    // The delayed datagrams are addressed to b's current incarnation. Node a restarts before they arrive.
    pair.start_as(0, identity("a", 7));
    pair.run_ms(50);
    assert_eq!(pair.role(1), Role::Backup);
    for datagram in &late {
        pair.members[1].as_mut().unwrap().receive(pair.now_us, 0, path, datagram).unwrap();
        pair.run_ms(200);
        assert_eq!(pair.roles(), (CONFIRMED, Role::Backup));
    }
}

#[test]
fn unacknowledged_proposal_does_not_create_primary() {
    let mut pair = World::pair(Some(identity("a", 1)), Some(identity("b", 2)));
    let state = |pair: &World| pair.status(0).state;
    while state(&pair) != NodeState::Forming {
        pair.run_ms(1);
    }
    pair.members[1] = None;
    pair.run_ms(500);
    assert_eq!(state(&pair), NodeState::Starting, "a should return to Starting");
    pair.run_ms(3_000);
    assert_eq!(pair.role(0), OPEN);
}

#[test]
fn deadline_covers_heartbeats_and_detection_timeout() {
    let mut pair = World::formed_pair();
    pair.members[0] = None;
    for _ in 0..200 {
        let deadline_us = pair.member(1).next_deadline_us();
        assert!(deadline_us <= pair.now_us + 5_000);
        pair.now_us = pair.now_us.max(deadline_us);
        pair.poll_once();
    }
    let Some(Event::TookOver { silent_us, .. }) =
        pair.events[1].iter().find(|e| matches!(e, Event::TookOver { .. })).cloned()
    else {
        panic!("expected a takeover event");
    };
    assert_eq!(silent_us, 50_001, "the timeout should be detected to the microsecond");
}

#[test]
fn key_mismatch_prevents_pairing_and_lone_start() {
    let mut outsider = identity("b", 2);
    outsider.keys = KeyRing::single("lab", b"other");
    let mut pair = World::pair(Some(identity("a", 1)), Some(outsider));
    pair.run_ms(5_000);
    for node in [0, 1] {
        assert_eq!(
            pair.role(node),
            Role::Spare,
            "node {node} must not serve while it receives a peer's messages"
        );
        let status = pair.status(node);
        assert!(status.reason.unwrap().contains("key it does not have"));
        assert!(status.counters.unknown_key > 100);
        let logged = pair.events[node].iter();
        let logged = logged.filter(|e| matches!(e, Event::Intrusion { key: Some(_), .. })).count();
        assert_eq!(logged, 1, "expected one event for all rejected datagrams");
    }
    pair.member_mut(0).change_keys(&KeyRing::single("lab", b"other"));
    pair.run_ms(50);
    assert_eq!(pair.role(0), CONFIRMED, "the nodes should pair once their keys match");
    assert_eq!(pair.role(1), Role::Backup);
}

#[test]
fn rolling_key_rotation_loses_no_heartbeats() {
    let ring = |secrets: &[&[u8]]| KeyRing::new("lab", secrets).unwrap();
    let mut pair = World::formed_pair();
    for keys in [ring(&[b"secret", b"new"]), ring(&[b"new", b"secret"]), ring(&[b"new"])] {
        for node in [0, 1] {
            pair.member_mut(node).change_keys(&keys);
            pair.run_ms(100);
        }
    }
    for node in [0, 1] {
        let status = pair.status(node);
        assert!(status.pair_in_sync && status.epoch == 1);
        assert_eq!(status.counters.unknown_key, 0);
        assert_eq!(status.keys, [KeyRing::single("lab", b"new").sealing_id().to_string()]);
        assert_eq!(status.peers[0].keys, status.keys);
        assert!(!pair.happened(node, |e| matches!(e, Event::PathDown { .. })));
    }
}

#[test]
fn pair_ignores_the_backup_timeout() {
    let config = MemberConfig { backup_timeout_us: Some(10_000), ..MemberConfig::default() };
    let mut pair = World::pair_with([config, MemberConfig::default()]);
    pair.run_ms(50);
    pair.members[1] = None;
    pair.reports[0].unconfirmed_since_us[0] = Some(pair.now_us);
    pair.run_ms(35);
    assert_eq!(pair.role(0), CONFIRMED);
    assert!(!pair.happened(0, |event| matches!(event, Event::BackupRemoved { .. })));
}
