//! The record that a replica stores for each key, and the rules for updating and merging it.
//!
//! A record holds the key's concurrent values (*siblings*) and a version vector. Each sibling has a
//! *dot*, the unique id that its coordinator assigned. A retried write can get a different dot from
//! each coordinator that it reaches, so records also track the client's operation ids, including
//! those of recently superseded values.
//!
//! Guarantees, each tested in `tests/integration/versions.rs`:
//! 1. **Merging converges.** Regardless of the order and number of merges, replicas end with the
//!    same siblings and the same version vector.
//! 2. **No unseen value is lost.** A value is removed only by a write that has seen it, through its
//!    causal context or because its coordinator held the value. Under last-writer-wins, any later
//!    write also removes it.
//! 3. **Siblings are bounded by concurrency**, not by the number of writes. 100 writers that
//!    alternate with stale contexts leave only as many siblings as there are stale contexts at one
//!    time.
//! 4. **Retries are idempotent.** An operation id yields one value, even if several coordinators
//!    assigned it dots.
//!
//! A deletion is a sibling without a value (a tombstone). It has a timestamp and a dot, and takes
//! part in conflicts like any write. If it is concurrent with values, reads return only the values.

use super::dot::{Dot, OperationId};
use super::version_vector::VersionVector;
use super::watermark::Watermark;
use crate::base::planted::{Bug, planted};
use crate::base::slice_writer::{SPARE_BYTES, SliceWriter};
use crate::base::time::Timestamp;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Above this number of siblings, responses warn that writers are not passing back causal contexts.
pub const SIBLING_COUNT_WARNED: usize = 25;
/// A write that would leave more siblings than this is rejected. Merging replicas that accepted
/// writes independently can still exceed the limit.
pub const SIBLING_COUNT_MAX: usize = 100;
/// The number of most recently superseded operations that a record keeps to deduplicate retries.
/// Each takes about 16 bytes.
pub const SUPERSEDED_COUNT_MAX: usize = 8;
/// The limit on superseded operations that were retried. A record keeps them in addition to the
/// others, until no duplicate with another dot can appear. At the limit it accepts no more.
pub const RETRIED_COUNT_MAX: usize = 32;

/// How a keyspace resolves concurrent writes to a key.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum Conflict {
    /// All concurrent values are kept until a write that has seen them replaces them.
    #[default]
    Siblings,
    /// Only the value with the latest timestamp is kept.
    LastWriterWins,
}

/// A value or tombstone that has not been replaced. A key has several after concurrent writes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Sibling {
    /// The id that the coordinator assigned to the write.
    pub dot: Dot,
    /// The timestamp that the coordinator assigned to the write.
    pub time: Timestamp,
    /// The client's id for the write.
    pub operation: OperationId,
    /// Whether the write was retried. Another attempt may have a different dot on a replica that
    /// has not been merged with this one yet.
    pub is_again: bool,
    /// The expiry time, in milliseconds since the Unix epoch. From then on, the value counts as
    /// deleted.
    pub expires: Option<u64>,
    /// The value, or `None` for a tombstone.
    pub value: Option<Bytes>,
}

impl Sibling {
    /// Returns whether this is a value that has not expired at `now_millis` (since the Unix epoch).
    #[inline]
    pub fn is_live(&self, now_millis: u64) -> bool {
        self.value.is_some() && self.expires.is_none_or(|expires| now_millis < expires)
    }

    /// Returns a key that totally orders writes by timestamp. Larger is later.
    #[inline]
    fn write_order(&self) -> (Timestamp, Dot) {
        (self.time, self.dot)
    }
}

/// The versions of a key that a client has seen. A write that passes it back replaces exactly those
/// versions.
///
/// It includes operation ids because each attempt of a retried write may have its own dot, and the
/// client may have seen only one of them.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct CausalContext {
    /// The version vector of the writes that the client has seen.
    pub context: VersionVector,
    /// The operations whose values the client received. A writer's own operation comes last, and is
    /// repeated if it was retried and `context` lacks its dot.
    pub operations: Vec<OperationId>,
}

