//! The interface between replication and the local storage engine.
//!
//! The replication code does no I/O. It emits a [`StoreRequest`], and the node's *driver* (the
//! server or the simulator) executes it on a [`Store`] and passes back the [`StoreResponse`]. The
//! response may come immediately, after disk I/O, or never if the process crashes first.
//!
//! A store consists of sorted key-value maps, each named by a [`ColumnFamily`]: 3 for each
//! replicated keyspace, and 1 for the node's own state. It must guarantee the following, as
//! `treering_lsm` does:
//!
//! 1. The changes of one [`StoreRequest::Write`] or [`StoreRequest::WriteIf`] are atomic.
//! 2. A write is visible to every read issued after its response.
//! 3. After a crash, the store recovers a prefix of the writes that includes all synced ones.
//! 4. Requests take effect in the order in which an engine issues them, whatever the order of their
//!    responses. A read, even one that waits for the disk, sees exactly the successful
//!    [`StoreRequest::Write`]s issued before it: no later one, and no unsynced one that has failed.
//!    The `raft` engine derives the version of a read and the position of a snapshot from this.
//!    Only a [`StoreRequest::BulkLoad`] may take effect later.

pub(crate) mod bounded_read;
mod bulk_load;
mod changes;
mod key;
#[cfg(feature = "lsm")]
mod lsm;
mod page_limits;
mod record_sums;
mod roots;

#[cfg(feature = "lsm")]
pub use lsm::{LsmStore, Progress, open_without_blobs, record_options};

pub use bulk_load::BulkLoad;
pub use changes::Changes;
pub use page_limits::PageLimits;
pub(crate) use record_sums::RecordSums;
pub use roots::roots;
pub(crate) use roots::visit_digests;

pub use key::{KEY_BYTES_MAX, Key, LEAVES_PER_TABLET, Leaf, Span, token_of};

use crate::base::ids::KeyspaceId;
use crate::base::token::Tablets;
use bytes::Bytes;
use smallvec::SmallVec;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// The encoded size from which the server stores a record in a blob file. Below it, the copy of the
/// head in the table would be too large a part of the record.
pub const LARGE_RECORD_BYTES: u32 = 2048;

/// The number of bytes at the start of a large record that are also stored in the table. They fit
/// the version data of one value, with 8 superseded operations and about 9 incarnations.
pub const RECORD_HEAD_BYTES: u16 = 384;

/// Names a sorted key-value map within the store.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub enum ColumnFamily {
    /// A keyspace's data. Maps each encoded [`Key`] to an encoded
    /// [`Record`](crate::version::Record), or to a plain value for the `local` replication engine.
    Records(KeyspaceId),
    /// A keyspace's Merkle leaf digests, which anti-entropy compares. Each is the sum of the hashes
    /// of the records in a [`Leaf`], and is updated only with [`Change::Add`].
    LeafDigests(KeyspaceId),
    /// The other state of a keyspace's engine, which chooses the keys. The `raft` engine keeps its
    /// log there, and the `quorum` engine its tombstone index.
    EngineState(KeyspaceId),
    /// The node's own state: its [incarnation](crate::version::Incarnation) number, its
    /// [watermarks](crate::version::Watermark), the hints for hinted handoff and the last known
    /// cluster state.
    System,
}

impl ColumnFamily {
    /// Returns the keyspace that the column family belongs to, or `None` for `System`.
    pub fn keyspace(self) -> Option<KeyspaceId> {
        match self {
            ColumnFamily::Records(id)
            | ColumnFamily::LeafDigests(id)
            | ColumnFamily::EngineState(id) => Some(id),
            ColumnFamily::System => None,
        }
    }

    /// Returns all column families of a keyspace.
    pub(crate) fn all_of(id: KeyspaceId) -> [ColumnFamily; 3] {
        [ColumnFamily::Records(id), ColumnFamily::LeafDigests(id), ColumnFamily::EngineState(id)]
    }
}

