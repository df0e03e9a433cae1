//! The search for one key: first the memtables, then the candidate tables from newest to oldest.
//!
//! [`KeySearch`] lets the search pause at a block that is not cached and resume once the block has
//! been read.

use crate::base::error::Result;
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::limits::LEVEL_COUNT;
use crate::base::perf;
use crate::base::slice::PinnedSlice;
use crate::db::lookup::merge_context::{BaseValue, MergeContext, Resolution};
use crate::file::blob::{BlobRead, pin_value};
use crate::file::block_source::BlockSource;
use crate::file::table_reader::{BlockHandle, CachedLocation, TableReader};
use crate::format::block::Block;
use crate::version::blob_scan::ValueMode;
use crate::version::read_state::ReadState;
use crate::version::tables::Version;
use std::sync::Arc;

/// The result of a get: the value, or `None` if the key does not exist.
pub(crate) type GetResult = Result<Option<PinnedSlice>>;

/// Maximum number of tables whose filters are prefetched together.
const CANDIDATES_MAX: usize = 16;

/// Searches the memtables from newest to oldest. Returns `None` if the search must continue in the
/// tables.
#[inline(always)]
pub(crate) fn search_memtables(
    read_state: &ReadState,
    keyspace: KeyspaceId,
    key: &[u8],
    hash: u64,
    merge_context: &mut MergeContext,
) -> Result<Option<BaseValue>> {
    for generation in read_state.generations() {
        if !generation.may_contain(keyspace, hash) {
            perf::count(|counts| counts.memtables_passed += 1);
            continue;
        }
        perf::count(|counts| counts.memtables_searched += 1);
        let Some(memtable) = generation.memtable(keyspace) else { continue };
        let newest = generation.get_indexed(keyspace, key, hash, merge_context.sequence_max());
        let newest = newest.or_else(|| memtable.get(key, merge_context.sequence_max()));
        let epoch = || read_state.epoch(keyspace);
        // SAFETY: both lookups above return a value that points into this memtable.
        if let Some(base) = unsafe { merge_context.search_memtable(memtable, key, newest, epoch) }?
        {
            return Ok(Some(base));
        }
    }
    Ok(None)
}

/// The outcome of searching the memtables and the cached blocks.
pub(crate) enum SearchOutcome {
    /// The search is complete. Holds the value, or `None` if the key does not exist.
    Done(Option<PinnedSlice>),
    /// The search cannot continue until this block, or value in a blob file, has been read.
    NeedsBlock(Arc<dyn BlockSource>, BlockHandle),
}

/// Finishes a search whose last version, `base`, came from a table, unless that needs a value in a
/// blob file that is not cached.
#[inline]
pub(crate) fn finish_cached(
    merge_context: &mut MergeContext,
    version: &Version,
    key: &[u8],
    base: BaseValue,
    mode: ValueMode,
) -> Result<SearchOutcome> {
    let (reader, pointer) = match merge_context.resolve(version, key, base, mode)? {
        Resolution::Done(value) => return Ok(SearchOutcome::Done(value)),
        Resolution::NeedsBlob(reader, pointer) => (reader, pointer),
    };
    let Some(block) = reader.cached(pointer) else {
        let read = BlobRead { reader: Arc::clone(reader), key: key.into(), pointer };
        return Ok(SearchOutcome::NeedsBlock(Arc::new(read), pointer.frame));
    };
    let value = merge_context.finish(version.merge_operator(), key, Some(pin_value(block)))?;
    Ok(SearchOutcome::Done(value))
}

/// A search that can be paused and resumed. Every call must pass the same read state.
#[derive(Clone, Debug)]
pub(crate) struct KeySearch {
    keyspace: KeyspaceId,
    hash: u64,
    /// `None` until the memtables have been searched.
    merge_context: Option<MergeContext>,
    sequence: SequenceNumber,
    /// `level` and `index` identify the next table to search.
    level: usize,
    index: usize,
    mode: ValueMode,
    /// True once the requested block is the key's value in a blob file.
    is_reading_blob: bool,
}

