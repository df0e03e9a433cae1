//! Resolves the value of a key from its versions, which a read visits from newest to oldest.
//!
//! A read searches its sources (memtables and tables) in order. The first version that it finds
//! nearly always determines the result. A merge operand does not: the read continues with older
//! versions, in the same source and then in older sources, until it reaches a put, a tombstone, a
//! range tombstone, a cached merge result or the end. A read that applies many operands caches its
//! result in the memtable of the newest one.
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::cursor::EntryCursor;
use crate::base::error::Result;
use crate::base::key::{Kind, SequenceNumber, Tag};
use crate::base::merge::{MergeOperator, full_merge};
use crate::base::planted::{Bug, planted};
use crate::base::slice::PinnedSlice;
use crate::file::blob::BlobReader;
use crate::format::blob::BlobPointer;
use crate::mem::memtable::{Memtable, ReadPoint};
use crate::version::blob_scan::ValueMode;
use crate::version::tables::Version;
use std::sync::Arc;

/// A read that applies at least this many operands caches its result.
const CACHED_OPERANDS_MIN: usize = 32;

/// The state of a point read: the merge operands found so far, and the range of sequence numbers
/// that remains to be searched.
#[derive(Clone, Debug)]
pub(crate) struct MergeContext {
    /// The highest sequence number that remains to be searched.
    sequence_max: SequenceNumber,
    /// The sequence number of the newest range tombstone that covers the key. Older versions are
    /// deleted.
    covering_tombstone_sequence: SequenceNumber,
    /// The merge operands found so far, newest first.
    operands: Vec<PinnedSlice>,
    /// The location of the newest operand, if it is in a memtable.
    newest_operand: Option<(Arc<Memtable>, ReadPoint)>,
    /// True if the version that ended the search is a blob pointer.
    is_base_a_pointer: bool,
}

/// The result of a search that has found its last version.
pub(crate) enum Resolution<'a> {
    /// The value of the key, or `None` if the key does not exist.
    Done(Option<PinnedSlice>),
    /// The caller must read this value, and pass it to [`MergeContext::finish`].
    NeedsBlob(&'a Arc<BlobReader>, BlobPointer),
}

/// The value that the merge operands apply to, or the final value if there are no operands. `None`
/// means that the key is deleted or absent.
pub(crate) type BaseValue = Option<PinnedSlice>;

impl MergeContext {
    /// Creates the context for a read at `snapshot`.
    #[inline]
    pub(crate) fn new(
        snapshot: SequenceNumber,
        covering_tombstone_sequence: SequenceNumber,
    ) -> MergeContext {
        MergeContext {
            sequence_max: snapshot,
            covering_tombstone_sequence,
            operands: Vec::new(),
            is_base_a_pointer: false,
            newest_operand: None,
        }
    }

    /// Consumes the versions in one source. `find` must return the newest version at or below the
    /// given sequence number. Returns `None` if the search must continue in older sources.
    #[inline]
    pub(crate) fn search_source(
        &mut self,
        mut find: impl FnMut(SequenceNumber) -> Result<Option<(Tag, PinnedSlice)>>,
    ) -> Result<Option<BaseValue>> {
        loop {
            let Some((tag, value)) = find(self.sequence_max)? else { return Ok(None) };
            if let Some(base) = self.add_version(tag, || value) {
                return Ok(Some(base));
            }
        }
    }

    /// Consumes the next older version. Returns the base value if that version ends the search.
    #[inline]
    fn add_version(&mut self, tag: Tag, value: impl FnOnce() -> PinnedSlice) -> Option<BaseValue> {
        if tag.sequence() < self.covering_tombstone_sequence {
            return Some(None);
        }
        match tag.kind() {
            Kind::Merge => {
                self.operands.push(value());
                // Compaction zeroes only the sequence numbers of values, so an operand's is
                // never 0. Check anyway, so that termination does not depend on it.
                match tag.sequence().checked_sub(1) {
                    Some(older_sequence) => self.sequence_max = older_sequence,
                    None => return Some(None),
                }
                None
            }
            Kind::Delete => Some(None),
            _ => {
                self.is_base_a_pointer = tag.is_blob_pointer();
                Some(Some(value()))
            }
        }
    }

    /// Returns the highest sequence number that remains to be searched.
    #[inline]
    pub(crate) fn sequence_max(&self) -> SequenceNumber {
        self.sequence_max
    }

