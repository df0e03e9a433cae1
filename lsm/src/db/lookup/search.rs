//! The search for one key: first the memtables, then the candidate tables from newest to oldest.
//!
//! [`KeySearch`] lets the search pause at a block that is not cached and resume once the block has
//! been read.

use crate::base::error::Result;
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::limits::LEVEL_COUNT;
use crate::base::perf;
use crate::base::slice::PinnedSlice;
use crate::db::lookup::merge_context::{Base, Gather};
use crate::file::table_reader::{BlockHandle, TableReader};
use crate::format::block::Block;
use crate::version::shape::Shape;
use crate::version::view::View;
use std::sync::Arc;

/// The result of a get: the value, or `None` if the key does not exist.
pub(crate) type Found = Result<Option<PinnedSlice>>;

/// Maximum number of tables whose filters are prefetched together.
const CANDIDATES_MAX: usize = 16;

/// Searches the memtables from newest to oldest. Returns `None` if the search must continue in the
/// tables.
#[inline]
pub(crate) fn look_in_memory(
    view: &View,
    keyspace: KeyspaceId,
    key: &[u8],
    hash: u64,
    gather: &mut Gather,
) -> Result<Option<Base>> {
    for generation in view.generations() {
        if !generation.may_hold(keyspace, hash) {
            perf::count(|counts| counts.memtables_passed += 1);
            continue;
        }
        perf::count(|counts| counts.memtables_searched += 1);
        let Some(memtable) = generation.memtable(keyspace) else { continue };
        let found = generation.get_indexed(keyspace, key, hash, gather.bound());
        let found = found.or_else(|| memtable.get(key, gather.bound()));
        // SAFETY: both lookups above return a value that points into this memtable.
        if let Some(base) = unsafe { gather.take_memtable(memtable, key, found) }? {
            return Ok(Some(base));
        }
    }
    Ok(None)
}

/// The outcome of searching the memtables and the cached blocks.
#[derive(Debug)]
pub(crate) enum Looked {
    /// The search is complete. Holds the value, or `None` if the key does not exist.
    Known(Option<PinnedSlice>),
    /// The search cannot continue until this block has been read.
    Wants(Arc<TableReader>, BlockHandle),
}

/// A search that can be paused and resumed. Every call must pass the same read state.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    keyspace: KeyspaceId,
    hash: u64,
    /// `None` until the memtables have been searched.
    gather: Option<Gather>,
    sequence: SequenceNumber,
    /// `level` and `index` identify the next table to search.
    level: usize,
    index: usize,
}

impl Progress {
    /// Creates a search that has not started.
    pub(crate) fn new(keyspace: KeyspaceId, hash: u64, sequence: SequenceNumber) -> Progress {
        Progress { keyspace, hash, gather: None, sequence, level: 0, index: 0 }
    }

    /// Advances until the search is complete or needs a block that is not cached.
    ///
    /// # Errors
    /// Fails if a table cannot be opened, an index partition cannot be read, or the merge operator
    /// fails. Tables and index partitions are read synchronously.
    pub(crate) fn look(&mut self, view: &View, key: &[u8]) -> Result<Looked> {
        let (keyspace, hash) = (self.keyspace, self.hash);
        let Some(shape) = view.shape(keyspace) else { return Ok(Looked::Known(None)) };
        let gather = match &mut self.gather {
            Some(gather) => gather,
            none => {
                let deleted = view.deleted(keyspace, key, self.sequence);
                let gather = none.insert(Gather::new(self.sequence, deleted));
                if let Some(base) = look_in_memory(view, keyspace, key, hash, gather)? {
                    return gather.end(shape.operator(), key, base).map(Looked::Known);
                }
                gather
            }
        };
        let (level, index, deleted) = (self.level, self.index, gather.deleted());
        let mut candidates = Candidates { shape, key, level, index, deleted };
        loop {
            let Some(reader) = candidates.next()? else {
                return gather.end(shape.operator(), key, None).map(Looked::Known);
            };
            (self.level, self.index) = (candidates.level, candidates.index);
            if !reader.may_contain(hash) {
                continue;
            }
            let Some(handle) = reader.locate(key)? else { continue };
            let Some(block) = reader.cached(handle) else {
                return Ok(Looked::Wants(Arc::clone(reader), handle));
            };
            if let Some(base) = gather.take(|bound| TableReader::find(&block, key, hash, bound))? {
                return gather.end(shape.operator(), key, base).map(Looked::Known);
            }
        }
    }