impl CausalContext {
    /// The empty context. A write with it replaces nothing.
    pub const EMPTY: CausalContext =
        CausalContext { context: VersionVector::EMPTY, operations: Vec::new() };

    /// Returns an upper bound on the buffer that [`CausalContext::write`] needs, or `None` if the
    /// version vector is too long for it.
    #[doc(hidden)]
    #[inline]
    pub fn written_bytes_max(&self) -> Option<usize> {
        // The length of the version vector must fit in 1 byte.
        let length = |number: u64| (number | 1).ilog2() as usize / 7 + 1;
        let entry_bytes = |dot: Dot| {
            length(dot.incarnation.node.0) + length(dot.incarnation.birth) + length(dot.counter)
        };
        let is_short = self.context.entries.len() <= 4
            || self.context.last_dots().map(entry_bytes).sum::<usize>() < 0x7f;
        is_short.then(|| {
            12 + 30 * self.context.entries.len() + 10 * self.operations.len() + SPARE_BYTES
        })
    }

    /// Writes the postcard encoding.
    #[doc(hidden)]
    #[inline(always)]
    pub fn write(&self, writer: &mut SliceWriter<'_>) {
        let ([length], start) = (writer.take(), writer.remaining());
        self.context.write(writer);
        *length = (start - writer.remaining()) as u8;
        writer.varint(self.operations.len() as u64);
        self.operations.iter().for_each(|operation| writer.varint(operation.0));
    }

    fn covers(&self, sibling: &Sibling) -> bool {
        self.context.covers(sibling.dot)
            || self.operations.iter().any(|operation| operation.is(sibling.operation))
    }
}

/// A write to apply to a record.
#[derive(Clone, Debug)]
pub struct Put {
    /// The new value or tombstone, with its dot.
    pub sibling: Sibling,
    /// The causal context: the versions that the write replaces. `None` (a blind write) replaces
    /// all siblings in the record.
    pub seen: Option<CausalContext>,
}

/// A list of siblings. Most records have exactly one, which is stored inline.
pub(super) type Siblings = SmallVec<[Sibling; 1]>;

/// An operation whose value was replaced, kept to deduplicate retries.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Superseded {
    /// The timestamp of the write.
    pub(crate) time: Timestamp,
    pub(crate) operation: OperationId,
    /// The operation that replaced it, or [`OperationId::NONE`] if that is unknown.
    pub(super) superseded_by: OperationId,
    /// The dot of the write, or of the write that replaced it.
    pub(super) dot: Dot,
    /// Whether the write was retried. If so, the entry is kept to recognize a duplicate with
    /// another dot.
    pub(crate) is_retried: bool,
}

impl Superseded {
    fn order(&self) -> (Timestamp, OperationId, OperationId) {
        (self.time, self.operation, self.superseded_by)
    }
}

/// The stored state of one key: its siblings, its version vector and its recently superseded
/// operations.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Record {
    /// The version vector: the writes of this key that the record has seen.
    pub(super) context: VersionVector,
    /// Sorted by dot.
    pub(super) siblings: Siblings,
    /// Superseded operations, sorted by timestamp so that the same ones are kept in any merge
    /// order: the most recent ones, and all retried ones.
    pub(super) superseded: SmallVec<[Superseded; 1]>,
    /// The highest dots of the operations that were evicted from `superseded`.
    pub(super) evicted: VersionVector,
}

impl Record {
    /// Returns the version vector of the writes that the record has seen.
    pub fn context(&self) -> &VersionVector {
        &self.context
    }

    /// Returns the causal context for a client that reads the record. A write with this context
    /// replaces all current siblings.
    pub fn causal_context(&self) -> CausalContext {
        let operations = self.siblings.iter().map(|sibling| sibling.operation);
        let operations = operations.filter(|operation| *operation != OperationId::NONE).collect();
        CausalContext { context: self.context.clone(), operations }
    }

