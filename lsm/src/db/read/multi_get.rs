//! Batched point reads.
//!
//! The searches for all keys advance in lockstep, so that their waits overlap: CPU cache misses in
//! the memtables and cached blocks, and disk reads for blocks that are not cached.
//!
//! A generation is the set of memtables, one per keyspace, that are flushed together.

use crate::base::error::{Error, Result};
use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, Kind, SequenceNumber};
use crate::base::perf;
use crate::base::slice::PinnedSlice;
use crate::db::lookup::{BaseValue, CandidateTables, MergeContext, SearchOutcome, finish_cached};
use crate::db::read::block_reads::{BlockReads, CompletedRead, Waiters};
use crate::db::read::get::Cached;
use crate::db::state::DbInner;
use crate::file::blob::pin_value;
use crate::file::block_source::BlockSource;
use crate::file::table_reader::{BlockHandle, CachedLocation, TableReader};
use crate::format::block::Block;
use crate::mem::generation::Generation;
use crate::mem::memtable::Memtable;
use crate::version::blob_scan::ValueMode;
use crate::version::read_state::ReadState;
use std::sync::Arc;

/// The number of table searches that advance together. It is enough to keep the CPU's limit of
/// outstanding cache misses in use.
const LOCKSTEP_SEARCHES: usize = 32;

/// The number of table searches that advance together when blocks come from disk. A smaller group
/// submits the first reads sooner and keeps the disk busy. When 42 of 64 keys need a read, 8 is
/// about 17% faster than 32.
const LOCKSTEP_SEARCHES_COLD: usize = 8;

/// The number of memtable searches that advance together. Each prefetches a whole leaf.
const LOCKSTEP_SEARCHES_MEMTABLE: usize = 16;

/// The number of keys whose memtable entries are prefetched together, while the previous group is
/// processed. Prefetching one key at a time would stall on each TLB miss. Prefetching all keys at
/// once would exceed the number of misses that the CPU can have outstanding.
const PREFETCH_GROUP: usize = 8;

/// The result for one key.
type GetResult = Result<Option<PinnedSlice>>;

/// A value found through a generation's hash index.
struct IndexHit<'a> {
    memtable: &'a Arc<Memtable>,
    /// Points into the arena of `memtable`.
    value: &'a [u8],
}

impl IndexHit<'_> {
    #[inline]
    fn pin(self) -> PinnedSlice {
        // SAFETY: the bytes are in the memtable's arena, whose entries are immutable and stay
        // allocated until the last `Arc` is dropped.
        unsafe { PinnedSlice::new(self.memtable.clone(), self.value) }
    }
}

impl DbInner {
    pub(crate) fn multi_get(
        &self,
        keyspace: KeyspaceId,
        keys: &[&[u8]],
        snapshot: Option<SequenceNumber>,
        fill_cache: bool,
    ) -> Result<Vec<GetResult>> {
        let (read_state, sequence) = self.current.read(keyspace, snapshot);
        let mut results: Vec<GetResult> = keys.iter().map(|_| Ok(None)).collect();
        let on_hit = |index, hit: IndexHit<'_>| results[index] = Ok(Some(hit.pin()));
        let mut searches = self.search_memory(&read_state, keyspace, keys, sequence, on_hit)?;
        self.search_tables(&mut searches, fill_cache);
        take_results(&mut searches).for_each(|(index, result)| results[index] = result);
        Ok(results)
    }

