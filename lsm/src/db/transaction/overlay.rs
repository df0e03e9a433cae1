//! The overlay that buffers the uncommitted writes of a transaction or indexed batch, and merges
//! them with the database for reads.
//!
//! For each key, the overlay keeps only the last put or delete and the merge operands that follow
//! it. A range delete removes the earlier buffered writes in its range and hides the database's
//! entries there. Overlapping and adjacent ranges are coalesced. Every remaining key is thus newer
//! than any range that covers it, so the commit batch lists the ranges first and then the keys,
//! regardless of the order of the calls.
//!
//! Guarantees:
//! 1. A read through the overlay returns what the same read would return after the writes were
//!    committed to the underlying state.
//! 2. Overwriting a key uses no additional memory. Only merge operands accumulate.
//!
//! Limitation: a scan skips the entries under a buffered range delete one at a time, instead of
//! seeking past them. A transaction avoids repeating that work (see `empty_prefix`).

use crate::base::error::Result;
use crate::base::key::KeyspaceId;
use crate::base::key_range::{KeyRange, half_open_bounds, range_delete_bounds};
use crate::base::merge::{MergeOperator, full_merge, partial_merge};
use crate::base::perf;
use crate::base::slice::PinnedSlice;
use crate::db::api::{Keyspace, Range};
use crate::db::read::ReadOptions;
use crate::db::transaction::empty_prefix::EmptyPrefix;
use crate::format::batch::{BatchBuilder, OperationHeader};
use std::collections::{BTreeMap, btree_map};
use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

/// The smallest number of operands that are combined for reads.
const COMBINED_OPERANDS_MIN: usize = 32;

/// The buffered writes to one key.
#[derive(Clone, Debug, Default)]
struct KeyWrites {
    /// The last put (`Some(Some(value))`) or delete (`Some(None)`). `None` if there was neither, in
    /// which case the operands apply to the value in the database.
    base: Option<Option<Vec<u8>>>,
    /// The merge operands written after `base`, oldest first.
    operands: Vec<Vec<u8>>,
    /// A number of leading operands, and one operand that is equivalent to them. It keeps reads
    /// from applying every operand. The commit writes the original operands.
    combined: Option<(usize, Vec<u8>)>,
    /// The number of operands before which no further attempt to combine them is made.
    combine_at: usize,
}

impl KeyWrites {
    /// Returns the shortest known equivalent of the operands, oldest first.
    fn short_operands(&self) -> Vec<&[u8]> {
        let count = self.combined.as_ref().map_or(0, |(count, _)| *count);
        let combined = self.combined.iter().map(|(_, operand)| operand);
        combined.chain(&self.operands[count..]).map(Vec::as_slice).collect()
    }

    /// Combines the operands. The next attempt is delayed in proportion to the cost of this one.
    fn combine(&mut self, key: &[u8], operator: &dyn MergeOperator) {
        let count = self.operands.len();
        self.combine_at = count * 2;
        if let Some(operand) = partial_merge(operator, key, &self.short_operands()) {
            self.combine_at = count + COMBINED_OPERANDS_MIN.max(operand.len() / 64);
            self.combined = Some((count, operand));
        }
    }

    /// Returns the result of applying these writes to `db_value`, the key's value in the database.
    fn value(
        &self,
        key: &[u8],
        operator: Option<&Arc<dyn MergeOperator>>,
        db_value: Option<PinnedSlice>,
    ) -> Result<Option<PinnedSlice>> {
        let base = match &self.base {
            Some(buffered) => buffered.clone().map(PinnedSlice::from),
            None => db_value,
        };
        if self.operands.is_empty() {
            return Ok(base);
        }
        let operands = self.short_operands();
        let operator = operator.map(|operator| &**operator);
        full_merge(operator, key, base.as_deref(), &operands)
            .map(|value| Some(PinnedSlice::from(value)))
    }
}

