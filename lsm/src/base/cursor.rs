//! The internal iterator interface, implemented by the memtable, table, level and merging cursors.
//! It corresponds to RocksDB's `InternalIterator`.

use crate::base::error::Result;
use crate::base::key::{SequenceNumber, Tag};
use crate::base::slice::PinnedSlice;

/// The destination of a seek.
#[derive(Clone, Copy, Debug)]
pub enum SeekTarget<'a> {
    /// The first entry.
    First,
    /// The last entry.
    Last,
    /// The first entry at or after the given user key and tag.
    At(&'a [u8], Tag),
    /// The last entry whose user key is less than the given key.
    Before(&'a [u8]),
}

impl SeekTarget<'_> {
    /// Returns true if a scan from this target moves toward greater keys.
    #[inline]
    pub fn is_forward(self) -> bool {
        matches!(self, SeekTarget::First | SeekTarget::At(..))
    }
}

/// A cursor over entries sorted by user key ascending, then by tag descending.
///
/// `key`, `tag`, `value` and `pin_value` require a valid cursor. The returned slices are borrowed
/// until the next move. A move that returns an error leaves the cursor invalid.
pub trait EntryCursor {
    /// Returns true if the cursor is positioned at an entry.
    fn valid(&self) -> bool;
    /// Returns the user key of the current entry.
    fn key(&self) -> &[u8];
    /// Returns the tag (sequence number and kind) of the current entry.
    fn tag(&self) -> Tag;
    /// Returns the value of the current entry, which is empty for a tombstone.
    fn value(&self) -> &[u8];
    /// Returns the value as a slice that outlives the cursor, without copying if the source allows.
    fn pin_value(&self) -> PinnedSlice;
    /// Moves to `target`.
    fn seek_to(&mut self, target: SeekTarget<'_>) -> Result<()>;
    /// Moves to the first entry.
    fn seek_to_first(&mut self) -> Result<()> {
        self.seek_to(SeekTarget::First)
    }
    /// Moves to the last entry.
    fn seek_to_last(&mut self) -> Result<()> {
        self.seek_to(SeekTarget::Last)
    }
    /// Moves to the first entry at or after (`key`, `tag`): an entry for `key` whose tag is at most
    /// `tag`, or else the first entry with a greater key.
    fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        self.seek_to(SeekTarget::At(key, tag))
    }
    /// Moves to the last entry whose user key is less than `key`.
    fn seek_before(&mut self, key: &[u8]) -> Result<()> {
        self.seek_to(SeekTarget::Before(key))
    }
    /// Moves to the next entry. Requires a valid cursor.
    fn next(&mut self) -> Result<()>;
    /// Moves to the previous entry. Requires a valid cursor.
    fn prev(&mut self) -> Result<()>;
    /// Skips forward over entries covered by a range tombstone that ends at `key` (`None` if
    /// unbounded) and has sequence number `tombstone_sequence`.
    ///
    /// Always advances by at least one entry. May advance as far as the first key at or after
    /// `key`, provided that every skipped entry is older than the tombstone. Requires a valid
    /// cursor at a key less than `key`.
    fn next_skipping_covered(
        &mut self,
        key: Option<&[u8]>,
        tombstone_sequence: SequenceNumber,
    ) -> Result<()> {
        let _unused = (key, tombstone_sequence);
        self.next()
    }
    /// Like `next_skipping_covered`, but skips backward, at most to the last key less than `key`.
    /// Requires a valid cursor at a key greater than or equal to `key`.
    fn prev_skipping_covered(
        &mut self,
        key: &[u8],
        tombstone_sequence: SequenceNumber,
    ) -> Result<()> {
        let _unused = (key, tombstone_sequence);
        self.prev()
    }
    /// Moves to the first key at or after `key`, or past the last entry if `key` is `None`.
    fn skip_to(&mut self, key: Option<&[u8]>) -> Result<()> {
        match key {
            Some(key) => self.seek(key, Tag::MAX),
            None => {
                self.seek_to_last()?;
                if self.valid() { self.next() } else { Ok(()) }
            }
        }
    }
    /// Returns the bytes that `release_value` would free, or 0 if the current block is not large.
    #[inline]
    fn releasable_bytes(&self) -> usize {
        0
    }
    /// Drops the current block if it is large, and keeps the position. Call `load_value` before
    /// reading the value or stepping.
    fn release_value(&mut self) {}
    /// Returns true if the current entry is *released*: its block was dropped, or not read, to save
    /// memory. `key` and `tag` are then only a bound: in the direction of the last move, the real
    /// entry does not come before it.
    #[inline]
    fn is_released(&self) -> bool {
        false
    }
    /// Loads the current entry if it was released.
    fn load_value(&mut self) -> Result<()> {
        Ok(())
    }
    /// Moves all `cursors` to `target`. Implementations may overlap the cursors' disk reads and CPU
    /// cache misses.
    fn seek_all(cursors: &mut [Self], target: SeekTarget<'_>) -> Result<()>
    where
        Self: Sized,
    {
        cursors.iter_mut().try_for_each(|cursor| cursor.seek_to(target))
    }
}