    /// Searches the block that was requested, then continues as [`KeySearch::advance`] does.
    ///
    /// # Errors
    /// Fails like [`KeySearch::advance`], or if the block is corrupt.
    pub(crate) fn take(&mut self, block: &Arc<Block>, view: &View, key: &[u8]) -> Result<Looked> {
        if let Some(gather) = &mut self.gather
            && let Some(base) =
                gather.take(|bound| TableReader::find(block, key, self.hash, bound))?
        {
            let operator = view.shape(self.keyspace).and_then(|shape| shape.operator());
            return gather.end(operator, key, base).map(Looked::Known);
        }
        self.look(view, key)
    }
}

/// Iterates over the tables of a `Version` that may contain a key, newest first.
#[derive(Debug)]
pub(crate) struct Candidates<'a> {
    pub(crate) shape: &'a Arc<Shape>,
    key: &'a [u8],
    pub(crate) level: usize,
    index: usize,
    /// The sequence number of the newest range tombstone that covers the key. Tables that contain
    /// only older entries are skipped.
    deleted: SequenceNumber,
}

/// The readers of up to [`CANDIDATES_MAX`] candidate tables.
pub(crate) struct Readers<'a> {
    list: [Option<&'a Arc<TableReader>>; CANDIDATES_MAX],
    count: usize,
}

impl<'a> Readers<'a> {
    #[inline]
    pub(crate) fn iter(&self) -> impl Iterator<Item = &'a Arc<TableReader>> {
        self.list[..self.count].iter().flatten().copied()
    }
}

impl<'a> Candidates<'a> {
    pub(crate) fn new(
        shape: &'a Arc<Shape>,
        key: &'a [u8],
        deleted: SequenceNumber,
    ) -> Candidates<'a> {
        Candidates { shape, key, level: 0, index: 0, deleted }
    }

    #[inline]
    pub(crate) fn done(&self) -> bool {
        self.level >= LEVEL_COUNT
    }

    /// Returns the next table whose key range contains the key.
    #[inline]
    pub(crate) fn next(&mut self) -> Result<Option<&'a Arc<TableReader>>> {
        while self.level == 0 {
            match self.shape.level(0).tables().get(self.index) {
                Some(table) => {
                    self.index += 1;
                    if table.covers(self.key) && table.info().sequence_max >= self.deleted {
                        return table.reader().map(Some);
                    }
                }
                None => self.level = 1,
            }
        }
        while self.level < LEVEL_COUNT {
            let level = self.shape.level(self.level);
            self.level += 1;
            if !level.is_empty()
                && let Some(table) = level.find(self.key)
                && table.info().sequence_max >= self.deleted
            {
                return table.reader().map(Some);
            }
        }
        Ok(None)
    }

    /// Returns the next group of candidate tables, and prefetches their filters into the CPU cache.
    #[inline]
    pub(crate) fn next_group(&mut self, hash: u64) -> Result<Readers<'a>> {
        let mut readers = Readers { list: [None; CANDIDATES_MAX], count: 0 };
        while readers.count < CANDIDATES_MAX {
            let Some(reader) = self.next()? else { break };
            reader.prefetch_filter(hash);
            readers.list[readers.count] = Some(reader);
            readers.count += 1;
        }
        Ok(readers)
    }
}
