//! Judges how much room the disks of the nodes have left.

use crate::availability::keyspaces_on;
use crate::health::DISK_FULL;
use treering_client::proto::{NodeStatus, StatusResponse};

/// From this [`space_percent`], a node has no room for more replicas and may reject large writes.
pub const SHORT_SPACE_PERCENT: u64 = 85;

/// Returns the part of a disk that puts can fill, which excludes the reserve of the storage engine.
/// Returns `None` if the capacity is 0, which means unknown.
pub fn space_bytes(capacity_bytes: u64, reserve_bytes: u64) -> Option<u64> {
    (capacity_bytes > 0).then(|| capacity_bytes.saturating_sub(reserve_bytes))
}

/// Returns how much a node uses of its [`space_bytes`], or 0 if they are unknown.
pub fn space_percent(used_bytes: u64, capacity_bytes: u64, reserve_bytes: u64) -> u64 {
    let Some(space_bytes) = space_bytes(capacity_bytes, reserve_bytes) else { return 0 };
    used_bytes.saturating_mul(100).checked_div(space_bytes).map_or(100, |it| it.min(100))
}

/// Returns the [`space_percent`] of a node, or 0 if it has not reported its load.
pub(crate) fn used_percent(node: &NodeStatus) -> u64 {
    node.load.as_ref().map_or(0, |it| {
        space_percent(it.disk_used_bytes, it.disk_capacity_bytes, it.disk_reserve_bytes)
    })
}

fn is_full(node: &NodeStatus) -> bool {
    node.trouble == DISK_FULL
}

/// Returns what a node can take before it is short of space. An unknown capacity is unlimited.
fn room_bytes(node: &NodeStatus) -> u64 {
    let Some(load) = &node.load else { return u64::MAX };
    space_bytes(load.disk_capacity_bytes, load.disk_reserve_bytes).map_or(u64::MAX, |bytes| {
        (bytes.saturating_mul(SHORT_SPACE_PERCENT) / 100).saturating_sub(load.disk_used_bytes)
    })
}

/// Returns true if enough other nodes are up and have room to take the replicas of the node `id`.
/// This is an estimate: it adds up their room, regardless of racks and datacenters.
pub fn has_room_to_drain(status: &StatusResponse, id: u64) -> bool {
    let others = status.nodes.iter().filter(|it| it.id != id && !it.is_down && it.weight > 0);
    let takers = others.filter(|it| !is_full(it) && room_bytes(it) > 0);
    let load = status.nodes.iter().find(|it| it.id == id).and_then(|it| it.load.as_ref());
    let (count, bytes) =
        (takers.clone().count(), takers.map(room_bytes).fold(0, u64::saturating_add));
    count > 0
        && keyspaces_on(status, id).all(|it| it.replicas as usize <= count)
        && load.is_none_or(|it| it.disk_used_bytes <= bytes)
}

/// Removes the time estimate of each keyspace that is to copy a tablet to a full disk.
pub fn clear_blocked_estimates(status: &mut StatusResponse) {
    for NodeStatus { id, .. } in status.nodes.iter().filter(|it| is_full(it)) {
        for keyspace in &mut status.keyspaces {
            let mut copying = keyspace.tablets.iter().filter(|it| !it.is_switched);
            if copying.any(|it| it.moves_to.contains(id) && !it.members.contains(id)) {
                keyspace.moves_left_s = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_client::proto::{KeyspaceStatus, TabletStatus};

    #[test]
    fn percentage_excludes_the_reserve() {
        let percent = |(used, capacity, reserve)| space_percent(used, capacity, reserve);
        let cases = [(40, 100, 20), (90, 100, 20), (0, 10, 20), (40, 0, 20)];
        assert_eq!(cases.map(percent), [50, 100, 100, 0]);
    }

    #[test]
    fn only_a_full_receiver_blocks_a_move() {
        let is_blocked = |(id, is_switched)| {
            let tablet = TabletStatus { members: vec![1, 2], moves_to: vec![2, 3], is_switched };
            let (tablets, moves_left_s) = (vec![tablet], Some(5));
            let mut status = StatusResponse {
                nodes: vec![NodeStatus { id, trouble: DISK_FULL.to_owned(), ..Default::default() }],
                keyspaces: vec![KeyspaceStatus { tablets, moves_left_s, ..Default::default() }],
                ..Default::default()
            };
            clear_blocked_estimates(&mut status);
            status.keyspaces[0].moves_left_s.is_none()
        };
        let cases = [(1, false), (2, false), (3, false), (3, true)];
        assert_eq!(cases.map(is_blocked), [false, false, true, false]);
    }
}
