//! The safety rules for removing nodes.

use super::percent;
use super::policy::{DISK_TARGET, Rule};
use super::view::{Inventory, NodeView, View};
use crate::placement::{NodeSpec, ReplicationFactor};
use std::collections::BTreeSet;

/// A rule that forbids a removal, and the explanation.
pub(super) type Obstacle = (Rule, String);

/// Returns how many nodes, up to `count_max`, can be removed together, starting with the
/// provisioner's newest machine. Fails if not even one can.
pub(super) fn removable_count(
    view: &View,
    inventory: Option<&Inventory>,
    count_max: usize,
) -> Result<usize, Obstacle> {
    if let Some(down) = view.nodes.iter().find(|it| it.is_down) {
        return Err((Rule::NodeDown, format!("node {} is down", down.node.id.0)));
    }
    check_movable(view)?;
    let mut remaining = Vec::new();
    for node in view.data_nodes() {
        let Some(load) = node.load.filter(|load| load.disk_capacity_bytes > 0) else {
            let text = format!("node {} has not reported its load and free space", node.node.id.0);
            return Err((Rule::NoReport, text));
        };
        let [used_bytes, capacity_bytes] =
            [load.disk_used_bytes, load.disk_capacity_bytes].map(|bytes| bytes as f64);
        remaining.push(Projection { view: node, used_bytes, capacity_bytes });
    }
    let Some(inventory) = inventory else {
        return Err((Rule::NotOwned, "the provisioner has not listed its machines".to_owned()));
    };
    let mut machines = inventory.machines.iter().rev();
    let mut remove_next = || {
        let Some(machine) = machines.next() else {
            return Err((Rule::NotOwned, "the provisioner owns none of the nodes".to_owned()));
        };
        let index = remaining.iter().position(|it| it.view.peer_address == machine.peer_address);
        let Some(index) = index else {
            let text = format!(
                "the newest machine, {}, runs no data node at {}; repair or release it",
                machine.name, machine.peer_address
            );
            return Err((Rule::NotOwned, text));
        };
        let removed = remaining.swap_remove(index);
        check_placement(view, &removed.view.node, &remaining)?;
        inherit_data(view, &removed, &mut remaining)
    };
    remove_next()?;
    Ok(1 + (1..count_max).take_while(|_| remove_next().is_ok()).count())
}

/// Checks that a drain would move all data of a node.
pub(super) fn check_movable(view: &View) -> Result<(), Obstacle> {
    let Some(name) = &view.local_keyspace else { return Ok(()) };
    let text = format!("keyspace {name:?} uses the local engine, whose data would be lost");
    Err((Rule::LocalKeyspace, text))
}

/// A node's disk after the removals so far.
struct Projection<'a> {
    view: &'a NodeView,
    used_bytes: f64,
    capacity_bytes: f64,
}

fn share_rack(one: &NodeSpec, other: &NodeSpec) -> bool {
    one.rack == other.rack && one.datacenter == other.datacenter
}

fn check_placement(
    view: &View,
    node: &NodeSpec,
    remaining: &[Projection<'_>],
) -> Result<(), Obstacle> {
    let others = || remaining.iter().map(|it| &it.view.node);
    for factor in &view.factors {
        let (required, available, place) = match factor {
            ReplicationFactor::Total(count) => (*count, remaining.len(), String::new()),
            ReplicationFactor::PerDatacenter(counts) => (
                counts.get(&node.datacenter).copied().unwrap_or(0),
                others().filter(|other| other.datacenter == node.datacenter).count(),
                format!(" in datacenter {:?}", node.datacenter),
            ),
        };
        if available < usize::from(required) {
            let text = format!("a keyspace has {required} replicas{place}");
            return Err((Rule::ReplicationFactor, text));
        }
    }
    if !others().any(|other| share_rack(node, other)) {
        let text = format!("node {} is the last one in rack {:?}", node.id.0, node.rack);
        return Err((Rule::Rack, text));
    }
    Ok(())
}

/// Distributes the data of `removed` by weight, and checks the disks that receive it.
fn inherit_data(
    view: &View,
    removed: &Projection<'_>,
    remaining: &mut [Projection<'_>],
) -> Result<(), Obstacle> {
    let node = &removed.view.node;
    let neighbors = remaining.iter().map(|it| &it.view.node);
    let neighbors = neighbors.filter(|other| other.datacenter == node.datacenter);
    let racks: BTreeSet<&str> = neighbors.map(|other| &other.rack[..]).collect();
    // If every rack holds a replica of each tablet, the data cannot leave its rack.
    let stays_in_rack = racks.len() <= view.replica_count();
    let is_recipient = |other: &NodeSpec| match stays_in_rack {
        true => share_rack(node, other),
        false => other.datacenter == node.datacenter,
    };
    let mut recipients: Vec<_> =
        remaining.iter_mut().filter(|it| is_recipient(&it.view.node)).collect();
    let total_weight: f64 = recipients.iter().map(|it| f64::from(it.view.node.weight)).sum();
    for recipient in &mut recipients {
        recipient.used_bytes +=
            removed.used_bytes * f64::from(recipient.view.node.weight) / total_weight;
        if recipient.used_bytes > DISK_TARGET * recipient.capacity_bytes {
            let text = format!(
                "the disk of node {} would be {} full, and the limit is {}",
                recipient.view.node.id.0,
                percent(recipient.used_bytes / recipient.capacity_bytes),
                percent(DISK_TARGET)
            );
            return Err((Rule::Disk, text));
        }
    }
    Ok(())
}
