//! The keys of a Raft run. Each of the [`PARTITIONS`] has these sort keys:
//!
//! | sort key | contents |
//! | --- | --- |
//! | `a0` to `a3` | the accounts of the partition's bank |
//! | `b` | an account of the keyspace's bank |
//! | `c0`, `c1` | counters |
//! | `g` | an account of the bank that spans both keyspaces |
//! | `m` and an operation id | a marker, which proves that the operation took effect |
//! | `r0` to `r3` | registers with unique values; `r3` may have a TTL |

use super::history::Partition;
use crate::base::ids::{KeyspaceId, TabletId};
use crate::cluster::{Cluster, Keyspace};
use crate::request::{DistributedTransaction, Request, Transaction};
use crate::sim::WorkloadKind::{Brief, Register};
use crate::sim::clients::partition as partition_key;
use crate::storage::{Key, Span};
use std::sync::LazyLock;

pub(super) const KEYSPACES: [KeyspaceId; 2] = [KeyspaceId(1), KeyspaceId(2)];
pub(super) const PARTITIONS: [Partition; 5] =
    [(Register, 0), (Register, 1), (Register, 2), (Register, 3), (Register, 4)];
/// The number of those that are in the first keyspace.
const FIRST_COUNT: usize = 3;
/// The partition whose keys are written once, with a short TTL.
pub(super) const EXPIRING: Partition = (Brief, 0);

/// The accounts of the bank of each partition, and then those of the banks across partitions.
/// Accounts start empty and may be overdrawn.
pub(super) static BANKS: LazyLock<Vec<Vec<Key>>> = LazyLock::new(|| {
    let (first, second) = PARTITIONS.split_at(FIRST_COUNT);
    let across = [(first, "b"), (second, "b"), (&PARTITIONS[..], "g")];
    let across =
        across.map(|(partitions, sort)| partitions.iter().map(|it| key(*it, sort)).collect());
    PARTITIONS.into_iter().map(|it| accounts(it).to_vec()).chain(across).collect()
});

pub(super) fn key((kind, number): Partition, sort: &str) -> Key {
    Key::new(&partition_key(kind, number), sort.as_bytes()).expect("a short key is valid")
}

/// Returns the keys of `partition` whose sort keys start with `prefix`.
pub(super) fn span(partition: Partition, prefix: &str) -> Span {
    Span::prefix(key(partition, prefix).stored())
}

pub(super) fn accounts(partition: Partition) -> [Key; 4] {
    ["a0", "a1", "a2", "a3"].map(|sort| key(partition, sort))
}

pub(super) fn marker(partition: Partition, id: u64) -> Key {
    key(partition, &format!("m{id}"))
}

pub(super) fn is_marker(key: &Key) -> bool {
    key.parts().is_some_and(|(_, sort)| sort.starts_with(b"m"))
}

pub(super) fn partition_of(key: &Key) -> Partition {
    match key.partition().and_then(|it| it.strip_prefix(b"Register-")) {
        Some([digit]) => (Register, u64::from(digit - b'0')),
        _ => EXPIRING,
    }
}

pub(super) fn keyspace_of(key: &Key) -> KeyspaceId {
    KEYSPACES[usize::from(PARTITIONS[FIRST_COUNT..].contains(&partition_of(key)))]
}

pub(super) fn keyspace(cluster: &Cluster, id: KeyspaceId) -> &Keyspace {
    cluster.keyspace(id).expect("the keyspaces are never dropped")
}

/// Returns whether the groups of a keyspace are splitting, and not only waiting for moves.
pub(super) fn is_splitting(cluster: &Cluster) -> bool {
    cluster.keyspaces().any(|(_, keyspace)| keyspace.splits_left() > 0)
}

pub(super) fn tablet_of(cluster: &Cluster, partition: Partition) -> (KeyspaceId, TabletId) {
    let key = key(partition, "");
    let id = keyspace_of(&key);
    (id, keyspace(cluster, id).tablet_of(key.token()))
}

/// Returns the request for a transaction with keys in any partitions.
pub(super) fn distributed(transaction: Transaction) -> Request {
    let keyspaces = transaction.keys().map(keyspace_of).collect();
    DistributedTransaction::new(transaction, keyspaces).into()
}
