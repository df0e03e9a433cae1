//! Point reads of many keys at once.
//!
//! The searches go on together, step by step, so that they wait together: for the CPU's caches in memtables and cached blocks, and for the device.

use crate::base::error::{Error, Result};
use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, Kind, SequenceNumber};
use crate::base::perf;
use crate::base::slice::PinnedSlice;
use crate::db::block_reads::{Answer, BlockReads};
use crate::db::engine::Engine;
use crate::db::gather::{Base, Gather};
use crate::db::read::{Cached, Candidates};
use crate::file::table_reader::{BlockHandle, TableReader};
use crate::format::block::Block;
use crate::mem::generation::Generation;
use crate::version::view::View;
use std::sync::Arc;

/// Searches that go through tables together: enough for the CPU's outstanding misses.
const STRIDE: usize = 32;
/// The same where blocks come from the device, which is to begin soon and never to be idle: where 42 of 64 keys are read, a sixth faster than 32 at a time.
const COLD_STRIDE: usize = 8;
/// The same in a memtable, where each of them asks for a whole leaf.
const MEMTABLE_STRIDE: usize = 16;

/// What came of a key.
type Found = Result<Option<PinnedSlice>>;

impl Engine {
    pub(crate) fn multi_get(
        &self,
        keyspace: KeyspaceId,
        keys: &[&[u8]],
        snapshot: Option<SequenceNumber>,
        fill_cache: bool,
    ) -> Vec<Found> {
        self.search(keyspace, keys, snapshot, |searches, results| {
            self.search_tables(searches, fill_cache, results);
        })
    }

    pub(crate) fn multi_get_cached(
        &self,
        keyspace: KeyspaceId,
        keys: &[&[u8]],
        snapshot: Option<SequenceNumber>,
    ) -> Vec<Result<Cached>> {
        let mut unknown = Vec::new();
        let results = self.search(keyspace, keys, snapshot, |searches, results| {
            searches.chunks_mut(STRIDE).for_each(|stride| advance_together(stride, results));
            let waiting = searches.iter().filter(|search| search.wanted().is_some());
            unknown.extend(waiting.map(|search| search.index));
        });
        let known = |found: Found| Ok(found?.map_or(Cached::Nothing, Cached::Value));
        let mut results: Vec<Result<Cached>> = results.into_iter().map(known).collect();
        unknown.into_iter().for_each(|index| results[index] = Ok(Cached::Unknown));
        results
    }

    /// Looks for the keys in the memtables, and leaves the searches to `in_tables`.
    fn search(
        &self,
        keyspace: KeyspaceId,
        keys: &[&[u8]],
        snapshot: Option<SequenceNumber>,
        in_tables: impl FnOnce(&mut [Search<'_>], &mut [Found]),
    ) -> Vec<Found> {
        if let Err(closed) = self.health.check_open() {
            return keys.iter().map(|_| Err(closed.clone())).collect();
        }
        let (view, sequence) = self.current.read(snapshot);
        let Some(shape) = view.shape(keyspace) else {
            return keys.iter().map(|_| Err(self.dropped(keyspace))).collect();
        };
        let mut results: Vec<Found> = Vec::with_capacity(keys.len());
        let mut searches = Vec::with_capacity(keys.len());
        let approached = keys.iter().zip(approach(&view, keyspace, keys));
        for (index, (key, (hash, generation))) in approached.enumerate() {
            let deleted = view.deleted(keyspace, key, sequence);
            // What the index knows to be a value needs no search.
            if let Some(generation) = generation
                && let Some((tag, value)) = generation.get_indexed(keyspace, key, hash, sequence)
                && tag.kind() == Kind::Put
                && tag.sequence() >= deleted
                && let Some(memtable) = generation.memtable(keyspace)
            {
                perf::count(|counts| counts.memtables_searched += 1);
                // SAFETY: the bytes live in the memtable's arena, where entries never change, until the last Arc goes.
                results.push(Ok(Some(unsafe { PinnedSlice::new(memtable.clone(), value) })));
                continue;
            }
            results.push(Ok(None));
            let (gather, candidates) =
                (Gather::new(sequence, deleted), Candidates::new(shape, key, deleted));
            searches.push(Search { index, key, hash, candidates, gather, step: Step::Choose });
        }
        for generation in view.generations() {
            search_memtable(generation, keyspace, &mut searches, &mut results);
        }
        in_tables(&mut searches, &mut results);
        results
    }

    /// Takes every search to its end. Blocks that are not cached are read through one queue: the first reads are with the
    /// device while later keys still look, and a search that its block sends on asks for the next one at once.
    fn search_tables(&self, searches: &mut [Search<'_>], fill_cache: bool, results: &mut [Found]) {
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
            advance_together(&mut searches[stride.clone()], results);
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
            // What has come meanwhile, so that a call with very many keys does not hold all their buffers at once.
            while let Some(answer) = reads.take_ready() {
                take_answer(answer, searches, reads, fill_cache, results);
            }
        }
        let Some(mut reads) = reads else { return };
        while let Some(answer) = reads.wait() {
            take_answer(answer, searches, &mut reads, fill_cache, results);
        }
    }
}

/// Hands a block that was read to the searches that wait for it, and lets them go on.
fn take_answer(
    answer: Answer,
    searches: &mut [Search<'_>],
    reads: &mut BlockReads,
    fill_cache: bool,
    results: &mut [Found],
) {
    let Answer { completion, waiters } = answer;
    let Some((reader, handle)) = searches[waiters[0]].wanted() else { return };
    let block = reader.admit(handle, completion, fill_cache);
    reads.done(reader, handle);
    for at in waiters {
        let search = &mut searches[at];
        search.take(block.as_ref().map_err(Error::clone), results);
        advance_together(std::slice::from_mut(search), results);
        if let Some((reader, handle)) = search.wanted() {
            reads.want(reader, handle, at);
        }
    }
}

/// By key its hash and the newest generation that may hold it; what the index has there is on its way into the CPU's cache.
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
        newest.inspect(|generation| generation.prefetch_slot(keyspace, *hash));
    }
    for (hash, newest) in &approached {
        newest.inspect(|generation| generation.prefetch_entry(keyspace, *hash));
    }
    approached
}

/// Takes the searches through a memtable.
fn search_memtable(
    generation: &Generation,
    keyspace: KeyspaceId,
    searches: &mut [Search<'_>],
    results: &mut [Found],
) {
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
            // SAFETY: the lookup is of this memtable.
            let found =
                unsafe { search.gather.take_memtable(memtable, search.key, lookup.finish()) };
            search.go_on(found, results);
        }
    }
}