    /// Returns the causal context for the client that wrote `operation`. It covers that write, but
    /// no sibling that the client has never read.
    ///
    /// `request_context` returns the context that the client sent with the write, or `None` for a
    /// blind write.
    pub fn causal_context_for_writer(
        &self,
        operation: OperationId,
        request_context: impl FnOnce() -> Option<CausalContext>,
    ) -> CausalContext {
        if self.siblings.iter().all(|sibling| sibling.operation.is(operation)) {
            return self.causal_context();
        }
        let mut causal_context = request_context().unwrap_or(CausalContext::EMPTY);
        causal_context.operations.push(operation);
        // The write superseded the context's other operations and the record tracks them, so only
        // the most recent are needed.
        causal_context
            .operations
            .drain(..causal_context.operations.len().saturating_sub(SUPERSEDED_COUNT_MAX));
        if let Some(written) = self.siblings.iter().find(|sibling| sibling.operation.is(operation))
        {
            // A dot covers all earlier dots of its incarnation, so add it only if that covers no
            // unread sibling.
            let covers_survivor = |sibling: &Sibling| {
                sibling.dot.incarnation == written.dot.incarnation
                    && sibling.dot.counter < written.dot.counter
            };
            if !self.siblings.iter().any(covers_survivor) {
                causal_context.context.add(written.dot);
            } else if written.is_again {
                causal_context.operations.push(operation);
            }
        }
        causal_context
    }

    /// Returns the values and tombstones that have not been replaced.
    pub fn siblings(&self) -> &[Sibling] {
        &self.siblings
    }

    /// Returns whether the record has seen no writes.
    pub fn is_empty(&self) -> bool {
        self.context.is_empty()
    }

    /// Returns the sibling with the latest timestamp, which may be a tombstone. This is the key's
    /// value when it is treated as a register.
    pub fn latest(&self) -> Option<&Sibling> {
        self.siblings.iter().max_by_key(|sibling| sibling.write_order())
    }

    /// Returns the values that have not expired at `now_millis`, newest first.
    pub fn live(&self, now_millis: u64) -> Vec<&Sibling> {
        let mut live: Vec<&Sibling> =
            self.siblings.iter().filter(|sibling| sibling.is_live(now_millis)).collect();
        if live.len() < 2 {
            return live;
        }
        live.sort_unstable_by_key(|sibling| std::cmp::Reverse(sibling.write_order()));
        // An operation with several dots is still one value, so keep only its latest attempt.
        let newest_first = live.clone();
        let mut index = 0;
        live.retain(|sibling| {
            index += 1;
            !newest_first[..index - 1].iter().any(|newer| newer.operation.is(sibling.operation))
        });
        live
    }

    /// Looks up an operation. Returns `Some(true)` if it is a current sibling, `Some(false)` if it
    /// was superseded, and `None` if it is unknown.
    pub fn find_operation(&self, operation: OperationId) -> Option<bool> {
        if self.siblings.iter().any(|sibling| sibling.operation.is(operation)) {
            return Some(true);
        }
        self.superseded.iter().any(|entry| entry.operation.is(operation)).then_some(false)
    }

    /// Returns the superseded operations, oldest first.
    #[cfg(feature = "sim")]
    pub(crate) fn superseded(&self) -> &[Superseded] {
        &self.superseded
    }

    /// Returns whether an unknown operation may have been applied to this record and evicted since.
    /// `earlier_writes` covers writes that certainly predate the operation's first attempt.
    ///
    /// Timestamps cannot decide this. If a clock was briefly behind, the write would be applied
    /// twice and resurrect a replaced value.
    pub fn may_have_evicted(&self, earlier_writes: &Watermark) -> bool {
        self.evicted.last_dots().any(|dot| !earlier_writes.covers(dot))
    }

