//! Reads the tablets of a Raft keyspace from the databases of nodes that are not running, such as
//! node backups.
//!
//! Deletions leave no tombstones, so replicas cannot be merged by key. Each tablet comes from the
//! replica that would win an election. Its whole log is applied, because an entry may have been
//! acknowledged although this replica does not know that it is committed.

mod replica;
#[cfg(test)]
mod tests;
mod transactions;

pub use replica::StoredReplica;
pub use transactions::Transactions;
