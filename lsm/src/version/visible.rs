//! The user-visible view of a sorted run of entries: one value per key, as of a snapshot and within
//! bounds. This corresponds to LevelDB's `DBIter`.
//!
//! ```text
//!   run (key asc, tag desc):   a@9 put | a@5 put | b@7 delete | b@3 put | c@8 put | c@2 put
//!   snapshot 6 sees:                     a@5                    b@3                 c@2
//!   snapshot 7 sees:                     a@5       (b is deleted)                   c@2
//! ```
//!
//! In forward iteration, the inner cursor is positioned at the current entry. In reverse iteration,
//! a key's versions arrive oldest first, so the newest visible one is known only after the inner
//! cursor has moved past the key. The current entry is then buffered, and the inner cursor is
//! positioned before it. A value merged from operands is buffered in both directions.
//!
//! Guarantees:
//! 1. The cursor returns exactly the keys in `lower..upper` whose newest version at the snapshot is
//!    a put or a merge that no newer range tombstone covers.
//! 2. Iteration stops at the first entry outside the bounds, so tombstones beyond them are not
//!    scanned.
//! 3. The cursor steps over at most [`STEPS_MAX`] versions of a key, and skips a longer run with a
//!    seek. Tombstones of different keys within the bounds must be stepped over one by one, unless
//!    an earlier scan recorded them as an empty range (see [`Shortcuts`]). Within a range
//!    tombstone, the cursor steps over [`STEPS_MAX`] entries. A source that has nothing newer than
//!    the range tombstone then seeks to the end of the range, without opening the tables in
//!    between.
//! 4. After an error, the cursor is invalid until the next seek.

use crate::base::cache_only::charge_skipped_entry;
use crate::base::cursor::EntryCursor;
use crate::base::error::{Error, Result};
use crate::base::key::{Kind, SequenceNumber, Tag};
use crate::base::merge::{self, MergeOperator};
use crate::base::perf;
use crate::base::planted::{Bug, planted};
use crate::base::slice::PinnedSlice;
use crate::version::blob_scan::BlobScan;
use crate::version::range_tombstone_lookup::RangeTombstoneLookup;
use crate::version::shortcuts::Shortcuts;
use std::path::Path;
use std::sync::Arc;

/// Number of versions of one key to step over before a seek becomes cheaper.
pub const STEPS_MAX: usize = 8;

/// The smallest tag. It sorts after all other versions of a key.
const TAG_MIN: Tag = Tag(0);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    /// The cursor is not positioned at an entry.
    Invalid,
    /// The inner cursor is at the current entry.
    OnEntry,
    /// The inner cursor is at the current entry, a blob pointer whose value is buffered in `value`.
    OnPointer,
    /// The current entry is buffered in `key` and `value`. The inner cursor is before all versions
    /// of the key, or exhausted.
    BeforeEntry,
    /// The current entry was merged from operands and is buffered in `key` and `value`. The inner
    /// cursor is at an older version of the key or past all of its versions.
    AfterEntry,
}

/// A cursor that returns the visible value of each key in a sorted run of entries.
#[derive(Debug)]
pub struct VisibleCursor<C> {
    inner: C,
    snapshot: SequenceNumber,
    lower: Option<Vec<u8>>,
    upper: Option<Vec<u8>>,
    state: State,
    /// The current key in `BeforeEntry` and `AfterEntry`. Scratch space in the other states.
    key: Vec<u8>,
    /// The current value in every state but `OnEntry`.
    value: PinnedSlice,
    /// `None` if the tables refer to no blob file.
    blobs: Option<BlobScan>,
    range_tombstones: RangeTombstoneLookup,
    operator: Option<Arc<dyn MergeOperator>>,
    /// Number of range-deleted entries stepped over since the last attempt to skip by seeking.
    covered_steps: usize,
    /// Number of tombstones and range-deleted entries that the last move stepped over.
    skipped_count: usize,
    /// The first key that the last move skipped.
    first_skipped_key: Vec<u8>,
    /// One of the last `STEPS_MAX` keys that the last move skipped.
    last_skipped_key: Vec<u8>,
    shortcuts: Shortcuts,
}