/// The buffered writes to one keyspace.
#[derive(Clone, Debug, Default)]
struct KeyspaceWrites {
    keys: BTreeMap<Vec<u8>, KeyWrites>,
    /// Disjoint deleted ranges, as a map from inclusive start to exclusive end. An empty end means
    /// that the range is unbounded.
    ranges: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl KeyspaceWrites {
    /// Returns `true` if a buffered range delete covers `key`.
    fn is_range_deleted(&self, key: &[u8]) -> bool {
        let mut earlier_ranges =
            self.ranges.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        earlier_ranges.next_back().is_some_and(|(_, end)| end.is_empty() || key < &end[..])
    }

    /// Returns the buffered writes for `key`, inserting an entry if necessary. A new entry inside a
    /// deleted range starts as a delete.
    fn entry(&mut self, key: &[u8]) -> &mut KeyWrites {
        let base = if self.is_range_deleted(key) { Some(None) } else { None };
        self.keys.entry(key.to_vec()).or_insert_with(|| KeyWrites { base, ..KeyWrites::default() })
    }

    fn delete_range(&mut self, mut start: Vec<u8>, mut end: Vec<u8>) {
        let is_before_end = |key: &[u8], end: &[u8]| end.is_empty() || key < end;
        while let Some(key) = first_key_from(&self.keys, &start).filter(|k| is_before_end(k, &end))
        {
            self.keys.remove(&key);
        }
        // Absorb all ranges that overlap or are adjacent to the new one.
        let earlier = (Bound::Unbounded, Bound::Excluded(&start[..]));
        if let Some((other_start, other_end)) = self.ranges.range::<[u8], _>(earlier).next_back()
            && (other_end.is_empty() || start <= *other_end)
        {
            start.clone_from(other_start);
        }
        while let Some(other_start) = first_key_from(&self.ranges, &start)
            && (end.is_empty() || other_start <= end)
            && let Some(other_end) = self.ranges.remove(&other_start)
        {
            if !end.is_empty() && is_before_end(&end, &other_end) {
                end = other_end;
            }
        }
        self.ranges.insert(start, end);
    }
}

/// Returns the first key of `map` at or after `start`.
fn first_key_from<T>(map: &BTreeMap<Vec<u8>, T>, start: &[u8]) -> Option<Vec<u8>> {
    perf::count(|counts| counts.range_tombstone_steps += 1);
    let (key, _) = map.range::<[u8], _>((Bound::Included(start), Bound::Unbounded)).next()?;
    Some(key.clone())
}

/// The uncommitted writes of a transaction or indexed batch, indexed by keyspace and key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Overlay {
    keyspaces: BTreeMap<KeyspaceId, KeyspaceWrites>,
}

impl Overlay {
    /// Validates and buffers a put.
    pub(crate) fn put(&mut self, keyspace: &Keyspace, key: &[u8], value: &[u8]) -> Result<()> {
        let _header = OperationHeader::put(keyspace.id(), key, value)?;
        self.set(keyspace, key, Some(value.to_vec()));
        Ok(())
    }

    /// Validates and buffers a delete.
    pub(crate) fn delete(&mut self, keyspace: &Keyspace, key: &[u8]) -> Result<()> {
        let _header = OperationHeader::delete(keyspace.id(), key)?;
        self.set(keyspace, key, None);
        Ok(())
    }

    fn set(&mut self, keyspace: &Keyspace, key: &[u8], value: Option<Vec<u8>>) {
        let buffered = self.keyspaces.entry(keyspace.id()).or_default();
        buffered.keys.insert(key.to_vec(), KeyWrites { base: Some(value), ..KeyWrites::default() });
    }

    /// Validates and buffers a merge operand.
    pub(crate) fn merge(&mut self, keyspace: &Keyspace, key: &[u8], operand: &[u8]) -> Result<()> {
        keyspace.handle.inner.check_mergeable(keyspace.id())?;
        let _header = OperationHeader::merge(keyspace.id(), key, operand)?;
        let buffered = self.keyspaces.entry(keyspace.id()).or_default();
        let writes = buffered.entry(key);
        writes.operands.push(operand.to_vec());
        // If the keyspace has just been dropped, the commit reports that.
        if writes.operands.len() >= writes.combine_at.max(COMBINED_OPERANDS_MIN)
            && let Ok(Some(operator)) = merge_operator(keyspace)
        {
            writes.combine(key, &*operator);
        }
        Ok(())
    }

    /// Validates and buffers a range delete.
    pub(crate) fn delete_range(
        &mut self,
        keyspace: &Keyspace,
        range: &impl KeyRange,
    ) -> Result<()> {
        let Some((start, end)) = range_delete_bounds(range)? else { return Ok(()) };
        let _header = OperationHeader::delete_range(keyspace.id(), &start, &end)?;
        self.keyspaces.entry(keyspace.id()).or_default().delete_range(start, end);
        Ok(())
    }

    /// Returns `true` if the buffered writes alone determine the value of `key`, so that the
    /// database need not be read.
    pub(crate) fn shadows(&self, keyspace: KeyspaceId, key: &[u8]) -> bool {
        let Some(buffered) = self.keyspaces.get(&keyspace) else { return false };
        buffered
            .keys
            .get(key)
            .map_or_else(|| buffered.is_range_deleted(key), |key| key.base.is_some())
    }

