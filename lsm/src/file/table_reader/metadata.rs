//! The filter and index of an open table, which are either pinned in memory or paged.
//!
//! Tables pin theirs while the memory budget has room (see
//! [`can_pin_metadata`](crate::mem::budget::MemoryBudget::can_pin_metadata)). Any further table
//! keeps only its footer and properties, and reads the rest through the block cache:
//!
//! ```text
//! summary ─┬─► one page of the filter
//!          └─► one slice or partition of the index ─► data block
//! ```
//!
//! Pieces compete with data blocks, so those of frequently read tables stay cached. A missing page
//! costs one small read, and a missing slice three. A missing [`TailSummary`] costs a read of the
//! whole tail, but is rare, because a summary is small and every read of its table uses it.

use super::tail::Tail;
use super::{BlockHandle, TableReader};
use crate::base::cache_only::record_miss;
use crate::base::error::{Error, Result};
use crate::format::filter::{Filter, FilterPages};
use crate::format::footer::Footer;
use crate::format::index::{Index, IndexSlices};
use crate::format::tail_summary::TailSummary;
use crate::io::AlignedBuffer;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// Where the filter and index of a table are.
#[derive(Debug)]
pub(super) enum Metadata {
    Pinned(LoadedMetadata),
    Paged(Footer),
}

/// The result of [`TableReader::locate_cached`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum CachedLocation {
    /// The table does not contain the key.
    Absent,
    /// Only this block can contain the key.
    Block(BlockHandle),
    /// A part of the filter or index is not cached.
    Unknown,
}

/// A filter and a flat or top-level index in memory.
#[derive(Debug)]
pub(super) struct LoadedMetadata {
    pub(super) filter: Filter,
    pub(super) top_index: Index,
}

impl LoadedMetadata {
    /// Verifies and parses the filter and index, which then share the tail's buffer.
    pub(super) fn parse(tail: &Tail, footer: &Footer, path: &Path) -> Result<LoadedMetadata> {
        let filter = if footer.filter.is_empty() {
            Filter::none()
        } else {
            let range = tail.metadata_block(footer, &footer.filter, path)?;
            Filter::parse(Arc::clone(&tail.bytes), range)
                .map_err(|detail| Error::corruption(path, footer.filter.start, detail))?
        };
        let range = tail.metadata_block(footer, &footer.index, path)?;
        let indexed_range = match footer.partitioned {
            true => footer.data_end..footer.tail_offset,
            false => 0..footer.data_end,
        };
        let top_index = Index::parse(Arc::clone(&tail.bytes), range, indexed_range)
            .map_err(|detail| Error::corruption(path, footer.index.start, detail))?;
        Ok(LoadedMetadata { filter, top_index })
    }

    /// Drops the filter, and with it the tail's buffer.
    pub(super) fn without_filter(self) -> LoadedMetadata {
        LoadedMetadata { filter: Filter::none(), top_index: self.top_index.into_own_buffer() }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.top_index.partition_bytes() + self.top_index.heap_bytes() + self.filter.heap_bytes()
    }

    fn summarize(self, footer: &Footer) -> std::result::Result<TailSummary, String> {
        let filter = FilterPages::of(&self.filter);
        if footer.partitioned {
            let top_index = self.top_index.into_own_buffer();
            return Ok(TailSummary { filter, top_index, slices: None });
        }
        // The index has more bytes than slices, so these offsets identify nothing else.
        let (slices, top_index) = IndexSlices::of(&self.top_index, footer.index.start as u32)?;
        Ok(TailSummary { filter, top_index, slices: Some(slices) })
    }
}

impl TableReader {
    /// Returns true if blocks are found through partitions or slices of the index.
    #[inline]
    pub(crate) fn is_partitioned(&self) -> bool {
        self.has_stored_partitions || matches!(self.metadata, Metadata::Paged(_))
    }

    /// Returns the index of a table that is not [partitioned](Self::is_partitioned).
    #[inline]
    pub(crate) fn top_index(&self) -> &Index {
        match &self.metadata {
            Metadata::Pinned(pinned) => &pinned.top_index,
            Metadata::Paged(_) => unreachable!("a paged index is read only through its partitions"),
        }
    }