    /// Returns whether the record tracks superseded operations that were retried, whose duplicates
    /// may still arrive with another dot.
    pub fn has_unresolved_retries(&self) -> bool {
        self.superseded.iter().any(|entry| entry.is_retried)
    }

    /// Returns whether the record tracks [`RETRIED_COUNT_MAX`] retried operations and can accept no
    /// more.
    pub fn is_at_retry_limit(&self) -> bool {
        self.superseded.iter().filter(|entry| entry.is_retried).count() >= RETRIED_COUNT_MAX
    }

    /// Marks a known operation as retried, because a duplicate with another dot may arrive. Does
    /// nothing if the record is at the retry limit.
    pub fn mark_retried(&mut self, operation: OperationId) {
        if self.is_at_retry_limit() {
            return;
        }
        let current = self.siblings.iter_mut().filter(|entry| entry.operation.is(operation));
        current.for_each(|entry| entry.is_again = true);
        let superseded = self.superseded.iter_mut().filter(|entry| entry.operation.is(operation));
        superseded.for_each(|entry| entry.is_retried = true);
    }

    /// Clears the retry mark of the superseded operations that `watermark` covers. All replicas
    /// have seen those writes, so no duplicate can arrive.
    pub fn resolve_retries(&mut self, watermark: &Watermark) {
        for entry in self.superseded.iter_mut().filter(|it| watermark.covers(it.dot)) {
            entry.is_retried = false;
        }
        self.evict_oldest();
    }

    /// Applies a new write. Its dot must be new, and its timestamp later than those of all
    /// siblings.
    pub fn put(&mut self, put: Put, conflict: Conflict) {
        debug_assert!(!self.context.covers(put.sibling.dot), "a dot must not be reused");
        let causal_context = put.seen.as_ref().filter(|_| !planted(Bug::ContextIgnored));
        let replaced = match causal_context {
            Some(causal_context) => {
                self.context.merge(&causal_context.context);
                let Sibling { time, dot, operation: superseded_by, .. } = put.sibling;
                let possibly_held = self.possibly_held(causal_context, dot);
                for &operation in
                    causal_context.operations.iter().filter(|it| !it.is(superseded_by))
                {
                    self.insert_superseded(Superseded {
                        time,
                        operation,
                        superseded_by,
                        dot,
                        is_retried: possibly_held == Some(operation),
                    });
                }
                self.mark_causal_delete(&put.sibling);
                self.remove_siblings(|sibling| causal_context.covers(sibling))
            }
            None => std::mem::take(&mut self.siblings),
        };
        self.context.add(put.sibling.dot);
        self.insert(put.sibling.clone());
        self.record_superseded(&replaced, Some(&put.sibling));
        self.resolve(conflict);
    }

    /// Returns the operation that the sloppy write `dot` replaces, if only substitutes may have it.
    ///
    /// A writer's context may name the writer's own value only by its last operation ID. That ID is
    /// kept like a retried one, until a watermark covers `dot` and so proves the handback complete.
    /// If that write was retried, this record may know only another attempt of it.
    fn possibly_held(&self, causal_context: &CausalContext, dot: Dot) -> Option<OperationId> {
        let operation = *causal_context.operations.last()?;
        let kept_count = self.superseded.iter().filter(|entry| entry.is_retried).count();
        let was_retried = causal_context.operations.ends_with(&[operation; 2]);
        let is_held = dot.is_sloppy() && (was_retried || self.find_operation(operation).is_none());
        // The other half of the limit stays available to retries.
        (is_held && kept_count < RETRIED_COUNT_MAX / 2).then_some(operation)
    }

    /// Returns a copy without the values, for sending the record's version to another replica.
    pub fn without_values(&self) -> Record {
        let mut record = self.clone();
        record.siblings.iter_mut().for_each(|sibling| sibling.value = None);
        record
    }