/// A dummy key in [`ColumnFamily::System`], for writes that have nothing else to store.
const SYNC_KEY: &[u8] = b"sync";

/// A list of stored keys. The common case of one key needs no allocation.
pub type Keys = SmallVec<[Bytes; 1]>;

/// Clones the key of each item. `collect` alone takes several times as long for a single one.
#[inline]
pub(crate) fn keys_of<T>(items: &[T], key: impl Fn(&T) -> &Bytes) -> Keys {
    match items {
        [item] => Keys::from_buf([key(item).clone()]),
        _ => items.iter().map(|item| key(item).clone()).collect(),
    }
}

/// The results of a point read. Up to 2 need no allocation.
pub type Values = SmallVec<[Option<Bytes>; 2]>;

/// One change within a write.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Change {
    /// Sets the value of a key: `Put(column family, key, value)`.
    Put(ColumnFamily, Bytes, Bytes),
    /// Deletes a key: `Delete(column family, key)`.
    Delete(ColumnFamily, Bytes),
    /// Adds a delta to a Merkle leaf digest in [`ColumnFamily::LeafDigests`] without reading it,
    /// like a RocksDB merge: `Add(keyspace, leaf, delta)`. The digest is a little-endian 64-bit
    /// integer that starts at 0 and wraps around.
    Add(KeyspaceId, Leaf, i64),
    /// Deletes all keys in a key range (a range delete).
    DeleteSpan(ColumnFamily, Span),
    /// Changes nothing, but lets the write use the space that a full disk keeps in reserve. It
    /// marks the writes that free space, and those on which freeing space depends.
    AllowReserve,
}

/// How much a [`StoreRequest::Read`] has to return. A store may always return more.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum ReadLimit {
    /// All values, whole.
    None,
    /// All values, but only the start of a large one if the rest is expensive to read. The caller
    /// must prevent concurrent changes to the keys.
    Heads,
    /// The values of as many of the first keys as fit in this many bytes, like RocksDB's
    /// `value_size_soft_limit`.
    Bytes(usize),
}

/// A read or write that the driver executes on the store.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum StoreRequest {
    /// Reads the values of the keys from one consistent snapshot.
    Read(ColumnFamily, Keys, ReadLimit),
    /// Reads one page of a key range. Returns at least one entry unless the range is empty.
    Scan(ColumnFamily, Span, PageLimits),
    /// Applies changes atomically.
    Write {
        /// The changes, applied in order.
        changes: Changes,
        /// If true, the response is sent once the changes survive a power failure. Otherwise it is
        /// sent once they survive a process crash.
        is_synced: bool,
    },
    /// A conditional write. Applies changes atomically if the current values of `keys` have the
    /// expected hashes.
    ///
    /// Otherwise it changes nothing and returns the current values. It may also do that if the
    /// values first have to be read from disk. The caller must prevent concurrent changes to the
    /// keys.
    ///
    /// It compares and returns the values that a read with [`ReadLimit::Heads`] returns.
    WriteIf {
        /// The column family that contains `keys`.
        family: ColumnFamily,
        /// The keys whose values are compared.
        keys: Keys,
        /// For each key, the expected hash of its value, as computed by [`hash_of`].
        hashes: SmallVec<[u64; 1]>,
        /// The changes, applied like an unsynced [`StoreRequest::Write`].
        changes: Changes,
    },
    /// Adds many new records atomically, like a synced [`StoreRequest::Write`] of
    /// [`BulkLoad::changes`]. It may take effect at any time before its response, so the caller
    /// must prevent concurrent changes to the keys. A later range delete of them makes it void.
    BulkLoad(Arc<BulkLoad>),
    /// Adds up the [version hashes](crate::version::Record::version_hash) of the records in each
    /// [`Leaf`], from one snapshot. Returns a page of whole leaves, which maps the first token of
    /// each nonempty leaf to its digest.
    ///
    /// A store may instead return the records, as for a [`StoreRequest::Scan`] of `bytes_max`.
    SumRecords {
        /// The keyspace of the records.
        keyspace: KeyspaceId,
        /// The keys of some whole leaves.
        span: Span,
        /// The tablets that determine the width of a leaf.
        tablets: Tablets,
        /// The page ends with the leaf in which this many bytes have been read.
        bytes_max: usize,
    },
}

