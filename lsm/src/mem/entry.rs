//! The layout of a memtable entry in the arena.
//!
//! ```text
//!   0            8             12              16
//!   +------------+-------------+---------------+-----------+-------------+---------------+
//!   | tag u64    | key_len u32 | value_len u32 | key bytes | value bytes | pad to 8 B    |
//!   +------------+-------------+---------------+-----------+-------------+---------------+
//! ```
//!
//! Integers use native byte order, because entries are never written to disk. The tag (sequence
//! number and kind) and the lengths come first, so that comparing a short key touches one cache
//! line. An entry is written once, before it is published to readers, and is then immutable.

use std::cmp::Ordering;
use std::marker::PhantomData;
use std::ptr::NonNull;

use crate::base::key::Tag;
use crate::base::prefetch::prefetch;
use crate::base::sync::Access;
use crate::mem::arena::{Arena, UNIT_BYTES, WriterGuard};

/// The offset of the `Access` race detector, which is zero-sized except under loom.
const ACCESS_OFFSET: usize = 16;
const HEADER_BYTES: usize = ACCESS_OFFSET + size_of::<Access>();

/// The offset of an entry in its arena, in units of 8 bytes.
pub(super) type EntryOffset = u32;

/// A reference to an entry, valid while its arena is borrowed.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    pointer: NonNull<u8>,
    arena: PhantomData<&'a Arena>,
}

impl<'a> Entry<'a> {
    /// Returns the number of arena bytes that an entry occupies.
    pub(super) const fn bytes(key_len: usize, value_len: usize) -> usize {
        (HEADER_BYTES + key_len + value_len).next_multiple_of(UNIT_BYTES)
    }

    /// Returns the entry at `offset`.
    ///
    /// # Safety
    /// `write` must have returned `offset` for the arena at `base`. That arena must live for `'a`,
    /// and the write must happen-before this call.
    #[inline]
    pub(super) unsafe fn from_offset(base: NonNull<u8>, offset: EntryOffset) -> Entry<'a> {
        // SAFETY: the caller guarantees that the offset refers to a fully written entry in a live
        // arena.
        unsafe { base.add(offset as usize * UNIT_BYTES + ACCESS_OFFSET).cast::<Access>().as_ref() }
            .read();
        // SAFETY: the caller guarantees that the offset is within the arena.
        Entry { pointer: unsafe { base.add(offset as usize * UNIT_BYTES) }, arena: PhantomData }
    }

    /// Writes an entry and returns its offset, or `None` if the arena is full. The key and value
    /// lengths must be within the crate's limits.
    #[inline]
    pub(super) fn write(
        guard: &WriterGuard<'_>,
        key: &[u8],
        tag: Tag,
        value: &[u8],
    ) -> Option<EntryOffset> {
        let pointer = guard.allocate(Self::bytes(key.len(), value.len()), UNIT_BYTES)?;
        // SAFETY: `allocate` returned 8-byte-aligned space for the header, key and value, and the
        // entry is not yet visible to readers.
        unsafe {
            pointer.cast::<u64>().write(tag.0);
            pointer.add(8).cast::<u32>().write(key.len() as u32);
            pointer.add(12).cast::<u32>().write(value.len() as u32);
            pointer.add(ACCESS_OFFSET).cast::<Access>().write(Access::written());
            let key_pointer = pointer.add(HEADER_BYTES).as_ptr();
            key_pointer.copy_from_nonoverlapping(key.as_ptr(), key.len());
            key_pointer.add(key.len()).copy_from_nonoverlapping(value.as_ptr(), value.len());
        }
        Some(((pointer.addr().get() - guard.base().addr().get()) / UNIT_BYTES) as EntryOffset)
    }

    /// Prefetches the first `LINES` cache lines of an entry. 2 cover the tag and a short key, and 3
    /// cover all of it if the value is 100 bytes.
    #[inline]
    pub(super) fn prefetch<const LINES: usize>(base: NonNull<u8>, offset: EntryOffset) {
        let pointer = base.as_ptr().wrapping_add(offset as usize * UNIT_BYTES);
        (0..LINES).for_each(|line| prefetch(pointer.wrapping_add(64 * line)));
    }

    /// Returns the sequence number and kind.
    #[inline]
    pub(super) fn tag(self) -> Tag {
        // SAFETY: by the contract of `Entry::from_offset`, `self.pointer` points to a written,
        // immutable entry.
        Tag(unsafe { self.pointer.cast::<u64>().read() })
    }

    #[inline]
    fn lengths(self) -> (usize, usize) {
        // SAFETY: by the contract of `Entry::from_offset`, `self.pointer` points to a written,
        // immutable entry.
        let [key, value] = unsafe { self.pointer.add(8).cast::<[u32; 2]>().read() };
        (key as usize, value as usize)
    }

    /// Returns the user key.
    #[inline]
    pub(super) fn key(self) -> &'a [u8] {
        let (key_len, _) = self.lengths();
        // SAFETY: the entry is written, immutable and valid for `'a`. Its `key_len` key bytes
        // follow the header.
        unsafe { std::slice::from_raw_parts(self.pointer.add(HEADER_BYTES).as_ptr(), key_len) }
    }

    /// Returns the value.
    #[inline]
    pub(super) fn value(self) -> &'a [u8] {
        let (key_len, value_len) = self.lengths();
        // SAFETY: the entry is written, immutable and valid for `'a`. Its `value_len` value bytes
        // follow the key.
        unsafe {
            std::slice::from_raw_parts(self.pointer.add(HEADER_BYTES + key_len).as_ptr(), value_len)
        }
    }

    /// Compares this entry with (`key`, `tag`): by user key ascending, then by tag descending.
    #[inline]
    pub(super) fn compare(self, key: &[u8], tag: Tag) -> Ordering {
        self.key().cmp(key).then_with(|| tag.cmp(&self.tag()))
    }
}