    /// Returns the result of applying the buffered writes to `db_value`, the key's value in the
    /// database. `db_value` is ignored if the overlay shadows the key.
    pub(crate) fn value(
        &self,
        keyspace: &Keyspace,
        key: &[u8],
        db_value: Option<PinnedSlice>,
    ) -> Result<Option<PinnedSlice>> {
        let Some(buffered) = self.keyspaces.get(&keyspace.id()) else { return Ok(db_value) };
        match buffered.keys.get(key) {
            Some(buffered) => buffered.value(key, merge_operator(keyspace)?.as_ref(), db_value),
            None if buffered.is_range_deleted(key) => Ok(None),
            None => Ok(db_value),
        }
    }

    /// Returns an iterator over `range` that merges the buffered writes with the database, which it
    /// reads with `options`.
    pub(crate) fn range(
        &self,
        keyspace: &Keyspace,
        range: &impl KeyRange,
        options: ReadOptions,
    ) -> Result<OverlayRange<'_>> {
        let options = options.with_narrowed_bounds(half_open_bounds(range));
        let (lower, upper) = (options.lower_bound.clone(), options.upper_bound.clone());
        let db_entries = PeekableEnds::new(Range::new(keyspace, options)?);
        // `BTreeMap::range` panics if the start is greater than the end.
        let is_empty = lower.as_ref().zip(upper.as_ref()).is_some_and(|(low, high)| low >= high);
        let writes = self.keyspaces.get(&keyspace.id()).filter(|_| !is_empty);
        let start_bound = lower.as_deref().map_or(Bound::Unbounded, Bound::Included);
        let end_bound = upper.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let buffered = writes.map(|writes| {
            (writes, PeekableEnds::new(writes.keys.range::<[u8], _>((start_bound, end_bound))))
        });
        let operator = merge_operator(keyspace)?;
        Ok(OverlayRange { db_entries, buffered, operator, empty_prefix: None, is_finished: false })
    }

    /// Returns the number of buffered keys and deleted ranges.
    pub(crate) fn len(&self) -> usize {
        self.keyspaces.values().map(|buffered| buffered.keys.len() + buffered.ranges.len()).sum()
    }

    /// Returns `true` if no writes are buffered.
    pub(crate) fn is_empty(&self) -> bool {
        self.keyspaces
            .values()
            .all(|buffered| buffered.keys.is_empty() && buffered.ranges.is_empty())
    }

    /// Returns the keyspaces that have buffered writes.
    pub(crate) fn keyspaces(&self) -> impl Iterator<Item = KeyspaceId> {
        self.keyspaces.keys().copied()
    }

    /// Returns all keys that have buffered writes.
    pub(crate) fn keys(&self) -> impl Iterator<Item = (KeyspaceId, &[u8])> {
        let keyspaces = self.keyspaces.iter();
        keyspaces.flat_map(|(id, buffered)| buffered.keys.keys().map(|key| (*id, &key[..])))
    }

    /// Returns all deleted ranges, each with its inclusive start and its exclusive end, if bounded.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = (KeyspaceId, &[u8], Option<&[u8]>)> {
        self.keyspaces.iter().flat_map(|(id, buffered)| {
            buffered
                .ranges
                .iter()
                .map(|(start, end)| (*id, &start[..], Some(&end[..]).filter(|end| !end.is_empty())))
        })
    }

    /// Returns the total size of the buffered keys, values and operands. Visits each of them.
    pub(crate) fn data_bytes(&self) -> usize {
        let keys = self.keyspaces.values().flat_map(|buffered| &buffered.keys);
        let parts = keys.flat_map(|(key, writes)| {
            [key].into_iter().chain(writes.base.iter().flatten()).chain(&writes.operands)
        });
        parts.map(Vec::len).sum()
    }

    /// Encodes the buffered writes as a batch.
    ///
    /// # Errors
    /// [`Error::BatchTooLarge`](crate::Error::BatchTooLarge) if the batch exceeds the size limit.
    pub(crate) fn operations(&self) -> Result<BatchBuilder> {
        let mut operations = BatchBuilder::new();
        for (id, buffered) in &self.keyspaces {
            for (start, end) in &buffered.ranges {
                operations.push_delete_range(*id, start, end)?;
            }
            for (key, KeyWrites { base, operands, .. }) in &buffered.keys {
                match base {
                    Some(Some(value)) => operations.push_put(*id, key, value)?,
                    Some(None) => operations.push_delete(*id, key)?,
                    None => {}
                }
                for operand in operands {
                    operations.push_merge(*id, key, operand)?;
                }
            }
        }
        Ok(operations)
    }
}

fn merge_operator(keyspace: &Keyspace) -> Result<Option<Arc<dyn MergeOperator>>> {
    let db = &keyspace.handle.inner;
    let read_state = db.current.state();
    let version = read_state
        .version(keyspace.id())
        .ok_or_else(|| db.keyspace_dropped_error(keyspace.id()))?;
    Ok(version.merge_operator().cloned())
}