impl StoreRequest {
    /// Returns a read of whole values.
    #[inline]
    pub fn read(family: ColumnFamily, keys: Keys) -> StoreRequest {
        StoreRequest::Read(family, keys, ReadLimit::None)
    }

    /// Returns a [`StoreRequest::Write`].
    #[inline(always)]
    pub fn write(changes: Vec<Change>, is_synced: bool) -> StoreRequest {
        StoreRequest::Write { changes: changes.into(), is_synced }
    }

    /// Returns a request that completes when all earlier writes are synced to disk.
    pub(crate) fn sync() -> StoreRequest {
        StoreRequest::write(Vec::new(), true)
    }

    /// Returns a synced write that succeeds only if the disk has room for ordinary writes of
    /// `bytes`, and keeps nothing. An empty write may use the reserve, to sync those that have.
    pub(crate) fn probe_disk(bytes: usize) -> StoreRequest {
        let put = |bytes| Change::Put(ColumnFamily::System, SYNC_KEY.into(), vec![0; bytes].into());
        StoreRequest::write(vec![put(bytes), put(0)], true)
    }

    /// Returns a scan of leaf digests within one tablet, which the store may add up.
    pub(crate) fn sum_digests(keyspace: KeyspaceId, leaves: Span) -> StoreRequest {
        let limits = PageLimits { reads_heads: true, ..PageLimits::bytes(1 << 20) };
        StoreRequest::Scan(ColumnFamily::LeafDigests(keyspace), leaves, limits)
    }
}

/// Returns the hash that [`StoreRequest::WriteIf`] compares: XXH3 of the value.
#[inline]
pub fn hash_of(value: &[u8]) -> u64 {
    xxh3_64(value)
}

/// Returns whether all `values` exist and have the given `hashes`, which is the condition of
/// [`StoreRequest::WriteIf`].
pub fn matches_hashes(values: &[Option<Bytes>], hashes: &[u64]) -> bool {
    let is_match = |(value, hash): (&Option<Bytes>, &u64)| {
        value.as_ref().is_some_and(|value| hash_of(value) == *hash)
    };
    values.len() == hashes.len() && values.iter().zip(hashes).all(is_match)
}

/// The result of a successful [`StoreRequest`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum StoreResponse {
    /// The values for a [`StoreRequest::Read`] in request order, or for a [`StoreRequest::WriteIf`]
    /// that changed nothing.
    Values(Values),
    /// The result of a [`StoreRequest::Scan`] or [`StoreRequest::SumRecords`].
    Page {
        /// The keys and values, in key order.
        entries: Vec<(Bytes, Bytes)>,
        /// Whether the span has no further entries.
        is_last: bool,
    },
    /// A [`StoreRequest::Write`] or [`StoreRequest::WriteIf`] was applied.
    Written,
}

/// Why a store request failed. A failed write may still take effect: at once if only its sync has
/// failed, and otherwise when the store is reopened.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The disk is full. Later requests may succeed once space is freed.
    #[error("the disk is full")]
    NoSpace,
    /// The data is corrupt. A replica never returns such data or copies it to other replicas.
    #[error("the stored data is corrupt")]
    Corruption,
    /// The store is unusable until it is reopened.
    #[error("the store has failed")]
    Failed,
}

/// The result of a [`StoreRequest`].
pub type StoreResult = Result<StoreResponse, StoreError>;

/// The storage engine that holds a node's replicated data.
pub trait Store {
    /// Executes a request and blocks until it completes.
    fn execute(&self, request: &StoreRequest) -> StoreResult;
}