    pub(crate) fn multi_get_cached(
        &self,
        keyspace: KeyspaceId,
        keys: &[&[u8]],
        snapshot: Option<SequenceNumber>,
        mode: ValueMode,
    ) -> Result<Vec<Result<Cached>>> {
        let (read_state, sequence) = self.current.read(keyspace, snapshot);
        let mut results: Vec<Result<Cached>> = keys.iter().map(|_| Ok(Cached::Unknown)).collect();
        let on_hit = |index, value: IndexHit<'_>| results[index] = Ok(Cached::Value(value.pin()));
        let mut searches = self.search_memory(&read_state, keyspace, keys, sequence, on_hit)?;
        searches.iter_mut().for_each(|search| search.mode = mode);
        searches.chunks_mut(LOCKSTEP_SEARCHES).for_each(advance_in_cache);
        for (index, result) in take_results(&mut searches) {
            results[index] = result.map(|value| value.map_or(Cached::Nothing, Cached::Value));
        }
        Ok(results)
    }

    pub(crate) fn visit_cached(
        &self,
        keyspace: KeyspaceId,
        keys: &[&[u8]],
        snapshot: Option<SequenceNumber>,
        visit: &mut dyn FnMut(usize, Option<&[u8]>),
    ) -> Result<()> {
        let (read_state, sequence) = self.current.read(keyspace, snapshot);
        let on_hit = |index, hit: IndexHit<'_>| visit(index, Some(hit.value));
        let mut searches = self.search_memory(&read_state, keyspace, keys, sequence, on_hit)?;
        for group in searches.chunks_mut(LOCKSTEP_SEARCHES) {
            advance_in_cache(group);
            for (index, result) in take_results(group) {
                visit(index, result?.as_deref());
            }
        }
        Ok(())
    }

    /// Searches the memtables. Passes each value that the hash index resolves directly to `on_hit`.
    /// For every other key, returns a search that has already covered the memtables.
    fn search_memory<'a>(
        &self,
        read_state: &'a ReadState,
        keyspace: KeyspaceId,
        keys: &[&'a [u8]],
        sequence: SequenceNumber,
        mut on_hit: impl FnMut(usize, IndexHit<'a>),
    ) -> Result<Vec<Search<'a>>> {
        self.health.check_open()?;
        let version =
            read_state.version(keyspace).ok_or_else(|| self.keyspace_dropped_error(keyspace))?;
        let probes = hash_and_filter(read_state, keyspace, keys);
        let group = |first_index: usize| {
            let group = probes.iter().skip(first_index).take(PREFETCH_GROUP);
            group.filter_map(|&(hash, generation)| Some((hash, generation?)))
        };
        let prefetch_slots = |first_index| {
            group(first_index)
                .for_each(|(hash, generation)| generation.prefetch_bucket(keyspace, hash))
        };
        let prefetch = |first_index| {
            prefetch_slots(first_index + PREFETCH_GROUP);
            group(first_index)
                .for_each(|(hash, generation)| generation.prefetch_entry(keyspace, hash));
        };
        prefetch_slots(0);
        prefetch(0);
        let has_range_tombstones = read_state.may_have_range_tombstones(keyspace);
        let mut searches = Vec::new();
        for (index, (&key, &(hash, generation))) in keys.iter().zip(&probes).enumerate() {
            if index.is_multiple_of(PREFETCH_GROUP) {
                prefetch(index + PREFETCH_GROUP);
            }
            let covering_tombstone_sequence = if has_range_tombstones {
                read_state.covering_tombstone_sequence(keyspace, key, sequence)
            } else {
                0
            };
            if let Some(generation) = generation
                && let Some((tag, value)) = generation.get_indexed(keyspace, key, hash, sequence)
                && tag.kind() == Kind::Put
                && tag.sequence() >= covering_tombstone_sequence
                && let Some(memtable) = generation.memtable(keyspace)
            {
                perf::count(|counts| counts.memtables_searched += 1);
                on_hit(index, IndexHit { memtable, value });
                continue;
            }
            let (merge_context, candidates) = (
                MergeContext::new(sequence, covering_tombstone_sequence),
                CandidateTables::new(version, key, covering_tombstone_sequence),
            );
            let (step, result) = (Step::NextTable, None);
            searches.reserve_exact(keys.len() - index);
            let mode = ValueMode::Whole;
            searches.push(Search {
                index,
                key,
                hash,
                candidates,
                merge_context,
                mode,
                is_cache_only: false,
                step,
                result,
            });
        }
        for generation in read_state.generations() {
            search_memtable(generation, keyspace, &mut searches);
        }
        Ok(searches)
    }

