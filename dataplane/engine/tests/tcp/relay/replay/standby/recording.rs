//! Tests that a stale mark is recorded before a client sees its effects.

use engine::shard::Input;

use super::*;

#[test]
fn response_of_only_one_backend_waits_until_the_others_mark_is_recorded() {
    let mut scenario = run(BOTH, "x", [serves("abc", Stay), serves("abc", Stay)]);
    scenario.net.share_limits();
    scenario.send(0, "", Reset);
    scenario.send(1, "def", Fin);
    scenario.assert_stale(0, Some(ActiveLost));
    assert!(scenario.received() == "abc" && !scenario.client.fin_received);

    scenario.net.input(|shard, now, out| shard.apply(now, Input::ConfirmRecord(0), out).unwrap());
    scenario.run_ms(100);
    assert!(scenario.received() == "abcdef" && scenario.client.fin_received);
}
