//! The released store interface, and its conversions.

pub use crate::storage::{
    KEY_BYTES_MAX, Key, Keys, LARGE_RECORD_BYTES, LEAVES_PER_TABLET, Leaf, PageLimits,
    RECORD_HEAD_BYTES, Span, hash_of, matches_hashes, token_of,
};
#[cfg(feature = "lsm")]
pub use {
    super::lsm::Progress,
    crate::storage::{LsmStore, open_without_blobs, record_options},
};
// The names in 0.1.0.
pub use self::{
    ColumnFamily as Table, StoreRequest as Call, StoreResponse as Reply, matches_hashes as are_held,
};

use crate::base::ids::KeyspaceId;
use crate::base::token::Tablets;
use crate::request::codec::packed_limits;
use crate::storage::bounded_read::READ_BYTES_MAX;
use crate::storage::{self as new, ReadLimit, StoreResult};
use bytes::Bytes;
use smallvec::SmallVec;

/// The last key of a read that may stop at a size limit. No record has this key, because its
/// partition key is empty. A store that takes it for a key returns all values, which is correct.
const BOUNDED_MARKER: &[u8] = b"\xff\xff\xff\xff\xff\xff\xff\xff\0bounded";

#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum ColumnFamily {
    Records(KeyspaceId),
    Sums(KeyspaceId),
    Graves(KeyspaceId),
    System,
}

impl ColumnFamily {
    pub const fn engine_state(keyspace: KeyspaceId) -> ColumnFamily {
        ColumnFamily::Graves(keyspace)
    }
}

impl From<ColumnFamily> for new::ColumnFamily {
    fn from(it: ColumnFamily) -> Self {
        match it {
            ColumnFamily::Records(id) => Self::Records(id),
            ColumnFamily::Sums(id) => Self::LeafDigests(id),
            ColumnFamily::Graves(id) => Self::EngineState(id),
            ColumnFamily::System => Self::System,
        }
    }
}