impl KeySearch {
    /// Creates a search that has not started.
    pub(crate) fn new(
        keyspace: KeyspaceId,
        hash: u64,
        sequence: SequenceNumber,
        mode: ValueMode,
    ) -> KeySearch {
        KeySearch {
            keyspace,
            hash,
            merge_context: None,
            sequence,
            level: 0,
            index: 0,
            mode,
            is_reading_blob: false,
        }
    }

    /// Advances until the search is complete or needs a block that is not cached.
    ///
    /// # Errors
    /// Fails if a table cannot be opened, an index partition cannot be read, or the merge operator
    /// fails. Tables, filters and indexes are read synchronously.
    pub(crate) fn advance(&mut self, read_state: &ReadState, key: &[u8]) -> Result<SearchOutcome> {
        let outcome = self.try_advance::<false>(read_state, key)?;
        Ok(outcome.unwrap_or_else(|| unreachable!("only a cache-only search is abandoned")))
    }

    /// Like [`KeySearch::advance`]. If `CACHE_ONLY` is set, abandons the search and returns `None`
    /// instead of reading a part of a filter or index.
    pub(crate) fn try_advance<const CACHE_ONLY: bool>(
        &mut self,
        read_state: &ReadState,
        key: &[u8],
    ) -> Result<Option<SearchOutcome>> {
        let (keyspace, hash) = (self.keyspace, self.hash);
        let Some(version) = read_state.version(keyspace) else {
            return Ok(Some(SearchOutcome::Done(None)));
        };
        let merge_context = match &mut self.merge_context {
            Some(merge_context) => merge_context,
            empty_context => {
                let covering_tombstone_sequence =
                    read_state.covering_tombstone_sequence(keyspace, key, self.sequence);
                let merge_context = empty_context
                    .insert(MergeContext::new(self.sequence, covering_tombstone_sequence));
                if let Some(base) =
                    search_memtables(read_state, keyspace, key, hash, merge_context)?
                {
                    return merge_context
                        .finish(version.merge_operator(), key, base)
                        .map(|value| Some(SearchOutcome::Done(value)));
                }
                merge_context
            }
        };
        let (level, index, covering_tombstone_sequence) =
            (self.level, self.index, merge_context.covering_tombstone_sequence());
        let mut candidates =
            CandidateTables { version, key, level, index, covering_tombstone_sequence };
        loop {
            let Some(reader) = candidates.next()? else {
                return merge_context
                    .finish(version.merge_operator(), key, None)
                    .map(|value| Some(SearchOutcome::Done(value)));
            };
            (self.level, self.index) = (candidates.level, candidates.index);
            let handle = if CACHE_ONLY && reader.is_partitioned() {
                match reader.locate_cached(key, hash) {
                    CachedLocation::Absent => continue,
                    CachedLocation::Block(handle) => handle,
                    CachedLocation::Unknown => return Ok(None),
                }
            } else {
                if !reader.may_contain(hash) {
                    continue;
                }
                let Some(handle) = reader.locate(key)? else { continue };
                handle
            };
            let Some(block) = reader.cached_block(handle) else {
                return Ok(Some(SearchOutcome::NeedsBlock(Arc::clone(reader) as _, handle)));
            };
            if let Some(base) = merge_context
                .search_source(|sequence_max| TableReader::find(&block, key, hash, sequence_max))?
            {
                let outcome = finish_cached(merge_context, version, key, base, self.mode)?;
                self.is_reading_blob = true;
                return Ok(Some(outcome));
            }
        }
    }

    /// Completes the search, and reads the missing blocks on this thread.
    pub(crate) fn finish(
        &mut self,
        read_state: &ReadState,
        key: &[u8],
        fill_cache: bool,
    ) -> GetResult {
        let mut outcome = self.advance(read_state, key)?;
        loop {
            outcome = match outcome {
                SearchOutcome::Done(value) => return Ok(value),
                SearchOutcome::NeedsBlock(reader, handle) => {
                    self.resume(&reader.block(handle, fill_cache)?, read_state, key)?
                }
            };
        }
    }