    /// Like `search_source`, for a memtable. `newest` is the memtable's newest version at or below
    /// `sequence_max`. `epoch` returns the keyspace's epoch in the read state.
    ///
    /// # Safety
    /// The value in `newest` must point into `memtable`.
    #[inline]
    pub(crate) unsafe fn search_memtable(
        &mut self,
        memtable: &Arc<Memtable>,
        key: &[u8],
        newest: Option<(Tag, &[u8])>,
        epoch: impl FnOnce() -> u64,
    ) -> Result<Option<BaseValue>> {
        let Some((tag, value)) = newest else { return Ok(None) };
        if tag.kind() == Kind::Merge && tag.sequence() >= self.covering_tombstone_sequence {
            let point = ReadPoint { sequence: tag.sequence(), epoch: epoch() };
            return self.scan_memtable(memtable, key, point);
        }
        // SAFETY: the bytes are in the memtable's arena, whose entries are immutable and stay
        // allocated until the last `Arc` is dropped.
        let pin = || unsafe { PinnedSlice::new(memtable.clone(), value) };
        Ok(self.add_version(tag, pin))
    }

    /// Consumes the key's versions in a memtable, starting with the operand at `point`. Uses a
    /// cursor instead of repeated lookups, because one operand is often followed by many more.
    #[cold]
    fn scan_memtable(
        &mut self,
        memtable: &Arc<Memtable>,
        key: &[u8],
        point: ReadPoint,
    ) -> Result<Option<BaseValue>> {
        let earlier_count = self.operands.len();
        if earlier_count == 0 {
            self.newest_operand = Some((Arc::clone(memtable), point));
        }
        let cached = memtable.merged_value(key, point);
        let mut cached = cached.filter(|(at, _)| *at >= self.covering_tombstone_sequence);
        let mut cursor = memtable.cursor();
        cursor.seek(key, Tag::seek(point.sequence))?;
        let mut base = None;
        while cursor.valid() && cursor.key() == key {
            base = match cached.take_if(|(at, _)| *at == cursor.tag().sequence()) {
                Some((_, value)) => Some(Some(value)),
                None => self.add_version(cursor.tag(), || cursor.pin_value()),
            };
            if base.is_some() {
                break;
            }
            cursor.next()?;
        }
        if self.operands.len() - earlier_count >= CACHED_OPERANDS_MIN {
            memtable.record_merge_work(self.operands.len() - earlier_count);
        }
        Ok(base)
    }

    /// Like [`MergeContext::finish`], for a `base` that a table of `version` has returned.
    ///
    /// # Errors
    /// Also fails if `base` is an invalid blob pointer, or its file cannot be opened.
    #[inline]
    pub(crate) fn resolve<'a>(
        &mut self,
        version: &'a Version,
        key: &[u8],
        base: BaseValue,
        mode: ValueMode,
    ) -> Result<Resolution<'a>> {
        let Some(encoded) = base.as_ref().filter(|_| self.is_base_a_pointer) else {
            return self.finish(version.merge_operator(), key, base).map(Resolution::Done);
        };
        let (file, pointer, inline) = version.blob_files().locate(key, encoded)?;
        if mode == ValueMode::Inline && self.operands.is_empty() {
            return Ok(Resolution::Done(Some(inline.to_vec().into())));
        }
        Ok(Resolution::NeedsBlob(file.reader()?, pointer))
    }

    /// Applies the collected operands to `base` and returns the value of the key.
    ///
    /// # Errors
    /// Returns [`Error::Merge`](crate::Error::Merge) if the merge fails.
    #[inline]
    pub(crate) fn finish(
        &mut self,
        operator: Option<&Arc<dyn MergeOperator>>,
        key: &[u8],
        base: BaseValue,
    ) -> Result<Option<PinnedSlice>> {
        if self.operands.is_empty() { Ok(base) } else { self.merge(operator, key, base) }
    }

    #[cold]
    fn merge(
        &mut self,
        operator: Option<&Arc<dyn MergeOperator>>,
        key: &[u8],
        base: BaseValue,
    ) -> Result<Option<PinnedSlice>> {
        let mut operands: Vec<&[u8]> =
            self.operands.iter().rev().map(|operand| &operand[..]).collect();
        if planted(Bug::OperandsReversed) {
            operands.reverse();
        }
        let operator = operator.map(|operator| &**operator);
        let value = PinnedSlice::from(full_merge(operator, key, base.as_deref(), &operands)?);
        if operands.len() >= CACHED_OPERANDS_MIN
            && let Some((memtable, point)) = &self.newest_operand
        {
            memtable.cache_merged_value(key, *point, value.clone(), operands.len());
        }
        Ok(Some(value))
    }

    /// Returns the sequence number of the newest range tombstone that covers the key, or 0.
    #[inline]
    pub(crate) fn covering_tombstone_sequence(&self) -> SequenceNumber {
        self.covering_tombstone_sequence
    }
}
