//! Tests for the old and new values of changed keys.

use crate::{
    changes,
    edits::{self, Edit},
    testing::{GOOD, read},
};

fn between(old: &str, new: &str) -> Vec<Edit> {
    let [old, new] = [old, new].map(|text| read(text).unwrap());
    edits::of(&old, &new, &changes::between(&old, &new))
}

fn summary(old: &str, new: &str) -> String {
    edits::summary(&between(old, new))
}

fn with_key(table: &str, key: &str) -> String {
    GOOD.replace(table, &format!("{table}\n{key}"))
}

/// Returns a file with a pool for each name, whose backends are named after their hosts.
fn with_pools(pools: &[(&str, &[u8])]) -> String {
    let backend = |host: &u8| format!("{{ name = 'b{host}', address = '10.77.0.{host}:80' }},");
    let pool = |(name, hosts): &(&str, &[u8])| {
        let backends = String::from_iter(hosts.iter().map(backend));
        format!("[[cluster.pool]]\nname = '{name}'\nbackend = [{backends}]\n")
    };
    GOOD.to_owned() + &String::from_iter(pools.iter().map(pool))
}

#[test]
fn keys_are_added_changed_and_removed() {
    let [low, high] = [1400, 9000].map(|mtu| with_key("[cluster]", &format!("mtu = {mtu}")));
    assert_eq!(summary(GOOD, &low), "cluster.mtu added as 1400 (the default was 1500)");
    assert_eq!(summary(&low, &high), "cluster.mtu changed from 1400 to 9000");
    assert_eq!(summary(&low, GOOD), "cluster.mtu removed (was 1400, and the default is 1500)");
    assert_eq!(edits::diff(&between(GOOD, &low)), "+ cluster.mtu = 1400\n");
    assert_eq!(edits::diff(&between(&low, GOOD)), "- cluster.mtu = 1400\n");

    let two_cores = GOOD.replace("cores = [0]", "cores = [0, 1]");
    assert_eq!(summary(GOOD, &two_cores), "node.cores changed from [0] to [0, 1]");
}

#[test]
fn default_that_follows_another_key_has_its_values() {
    let text = summary(GOOD, &with_key("[cluster]", "size = 'large'"));
    assert!(text.contains("cluster.shards default changed from 4 to 16"), "{text}");
}

#[test]
fn reordered_tables_are_listed_by_name() {
    let old = with_pools(&[("a", &[21, 22]), ("b", &[23])]);
    let pools = between(&old, &with_pools(&[("b", &[23]), ("a", &[21, 22])]));
    assert_eq!(edits::summary(&pools), "cluster.pool reordered from [a, b] to [b, a]");
    assert_eq!(edits::diff(&pools), "- cluster.pool = [a, b]\n+ cluster.pool = [b, a]\n");

    assert_eq!(
        summary(&old, &with_pools(&[("a", &[22, 21]), ("b", &[23])])),
        "cluster.pool[a].backend reordered from [b21, b22] to [b22, b21]"
    );
}

#[test]
fn inserted_table_is_one_edit_and_no_reordering() {
    let old = with_pools(&[("a", &[21, 23])]);
    let new = with_pools(&[("new", &[24]), ("a", &[21, 22, 23])]);
    assert_eq!(summary(&old, &new), "cluster.pool[a].backend[b22] added; cluster.pool[new] added");
    assert!(summary(&new, &old).ends_with("; cluster.pool[new] removed"));
}

#[test]
fn long_lists_and_many_edits_are_abridged() {
    let mut hosts = Vec::from_iter(20..40);
    let old = with_pools(&[("a", &hosts)]);
    assert!(summary(&with_pools(&[("a", &[20])]), &old).ends_with("[b30] added; and 9 more"));

    hosts.swap(5, 6);
    let text = summary(&old, &with_pools(&[("a", &hosts)]));
    assert!(text.ends_with("from […, b25, b26, …] to […, b26, b25, …]"), "{text}");
}

#[test]
fn credentials_are_hidden() {
    let file = |word: &str| {
        with_key("[node]", &format!("claim = ['/bin/claim', '{word}']"))
            .replace("secret = \"0011", &format!("secret = \"{word}"))
            + &format!("[register]\nfence = ['/bin/fence', '{word}']")
    };

    for (old, new) in [(file("beef"), file("cafe")), (GOOD.into(), file("cafe"))] {
        let edits = between(&old, &new);
        let text = format!("{edits:?}");
        assert_eq!(
            edits.iter().filter(|edit| edit.new.as_ref().unwrap().contains("(hidden)")).count(),
            3
        );
        assert!(!["beef", "cafe", "2233"].iter().any(|word| text.contains(word)), "{text}");
    }
}
