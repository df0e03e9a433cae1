//! Writes, and their size limits.

use super::{
    DEFAULT_TIMEOUT_MS, ENTRY_COUNT_MAX, GROUP_ENTRY_COUNT_MAX, Level, QuorumMode, RequestError,
};
use crate::base::planted::{Bug, planted};
use crate::base::time::Timestamp;
use crate::base::token::Tablets;
use crate::storage::Key;
use crate::version::{CausalContext, OperationId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Maximum size of a value.
pub const VALUE_BYTES_MAX: usize = 16 << 20;
/// Maximum total size of the values in a write.
pub const WRITE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of version vector entries, and of operation ids, in a causal context. A key has
/// one entry per node incarnation that wrote it, and one operation id per sibling.
const CONTEXT_ENTRY_COUNT_MAX: usize = 1 << 16;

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
/// In a [`Request::Group`](super::Request::Group), the keys only have to be in one tablet.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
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
    /// Whether substitutes count towards the level.
    pub mode: QuorumMode,
    /// Whether replicas sync the write to disk before they acknowledge it, so that it survives a
    /// power failure.
    pub is_synced: bool,
    /// The timeout, capped at the keyspace's [`retry_ms`](crate::cluster::Settings::retry_ms).
    pub timeout_ms: u32,
    /// The time at which a deferred write was accepted. The node that stores the write for later
    /// delivery sets this, so that the write does not replace newer ones. Clients must leave it
    /// `None`.
    pub deferred_at: Option<Timestamp>,
    /// The latest timestamp that the client has received
    /// ([`WriteReceipt::time`](super::WriteReceipt::time) or
    /// [`ReadEntry::time`](super::ReadEntry::time)). The write gets a later one; see
    /// [`EngineContext::time_after`](crate::protocol::EngineContext::time_after).
    pub after: Timestamp,
}

impl Write {
    /// Creates an unsynced write with a timeout of 1 s and no operation id.
    pub fn new(entries: Vec<Entry>, level: Level) -> Write {
        Write {
            entries,
            operation: OperationId::NONE,
            age_ms: None,
            level,
            mode: QuorumMode::Default,
            is_synced: false,
            timeout_ms: DEFAULT_TIMEOUT_MS,
            deferred_at: None,
            after: Timestamp(0),
        }
    }

    /// Sets [`Write::operation`].
    #[must_use]
    pub fn with_operation(self, operation: OperationId) -> Write {
        Write { operation, ..self }
    }

    /// Sets [`Write::level`].
    #[must_use]
    pub fn with_level(self, level: Level) -> Write {
        Write { level, ..self }
    }

    /// Sets [`Write::timeout_ms`].
    #[must_use]
    pub fn with_timeout_ms(self, timeout_ms: u32) -> Write {
        Write { timeout_ms, ..self }
    }

    /// Sets [`Write::is_synced`].
    #[must_use]
    pub fn synced(self) -> Write {
        Write { is_synced: true, ..self }
    }

    /// Makes the write a retry of an attempt that was sent `age_ms` ago.
    #[must_use]
    pub fn retried_after_ms(self, age_ms: u32) -> Write {
        Write { age_ms: Some(age_ms), ..self }
    }

    /// Checks that the write is well-formed and within the size limits. [`Node`](crate::node::Node)
    /// calls this before it passes the write to an engine.
    ///
    /// # Errors
    /// [`RequestError::Invalid`], which names the violated limit.
    pub fn check(&self) -> Result<(), RequestError> {
        self.check_entries(false)
    }

    /// Like [`Write::check`], for a [`Request::Group`](super::Request::Group).
    pub(crate) fn check_group(&self, tablets: Tablets) -> Result<(), RequestError> {
        self.check_entries(true)?;
        let tablet = tablets.of(self.entries[0].key.token());
        if self.entries.iter().any(|entry| tablets.of(entry.key.token()) != tablet) {
            return Err(RequestError::invalid("all writes of a group must be in one tablet"));
        }
        if self.age_ms.is_some() {
            return Err(RequestError::invalid("the writes of a group must be retried one by one"));
        }
        if self.mode == QuorumMode::Sloppy {
            return Err(RequestError::invalid("sloppy writes must be sent one by one"));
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
        let count_max = if is_group { GROUP_ENTRY_COUNT_MAX } else { ENTRY_COUNT_MAX };
        if self.entries.len() > count_max {
            let detail =
                format!("the write has {} entries; the limit is {count_max}", self.entries.len());
            return Err(RequestError::invalid(detail));
        }
        let mut bytes = 0;
        for entry in &self.entries {
            let length = entry.value.as_ref().map_or(0, Bytes::len);
            if length > VALUE_BYTES_MAX {
                let detail = format!("a value has {length} bytes; the limit is {VALUE_BYTES_MAX}");
                return Err(RequestError::invalid(detail));
            }
            bytes += length;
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
        }
        if self.entries.len() > 1 {
            let (partition, mut keys) = (first.key.partition(), BTreeSet::new());
            if !is_group && self.entries.iter().any(|entry| entry.key.partition() != partition) {
                let detail = "all entries of a write must be in one partition";
                return Err(RequestError::invalid(detail));
            }
            if !self.entries.is_sorted_by(|previous, next| previous.key < next.key)
                && !self.entries.iter().all(|entry| keys.insert(entry.key.stored()))
            {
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
