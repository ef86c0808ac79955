//! The comparison of the nodes' TLS client CAs and revocation lists.

use super::world::{World, identity};

/// Sets each node's digest, and returns whether each node then reports a difference.
fn differs(pair: &mut World, digests: [u64; 2]) -> Vec<bool> {
    for (member, digest) in pair.members.iter_mut().flatten().zip(digests) {
        member.set_client_trust(Some(digest));
    }
    pair.run_ms(200);
    let members = pair.members.iter().flatten();
    members.map(|member| member.status(pair.now_us, 0).peers[0].client_trust_differs).collect()
}

#[test]
fn both_nodes_report_a_difference_while_it_lasts() {
    let mut pair = World::pair(Some(identity("a", 1)), Some(identity("b", 2)));
    assert_eq!(differs(&mut pair, [2, 1]), [true; 2]);
    assert_eq!(differs(&mut pair, [2, 2]), [false; 2]);
    pair.members[1] = None;
    assert_eq!(differs(&mut pair, [3, 2]), [false]);
}
