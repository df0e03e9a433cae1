//! Client requests: reads, writes, consistency levels and size limits.

use super::RequestError;
use crate::base::planted::{Bug, planted};
use crate::base::time::Timestamp;
use crate::base::token::Tablets;
use crate::store::{Key, PageLimits, Span};
use crate::version::{CausalContext, OperationId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Maximum size of a value.
pub const VALUE_BYTES_MAX: usize = 16 << 20;
/// Maximum number of entries in a write, or of keys in a read.
pub const ENTRY_COUNT_MAX: usize = 1024;
/// Maximum total size of the values in a write.
pub const WRITE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of version vector entries, and of operation ids, in a causal context. A key has
/// one entry per node incarnation that wrote it, and one operation id per sibling.
const CONTEXT_ENTRY_COUNT_MAX: usize = 1 << 16;
/// Maximum size of a page of a scan, not counting its last entry.
pub const PAGE_BYTES_MAX: u32 = 4 << 20;

/// The default request timeout.
const DEFAULT_TIMEOUT_MS: u32 = 1000;

/// The consistency level: how many replicas must acknowledge a write, or respond to a read, before
/// the client gets a response.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Level {
    /// For writes only: any node may store the write and forward it later, even one that is not a
    /// replica. Reads do not see the write until it has been forwarded.
    Any,
    /// The given number of replicas, from 1 to the replication factor (Dynamo's R or W).
    Count(u8),
    /// A majority of the replicas.
    Quorum,
    /// A majority of the replicas in the datacenter of the node that received the request.
    LocalQuorum,
    /// A majority of the replicas in each datacenter.
    EachQuorum,
    /// Every replica.
    All,
    /// A majority of the replicas, and the key behaves like a single copy. Each read sees the last
    /// write that completed before the read began, and never returns an older value than a previous
    /// read.
    Linearizable,
}

impl Level {
    /// One replica.
    pub const ONE: Level = Level::Count(1);
    /// Two replicas.
    pub const TWO: Level = Level::Count(2);
}

/// Whether substitutes may count towards a request's [`Level`].
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum QuorumMode {
    /// The keyspace's default, which is strict unless its engine is
    /// [`SLOPPY_QUORUM`](crate::quorum::SLOPPY_QUORUM). [`Level::Linearizable`] is always strict.
    #[default]
    Default,
    /// Only replicas count.
    Strict,
    /// Other nodes substitute for unavailable replicas, as in Dynamo's sloppy quorum. A read can
    /// then miss acknowledged writes. Not allowed at [`Level::Linearizable`].
    Sloppy,
    /// Like `Strict`, for a *group*: the first attempts of independent writes to one tablet, which
    /// are replicated together. Each entry of the [`Write`] is one write, in any partition, with
    /// the id that [`batch_operation`](crate::bulk::batch_operation) gives its index.
    ///
    /// Only a replica of a `quorum` keyspace accepts a group, and not at [`Level::Linearizable`].
    /// If a group is refused, its writes must be retried one by one.
    Group,
}

/// A put or delete of one key within a [`Write`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Entry {
    /// The key to write.
    pub key: Key,
    /// The new value, or `None` to delete the key.
    pub value: Option<Bytes>,
    /// The causal context, which determines the values that this write replaces.
    ///
    /// - A context from [`ReadEntry::seen`](super::ReadEntry::seen) replaces the values that the
    ///   client read.
    /// - `None` is a blind write, which replaces the existing values. At a quorum level, that
    ///   includes every write acknowledged before this one.
    /// - [`CausalContext::EMPTY`] replaces nothing, so the value becomes a sibling of the others.
    pub seen: Option<CausalContext>,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub expires: Option<u64>,
}

impl Entry {
    /// Creates an entry that replaces the existing values of `key` with `value`.
    pub fn put(key: &Key, value: impl Into<Bytes>) -> Entry {
        Entry { value: Some(value.into()), ..Entry::delete(key) }
    }

    /// Creates an entry that deletes `key`.
    pub fn delete(key: &Key) -> Entry {
        Entry { key: key.clone(), value: None, seen: None, expires: None }
    }
}