impl<C: EntryCursor> VisibleCursor<C> {
    /// Creates a cursor over the keys of `inner` in `lower..upper`, as of `snapshot`. The cursor is
    /// invalid until the first seek.
    pub fn new(
        inner: C,
        snapshot: SequenceNumber,
        lower: Option<Vec<u8>>,
        upper: Option<Vec<u8>>,
    ) -> VisibleCursor<C> {
        VisibleCursor {
            inner,
            snapshot,
            lower,
            upper,
            state: State::Invalid,
            key: Vec::new(),
            value: PinnedSlice::empty(),
            blobs: None,
            range_tombstones: RangeTombstoneLookup::empty(),
            operator: None,
            covered_steps: 0,
            skipped_count: 0,
            first_skipped_key: Vec::new(),
            last_skipped_key: Vec::new(),
            shortcuts: Shortcuts::default(),
        }
    }

    /// Sets the range tombstones. The cursor skips the entries that they cover.
    pub fn with_range_tombstones(
        mut self,
        range_tombstones: RangeTombstoneLookup,
    ) -> VisibleCursor<C> {
        self.range_tombstones = range_tombstones;
        self
    }

    /// Sets the blob files that the entries point into.
    pub fn with_blobs(mut self, blobs: Option<BlobScan>) -> VisibleCursor<C> {
        self.blobs = blobs;
        self
    }

    /// Returns the cursor's blob files, if its keyspace has any.
    pub(crate) fn blobs(&mut self) -> Option<&mut BlobScan> {
        self.blobs.as_mut()
    }

    /// Sets the results of earlier reads that the cursor may reuse.
    pub fn with_shortcuts(mut self, shortcuts: Shortcuts) -> VisibleCursor<C> {
        self.shortcuts = shortcuts;
        self
    }

    /// Sets the merge operator that turns operands into values.
    pub fn with_merge_operator(
        mut self,
        operator: Option<Arc<dyn MergeOperator>>,
    ) -> VisibleCursor<C> {
        self.operator = operator;
        self
    }

    /// Returns the number of tombstones and range-deleted entries that the last move stepped over.
    #[inline]
    pub fn skipped_count(&self) -> usize {
        self.skipped_count
    }

    /// Returns the smallest and the largest key of a run of deleted keys that the last move
    /// skipped, if it stepped over at least [`STEPS_MAX`] entries. No key is visible between them.
    pub fn skipped_run(&self) -> Option<(&[u8], &[u8])> {
        let (first, last) = (&self.first_skipped_key[..], &self.last_skipped_key[..]);
        (self.skipped_count >= STEPS_MAX).then(|| (first.min(last), first.max(last)))
    }

    /// Returns the sequence number at which the cursor reads.
    pub fn snapshot(&self) -> SequenceNumber {
        self.snapshot
    }

    /// Returns the underlying cursor.
    pub fn inner(&self) -> &C {
        &self.inner
    }

    /// Returns true if the cursor is positioned at an entry.
    #[inline]
    pub fn valid(&self) -> bool {
        self.state != State::Invalid
    }

    /// Returns the current key. Requires a valid cursor.
    #[inline]
    pub fn key(&self) -> &[u8] {
        match self.state {
            State::BeforeEntry | State::AfterEntry => &self.key,
            _ => self.inner.key(),
        }
    }

    /// Returns the current value. Requires a valid cursor.
    #[inline]
    pub fn value(&self) -> &[u8] {
        match self.state {
            State::OnPointer | State::BeforeEntry | State::AfterEntry => &self.value,
            _ => self.inner.value(),
        }
    }

    /// Returns the current value as a slice that outlives the cursor. Requires a valid cursor.
    pub fn pin_value(&self) -> PinnedSlice {
        match self.state {
            State::OnPointer | State::BeforeEntry | State::AfterEntry => self.value.clone(),
            _ => self.inner.pin_value(),
        }
    }

    /// Moves to the first key. Returns false if there is none.
    ///
    /// # Errors
    /// Like every move, fails if a source cannot be read or the merge operator fails.
    pub fn seek_to_first(&mut self) -> Result<bool> {
        self.begin_seek();
        match &self.lower {
            Some(lower) => self.inner.seek(lower, Tag::seek(self.snapshot))?,
            None => self.inner.seek_to_first()?,
        }
        self.find_forward(false)
    }

    /// Moves to the last key. Returns false if there is none.
    pub fn seek_to_last(&mut self) -> Result<bool> {
        self.begin_seek();
        match &self.upper {
            // `planted` is always false except in mutation-testing builds.
            Some(_) if planted(Bug::UpperBoundIgnored) => self.inner.seek_to_last()?,
            Some(upper) => self.inner.seek_before(upper)?,
            None => self.inner.seek_to_last()?,
        }
        self.find_backward()
    }

