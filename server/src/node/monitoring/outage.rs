//! Counts the tablets that an outage affects.

use std::collections::BTreeSet;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{Keyspace, Tablet};

/// Counts the tablets for whose numbers of live replicas and of all replicas `counts` holds. The
/// old replicas of a switched tablet count only `with_old`.
fn count_tablets(
    keyspace: &Keyspace,
    down: &BTreeSet<NodeId>,
    with_old: bool,
    counts: fn(usize, usize) -> bool,
) -> u64 {
    let holds =
        |set: &[NodeId]| counts(set.iter().filter(|it| !down.contains(it)).count(), set.len());
    let is_counted = |it: &&Tablet| holds(it.members().read) || with_old && holds(it.sources());
    keyspace.tablets().map(|(_, tablet)| tablet).filter(is_counted).count() as u64
}

/// Counts the tablets that have a replica on a node in `down`.
pub(super) fn count_under_replicated(keyspace: &Keyspace, down: &BTreeSet<NodeId>) -> u64 {
    count_tablets(keyspace, down, false, |live_count, count| live_count < count)
}

/// Counts the tablets that have no majority outside `down`.
pub(crate) fn count_unavailable(keyspace: &Keyspace, down: &BTreeSet<NodeId>) -> u64 {
    // A Raft group needs a majority of its old replicas until its move ends.
    let is_raft = keyspace.settings().uses_consensus();
    count_tablets(keyspace, down, is_raft, |live_count, count| 2 * live_count <= count)
}

/// Returns whether each Raft group has the majority that it needs to split. Otherwise the split
/// would hold up the balancer until the nodes return.
pub(crate) fn can_finish_split(keyspace: &Keyspace, down: &BTreeSet<NodeId>) -> bool {
    !keyspace.settings().uses_consensus() || count_unavailable(keyspace, down) == 0
}
