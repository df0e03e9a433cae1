//! Batched point reads.
//!
//! The searches for all keys advance in lockstep, so that their waits overlap: CPU cache misses in
//! the memtables and cached blocks, and disk reads for blocks that are not cached.

use crate::base::error::{Error, Result};
use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, Kind, SequenceNumber};
use crate::base::perf;
use crate::base::slice::PinnedSlice;
use crate::db::lookup::{Base, Candidates, Gather};
use crate::db::read::block_reads::{Answer, BlockReads, Waiters};
use crate::db::read::get::Cached;
use crate::db::state::Engine;
use crate::file::table_reader::{BlockHandle, TableReader};
use crate::format::block::Block;
use crate::mem::generation::Generation;
use crate::mem::memtable::Memtable;
use crate::version::view::View;
use std::sync::Arc;

/// The number of table searches that advance together. It is enough to keep the CPU's limit of
/// outstanding cache misses in use.
const STRIDE: usize = 32;

/// The number of table searches that advance together when blocks come from disk. A smaller group
/// submits the first reads sooner and keeps the disk busy. When 42 of 64 keys need a read, 8 is
/// about 17% faster than 32.
const COLD_STRIDE: usize = 8;

/// The number of memtable searches that advance together. Each prefetches a whole leaf.
const MEMTABLE_STRIDE: usize = 16;

/// The number of keys whose memtable entries are prefetched together, while the previous group is
/// processed. Prefetching one key at a time would stall on each TLB miss. Prefetching all keys at
/// once would exceed the number of misses that the CPU can have outstanding.
const GROUP: usize = 8;

/// The result for one key.
type Found = Result<Option<PinnedSlice>>;

/// A value found through a generation's hash index.
struct Indexed<'a> {
    memtable: &'a Arc<Memtable>,
    /// Points into the arena of `memtable`.
    value: &'a [u8],
}

impl Indexed<'_> {
    #[inline]
    fn pin(self) -> PinnedSlice {
        // SAFETY: the bytes are in the memtable's arena, whose entries are immutable and stay
        // allocated until the last `Arc` is dropped.
        unsafe { PinnedSlice::new(self.memtable.clone(), self.value) }
    }
}

impl Engine {
    pub(crate) fn multi_get(
        &self,
        keyspace: KeyspaceId,
        keys: &[&[u8]],
        snapshot: Option<SequenceNumber>,
        fill_cache: bool,
    ) -> Result<Vec<Found>> {
        let (view, sequence) = self.current.read(snapshot);
        let mut results: Vec<Found> = keys.iter().map(|_| Ok(None)).collect();
        let take = |index, value: Indexed<'_>| results[index] = Ok(Some(value.pin()));
        let mut searches = self.search_memory(&view, keyspace, keys, sequence, take)?;
        self.search_tables(&mut searches, fill_cache);
        decided(&mut searches).for_each(|(index, found)| results[index] = found);
        Ok(results)
    }