/// A write of one or more keys in one partition. Each replica applies it atomically.
///
/// With [`QuorumMode::Group`], the keys only have to be in one tablet.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Write {
    /// 1 to [`ENTRY_COUNT_MAX`] entries with distinct keys in the same partition.
    pub entries: Vec<Entry>,
    /// A random id that the client chooses. With an id, the write can safely be retried after any
    /// response. Clients that never retry can use [`OperationId::NONE`].
    pub operation: OperationId,
    /// The time since the first attempt, or `None` if this is the first attempt. Retries older than
    /// the keyspace's [`retry_ms`](crate::cluster::Settings::retry_ms) are rejected.
    pub age_ms: Option<u32>,
    /// The consistency level.
    pub level: Level,
    /// Whether replicas sync the write to disk before they acknowledge it, so that it survives a
    /// power failure.
    pub is_synced: bool,
    /// The timeout, capped at the keyspace's [`retry_ms`](crate::cluster::Settings::retry_ms).
    pub timeout_ms: u32,
    /// The time at which a deferred write was accepted. The node that stores the write for later
    /// delivery sets this, so that the write does not replace newer ones. Clients must leave it
    /// `None`.
    pub taken: Option<Timestamp>,
    /// The latest timestamp that the client has received
    /// ([`WriteReceipt::time`](super::WriteReceipt::time) or
    /// [`ReadEntry::time`](super::ReadEntry::time)). The write gets a later one; see
    /// [`EngineContext::time_after`](super::EngineContext::time_after).
    pub after: Timestamp,
}

impl Write {
    /// Creates an unsynced write with a timeout of 1 s and no operation id.
    pub fn new(entries: Vec<Entry>, level: Level) -> Write {
        let (operation, age_ms, taken) = (OperationId::NONE, None, None);
        let (is_synced, timeout_ms, after) = (false, DEFAULT_TIMEOUT_MS, Timestamp(0));
        Write { entries, operation, age_ms, level, is_synced, timeout_ms, taken, after }
    }

    /// Checks that the write is well-formed and within the size limits. [`Node`](crate::node::Node)
    /// calls this before it passes the write to an engine.
    ///
    /// # Errors
    /// [`RequestError::Invalid`], which names the violated limit.
    pub fn check(&self) -> Result<(), RequestError> {
        self.check_entries(false)
    }

    /// Like [`Write::check`], for a [`QuorumMode::Group`].
    pub(crate) fn check_group(&self, tablets: Tablets) -> Result<(), RequestError> {
        self.check_entries(true)?;
        let tablet = tablets.of(self.entries[0].key.token());
        if self.entries.iter().any(|entry| tablets.of(entry.key.token()) != tablet) {
            return Err(RequestError::invalid("all writes of a group must be in one tablet"));
        }
        if self.age_ms.is_some() {
            return Err(RequestError::invalid("the writes of a group must be retried one by one"));
        }
        if self.level == Level::Linearizable {
            // It would first read all its records, of any size, from a quorum.
            return Err(RequestError::invalid("linearizable writes must be sent one by one"));
        }
        Ok(())
    }

    /// Returns the operation id of the entry at `index`.
    pub(crate) fn operation_of(&self, index: usize, is_group: bool) -> OperationId {
        match is_group && !planted(Bug::GroupSharesOperationId) {
            true => self.operation.offset(index),
            false => self.operation,
        }
    }

    fn check_entries(&self, is_group: bool) -> Result<(), RequestError> {
        let Some(first) = self.entries.first() else {
            return Err(RequestError::invalid("a write without entries is not allowed"));
        };
        if self.entries.len() > ENTRY_COUNT_MAX {
            let detail = format!(
                "the write has {} entries; the limit is {ENTRY_COUNT_MAX}",
                self.entries.len()
            );
            return Err(RequestError::invalid(detail));
        }
        let partition = first.key.parts().map(|parts| parts.0);
        let (mut keys, mut bytes) = (BTreeSet::new(), 0);
        for entry in &self.entries {
            let length = entry.value.as_ref().map_or(0, Bytes::len);
            if length > VALUE_BYTES_MAX {
                let detail = format!("a value has {length} bytes; the limit is {VALUE_BYTES_MAX}");
                return Err(RequestError::invalid(detail));
            }
            bytes += length;
            if entry.key.parts().is_none_or(|parts| !is_group && Some(parts.0) != partition) {
                return Err(RequestError::invalid(
                    "all entries of a write must be in one partition",
                ));
            }
            let context_entry_count = entry.seen.as_ref().map_or(0, |causal_context| {
                causal_context.operations.len().max(causal_context.context.last_dots().count())
            });
            if context_entry_count > CONTEXT_ENTRY_COUNT_MAX {
                let detail = format!(
                    "a context has {context_entry_count} entries; the limit is \
                     {CONTEXT_ENTRY_COUNT_MAX}, so pass back only contexts that a node returned"
                );
                return Err(RequestError::invalid(detail));
            }
            if self.entries.len() > 1 && !keys.insert(entry.key.stored()) {
                return Err(RequestError::invalid("the write contains the same key twice"));
            }
        }
        if bytes > WRITE_BYTES_MAX {
            let detail = format!(
                "the values of the write total {bytes} bytes; the limit is {WRITE_BYTES_MAX}"
            );
            return Err(RequestError::invalid(detail));
        }
        Ok(())
    }
}