    /// Calls `visit` with the flat or top-level index.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::Corruption`] if a paged table's tail must be read again.
    #[inline]
    pub(crate) fn with_top_index<T>(&self, visit: impl FnOnce(&Index) -> T) -> Result<T> {
        match &self.metadata {
            Metadata::Pinned(pinned) => Ok(visit(&pinned.top_index)),
            Metadata::Paged(footer) => Ok(visit(&self.summary(footer)?.top_index)),
        }
    }

    /// Like [`with_top_index`](Self::with_top_index), but returns `None` instead of reading.
    pub(super) fn with_cached_top_index<T>(&self, visit: impl FnOnce(&Index) -> T) -> Option<T> {
        match &self.metadata {
            Metadata::Pinned(pinned) => Some(visit(&pinned.top_index)),
            Metadata::Paged(footer) => {
                let summary = self.cache.peek_summary(self.table_id, summary_offset(footer))?;
                Some(visit(&summary.top_index))
            }
        }
    }

    /// Returns a partition or slice of the index. If it is not cached, inserts it only if
    /// `fill_cache` is set.
    pub(crate) fn partition(&self, number: usize, fill_cache: bool) -> Result<Arc<Index>> {
        let footer = match &self.metadata {
            Metadata::Pinned(pinned) => {
                let handle = pinned.top_index.handle(number);
                return self.cached_partition(handle, fill_cache, || self.read_partition(handle));
            }
            Metadata::Paged(footer) => footer,
        };
        self.paged_partition(footer, &*self.summary(footer)?, number, fill_cache)
    }

    #[cold]
    pub(super) fn locate_in_partition(&self, key: &[u8]) -> Result<Option<BlockHandle>> {
        let partition = match &self.metadata {
            Metadata::Pinned(pinned) => {
                pinned.top_index.search(key).map(|number| self.partition(number, true))
            }
            Metadata::Paged(footer) => {
                let summary = self.summary(footer)?;
                let number = summary.top_index.search(key);
                number.map(|number| self.paged_partition(footer, &summary, number, true))
            }
        };
        let Some(partition) = partition.transpose()? else { return Ok(None) };
        Ok(partition.search(key).map(|position| partition.handle(position)))
    }

    /// Queries the filter and the index of a [partitioned](Self::is_partitioned) table without
    /// reading from the file. `hash` is the hash of `key`.
    #[cold]
    pub(crate) fn locate_cached(&self, key: &[u8], hash: u64) -> CachedLocation {
        let summary;
        let (may_contain, top_index) = match &self.metadata {
            Metadata::Pinned(pinned) => (pinned.filter.may_contain(hash), &pinned.top_index),
            Metadata::Paged(footer) => {
                summary = self.cache.peek_summary(self.table_id, summary_offset(footer));
                let Some(summary) = &summary else { return CachedLocation::Unknown };
                let may_contain = summary.filter.as_ref().map_or(Some(true), |pages| {
                    let offset = piece(&footer.filter, pages.range(pages.page_of(hash))).offset;
                    let page = self.cache.peek_bytes(self.table_id, offset)?;
                    Some(pages.may_contain(hash, &page))
                });
                let Some(may_contain) = may_contain else { return CachedLocation::Unknown };
                (may_contain, &summary.top_index)
            }
        };
        if !may_contain {
            return CachedLocation::Absent;
        }
        let Some(number) = top_index.search(key) else { return CachedLocation::Absent };
        let offset = top_index.handle(number).offset;
        let Some(partition) = self.cache.peek_partition(self.table_id, offset) else {
            return CachedLocation::Unknown;
        };
        let handle = partition.search(key).map(|position| partition.handle(position));
        handle.map_or(CachedLocation::Absent, CachedLocation::Block)
    }

    fn paged_partition(
        &self,
        footer: &Footer,
        summary: &TailSummary,
        number: usize,
        fill_cache: bool,
    ) -> Result<Arc<Index>> {
        let handle = summary.top_index.handle(number);
        self.cached_partition(handle, fill_cache, || {
            let Some(slices) = &summary.slices else { return self.read_partition(handle) };
            let [key_offsets, block_offsets, separators] =
                slices.ranges(number).map(|range| self.read_piece(piece(&footer.index, range)));
            let pieces = [&key_offsets?[..], &block_offsets?[..], &separators?[..]];
            let slice = slices.decode(number, pieces, 0..self.data_end);
            slice.map_err(|detail| self.corruption(handle, detail))
        })
    }

