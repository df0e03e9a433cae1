//! Interprets the splits of a keyspace's tablets.

use treering_client::proto::KeyspaceStatus;

/// Returns true if the number of tablets changes only on request.
pub fn is_fixed(keyspace: &KeyspaceStatus) -> bool {
    // Versions up to 0.2.0 report no first count, and other engines never split.
    let can_split = keyspace.first_tablets > 0 && ["quorum", "raft"].contains(&&*keyspace.engine);
    can_split && !keyspace.splits_automatically
}

/// Returns the number of tablets after the split that is pending or in progress, if there is one.
pub fn split_target(keyspace: &KeyspaceStatus) -> Option<u32> {
    let is_pending = keyspace.target_tablets as usize > keyspace.tablets.len();
    (is_pending || keyspace.splits_left > 0).then_some(keyspace.target_tablets)
}