/// The keys that a read covers.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum ReadTarget {
    /// A point read of up to [`ENTRY_COUNT_MAX`] distinct keys in one tablet.
    Keys(Vec<Key>),
    /// An ordered scan of a key range within one tablet, such as a partition.
    Span {
        /// The key range.
        span: Span,
        /// The page ends after this many bytes have been scanned, including tombstones. A page can
        /// therefore be empty without being the last. It may be an encoded [`PageLimits`].
        bytes_max: u32,
    },
}

impl ReadTarget {
    /// Returns the options of a scan's page, within [`PAGE_BYTES_MAX`], or `None` for a point read.
    pub fn page_limits(&self) -> Option<PageLimits> {
        let ReadTarget::Span { bytes_max, .. } = self else { return None };
        let mut limits = PageLimits::of(*bytes_max as usize);
        limits.bytes_max = limits.bytes_max.min(PAGE_BYTES_MAX as usize);
        Some(limits)
    }

    /// Returns whether this is a scan from the end of its span.
    pub fn is_reverse(&self) -> bool {
        self.page_limits().is_some_and(|limits| limits.is_reverse)
    }

    /// Replaces an encoded [`PageLimits`] with its byte limit, for a receiver that knows no more.
    pub(crate) fn keep_only_byte_limit(&mut self) {
        if let (Some(limits), ReadTarget::Span { bytes_max, .. }) = (self.page_limits(), self) {
            *bytes_max = limits.bytes_max as u32;
        }
    }
}

/// A point read or a scan.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Read {
    /// The keys to read.
    pub what: ReadTarget,
    /// The consistency level.
    pub level: Level,
    /// The timeout, capped at the keyspace's [`retry_ms`](crate::cluster::Settings::retry_ms).
    pub timeout_ms: u32,
}

impl Read {
    /// Creates a point read of keys in one partition, with a timeout of 1 s.
    pub fn keys(keys: Vec<Key>, level: Level) -> Read {
        Read { what: ReadTarget::Keys(keys), level, timeout_ms: DEFAULT_TIMEOUT_MS }
    }

    pub(super) fn check(&self) -> Result<(), RequestError> {
        match &self.what {
            ReadTarget::Keys(keys) if keys.len() > ENTRY_COUNT_MAX => {
                let detail =
                    format!("the read has {} keys; the limit is {ENTRY_COUNT_MAX}", keys.len());
                Err(RequestError::invalid(detail))
            }
            _ => Ok(()),
        }
    }

    /// Returns the key if this is a point read of exactly one key.
    pub fn only_key(&self) -> Option<&Key> {
        match &self.what {
            ReadTarget::Keys(keys) => <&[Key; 1]>::try_from(&keys[..]).ok().map(|[key]| key),
            ReadTarget::Span { .. } => None,
        }
    }
}

impl Request {
    /// Checks that the request is well-formed and within the size limits.
    ///
    /// # Errors
    /// [`RequestError::Invalid`], which names the violated limit.
    pub fn check(&self) -> Result<(), RequestError> {
        match self {
            Request::Write(write) => write.check(),
            Request::Read(read) => read.check(),
        }
    }
}

/// A client request.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Request {
    /// A write, which returns [`Response::Written`](super::Response::Written) on success.
    Write(Write),
    /// A read, which returns [`Response::Read`](super::Response::Read) on success.
    Read(Read),
}

impl From<Write> for Request {
    fn from(write: Write) -> Request {
        Request::Write(write)
    }
}

impl From<Read> for Request {
    fn from(read: Read) -> Request {
        Request::Read(read)
    }
}