    fn cached_partition(
        &self,
        handle: BlockHandle,
        fill_cache: bool,
        read: impl FnOnce() -> Result<Index>,
    ) -> Result<Arc<Index>> {
        let load = || read().map(Arc::new);
        match fill_cache {
            true => self.cache.get_or_load_partition(self.table_id, handle.offset, load),
            false => self.cache.peek_partition(self.table_id, handle.offset).map_or_else(load, Ok),
        }
    }

    /// Reads a stored partition, bypassing the block cache.
    pub(super) fn read_partition(&self, handle: BlockHandle) -> Result<Index> {
        self.with_stored_block(handle, |stored| {
            let (_, payload) = self.open_frame(handle, stored)?;
            let bytes = Arc::new(AlignedBuffer::copy_of(payload));
            Index::parse(bytes, 0..payload.len(), 0..self.data_end)
                .map_err(|detail| self.corruption(handle, detail))
        })
    }

    /// Queries a paged filter. A filter that cannot be read rules nothing out, so the read goes on
    /// to the index and stays correct.
    #[cold]
    pub(super) fn paged_filter_may_contain(&self, footer: &Footer, hash: u64) -> bool {
        let Ok(summary) = self.summary(footer).inspect_err(|_| record_miss()) else { return true };
        let Some(pages) = &summary.filter else { return true };
        let number = pages.page_of(hash);
        let handle = piece(&footer.filter, pages.range(number));
        let page = self.cache.get_or_load_bytes(self.table_id, handle.offset, || {
            let page = self.read_piece(handle)?;
            match pages.is_intact(number, &page) {
                true => Ok(Arc::new(page)),
                false => Err(self.corruption(handle, "checksum mismatch in the filter".to_owned())),
            }
        });
        page.inspect_err(|_| record_miss()).map_or(true, |page| pages.may_contain(hash, &page))
    }

    /// Evicts the summary and the filter pages of a paged table.
    pub(super) fn evict_paged_metadata(&self) {
        let Metadata::Paged(footer) = &self.metadata else { return };
        let summary = self.cache.peek_summary(self.table_id, summary_offset(footer));
        if let Some(pages) = summary.as_ref().and_then(|summary| summary.filter.as_ref()) {
            for number in 0..pages.count() {
                self.cache.remove(self.table_id, piece(&footer.filter, pages.range(number)).offset);
            }
        }
        self.cache.remove(self.table_id, summary_offset(footer));
    }

    /// Reads the whole filter and index of a paged table.
    pub(super) fn load_metadata(&self, footer: &Footer) -> Result<LoadedMetadata> {
        Tail::read(&*self.file, footer.tail_offset, self.properties.info.file_bytes)
            .and_then(|tail| LoadedMetadata::parse(&tail, footer, self.file.path()))
            .inspect_err(|error| {
                if let Error::Corruption { offset, .. } = error {
                    self.record_corruption(*offset);
                }
            })
    }

    #[cold]
    fn summary(&self, footer: &Footer) -> Result<Arc<TailSummary>> {
        self.cache.get_or_load_summary(self.table_id, summary_offset(footer), || {
            let summary = self.load_metadata(footer)?.summarize(footer);
            summary
                .map(Arc::new)
                .map_err(|detail| self.corruption(piece(&footer.index, 0..0), detail))
        })
    }

    fn read_piece(&self, handle: BlockHandle) -> Result<Vec<u8>> {
        match handle.bytes {
            0 => Ok(Vec::new()),
            _ => self.with_stored_block(handle, |stored| Ok(stored.to_vec())),
        }
    }
}

/// Returns the offset under which the summary is cached. No other value has it.
fn summary_offset(footer: &Footer) -> u32 {
    footer.properties.start as u32
}

/// Returns the location of the bytes `range` of the stored filter or index `block`.
fn piece(block: &Range<u64>, range: Range<usize>) -> BlockHandle {
    BlockHandle { offset: (block.start + range.start as u64) as u32, bytes: range.len() as u32 }
}
