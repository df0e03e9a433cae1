//! The interface between replication and the storage engine.
//!
//! The state machines do no I/O. They emit a [`Call`], and the node's driver executes it on a
//! [`Store`] and passes back the [`Reply`]. The reply may come immediately, after disk I/O, or
//! never if the process crashes first.
//!
//! A store consists of several sorted [`Table`]s and must guarantee the following, as
//! `treering_lsm` does:
//!
//! 1. The changes of one [`Call::Write`] or [`Call::WriteIf`] are atomic.
//! 2. A write is visible to every read issued after its reply.
//! 3. After a crash, the store recovers a prefix of the writes that includes all synced ones.

mod key;
#[cfg(feature = "lsm")]
mod lsm;
mod roots;

#[cfg(feature = "lsm")]
pub use lsm::{LsmStore, Progress};

pub use roots::roots;

pub use key::{KEY_BYTES_MAX, Key, LEAVES_PER_TABLET, Leaf, Span, token_of};

use crate::base::ids::KeyspaceId;
use bytes::Bytes;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::matches_hashes as are_held;

/// A sorted key-value map within the store, like a column family.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Table {
    /// A keyspace's records, by stored key.
    Records(KeyspaceId),
    /// A keyspace's Merkle leaf digests. Each is the sum of the hashes of the records in the leaf,
    /// and is updated only with [`Change::Add`].
    Sums(KeyspaceId),
    /// A keyspace's tombstone index: the keys of records that are deleted or will expire, and can
    /// eventually be purged.
    Graves(KeyspaceId),
    /// The node's own state: its incarnation number, watermarks, hints and the last known cluster
    /// state.
    System,
}

/// A list of stored keys. The common case of one key needs no allocation.
pub type Keys = SmallVec<[Bytes; 1]>;

/// One change within a write.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Change {
    /// Sets the value of a key.
    Put(Table, Bytes, Bytes),
    /// Deletes a key.
    Delete(Table, Bytes),
    /// Adds a number to a leaf digest in [`Table::Sums`] without reading it. The digest is a
    /// little-endian 64-bit integer that starts at 0 and wraps around.
    Add(KeyspaceId, Leaf, i64),
    /// Deletes all keys in a span.
    DeleteSpan(Table, Span),
}

/// An operation on the store.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Call {
    /// Reads the values of the keys from one consistent snapshot.
    Read(Table, Keys),
    /// Reads entries from the start of the span until their size reaches the given number of bytes.
    /// Returns at least one entry unless the span is empty.
    Scan(Table, Span, usize),
    /// Applies changes atomically.
    Write {
        /// The changes, applied in order.
        changes: Vec<Change>,
        /// If true, the reply is sent once the changes survive a power failure. Otherwise it is
        /// sent once they survive a process crash.
        is_synced: bool,
    },
    /// Applies changes atomically if the current values of `keys` have the expected hashes.
    ///
    /// Otherwise it changes nothing and returns the current values. It may also do that if the
    /// values first have to be read from disk. The caller must prevent concurrent changes to the
    /// keys.
    WriteIf {
        /// The table that contains `keys`.
        table: Table,
        /// The keys whose values are compared.
        keys: Keys,
        /// The expected [`hash_of`] each key's value.
        hashes: SmallVec<[u64; 1]>,
        /// The changes, applied like an unsynced [`Call::Write`].
        changes: Vec<Change>,
    },
}

/// Returns the hash that [`Call::WriteIf`] compares: XXH3 of the value.
#[inline]
pub fn hash_of(value: &[u8]) -> u64 {
    xxh3_64(value)
}

/// Returns whether all `values` exist and have the given `hashes`, which is the condition of
/// [`Call::WriteIf`].
pub fn matches_hashes(values: &[Option<Bytes>], hashes: &[u64]) -> bool {
    let is_match = |(value, hash): (&Option<Bytes>, &u64)| {
        value.as_ref().is_some_and(|value| hash_of(value) == *hash)
    };
    values.len() == hashes.len() && values.iter().zip(hashes).all(is_match)
}

/// The result of a successful [`Call`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Reply {
    /// The values for a [`Call::Read`] in request order, or for a [`Call::WriteIf`] that changed
    /// nothing.
    Values(Vec<Option<Bytes>>),
    /// The result of a [`Call::Scan`].
    Page {
        /// The keys and values, in key order.
        entries: Vec<(Bytes, Bytes)>,
        /// Whether the span has no further entries.
        is_last: bool,
    },
    /// A [`Call::Write`] or [`Call::WriteIf`] was applied.
    Written,
}

/// Why a store call failed. A failed write may or may not have been applied.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum StoreError {
    /// The disk is full. Later calls may succeed once space is freed.
    #[error("the disk is full")]
    NoSpace,
    /// The data is corrupt. A replica never returns such data or copies it to other replicas.
    #[error("the stored data is corrupt")]
    Damaged,
    /// The store is unusable until it is reopened.
    #[error("the store has failed")]
    Failed,
}

/// The storage engine that holds a node's replicated data.
pub trait Store {
    /// Executes a call and blocks until it completes.
    ///
    /// # Errors
    /// A [`StoreError`] if the disk is full, the data is corrupt or the store has failed.
    fn carry_out(&self, call: &Call) -> Result<Reply, StoreError>;
}
