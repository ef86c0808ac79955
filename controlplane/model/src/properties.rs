//! Safety and reachability properties.

use stateright::Property;

use crate::cluster::Cluster;
use crate::state::{Node, Phase, World};

pub fn all() -> Vec<Property<Cluster>> {
    vec![
        Property::always(
            "clients never receive contradictory responses from two primaries",
            |_, world: &World| !world.conflict,
        ),
        Property::always("no released input is ever lost", |_, world: &World| {
            !world.lost && holders(world).all(|node| node.state.starts_with(&world.released))
        }),
        Property::always("the state is never dropped without a fault", |_, world: &World| {
            let holds = |node: &Node| node.state.starts_with(&world.released);
            world.loss_allowed || world.nodes.iter().flatten().any(holds)
        }),
        Property::always("only one gate is open", |_, world: &World| {
            let reachable = |node: &&Node| node.serves() && node.phase.gate_is_open();
            world.nodes.iter().flatten().filter(reachable).count() < 2
        }),
        Property::always(
            "a primary with an open gate has no backup in its view",
            |_, world: &World| {
                let open = |node: &&Node| node.serves() && node.phase.gate_is_open();
                let mut nodes = world.nodes.iter().flatten().filter(open);
                nodes.all(|node| {
                    node.view.primary == Some(node.incarnation) && node.view.backup.is_none()
                })
            },
        ),
        Property::always("no two nodes serve in the same epoch", |_, world: &World| {
            let mut serving = world.nodes.iter().flatten().filter(|node| node.serves());
            match (serving.next(), serving.next()) {
                (Some(one), Some(other)) => one.view.epoch != other.view.epoch,
                _ => true,
            }
        }),
        Property::always("only a member of the in-sync set takes over", |_, world: &World| {
            !world.usurped
        }),
        Property::sometimes("a backup takes over", |_, world: &World| {
            let took_over = |(index, node): (usize, &Option<Node>)| {
                node.as_ref().is_some_and(|node| {
                    let inherited = node.state.origin().is_some_and(|origin| origin != index);
                    node.phase == Phase::Alone && inherited && world.released.len() > 0
                })
            };
            world.nodes.iter().enumerate().any(took_over)
        }),
        Property::sometimes("a switchover completes", |_, world: &World| {
            world.switched_over && world.released.len() > 0
        }),
        Property::sometimes("a restarted node is back in sync", |_, world: &World| {
            let rejoined = |node: &Node| {
                let restarted = |incarnation: crate::state::Incarnation| incarnation.0 > 1;
                matches!(node.phase, Phase::WithBackup { backup, .. } if restarted(backup))
                    && node.confirmed > 0
            };
            world.nodes.iter().flatten().any(rejoined)
        }),
    ]
}

/// Returns the nodes that serve under the latest view. This excludes a primary that has not yet learned that it was
/// superseded.
fn holders(world: &World) -> impl Iterator<Item = &Node> {
    let known = world.nodes.iter().flatten().map(|node| node.view.epoch);
    let newest = world.committed().epoch.max(known.max().unwrap_or(0));
    let serves = move |node: &&Node| {
        node.serves() && node.view.epoch == newest && node.view.primary == Some(node.incarnation)
    };
    world.nodes.iter().flatten().filter(serves)
}
