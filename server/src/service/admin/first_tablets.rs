//! The status for callers that do not set `knows_splits`.
//!
//! They pass its tablet indexes to scans, which number the tablets as at the creation of the
//! keyspace. Each of those tablets is shown as its least healthy part, so that no fault is hidden.

use super::load_summary::renumber;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use treering_dataplane::base::wire::v1::{KeyspaceStatus, NodeStatus, StatusResponse};
use treering_replication::cluster::Cluster;

/// Rewrites `status` as if no keyspace of `cluster` had split.
pub(super) fn hide_splits(status: &mut StatusResponse, cluster: &Cluster) {
    for (_, keyspace) in cluster.keyspaces() {
        let name = &keyspace.settings().name;
        hide_splits_of(status, name, keyspace.first_tablets().count());
    }
}

fn hide_splits_of(status: &mut StatusResponse, name: &str, first_count: u32) {
    for load in status.nodes.iter_mut().filter_map(|node| node.load.as_mut()) {
        renumber(load, name, first_count);
    }
    let first_count = first_count as usize;
    // A local status has no keyspaces.
    if let Some(keyspace) = status.keyspaces.iter_mut().find(|it| it.name == name) {
        let count = keyspace.tablets.len();
        for node in &mut status.nodes {
            node.roots.retain(|it| it.keyspace != name || it.by_tablet.len() == count);
        }
        if count > first_count {
            keep_worst_parts(keyspace, &mut status.nodes, count / first_count);
        }
    }
    for roots in roots_of(&mut status.nodes, name).filter(|it| it.len() > first_count) {
        let sum = |parts: &[u64]| parts.iter().copied().fold(0, u64::wrapping_add);
        *roots = roots.chunks(roots.len() / first_count).map(sum).collect();
    }
}

fn roots_of<'a>(nodes: &'a mut [NodeStatus], name: &str) -> impl Iterator<Item = &'a mut Vec<u64>> {
    let roots = nodes.iter_mut().flat_map(|node| &mut node.roots);
    roots.filter(move |it| it.keyspace == name).map(|it| &mut it.by_tablet)
}

/// Keeps 1 of every `part_count` tablets, and zeroes the roots of the parts on other replicas. The
/// sums of the roots are then equal on the shown replicas exactly if every part is consistent.
fn keep_worst_parts(keyspace: &mut KeyspaceStatus, nodes: &mut [NodeStatus], part_count: usize) {
    let (name, tablets) = (&keyspace.name, &keyspace.tablets);
    let by_id: BTreeMap<u64, &NodeStatus> = nodes.iter().map(|node| (node.id, node)).collect();
    let health = |index: &usize| {
        let tablet = &tablets[*index];
        let replicas = || tablet.members.iter().map(|id| by_id.get(id));
        let roots = replicas().map(|node| node?.roots.iter().find(|it| it.keyspace == *name));
        let roots: BTreeSet<_> = roots.map(|it| Some(it?.by_tablet[*index])).collect();
        let is_consistent = roots.len() == 1 && !roots.contains(&None);
        let down_count = replicas().filter(|node| node.is_none_or(|it| it.is_down)).count();
        let is_draining = replicas().flatten().any(|node| node.weight == 0);
        (is_consistent, Reverse(down_count), !is_draining, tablet.moves_to.is_empty())
    };
    let starts = (0..tablets.len()).step_by(part_count);
    let worst = starts.filter_map(|start| (start..start + part_count).min_by_key(health));
    let shown: Vec<_> = worst.map(|index| tablets[index].clone()).collect();
    for roots in roots_of(nodes, name) {
        for (index, root) in roots.iter_mut().enumerate() {
            if !shown[index / part_count]
                .members
                .iter()
                .all(|it| tablets[index].members.contains(it))
            {
                *root = 0;
            }
        }
    }
    keyspace.tablets = shown;
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_dataplane::base::wire::v1::{HotKey, NodeLoad, Roots, TabletLoad, TabletStatus};

    const MEMBERS: [[u64; 2]; 4] = [[1, 2], [2, 3], [1, 3], [3, 1]];

    /// Returns the status of a keyspace that has split from 2 to 4 tablets, with the split hidden.
    fn hidden(change: impl Fn(&mut StatusResponse)) -> StatusResponse {
        let node = |id| {
            let root = |(it, root): (&[u64; 2], u64)| if it.contains(&id) { root } else { 0 };
            let by_tablet = MEMBERS.iter().zip([1, 20, 300, 4000]).map(root).collect();
            let roots = vec![Roots { keyspace: String::new(), by_tablet }];
            NodeStatus { id, weight: 100, roots, ..<_>::default() }
        };
        let tablets = MEMBERS.map(|it| TabletStatus { members: it.into(), ..<_>::default() });
        let keyspaces = vec![KeyspaceStatus { tablets: tablets.into(), ..<_>::default() }];
        let nodes = (1..=3).map(node).collect();
        let mut status = StatusResponse { nodes, keyspaces, ..<_>::default() };
        change(&mut status);
        hide_splits_of(&mut status, "", 2);
        status
    }

    /// Returns the tablets that the `compare` command of version 0.2.0 reports.
    fn differing(status: StatusResponse) -> Vec<usize> {
        let differs = |index: &usize| {
            let root = |id| Some(status.nodes[id as usize - 1].roots.first()?.by_tablet[*index]);
            let members = &status.keyspaces[0].tablets[*index].members;
            root(members[0]).is_none() || root(members[0]) != root(members[1])
        };
        (0..status.keyspaces[0].tablets.len()).filter(differs).collect()
    }

    #[test]
    fn difference_in_any_part_stays_visible() {
        assert_eq!(differing(hidden(|_| {})), [0; 0]);
        for (part, members) in MEMBERS.into_iter().enumerate() {
            for id in members {
                let status = hidden(|it| it.nodes[id as usize - 1].roots[0].by_tablet[part] += 1);
                assert_eq!(differing(status), [part / 2]);
            }
        }
        let lagging = hidden(|it| it.nodes[2].roots[0].by_tablet = vec![20, 4300]);
        assert_eq!(differing(lagging), [0, 1]);
    }

    #[test]
    fn part_on_a_down_or_draining_node_is_shown() {
        let first = |status: StatusResponse| status.keyspaces[0].tablets[0].members.clone();
        assert_eq!(first(hidden(|_| {})), [1, 2]);
        assert_eq!(first(hidden(|it| it.nodes[2].is_down = true)), [2, 3]);
        assert_eq!(first(hidden(|it| it.nodes[2].weight = 0)), [2, 3]);
    }

    #[test]
    fn local_status_has_the_sums_of_the_parts() {
        let load = |tablet, tablet_count, disk_bytes| TabletLoad {
            tablet,
            tablet_count,
            disk_bytes,
            ..<_>::default()
        };
        let mut status = hidden(|status| {
            status.keyspaces.clear();
            status.nodes[0].load = Some(NodeLoad {
                tablets: vec![load(0, 4, 1), load(2, 4, 20), load(3, 4, 300)],
                hot_keys: vec![HotKey { tablet: 3, token: u64::MAX, ..<_>::default() }],
                ..<_>::default()
            });
        });
        assert_eq!(status.nodes[0].roots[0].by_tablet, [1, 4300]);
        let NodeLoad { tablets, hot_keys, .. } = status.nodes[0].load.take().unwrap();
        assert_eq!((tablets, hot_keys[0].tablet), (vec![load(0, 2, 1), load(1, 2, 320)], 1));
    }
}