    /// Runs every search to completion. Blocks that are not cached are read through one queue. The
    /// first reads are in flight while later keys are still being searched, and a search that needs
    /// another block requests it immediately.
    fn search_tables(&self, searches: &mut [Search<'_>], fill_cache: bool) {
        let mut reads: Option<BlockReads> = None;
        let mut next_index = 0;
        while next_index < searches.len() {
            let group_size = match &reads {
                Some(_) => LOCKSTEP_SEARCHES_COLD,
                None if next_index == 0 && self.options.direct_io => LOCKSTEP_SEARCHES_COLD / 2,
                None => LOCKSTEP_SEARCHES,
            };
            let group = next_index..searches.len().min(next_index + group_size);
            next_index = group.end;
            advance_together(&mut searches[group.clone()]);
            for search_index in group {
                let Some((reader, handle)) = searches[search_index].needed_block() else {
                    continue;
                };
                reads
                    .get_or_insert_with(|| BlockReads::new(&*self.environment.disk, searches.len()))
                    .request(reader, handle, search_index);
            }
            let Some(reads) = &mut reads else { continue };
            if next_index < searches.len() {
                reads.submit();
            }
            // Process completed reads now, so that a large batch does not hold all of its read
            // buffers at once.
            while let Some(read) = reads.take_ready() {
                process_read(read, searches, reads, fill_cache);
            }
        }
        let Some(mut reads) = reads else { return };
        // Evict cache blocks while the reads are in flight. This only helps with direct I/O,
        // because reads from the page cache complete without waiting.
        if fill_cache && self.options.direct_io && reads.in_flight() > 1 {
            reads.submit();
            self.table_context.cache.make_room(reads.in_flight());
        }
        while let Some(read) = reads.wait() {
            process_read(read, searches, &mut reads, fill_cache);
        }
    }
}

/// Takes the results of the finished searches, each with the index of its key.
fn take_results(searches: &mut [Search<'_>]) -> impl Iterator<Item = (usize, GetResult)> {
    searches.iter_mut().filter_map(|search| Some((search.index, search.result.take()?)))
}

/// Passes a block that was read to the searches that wait for it, and advances them.
fn process_read(
    read: CompletedRead,
    searches: &mut [Search<'_>],
    reads: &mut BlockReads,
    fill_cache: bool,
) {
    let CompletedRead { completion, waiters: Waiters { first, others } } = read;
    let Some((reader, handle)) = searches[first].needed_block() else { return };
    let block = match completion {
        Some(completion) => reader.complete_read(handle, completion, fill_cache),
        None => reader.block(handle, fill_cache),
    };
    reads.finish(reader, handle);
    for search_index in std::iter::once(first).chain(others) {
        let search = &mut searches[search_index];
        search.search_block(block.as_ref().map_err(Error::clone));
        advance_together(std::slice::from_mut(search));
        if let Some((reader, handle)) = search.needed_block() {
            reads.request(reader, handle, search_index);
        }
    }
}

/// Returns, for each key, its hash and the newest generation whose filter may contain it.
fn hash_and_filter<'a>(
    read_state: &'a ReadState,
    keyspace: KeyspaceId,
    keys: &[&[u8]],
) -> Vec<(u64, Option<&'a Arc<Generation>>)> {
    let hashed = keys.iter().map(|key| {
        let hash = key_hash(key);
        read_state.generations().for_each(|generation| generation.prefetch_filter(keyspace, hash));
        (hash, None)
    });
    let mut probes: Vec<_> = hashed.collect();
    for (hash, newest_generation) in &mut probes {
        *newest_generation =
            read_state.generations().find(|generation| generation.may_contain(keyspace, *hash));
    }
    probes
}

/// Runs the unfinished searches against the keyspace's memtable in `generation`.
fn search_memtable(generation: &Generation, keyspace: KeyspaceId, searches: &mut [Search<'_>]) {
    let Some(memtable) = generation.memtable(keyspace) else { return };
    let unfinished = searches.iter_mut().filter(|search| !matches!(search.step, Step::Done));
    let lookups = unfinished.filter_map(|search| {
        if !generation.may_contain(keyspace, search.hash) {
            perf::count(|counts| counts.memtables_passed += 1);
            return None;
        }
        perf::count(|counts| counts.memtables_searched += 1);
        Some((memtable.lookup(search.key, search.merge_context.sequence_max())?, search))
    });
    let (mut lookups, mut group) = (lookups.peekable(), Vec::new());
    while lookups.peek().is_some() {
        group.extend(lookups.by_ref().take(LOCKSTEP_SEARCHES_MEMTABLE));
        group.iter_mut().for_each(|(lookup, _)| lookup.scan_leaf());
        for (lookup, search) in group.drain(..) {
            let version = search.candidates.version;
            let epoch = || version.rules().epoch;
            // SAFETY: the lookup was created from this memtable.
            let result = unsafe {
                search.merge_context.search_memtable(memtable, search.key, lookup.finish(), epoch)
            };
            search.handle_result(result);
        }
    }
}

/// Advances the searches in lockstep until each is finished or needs a block that is not cached.
/// Each step prefetches the memory that the next step reads, so the cache misses of different keys
/// overlap. A single search would wait for them one after another.
fn advance_together(searches: &mut [Search<'_>]) {
    loop {
        let mut made_progress = false;
        for search in searches.iter_mut() {
            made_progress |= search.advance();
        }
        if !made_progress {
            return;
        }
    }
}

/// Like [`advance_together`], but does not read filters or indexes either.
fn advance_in_cache(searches: &mut [Search<'_>]) {
    searches.iter_mut().for_each(|search| search.is_cache_only = true);
    advance_together(searches);
}

/// The state of the search for one key of a `multi_get`.
struct Search<'a> {
    /// The index of the key in the batch.
    index: usize,
    key: &'a [u8],
    hash: u64,
    candidates: CandidateTables<'a>,
    merge_context: MergeContext,
    mode: ValueMode,
    /// If true, the search ends without a result where it would read a filter or an index.
    is_cache_only: bool,
    step: Step<'a>,
    /// Set when the search finishes.
    result: Option<GetResult>,
}

/// The next step of a search.
enum Step<'a> {
    /// Select the next table whose key range contains the key.
    NextTable,
    /// Probe the table's filter.
    ProbeFilter(&'a Arc<TableReader>),
    /// Find the block in the table's index.
    SearchIndex(&'a Arc<TableReader>),
    /// Prefetch the block's header, if the block is cached.
    PrefetchBlock(&'a Arc<TableReader>, BlockHandle),
    /// Get the block from the block cache.
    ProbeCache(&'a Arc<TableReader>, BlockHandle),
    /// Search the block.
    SearchBlock(Arc<Block>),
    /// Wait for the caller to read the block, which is not cached.
    WaitForRead(&'a Arc<TableReader>, BlockHandle),
    /// Wait for the caller to read the key's value from a blob file.
    WaitForBlob(Arc<dyn BlockSource>, BlockHandle),
    /// Finish the search, because no candidate tables remain.
    Exhausted,
    Done,
}

impl<'a> Search<'a> {
    /// Returns the block that the search is waiting for, if any.
    fn needed_block(&self) -> Option<(&dyn BlockSource, BlockHandle)> {
        match &self.step {
            Step::WaitForRead(reader, handle) => Some((&***reader, *handle)),
            Step::WaitForBlob(source, handle) => Some((&**source, *handle)),
            _ => None,
        }
    }

    /// Runs one step. Returns false if the search is finished or waiting for a block.
    #[inline]
    fn advance(&mut self) -> bool {
        let next_step = match &self.step {
            Step::WaitForRead(..) | Step::WaitForBlob(..) | Step::Done => return false,
            Step::SearchBlock(block) => {
                let block = Arc::clone(block);
                self.search_block(Ok(&block));
                return true;
            }
            Step::Exhausted => {
                self.result = Some(self.finish(None));
                Ok(Step::Done)
            }
            Step::NextTable => self.next_table(),
            Step::ProbeFilter(reader) if reader.is_partitioned() && self.is_cache_only => {
                match reader.locate_cached(self.key, self.hash) {
                    CachedLocation::Absent => self.next_table(),
                    CachedLocation::Block(handle) => Ok(Step::ProbeCache(reader, handle)),
                    CachedLocation::Unknown => Ok(Step::Done),
                }
            }
            Step::ProbeFilter(reader) if !reader.may_contain(self.hash) => self.next_table(),
            Step::ProbeFilter(reader) => {
                reader.prefetch_index(self.key);
                Ok(Step::SearchIndex(reader))
            }
            Step::SearchIndex(reader) => match reader.locate(self.key) {
                Ok(Some(handle)) => {
                    reader.prefetch_cache_slot(handle);
                    Ok(Step::PrefetchBlock(reader, handle))
                }
                Ok(None) => self.next_table(),
                Err(error) => Err(error),
            },
            Step::PrefetchBlock(reader, handle) => {
                reader.prefetch_cached(*handle);
                Ok(Step::ProbeCache(reader, *handle))
            }
            Step::ProbeCache(reader, handle) => match reader.cached_block(*handle) {
                Some(block) => {
                    block.prefetch_columns();
                    Ok(Step::SearchBlock(block))
                }
                None => Ok(Step::WaitForRead(reader, *handle)),
            },
        };
        self.step = next_step.unwrap_or_else(|error| {
            self.result = Some(Err(error));
            Step::Done
        });
        true
    }

    #[inline]
    fn next_table(&mut self) -> Result<Step<'a>> {
        let Some(reader) = self.candidates.next()? else { return Ok(Step::Exhausted) };
        reader.prefetch_filter(self.hash);
        Ok(Step::ProbeFilter(reader))
    }

    /// Searches a block for the key, or fails the search if the block could not be read.
    fn search_block(&mut self, block: Result<&Arc<Block>>) {
        if let Step::WaitForBlob(..) = self.step {
            let value = block.and_then(|block| self.finish(Some(pin_value(Arc::clone(block)))));
            (self.step, self.result) = (Step::Done, Some(value));
            return;
        }
        let (key, hash, merge_context) = (self.key, self.hash, &mut self.merge_context);
        let result = block.and_then(|block| {
            merge_context
                .search_source(|sequence_max| TableReader::find(block, key, hash, sequence_max))
        });
        self.handle_result(result);
    }

    /// Finishes the search if a source produced a result or an error, and otherwise moves on to the
    /// next table.
    #[inline]
    fn handle_result(&mut self, result: Result<Option<BaseValue>>) {
        self.step = Step::Done;
        match result {
            Ok(None) => self.step = Step::NextTable,
            Ok(Some(base)) => {
                let (version, mode) = (self.candidates.version, self.mode);
                match finish_cached(&mut self.merge_context, version, self.key, base, mode) {
                    Ok(SearchOutcome::Done(value)) => self.result = Some(Ok(value)),
                    Ok(SearchOutcome::NeedsBlock(source, handle)) => {
                        self.step = Step::WaitForBlob(source, handle);
                    }
                    Err(error) => self.result = Some(Err(error)),
                }
            }
            Err(error) => self.result = Some(Err(error)),
        }
    }

    fn finish(&mut self, base: BaseValue) -> GetResult {
        self.merge_context.finish(self.candidates.version.merge_operator(), self.key, base)
    }
}