/// Takes every search on to its end or to a block that is not cached, all of them one step at a time. Each step asks the CPU for what the
/// next one looks at, so that the misses of many keys run at once: a lone search waits for one after the other.
fn advance_together(searches: &mut [Search<'_>], results: &mut [Found]) {
    loop {
        let mut moved = false;
        for search in searches.iter_mut() {
            moved |= search.advance(results);
        }
        if !moved {
            return;
        }
    }
}

/// One key of a multi_get on its way through the tables.
#[derive(Debug)]
struct Search<'a> {
    /// Where its result goes.
    index: usize,
    key: &'a [u8],
    hash: u64,
    candidates: Candidates<'a>,
    gather: Gather,
    step: Step<'a>,
}

/// What a search does next.
#[derive(Debug)]
enum Step<'a> {
    /// Take the next table that may hold the key by its key range.
    Choose,
    /// Ask its filter.
    Filter(&'a Arc<TableReader>),
    /// Find the block in its index.
    Locate(&'a Arc<TableReader>),
    /// Find the block's address in the cache.
    Approach(&'a Arc<TableReader>, BlockHandle),
    /// Take the block from the cache.
    Look(&'a Arc<TableReader>, BlockHandle),
    /// Search the block.
    Find(Arc<Block>),
    /// The block is not cached: somebody has to read it.
    Wait(&'a Arc<TableReader>, BlockHandle),
    /// No older table has the key.
    End,
    Done,
}

impl<'a> Search<'a> {
    /// The block that it needs next and that is not cached.
    fn wanted(&self) -> Option<(&'a Arc<TableReader>, BlockHandle)> {
        match self.step {
            Step::Wait(reader, handle) => Some((reader, handle)),
            _ => None,
        }
    }

    /// Goes on by one step; false if there is none without a block that must be read.
    #[inline]
    fn advance(&mut self, results: &mut [Found]) -> bool {
        let next = match &self.step {
            Step::Wait(..) | Step::Done => return false,
            Step::Find(block) => {
                let block = Arc::clone(block);
                self.take(Ok(&block), results);
                return true;
            }
            Step::End => {
                results[self.index] = self.end(None);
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
            results[self.index] = Err(error);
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

    /// Takes what a block says about the key.
    fn take(&mut self, block: Result<&Arc<Block>>, results: &mut [Found]) {
        let (key, hash, gather) = (self.key, self.hash, &mut self.gather);
        let found =
            block.and_then(|block| gather.take(|bound| TableReader::find(block, key, hash, bound)));
        self.go_on(found, results);
    }

    /// Ends the search if a source has decided it.
    #[inline]
    fn go_on(&mut self, found: Result<Option<Base>>, results: &mut [Found]) {
        self.step = Step::Done;
        match found {
            Ok(None) => self.step = Step::Choose,
            Ok(Some(base)) => results[self.index] = self.end(base),
            Err(error) => results[self.index] = Err(error),
        }
    }

    fn end(&mut self, base: Base) -> Found {
        self.gather.end(self.candidates.shape.operator(), self.key, base)
    }
}
