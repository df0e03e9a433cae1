//! A log entry while the proposer adds effects to it. Its bytes are in the shared builder.

use super::outcome::Outcome;
use crate::base::planted::{Bug, planted};
use crate::raft::io::Io;
use crate::raft::requests::evaluate::{Inputs, value_bytes};
use crate::raft::state::batch::Effect;
use crate::request::{Version, VersionedValue};
use bytes::Bytes;
use smallvec::SmallVec;

/// Returns the earlier of two times, where `None` is never.
pub(super) fn earliest(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    one.zip(other).map(|(one, other)| one.min(other)).or(one).or(other)
}

/// The state of a tablet after all entries that its leader has proposed.
#[derive(Debug, Default)]
pub(super) struct Tail {
    pub(super) version: Version,
    /// New versions must also exceed this one.
    pub(super) version_min: Version,
    /// When `version` may last have been raised to one from the past. The stream must not take that
    /// position for an old one.
    pub(super) raised_ms: u64,
    pub(super) generation: u64,
    pub(super) keeps_changes: bool,
    pub(super) keeps_old_values: bool,
    /// The stream needs the log, so whole entries count as its changes.
    pub(super) keeps_log: bool,
    /// The size of the changes that the state of the stream does not count yet.
    pub(super) change_bytes: u64,
}

/// An entry that is not applied yet.
#[derive(Debug, Default)]
pub(super) struct Proposal {
    pub(super) index: u64,
    pub(super) byte_count: usize,
    /// The hashes of its operations.
    pub(super) operations: SmallVec<[u64; 1]>,
    pub(super) writes: SmallVec<[(Bytes, Option<VersionedValue>); 1]>,
    pub(super) outcomes: Vec<Outcome>,
    /// The earliest time at which the expiry index needs attention because of this entry.
    pub(super) expires_ms: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Draft<'a> {
    pub(super) tail: &'a mut Tail,
    /// The records that were read for the entry, after its writes so far.
    pub(super) values: &'a mut Inputs,
    pub(super) proposal: &'a mut Proposal,
    pub(super) wall_us: u64,
}

impl Draft<'_> {
    /// Returns the first unused version that is at least `min`.
    #[inline]
    pub(super) fn version_from(&self, min: u64) -> Version {
        Version(min.max(self.tail.version.max(self.tail.version_min).0.saturating_add(1)))
    }

    #[inline]
    pub(super) fn next_version(&self) -> Version {
        self.version_from(self.wall_us)
    }

    /// Returns the size of the old values that writing `keys` adds to the entry.
    pub(super) fn old_bytes<'k>(&self, keys: impl Iterator<Item = &'k Bytes>) -> usize {
        let keys = keys.take_while(|_| self.tail.keeps_old_values);
        value_bytes(keys.filter_map(|key| self.values.get(key)))
    }

    /// Adds a write with `version`, and makes it visible to later ones.
    #[inline]
    pub(super) fn write(
        &mut self,
        io: &mut Io<'_, '_>,
        (key, value): (Bytes, Option<VersionedValue>),
        version: Version,
    ) {
        let (builder, input) = (&mut io.shared.builder, self.values.get_mut(&key));
        let start = builder.byte_count();
        if self.tail.keeps_changes {
            let is_skipped = value.is_none() && planted(Bug::StreamSkipsDeletes);
            if self.proposal.writes.is_empty() && !is_skipped {
                builder.push(Effect::Retain);
            }
            if let Some(old) = input.as_deref().filter(|_| self.tail.keeps_old_values) {
                builder.old_value(old.as_ref());
            }
        }
        builder.write(&key, value.as_ref(), version);
        if self.tail.keeps_changes && !self.tail.keeps_log {
            self.tail.change_bytes += (builder.byte_count() - start) as u64;
        }
        let expires_ms = value.as_ref().and_then(|value| value.expires);
        self.proposal.expires_ms = earliest(self.proposal.expires_ms, expires_ms);
        if let Some(input) = input {
            let old_ms = input.as_ref().and_then(|old| old.expires);
            if let Some(expires_ms) = old_ms.filter(|old_ms| Some(*old_ms) != expires_ms) {
                builder.push(Effect::Unindex { key: &key, expires_ms });
            }
            input.clone_from(&value);
        }
        self.proposal.writes.push((key, value));
    }
}