    /// Moves to the first key at or after `target`. Returns false if there is none.
    pub fn seek(&mut self, target: &[u8]) -> Result<bool> {
        self.begin_seek();
        let target = match &self.lower {
            Some(lower) if &lower[..] > target => lower,
            _ => target,
        };
        self.inner.seek(target, Tag::seek(self.snapshot))?;
        self.find_forward(false)
    }

    /// Moves to the last key at or before `target`. Returns false if there is none.
    pub fn seek_for_prev(&mut self, target: &[u8]) -> Result<bool> {
        self.begin_seek();
        match &self.upper {
            Some(upper) if &upper[..] <= target => self.inner.seek_before(upper)?,
            _ => {
                // Appending a zero byte gives the immediate successor of `target`.
                self.key.clear();
                self.key.extend_from_slice(target);
                self.key.push(0);
                self.inner.seek_before(&self.key)?;
            }
        }
        self.find_backward()
    }

    /// Moves to the next key. Returns false if there is none or the cursor was invalid.
    #[expect(
        clippy::should_implement_trait,
        reason = "entries borrow from the cursor, so it cannot implement `Iterator`"
    )]
    pub fn next(&mut self) -> Result<bool> {
        match std::mem::replace(&mut self.state, State::Invalid) {
            State::OnEntry => {
                self.save_key();
                self.inner.next()?;
            }
            State::OnPointer => {
                self.value = PinnedSlice::empty();
                self.save_key();
                self.inner.next()?;
            }
            State::BeforeEntry => {
                self.value = PinnedSlice::empty();
                self.inner.seek(&self.key, TAG_MIN)?;
            }
            State::AfterEntry => self.value = PinnedSlice::empty(),
            State::Invalid => return Ok(false),
        }
        // `true`: skip the remaining versions of the key that was just returned.
        self.find_forward(true)
    }

    /// Moves to the previous key. Returns false if there is none or the cursor was invalid.
    pub fn prev(&mut self) -> Result<bool> {
        match std::mem::replace(&mut self.state, State::Invalid) {
            State::OnEntry | State::OnPointer => {
                self.save_key();
                self.inner.seek_before(&self.key)?;
            }
            State::AfterEntry => self.inner.seek_before(&self.key)?,
            State::BeforeEntry => {}
            State::Invalid => return Ok(false),
        }
        self.find_backward()
    }

    /// Invalidates the cursor at the start of a seek.
    fn begin_seek(&mut self) {
        self.state = State::Invalid;
        if let Some(blobs) = &mut self.blobs {
            self.value = PinnedSlice::empty();
            blobs.reset();
        }
    }

    /// Makes the blob pointer at the inner cursor the current entry.
    #[inline(never)]
    fn load_pointer(&mut self) -> Result<bool> {
        self.value = blobs(&mut self.blobs)?.value(self.inner.key(), self.inner.value())?;
        self.state = State::OnPointer;
        Ok(true)
    }

    fn save_key(&mut self) {
        self.key.clear();
        self.key.extend_from_slice(self.inner.key());
    }

    /// Moves forward from the inner cursor's position to the first visible entry. If
    /// `skip_saved_key` is true, the remaining versions of the saved key are skipped.
    fn find_forward(&mut self, mut skip_saved_key: bool) -> Result<bool> {
        // Number of shadowed versions of the saved key stepped over so far.
        let mut steps = 0;
        self.skipped_count = 0;
        while self.inner.valid() {
            let (key, tag) = (self.inner.key(), self.inner.tag());
            if self.upper.as_ref().is_some_and(|upper| key >= &upper[..]) {
                return Ok(false);
            }
            if skip_saved_key && key == &self.key[..] {
                // Shadowed by a newer version, which was either returned or is a tombstone.
                steps += 1;
                if steps == STEPS_MAX {
                    self.inner.seek(&self.key, TAG_MIN)?;
                } else {
                    self.inner.next()?;
                }
                continue;
            }
            if tag.sequence() > self.snapshot {
                charge_skipped_entry()?;
                self.skip_newer()?;
                skip_saved_key = false;
                continue;
            }
            let covering_tombstone_sequence = if self.range_tombstones.is_empty() {
                0
            } else {
                self.range_tombstones.covering_tombstone_sequence(self.inner.key())
            };
            if tag.kind() == Kind::Put && tag.sequence() >= covering_tombstone_sequence {
                if tag.is_blob_pointer() {
                    return self.load_pointer();
                }
                self.state = State::OnEntry;
                return Ok(true);
            }
            self.save_key();
            let is_covered = tag.sequence() < covering_tombstone_sequence;
            if tag.kind() == Kind::Merge && !is_covered {
                self.merge_forward(covering_tombstone_sequence)?;
                self.state = State::AfterEntry;
                return Ok(true);
            }
            (skip_saved_key, steps) = (!is_covered, 0);
            charge_skipped_entry()?;
            match self.record_skipped_key() {
                Some((_, empty_range_end)) => self.inner.seek(&empty_range_end, Tag::MAX)?,
                None if is_covered => self.next_covered(covering_tombstone_sequence)?,
                None => self.inner.next()?,
            }
        }
        Ok(false)
    }

    /// Counts the saved key as deleted. Within a long run of such keys, returns the bounds of the
    /// empty range around it, if one is known.
    #[inline]
    fn record_skipped_key(&mut self) -> Option<(Vec<u8>, Vec<u8>)> {
        perf::count(|counts| counts.deleted_entries_skipped += 1);
        self.skipped_count += 1;
        if self.skipped_count == 1 {
            self.first_skipped_key.clone_from(&self.key);
        }
        if !self.skipped_count.is_multiple_of(STEPS_MAX) {
            return None;
        }
        self.last_skipped_key.clone_from(&self.key);
        self.shortcuts.empty_range_around(&self.key)
    }

    /// Computes the value of the saved key by reading from its newest visible operand down to its
    /// base value. Versions older than `covering_tombstone_sequence` are covered by a range
    /// tombstone.
    #[cold]
    fn merge_forward(&mut self, covering_tombstone_sequence: SequenceNumber) -> Result<()> {
        let mut operands = Vec::new();
        let mut base = None;
        let mut cached = self.shortcuts.merged_value(&self.key);
        while self.inner.valid() && self.inner.key() == &self.key[..] {
            let tag = self.inner.tag();
            if tag.sequence() < covering_tombstone_sequence || tag.kind() == Kind::Delete {
                break;
            }
            if tag.kind() == Kind::Put {
                base = Some(match tag.is_blob_pointer() {
                    true => blobs(&mut self.blobs)?.whole_value(&self.key, self.inner.value())?,
                    false => self.inner.pin_value(),
                });
                break;
            }
            if let Some((_, value)) = cached.take_if(|(sequence, _)| *sequence == tag.sequence()) {
                if operands.is_empty() {
                    self.value = value;
                    return Ok(());
                }
                base = Some(value);
                break;
            }
            operands.push(self.inner.pin_value());
            self.inner.next()?;
        }
        operands.reverse();
        self.value = self.merge_operands(base.as_ref(), &operands)?;
        Ok(())
    }

    /// Applies `operands`, oldest first, to `base` and returns the value of the saved key.
    fn merge_operands(
        &self,
        base: Option<&PinnedSlice>,
        operands: &[PinnedSlice],
    ) -> Result<PinnedSlice> {
        let operands: Vec<&[u8]> = operands.iter().map(|operand| &operand[..]).collect();
        let base = base.map(|value| &value[..]);
        merge::full_merge(self.operator.as_deref(), &self.key, base, &operands)
            .map(PinnedSlice::from)
    }

    /// Moves forward from an entry covered by the range tombstone with sequence number
    /// `covering_tombstone_sequence`.
    #[inline(never)]
    fn next_covered(&mut self, covering_tombstone_sequence: SequenceNumber) -> Result<()> {
        self.covered_steps += 1;
        if self.covered_steps < STEPS_MAX {
            return self.inner.next();
        }
        self.covered_steps = 0;
        self.inner.next_skipping_covered(
            self.range_tombstones.cached_range().1,
            covering_tombstone_sequence,
        )
    }

    /// Moves backward from an entry covered by the range tombstone with sequence number
    /// `covering_tombstone_sequence`.
    fn prev_covered(&mut self, covering_tombstone_sequence: SequenceNumber) -> Result<()> {
        self.covered_steps += 1;
        if self.covered_steps < STEPS_MAX {
            return self.inner.prev();
        }
        self.covered_steps = 0;
        self.inner.prev_skipping_covered(
            self.range_tombstones.cached_range().0,
            covering_tombstone_sequence,
        )
    }

    /// Skips the versions of the current key that are newer than the snapshot.
    fn skip_newer(&mut self) -> Result<()> {
        self.save_key();
        for _ in 1..STEPS_MAX {
            self.inner.next()?;
            let is_done = !self.inner.valid()
                || self.inner.tag().sequence() <= self.snapshot
                || self.inner.key() != &self.key[..];
            if is_done {
                return Ok(());
            }
        }
        self.inner.seek(&self.key, Tag::seek(self.snapshot))
    }

    /// Moves backward to the nearest visible entry. The inner cursor must be at the oldest version
    /// of a key, or exhausted.
    fn find_backward(&mut self) -> Result<bool> {
        // Release the previous value, which may pin a large block.
        self.value = PinnedSlice::empty();
        self.skipped_count = 0;
        while self.inner.valid() {
            if self.lower.as_ref().is_some_and(|lower| self.inner.key() < &lower[..]) {
                break;
            }
            self.save_key();
            if self.load_newest_visible()? {
                self.state = State::BeforeEntry;
                return Ok(true);
            }
            charge_skipped_entry()?;
            if let Some((empty_range_start, _)) = self.record_skipped_key() {
                self.inner.seek_before(&empty_range_start)?;
            }
        }
        self.value = PinnedSlice::empty();
        Ok(false)
    }

    /// Moves the inner cursor backward over all versions of the saved key, starting at the oldest.
    /// If the key has a visible value, buffers it and returns true.
    fn load_newest_visible(&mut self) -> Result<bool> {
        let (mut is_put, mut is_pointer) = (false, false);
        // The operands that are newer than the last put or tombstone seen, oldest first.
        let mut operands = Vec::new();
        let covering_tombstone_sequence =
            self.range_tombstones.covering_tombstone_sequence(&self.key);
        for _ in 0..STEPS_MAX {
            let tag = self.inner.tag();
            if tag.sequence() < covering_tombstone_sequence {
                self.prev_covered(covering_tombstone_sequence)?;
            } else {
                if tag.sequence() <= self.snapshot {
                    match tag.kind() {
                        Kind::Merge => operands.push(self.inner.pin_value()),
                        kind => {
                            operands.clear();
                            (is_put, is_pointer) = (kind != Kind::Delete, tag.is_blob_pointer());
                            if is_put {
                                self.value = self.inner.pin_value();
                            }
                        }
                    }
                }
                self.inner.prev()?;
            }
            if !self.inner.valid() || self.inner.key() != &self.key[..] {
                if is_pointer {
                    let blobs = blobs(&mut self.blobs)?;
                    self.value = match operands.is_empty() {
                        true => blobs.value(&self.key, &self.value)?,
                        false => blobs.whole_value(&self.key, &self.value)?,
                    };
                }
                if operands.is_empty() {
                    return Ok(is_put);
                }
                let base = is_put.then(|| std::mem::replace(&mut self.value, PinnedSlice::empty()));
                self.value = self.merge_operands(base.as_ref(), &operands)?;
                return Ok(true);
            }
        }
        // The key has many versions. Seek to the newest visible one, as a point lookup would.
        self.inner.seek(&self.key, Tag::seek(self.snapshot))?;
        if self.inner.valid() && self.inner.key() == &self.key[..] {
            let tag = self.inner.tag();
            is_put = tag.kind() != Kind::Delete && tag.sequence() >= covering_tombstone_sequence;
            match tag.kind() {
                Kind::Merge if is_put => self.merge_forward(covering_tombstone_sequence)?,
                _ if is_put && tag.is_blob_pointer() => {
                    self.value = blobs(&mut self.blobs)?.value(&self.key, self.inner.value())?;
                }
                _ if is_put => self.value = self.inner.pin_value(),
                _ => {}
            }
        }
        self.inner.seek_before(&self.key)?;
        Ok(is_put)
    }
}

/// Returns the blob files for an entry that is a blob pointer.
fn blobs(blobs: &mut Option<BlobScan>) -> Result<&mut BlobScan> {
    blobs.as_mut().ok_or_else(|| {
        let detail = "a table has a blob pointer, but the keyspace has no blob files";
        Error::corruption(Path::new("."), 0, detail)
    })
}

#[cfg(test)]
mod tests;