    /// Makes the blind write `operation` replace earlier values that its coordinator did not have.
    /// Returns whether it replaced any.
    ///
    /// The values are this record's other siblings and those in `remote`, another replica's record.
    /// Only earlier values are replaced, because otherwise two concurrent writes could replace each
    /// other. That also holds if another write has replaced `operation`, because that write may
    /// fail before it covers the earlier values itself.
    pub fn replace_earlier(&mut self, operation: OperationId, remote: &Record) -> bool {
        let is_blind_write = |sibling: &&Sibling| sibling.operation.is(operation);
        let blind_write = self.siblings.iter().find(is_blind_write).cloned();
        let is_current = remote.siblings.iter().any(|sibling| is_blind_write(&sibling));
        let blind_write = blind_write.filter(|_| is_current);
        let replaced_time =
            blind_write.is_none().then(|| self.time_of_replaced(operation, remote)).flatten();
        let should_remove = |sibling: &Sibling| match &blind_write {
            Some(write) => {
                !sibling.operation.is(operation) && sibling.write_order() < write.write_order()
            }
            None => replaced_time.is_some_and(|time| sibling.time < time),
        };
        if self.siblings.iter().all(should_remove) {
            return false;
        }
        // A dot covers all earlier dots of its incarnation, so skip a dot that would also cover a
        // surviving sibling.
        let covers_survivor = |sibling: &Sibling| {
            let survivor = remote
                .siblings
                .iter()
                .chain(&self.siblings)
                .filter(|survivor| !should_remove(survivor));
            let mut same_incarnation =
                survivor.filter(|survivor| survivor.dot.incarnation == sibling.dot.incarnation);
            same_incarnation.any(|survivor| survivor.dot.counter < sibling.dot.counter)
        };
        let is_new = |sibling: &&Sibling| {
            !self.context.covers(sibling.dot) && should_remove(sibling) && !covers_survivor(sibling)
        };
        let mut removed: Siblings = remote.siblings.iter().filter(is_new).cloned().collect();
        removed.iter().for_each(|sibling| self.context.add(sibling.dot));
        removed.extend(self.remove_siblings(should_remove));
        self.record_superseded(&removed, blind_write.as_ref());
        !removed.is_empty()
    }

    /// Merges another replica's record for the same key into this one. `local_watermark` and
    /// `remote_watermark` are the two replicas' watermarks for the tablet.
    pub fn merge(
        &mut self,
        other: &Record,
        conflict: Conflict,
        local_watermark: &Watermark,
        remote_watermark: &Watermark,
    ) {
        let both_have_siblings = !self.siblings.is_empty() && !other.siblings.is_empty();
        let other_holds = |dot: Dot| other.siblings.iter().any(|sibling| sibling.dot == dot);
        let other_has_seen = |dot: Dot| other.context.covers(dot) || remote_watermark.covers(dot);
        let mut removed = self
            .remove_siblings(|sibling| other_has_seen(sibling.dot) && !other_holds(sibling.dot));
        for sibling in &other.siblings {
            if !self.context.covers(sibling.dot) && !local_watermark.covers(sibling.dot) {
                self.insert(sibling.clone());
            } else if let Some(local_sibling) =
                self.siblings.iter_mut().find(|entry| entry.dot == sibling.dot)
            {
                local_sibling.is_again |= sibling.is_again;
            } else {
                removed.push(sibling.clone());
            }
        }
        self.context.merge(&other.context);
        self.evicted.merge(&other.evicted);
        other.superseded.iter().for_each(|entry| self.insert_superseded(*entry));
        self.record_superseded(&removed, None);
        let latest = self.drop_superseded(removed);
        if let Some(latest) = latest.filter(|_| both_have_siblings && self.siblings.is_empty()) {
            // Each side removed the other's values, and the entries that would resolve this were
            // evicted. Keep the latest value, so that one survives.
            self.superseded.retain(|entry| entry.operation != latest.operation);
            self.insert(latest);
        }
        self.resolve(conflict);
    }