    pub(crate) fn multi_get_cached(
        &self,
        keyspace: KeyspaceId,
        keys: &[&[u8]],
        snapshot: Option<SequenceNumber>,
    ) -> Result<Vec<Result<Cached>>> {
        let (view, sequence) = self.current.read(snapshot);
        let mut results: Vec<Result<Cached>> = keys.iter().map(|_| Ok(Cached::Unknown)).collect();
        let take = |index, value: Indexed<'_>| results[index] = Ok(Cached::Value(value.pin()));
        let mut searches = self.search_memory(&view, keyspace, keys, sequence, take)?;
        searches.chunks_mut(STRIDE).for_each(advance_together);
        for (index, found) in decided(&mut searches) {
            results[index] = found.map(|value| value.map_or(Cached::Nothing, Cached::Value));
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
        let (view, sequence) = self.current.read(snapshot);
        let take = |index, indexed: Indexed<'_>| visit(index, Some(indexed.value));
        let mut searches = self.search_memory(&view, keyspace, keys, sequence, take)?;
        for stride in searches.chunks_mut(STRIDE) {
            advance_together(stride);
            for (index, found) in decided(stride) {
                visit(index, found?.as_deref());
            }
        }
        Ok(())
    }

    /// Searches the memtables. Passes each value that the hash index resolves directly to `on_hit`.
    /// For every other key, returns a search that has already covered the memtables.
    fn search_memory<'a>(
        &self,
        view: &'a View,
        keyspace: KeyspaceId,
        keys: &[&'a [u8]],
        sequence: SequenceNumber,
        mut take: impl FnMut(usize, Indexed<'a>),
    ) -> Result<Vec<Search<'a>>> {
        self.health.check_open()?;
        let shape = view.shape(keyspace).ok_or_else(|| self.dropped(keyspace))?;
        let approached = approach(view, keyspace, keys);
        let group = |first: usize| {
            let group = approached.iter().skip(first).take(GROUP);
            group.filter_map(|&(hash, generation)| Some((hash, generation?)))
        };
        let prefetch_slots =
            |first| group(first).for_each(|(hash, it)| it.prefetch_slot(keyspace, hash));
        let prefetch = |first| {
            prefetch_slots(first + GROUP);
            group(first).for_each(|(hash, it)| it.prefetch_entry(keyspace, hash));
        };
        prefetch_slots(0);
        prefetch(0);
        let has_ranges = view.may_have_ranges(keyspace);
        let mut searches = Vec::new();
        for (index, (&key, &(hash, generation))) in keys.iter().zip(&approached).enumerate() {
            if index.is_multiple_of(GROUP) {
                prefetch(index + GROUP);
            }
            let deleted = if has_ranges { view.deleted(keyspace, key, sequence) } else { 0 };
            if let Some(generation) = generation
                && let Some((tag, value)) = generation.get_indexed(keyspace, key, hash, sequence)
                && tag.kind() == Kind::Put
                && tag.sequence() >= deleted
                && let Some(memtable) = generation.memtable(keyspace)
            {
                perf::count(|counts| counts.memtables_searched += 1);
                take(index, Indexed { memtable, value });
                continue;
            }
            let (gather, candidates) =
                (Gather::new(sequence, deleted), Candidates::new(shape, key, deleted));
            let (step, found) = (Step::Choose, None);
            searches.reserve_exact(keys.len() - index);
            searches.push(Search { index, key, hash, candidates, gather, step, found });
        }
        for generation in view.generations() {
            search_memtable(generation, keyspace, &mut searches);
        }
        Ok(searches)
    }

    /// Runs every search to completion. Blocks that are not cached are read through one queue. The
    /// first reads are in flight while later keys are still being searched, and a search that needs
    /// another block requests it immediately.
    fn search_tables(&self, searches: &mut [Search<'_>], fill_cache: bool) {
        let mut reads: Option<BlockReads> = None;
        let mut next = 0;
        while next < searches.len() {
            let count = match &reads {
                Some(_) => COLD_STRIDE,
                None if next == 0 && self.options.direct_io => COLD_STRIDE / 2,
                None => STRIDE,
            };
            let stride = next..searches.len().min(next + count);
            next = stride.end;
            advance_together(&mut searches[stride.clone()]);
            for at in stride {
                let Some((reader, handle)) = searches[at].wanted() else { continue };
                reads
                    .get_or_insert_with(|| BlockReads::new(&*self.environment.disk, searches.len()))
                    .want(reader, handle, at);
            }
            let Some(reads) = &mut reads else { continue };
            if next < searches.len() {
                reads.start();
            }
            // Process completed reads now, so that a large batch does not hold all of its read
            // buffers at once.
            while let Some(answer) = reads.take_ready() {
                take_answer(answer, searches, reads, fill_cache);
            }
        }
        let Some(mut reads) = reads else { return };
        // Evict cache blocks while the reads are in flight. This only helps with direct I/O,
        // because reads from the page cache complete without waiting.
        if fill_cache && self.options.direct_io && reads.in_flight() > 1 {
            reads.start();
            self.tables.cache.make_room(reads.in_flight());
        }
        while let Some(answer) = reads.wait() {
            take_answer(answer, searches, &mut reads, fill_cache);
        }
    }
}

/// Takes the results of the finished searches, each with the index of its key.
fn decided(searches: &mut [Search<'_>]) -> impl Iterator<Item = (usize, Found)> {
    searches.iter_mut().filter_map(|search| Some((search.index, search.found.take()?)))
}

/// Passes a block that was read to the searches that wait for it, and advances them.
fn take_answer(
    answer: Answer,
    searches: &mut [Search<'_>],
    reads: &mut BlockReads,
    fill_cache: bool,
) {
    let Answer { completion, waiters: Waiters { first, others } } = answer;
    let Some((reader, handle)) = searches[first].wanted() else { return };
    let block = match completion {
        Some(completion) => reader.admit(handle, completion, fill_cache),
        None => reader.fetch(handle, fill_cache),
    };
    reads.done(reader, handle);
    for at in std::iter::once(first).chain(others) {
        let search = &mut searches[at];
        search.take(block.as_ref().map_err(Error::clone));
        advance_together(std::slice::from_mut(search));
        if let Some((reader, handle)) = search.wanted() {
            reads.want(reader, handle, at);
        }
    }
}

/// Returns, for each key, its hash and the newest generation whose filter may contain it.
fn approach<'a>(
    view: &'a View,
    keyspace: KeyspaceId,
    keys: &[&[u8]],
) -> Vec<(u64, Option<&'a Arc<Generation>>)> {
    let hashed = keys.iter().map(|key| {
        let hash = key_hash(key);
        view.generations().for_each(|generation| generation.prefetch(keyspace, hash));
        (hash, None)
    });
    let mut approached: Vec<_> = hashed.collect();
    for (hash, newest) in &mut approached {
        *newest = view.generations().find(|generation| generation.may_hold(keyspace, *hash));
    }
    approached
}

/// Runs the unfinished searches against the keyspace's memtable in `generation`.
fn search_memtable(generation: &Generation, keyspace: KeyspaceId, searches: &mut [Search<'_>]) {
    let Some(memtable) = generation.memtable(keyspace) else { return };
    let open = searches.iter_mut().filter(|search| !matches!(search.step, Step::Done));
    let begun = open.filter_map(|search| {
        if !generation.may_hold(keyspace, search.hash) {
            perf::count(|counts| counts.memtables_passed += 1);
            return None;
        }
        perf::count(|counts| counts.memtables_searched += 1);
        Some((memtable.lookup(search.key, search.gather.bound())?, search))
    });
    let (mut begun, mut stride) = (begun.peekable(), Vec::new());
    while begun.peek().is_some() {
        stride.extend(begun.by_ref().take(MEMTABLE_STRIDE));
        stride.iter_mut().for_each(|(lookup, _)| lookup.narrow());
        for (lookup, search) in stride.drain(..) {
            // SAFETY: the lookup was created from this memtable.
            let found =
                unsafe { search.gather.take_memtable(memtable, search.key, lookup.finish()) };
            search.go_on(found);
        }
    }
}

/// Advances the searches in lockstep until each is finished or needs a block that is not cached.
/// Each step prefetches the memory that the next step reads, so the cache misses of different keys
/// overlap. A single search would wait for them one after another.
fn advance_together(searches: &mut [Search<'_>]) {
    loop {
        let mut moved = false;
        for search in searches.iter_mut() {
            moved |= search.advance();
        }
        if !moved {
            return;
        }
    }
}

/// The state of the search for one key of a `multi_get`.
#[derive(Debug)]
struct Search<'a> {
    /// The index of the key in the batch.
    index: usize,
    key: &'a [u8],
    hash: u64,
    candidates: Candidates<'a>,
    gather: Gather,
    step: Step<'a>,
    /// Set when the search finishes.
    found: Option<Found>,
}

/// The next step of a search.
#[derive(Debug)]
enum Step<'a> {
    /// Select the next table whose key range contains the key.
    Choose,
    /// Probe the table's filter.
    Filter(&'a Arc<TableReader>),
    /// Find the block in the table's index.
    Locate(&'a Arc<TableReader>),
    /// Prefetch the block's header, if the block is cached.
    Approach(&'a Arc<TableReader>, BlockHandle),
    /// Get the block from the block cache.
    Look(&'a Arc<TableReader>, BlockHandle),
    /// Search the block.
    Find(Arc<Block>),
    /// Wait for the caller to read the block, which is not cached.
    Wait(&'a Arc<TableReader>, BlockHandle),
    /// Finish the search, because no candidate tables remain.
    End,
    Done,
}

impl<'a> Search<'a> {
    /// Returns the block that the search is waiting for, if any.
    fn wanted(&self) -> Option<(&'a Arc<TableReader>, BlockHandle)> {
        match self.step {
            Step::Wait(reader, handle) => Some((reader, handle)),
            _ => None,
        }
    }

    /// Runs one step. Returns false if the search is finished or waiting for a block.
    #[inline]
    fn advance(&mut self) -> bool {
        let next = match &self.step {
            Step::Wait(..) | Step::Done => return false,
            Step::Find(block) => {
                let block = Arc::clone(block);
                self.take(Ok(&block));
                return true;
            }
            Step::End => {
                self.found = Some(self.end(None));
                Ok(Step::Done)
            }
            Step::Choose => self.choose(),
            Step::Filter(reader) if !reader.may_contain(self.hash) => self.choose(),
            Step::Filter(reader) => {
                reader.prefetch_index(self.key);
                Ok(Step::Locate(reader))
            }
            Step::Locate(reader) => match reader.locate(self.key) {
                Ok(Some(handle)) => {
                    reader.prefetch_place(handle);
                    Ok(Step::Approach(reader, handle))
                }
                Ok(None) => self.choose(),
                Err(error) => Err(error),
            },
            Step::Approach(reader, handle) => {
                reader.prefetch_cached(*handle);
                Ok(Step::Look(reader, *handle))
            }
            Step::Look(reader, handle) => match reader.cached(*handle) {
                Some(block) => {
                    block.prefetch_columns();
                    Ok(Step::Find(block))
                }
                None => Ok(Step::Wait(reader, *handle)),
            },
        };
        self.step = next.unwrap_or_else(|error| {
            self.found = Some(Err(error));
            Step::Done
        });
        true
    }

    #[inline]
    fn choose(&mut self) -> Result<Step<'a>> {
        let Some(reader) = self.candidates.next()? else { return Ok(Step::End) };
        reader.prefetch_filter(self.hash);
        Ok(Step::Filter(reader))
    }

    /// Searches a block for the key, or fails the search if the block could not be read.
    fn take(&mut self, block: Result<&Arc<Block>>) {
        let (key, hash, gather) = (self.key, self.hash, &mut self.gather);
        let found =
            block.and_then(|block| gather.take(|bound| TableReader::find(block, key, hash, bound)));
        self.go_on(found);
    }

    /// Finishes the search if a source produced a result or an error, and otherwise moves on to the
    /// next table.
    #[inline]
    fn go_on(&mut self, found: Result<Option<Base>>) {
        self.step = Step::Done;
        match found {
            Ok(None) => self.step = Step::Choose,
            Ok(Some(base)) => self.found = Some(self.end(base)),
            Err(error) => self.found = Some(Err(error)),
        }
    }

    fn end(&mut self, base: Base) -> Found {
        self.gather.end(self.candidates.shape.operator(), self.key, base)
    }
}