/// A double-ended iterator adapter that can peek at both ends.
struct PeekableEnds<I: Iterator> {
    inner: I,
    front: Option<I::Item>,
    back: Option<I::Item>,
}

impl<I: DoubleEndedIterator> PeekableEnds<I> {
    fn new(inner: I) -> PeekableEnds<I> {
        PeekableEnds { inner, front: None, back: None }
    }

    /// Returns the next item at one end without consuming it. If the inner iterator is exhausted,
    /// takes over the item that was peeked at the other end.
    fn peek(&mut self, end: End) -> Option<&I::Item> {
        let PeekableEnds { inner, front, back } = self;
        match end {
            End::Front if front.is_none() => *front = inner.next().or_else(|| back.take()),
            End::Back if back.is_none() => *back = inner.next_back().or_else(|| front.take()),
            _ => {}
        }
        match end {
            End::Front => front.as_ref(),
            End::Back => back.as_ref(),
        }
    }

    fn take(&mut self, end: End) -> Option<I::Item> {
        self.peek(end);
        match end {
            End::Front => self.front.take(),
            End::Back => self.back.take(),
        }
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum End {
    Front,
    Back,
}

type KeyWritesRange<'o> = btree_map::Range<'o, Vec<u8>, KeyWrites>;

/// A [`DoubleEndedIterator`] over a key range as a transaction or indexed batch sees it, with the
/// uncommitted writes applied. It ends after the first error.
///
/// Returned by [`Transaction::range`](crate::Transaction::range) and
/// [`IndexedBatch::range`](crate::IndexedBatch::range).
pub struct OverlayRange<'o> {
    db_entries: PeekableEnds<Range>,
    buffered: Option<(&'o KeyspaceWrites, PeekableEnds<KeyWritesRange<'o>>)>,
    operator: Option<Arc<dyn MergeOperator>>,
    /// Receives the first key from the front.
    empty_prefix: Option<&'o mut EmptyPrefix>,
    is_finished: bool,
}

impl fmt::Debug for OverlayRange<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OverlayRange")
    }
}

impl<'o> OverlayRange<'o> {
    /// Makes the iterator report the first key that it finds from the front to `empty_prefix`.
    pub(super) fn reporting_to(
        self,
        empty_prefix: Option<&'o mut EmptyPrefix>,
    ) -> OverlayRange<'o> {
        OverlayRange { empty_prefix, ..self }
    }

    fn step(&mut self, end: End) -> Option<Result<(Vec<u8>, PinnedSlice)>> {
        loop {
            let Some((writes, buffered)) = &mut self.buffered else {
                return self.db_entries.take(end);
            };
            let db_key = match self.db_entries.peek(end) {
                Some(Err(_)) => return self.db_entries.take(end),
                Some(Ok((key, _))) => Some(key),
                None => None,
            };
            let order = match (db_key, buffered.peek(end)) {
                (None, None) => return None,
                (Some(_), None) => std::cmp::Ordering::Less,
                (None, Some(_)) => std::cmp::Ordering::Greater,
                (Some(db_key), Some((key, _))) if end == End::Front => db_key.cmp(key),
                (Some(db_key), Some((key, _))) => db_key.cmp(key).reverse(),
            };
            // The database's entry comes first, so its key has no buffered put, delete or merge.
            if order.is_lt() {
                match self.db_entries.take(end) {
                    Some(Ok((key, _))) if writes.is_range_deleted(&key) => {
                        perf::count(|counts| counts.deleted_entries_skipped += 1);
                        continue;
                    }
                    other => return other,
                }
            }
            let base = if order.is_eq() { self.db_entries.take(end) } else { None };
            let (key, buffered) = buffered.take(end)?;
            let base = base.and_then(|entry| entry.ok()).map(|(_, value)| value);
            match buffered.value(key, self.operator.as_ref(), base) {
                Ok(Some(value)) => return Some(Ok((key.clone(), value))),
                Ok(None) => perf::count(|counts| counts.deleted_entries_skipped += 1),
                Err(error) => return Some(Err(error)),
            }
        }
    }

    fn next_at(&mut self, end: End) -> Option<Result<(Vec<u8>, PinnedSlice)>> {
        if self.is_finished {
            return None;
        }
        let step = self.step(end);
        if let (End::Front, Some(Ok((key, _)))) = (end, &step)
            && let Some(empty_prefix) = self.empty_prefix.take()
        {
            empty_prefix.extend_to(key);
        }
        self.is_finished = !matches!(step, Some(Ok(_)));
        step
    }
}

impl Iterator for OverlayRange<'_> {
    type Item = Result<(Vec<u8>, PinnedSlice)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_at(End::Front)
    }
}

impl DoubleEndedIterator for OverlayRange<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.next_at(End::Back)
    }
}

impl std::iter::FusedIterator for OverlayRange<'_> {}