impl From<new::ColumnFamily> for ColumnFamily {
    fn from(it: new::ColumnFamily) -> Self {
        match it {
            new::ColumnFamily::Records(id) => Self::Records(id),
            new::ColumnFamily::LeafDigests(id) => Self::Sums(id),
            new::ColumnFamily::EngineState(id) => Self::Graves(id),
            new::ColumnFamily::System => Self::System,
        }
    }
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Change {
    Put(ColumnFamily, Bytes, Bytes),
    Delete(ColumnFamily, Bytes),
    Add(KeyspaceId, Leaf, i64),
    DeleteSpan(ColumnFamily, Span),
}

impl From<Change> for new::Change {
    fn from(it: Change) -> Self {
        match it {
            Change::Put(family, key, value) => Self::Put(family.into(), key, value),
            Change::Delete(family, key) => Self::Delete(family.into(), key),
            Change::Add(keyspace, leaf, delta) => Self::Add(keyspace, leaf, delta),
            Change::DeleteSpan(family, span) => Self::DeleteSpan(family.into(), span),
        }
    }
}

/// Converts the changes that a released store knows. It has no reserve.
fn released_changes(changes: Vec<new::Change>) -> Vec<Change> {
    let convert = |change| match change {
        new::Change::Put(family, key, value) => Some(Change::Put(family.into(), key, value)),
        new::Change::Delete(family, key) => Some(Change::Delete(family.into(), key)),
        new::Change::Add(keyspace, leaf, delta) => Some(Change::Add(keyspace, leaf, delta)),
        new::Change::DeleteSpan(family, span) => Some(Change::DeleteSpan(family.into(), span)),
        new::Change::AllowReserve => None,
    };
    changes.into_iter().filter_map(convert).collect()
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum StoreRequest {
    Read(ColumnFamily, Keys),
    /// The byte limit may be an encoded [`PageLimits`].
    Scan(ColumnFamily, Span, usize),
    Write {
        changes: Vec<Change>,
        is_synced: bool,
    },
    WriteIf {
        table: ColumnFamily,
        keys: Keys,
        hashes: SmallVec<[u64; 1]>,
        changes: Vec<Change>,
    },
}

impl StoreRequest {
    /// Returns a conditional write whose condition never holds.
    pub fn read_heads(table: ColumnFamily, keys: Keys) -> StoreRequest {
        if keys.is_empty() {
            return StoreRequest::Read(table, keys);
        }
        StoreRequest::WriteIf { table, keys, hashes: SmallVec::new(), changes: Vec::new() }
    }
}

fn convert_all(changes: Vec<Change>) -> Vec<new::Change> {
    changes.into_iter().map(Change::into).collect()
}

impl From<StoreRequest> for new::StoreRequest {
    fn from(it: StoreRequest) -> Self {
        match it {
            StoreRequest::Read(family, mut keys)
                if keys.last().is_some_and(|key| key == BOUNDED_MARKER) =>
            {
                keys.pop();
                Self::Read(family.into(), keys, ReadLimit::Bytes(READ_BYTES_MAX))
            }
            StoreRequest::Read(family, keys) => Self::read(family.into(), keys),
            StoreRequest::Scan(family, span, number) => {
                Self::Scan(family.into(), span, packed_limits::decode(number))
            }
            StoreRequest::Write { changes, is_synced } => {
                Self::write(convert_all(changes), is_synced)
            }
            StoreRequest::WriteIf { table, keys, hashes, changes } => Self::WriteIf {
                family: table.into(),
                keys,
                hashes,
                changes: convert_all(changes).into(),
            },
        }
    }
}

impl From<new::StoreRequest> for StoreRequest {
    fn from(it: new::StoreRequest) -> Self {
        match it {
            new::StoreRequest::Read(family, keys, ReadLimit::Heads) => {
                Self::read_heads(family.into(), keys)
            }
            new::StoreRequest::Read(family, mut keys, limit) => {
                if limit == ReadLimit::Bytes(READ_BYTES_MAX) {
                    keys.push(Bytes::from_static(BOUNDED_MARKER));
                }
                Self::Read(family.into(), keys)
            }
            new::StoreRequest::Scan(family, span, limits) => {
                Self::Scan(family.into(), span, packed_limits::encode(limits))
            }
            new::StoreRequest::Write { changes, is_synced } => {
                Self::Write { changes: released_changes(changes.into()), is_synced }
            }
            new::StoreRequest::WriteIf { family, keys, hashes, changes } => Self::WriteIf {
                table: family.into(),
                keys,
                hashes,
                changes: released_changes(changes.into()),
            },
            new::StoreRequest::SumRecords { keyspace, span, bytes_max, .. } => {
                let limits = packed_limits::encode(PageLimits::bytes(bytes_max));
                Self::Scan(ColumnFamily::Records(keyspace), span, limits)
            }
            new::StoreRequest::BulkLoad(load) => {
                Self::Write { changes: released_changes(load.changes()), is_synced: true }
            }
        }
    }
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum StoreResponse {
    Values(Vec<Option<Bytes>>),
    Page { entries: Vec<(Bytes, Bytes)>, is_last: bool },
    Written,
}

impl From<StoreResponse> for new::StoreResponse {
    fn from(it: StoreResponse) -> Self {
        match it {
            StoreResponse::Values(values) => Self::Values(values.into()),
            StoreResponse::Page { entries, is_last } => Self::Page { entries, is_last },
            StoreResponse::Written => Self::Written,
        }
    }
}

impl From<new::StoreResponse> for StoreResponse {
    fn from(it: new::StoreResponse) -> Self {
        match it {
            new::StoreResponse::Values(values) => Self::Values(values.into_vec()),
            new::StoreResponse::Page { entries, is_last } => Self::Page { entries, is_last },
            new::StoreResponse::Written => Self::Written,
        }
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{}", new::StoreError::from(*self))]
pub enum StoreError {
    NoSpace,
    Damaged,
    Failed,
}

impl From<StoreError> for new::StoreError {
    fn from(it: StoreError) -> Self {
        match it {
            StoreError::NoSpace => Self::NoSpace,
            StoreError::Damaged => Self::Corruption,
            StoreError::Failed => Self::Failed,
        }
    }
}

impl From<new::StoreError> for StoreError {
    fn from(it: new::StoreError) -> Self {
        match it {
            new::StoreError::NoSpace => Self::NoSpace,
            new::StoreError::Corruption => Self::Damaged,
            new::StoreError::Failed => Self::Failed,
        }
    }
}

pub(super) fn to_released(result: StoreResult) -> Result<StoreResponse, StoreError> {
    result.map(Into::into).map_err(Into::into)
}

pub(super) fn from_released(result: Result<StoreResponse, StoreError>) -> StoreResult {
    result.map(Into::into).map_err(Into::into)
}

pub trait Store {
    fn carry_out(&self, request: &StoreRequest) -> Result<StoreResponse, StoreError>;
}

/// Makes a pointer to a released store a current store.
pub(super) struct ReleasedStore<P>(pub(super) P);

impl<P: std::ops::Deref<Target: Store>> new::Store for ReleasedStore<P> {
    fn execute(&self, request: &new::StoreRequest) -> StoreResult {
        from_released(self.0.carry_out(&request.clone().into()))
    }
}

pub fn roots(store: &impl Store, id: KeyspaceId, tablets: Tablets) -> Result<Vec<u64>, StoreError> {
    Ok(new::roots(&ReleasedStore(store), id, tablets)?)
}

#[doc(hidden)]
impl PageLimits {
    pub fn encode(self) -> u32 {
        packed_limits::pack(self)
    }

    pub fn decode(number: usize) -> Option<PageLimits> {
        packed_limits::unpack(number)
    }

    pub fn of(number: usize) -> PageLimits {
        packed_limits::decode(number)
    }
}