    /// Searches the block that was requested, then continues as [`KeySearch::advance`] does.
    ///
    /// # Errors
    /// Fails like [`KeySearch::advance`], or if the block is corrupt.
    pub(crate) fn resume(
        &mut self,
        block: &Arc<Block>,
        read_state: &ReadState,
        key: &[u8],
    ) -> Result<SearchOutcome> {
        if let Some(merge_context) = &mut self.merge_context
            && let Some(version) = read_state.version(self.keyspace)
        {
            if self.is_reading_blob {
                let base = Some(pin_value(Arc::clone(block)));
                let value = merge_context.finish(version.merge_operator(), key, base)?;
                return Ok(SearchOutcome::Done(value));
            }
            if let Some(base) = merge_context.search_source(|sequence_max| {
                TableReader::find(block, key, self.hash, sequence_max)
            })? {
                self.is_reading_blob = true;
                return finish_cached(merge_context, version, key, base, self.mode);
            }
        }
        self.advance(read_state, key)
    }
}

/// Iterates over the tables of a `Version` that may contain a key, newest first.
pub(crate) struct CandidateTables<'a> {
    pub(crate) version: &'a Arc<Version>,
    key: &'a [u8],
    pub(crate) level: usize,
    index: usize,
    /// The sequence number of the newest range tombstone that covers the key. Tables that contain
    /// only older entries are skipped.
    covering_tombstone_sequence: SequenceNumber,
}

/// The readers of up to [`CANDIDATES_MAX`] candidate tables.
pub(crate) struct CandidateGroup<'a> {
    readers: [Option<&'a Arc<TableReader>>; CANDIDATES_MAX],
    count: usize,
}

impl<'a> CandidateGroup<'a> {
    #[inline]
    pub(crate) fn iter(&self) -> impl Iterator<Item = &'a Arc<TableReader>> {
        self.readers[..self.count].iter().flatten().copied()
    }
}

impl<'a> CandidateTables<'a> {
    pub(crate) fn new(
        version: &'a Arc<Version>,
        key: &'a [u8],
        covering_tombstone_sequence: SequenceNumber,
    ) -> CandidateTables<'a> {
        CandidateTables { version, key, level: 0, index: 0, covering_tombstone_sequence }
    }

    #[inline]
    pub(crate) fn is_exhausted(&self) -> bool {
        self.level >= LEVEL_COUNT
    }

    /// Returns the next table whose key range contains the key.
    #[inline]
    pub(crate) fn next(&mut self) -> Result<Option<&'a Arc<TableReader>>> {
        while self.level == 0 {
            match self.version.level(0).tables().get(self.index) {
                Some(table) => {
                    self.index += 1;
                    if table.covers(self.key)
                        && table.info().sequence_max >= self.covering_tombstone_sequence
                    {
                        return table.reader().map(Some);
                    }
                }
                None => self.level = 1,
            }
        }
        while self.level < LEVEL_COUNT {
            let level = self.version.level(self.level);
            self.level += 1;
            if !level.is_empty()
                && let Some(table) = level.find(self.key)
                && table.info().sequence_max >= self.covering_tombstone_sequence
            {
                return table.reader().map(Some);
            }
        }
        Ok(None)
    }

    /// Returns the next group of candidate tables, and prefetches their filters into the CPU cache.
    #[inline]
    pub(crate) fn next_group(&mut self, hash: u64) -> Result<CandidateGroup<'a>> {
        let mut group = CandidateGroup { readers: [None; CANDIDATES_MAX], count: 0 };
        while group.count < CANDIDATES_MAX {
            let Some(reader) = self.next()? else { break };
            reader.prefetch_filter(hash);
            group.readers[group.count] = Some(reader);
            group.count += 1;
        }
        Ok(group)
    }
}