    /// Returns whether both records have the same version vector and the same sibling dots.
    pub fn is_same_version<'a>(&'a self, other: &'a Record) -> bool {
        let dots = |record: &'a Record| record.siblings.iter().map(|sibling| sibling.dot);
        self.context == other.context && dots(self).eq(dots(other))
    }

    /// Returns whether the record can be purged: no value is live at `before_millis`, `watermark`
    /// covers all of its writes, and no duplicate of a retried write can arrive.
    pub fn can_be_purged(&self, watermark: &Watermark, before_millis: u64) -> bool {
        !self.has_unresolved_retries()
            && self.siblings.iter().all(|sibling| !sibling.is_live(before_millis))
            && (self.context.last_dots().all(|dot| watermark.covers(dot))
                || planted(Bug::TombstonePurgedEarly))
    }

    /// Returns a hash of the key and the record's version for the Merkle tree.
    ///
    /// It covers the version vector and the sibling dots. The values need not be hashed, because a
    /// dot identifies its value.
    pub fn version_hash(&self, key: &[u8]) -> u64 {
        match &self.siblings[..] {
            [only] => hash_version(key, &self.context, &[only.dot]),
            siblings => {
                let dots: Vec<Dot> = siblings.iter().map(|sibling| sibling.dot).collect();
                hash_version(key, &self.context, &dots)
            }
        }
    }

    fn insert(&mut self, sibling: Sibling) {
        let index = self.siblings.partition_point(|local_sibling| local_sibling.dot < sibling.dot);
        self.siblings.insert(index, sibling);
    }

    pub(super) fn remove_siblings(
        &mut self,
        mut should_remove: impl FnMut(&Sibling) -> bool,
    ) -> Siblings {
        if !self.siblings.iter().any(&mut should_remove) {
            return Siblings::new();
        }
        let all = std::mem::take(&mut self.siblings);
        let (removed, kept) = all.into_iter().partition(should_remove);
        self.siblings = kept;
        removed
    }

    /// Under last-writer-wins, discards all siblings but the latest.
    fn resolve(&mut self, conflict: Conflict) {
        if self.siblings.len() < 2 {
            return;
        }
        if conflict == Conflict::LastWriterWins || planted(Bug::SiblingsDiscarded) {
            let Some(latest) = self.latest().cloned() else { return };
            let discarded = self.remove_siblings(|sibling| sibling.dot != latest.dot);
            self.record_superseded(&discarded, Some(&latest));
        }
    }

    /// Completes a merge. Removes the siblings whose operation was superseded under another dot,
    /// and decides whether to restore each of the `candidates`, which one side held and the other
    /// had removed. Returns the latest sibling that is dropped.
    ///
    /// Two retried writes can supersede each other, each on the replica that had the other's first
    /// attempt. Each is then removed on one side, but the later one must survive. A value is
    /// therefore dropped only if its chain of superseding operations leads to a current sibling or
    /// to an unknown operation.
    fn drop_superseded(&mut self, mut candidates: Siblings) -> Option<Sibling> {
        let superseded = &self.superseded;
        let is_superseded = |entry: &Sibling| {
            superseded.iter().any(|by| by.operation.is(entry.operation))
                && !(planted(Bug::SloppyDuplicateKept) && entry.dot.is_sloppy())
        };
        if self.siblings.iter().any(is_superseded) {
            let all = std::mem::take(&mut self.siblings);
            let (removed, kept): (Siblings, Siblings) = all.into_iter().partition(is_superseded);
            self.siblings = kept;
            candidates.extend(removed);
        }
        if candidates.len() > 1 {
            candidates.sort_unstable_by_key(|sibling| std::cmp::Reverse(sibling.write_order()));
        }
        let mut latest = None;
        for sibling in candidates {
            if self.was_replaced(sibling.operation) {
                let entries = self
                    .superseded
                    .iter_mut()
                    .filter(|entry| entry.operation.is(sibling.operation));
                entries.for_each(|entry| entry.is_retried |= sibling.is_again);
                latest.get_or_insert(sibling);
            } else {
                self.superseded.retain(|entry| entry.operation != sibling.operation);
                self.insert(sibling);
            }
        }
        latest
    }

    /// Returns whether `operation` was really replaced. The result is false if every chain of
    /// superseding operations ends in a cycle.
    fn was_replaced(&self, operation: OperationId) -> bool {
        let mut visited: SmallVec<[OperationId; 4]> = SmallVec::from_slice(&[operation]);
        let mut index = 0;
        while let Some(&operation) = visited.get(index) {
            index += 1;
            if self.siblings.iter().any(|sibling| sibling.operation.is(operation)) {
                return true;
            }
            let mut is_known = false;
            for entry in self.superseded.iter().filter(|it| it.operation.is(operation)) {
                is_known = true;
                if entry.superseded_by == OperationId::NONE {
                    return true;
                }
                if !visited.contains(&entry.superseded_by) {
                    visited.push(entry.superseded_by);
                }
            }
            if !is_known {
                return true;
            }
        }
        false
    }

    /// Records the operations of the `removed` siblings as superseded, unless another attempt of
    /// the same operation is still a sibling. `superseded_by` is the write that replaced them, if
    /// known.
    pub(super) fn record_superseded(
        &mut self,
        removed: &[Sibling],
        superseded_by: Option<&Sibling>,
    ) {
        let superseded_by =
            superseded_by.map_or(OperationId::NONE, |superseded_by| superseded_by.operation);
        for sibling in removed {
            let Sibling { time, operation, dot, is_again: is_retried, .. } = *sibling;
            let is_sibling =
                self.siblings.iter().any(|local_sibling| local_sibling.operation.is(operation));
            let is_known = self.superseded.iter().any(|entry| entry.operation.is(operation));
            let is_redundant = is_known && superseded_by == OperationId::NONE;
            if !is_sibling && !is_redundant {
                self.insert_superseded(Superseded {
                    time,
                    operation,
                    superseded_by,
                    dot,
                    is_retried,
                });
            }
        }
    }

    pub(super) fn insert_superseded(&mut self, new_entry: Superseded) {
        if new_entry.operation == OperationId::NONE {
            return;
        }
        let is_same = |entry: &&mut Superseded| {
            entry.operation == new_entry.operation && entry.superseded_by == new_entry.superseded_by
        };
        if let Some(existing) = self.superseded.iter_mut().find(is_same) {
            existing.is_retried |= new_entry.is_retried;
            return;
        }
        let index = self.superseded.partition_point(|entry| entry.order() < new_entry.order());
        self.superseded.insert(index, new_entry);
        self.evict_oldest();
    }

    /// Evicts the oldest superseded operations that were not retried, down to
    /// [`SUPERSEDED_COUNT_MAX`].
    fn evict_oldest(&mut self) {
        if self.superseded.len() <= SUPERSEDED_COUNT_MAX {
            return;
        }
        let unretried_count = self.superseded.iter().filter(|entry| !entry.is_retried).count();
        for _ in SUPERSEDED_COUNT_MAX..unretried_count {
            let earliest = self.superseded.iter().position(|entry| !entry.is_retried);
            let removed = self
                .superseded
                .remove(earliest.expect("the loop evicts fewer entries than it counted"));
            self.evicted.add(removed.dot);
        }
    }
}

/// Implements [`Record::version_hash`].
#[inline(always)]
pub(super) fn hash_version(key: &[u8], context: &VersionVector, siblings: &[Dot]) -> u64 {
    let entries = &context.entries[..];
    let mut dots = SmallVec::<[[u8; 24]; 6]>::new();
    for &(incarnation, counter) in entries {
        dots.push(Dot { incarnation, counter }.to_bytes());
    }
    siblings.iter().for_each(|dot| dots.push(dot.to_bytes()));
    // The seed separates the version vector's dots from the siblings' dots.
    xxh3_64_with_seed(key, xxh3_64_with_seed(dots.as_flattened(), entries.len() as u64))
}
