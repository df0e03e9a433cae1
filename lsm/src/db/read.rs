//! Point reads of one key.
//!
//! A read takes the view (one load, no lock, no shared counter) and then the visible sequence number. Memtables come
//! first, newest first; then the tables that may hold the key, with the filters of all candidates prefetched before the
//! first is probed.

use crate::base::error::Result;
use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::limits::LEVEL_COUNT;
use crate::base::perf;
use crate::base::slice::PinnedSlice;
use crate::db::engine::Engine;
use crate::db::gather::{Base, Gather};
use crate::file::table_reader::{BlockHandle, TableReader};
use crate::format::block::Block;
use crate::version::shape::Shape;
use crate::version::view::View;
use std::sync::Arc;

/// Tables looked at together: their filters are prefetched in one go.
const CANDIDATES_MAX: usize = 16;

/// Where a read of a key is decided, by a value or a tombstone.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Place {
    /// The memtable that takes writes.
    Memtable,
    /// A memtable that waits for its flush.
    Frozen,
    /// A table of this level, 0 to 6.
    Level(usize),
}

/// What memory alone can tell of a key.
#[derive(Clone, Debug)]
pub enum Cached {
    /// Its value.
    Value(PinnedSlice),
    /// It has none.
    Nothing,
    /// A block would have to be read.
    Unknown,
}

impl Engine {
    pub(crate) fn get(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: Option<SequenceNumber>,
        fill_cache: bool,
    ) -> Result<Option<PinnedSlice>> {
        self.health.check_open()?;
        let (view, sequence) = self.current.read(snapshot);
        let hash = key_hash(key);
        let Some(shape) = view.shape(keyspace) else { return Err(self.dropped(keyspace)) };
        let mut gather = Gather::new(sequence, view.deleted(keyspace, key, sequence));
        if let Some(base) = look_in_memory(&view, keyspace, key, hash, &mut gather)? {
            return gather.end(shape.operator(), key, base);
        }
        let mut candidates = Candidates::new(shape, key, gather.deleted());
        loop {
            let readers = candidates.next_group(hash)?;
            for reader in readers.iter() {
                perf::count(|counts| counts.tables_considered += 1);
                if !reader.may_contain(hash) {
                    perf::count(|counts| counts.filter_negatives += 1);
                    continue;
                }
                if let Some(base) = gather.take(|bound| reader.get(key, hash, bound, fill_cache))? {
                    return gather.end(shape.operator(), key, base);
                }
                perf::count(|counts| counts.filter_false_positives += 1);
            }
            if candidates.done() {
                return gather.end(shape.operator(), key, None);
            }
        }
    }

    /// Where `get` finds the newest version that it may see; `None` if nowhere, or only in a range delete.
    pub(crate) fn locate(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: Option<SequenceNumber>,
    ) -> Result<Option<Place>> {
        self.health.check_open()?;
        let (view, sequence) = self.current.read(snapshot);
        let Some(shape) = view.shape(keyspace) else { return Err(self.dropped(keyspace)) };
        let deleted = view.deleted(keyspace, key, sequence);
        for (age, generation) in view.generations().enumerate() {
            let found = generation.memtable(keyspace).and_then(|m| m.get(key, sequence));
            if found.is_some_and(|(tag, _)| tag.sequence() >= deleted) {
                return Ok(Some(if age == 0 { Place::Memtable } else { Place::Frozen }));
            }
        }
        let hash = key_hash(key);
        let mut candidates = Candidates::new(shape, key, deleted);
        while let Some(reader) = candidates.next()? {
            if reader.may_contain(hash)
                && let Some((tag, _)) = reader.get(key, hash, sequence, false)?
                && tag.sequence() >= deleted
            {
                // Below L0 the search has already moved on to the next level.
                return Ok(Some(Place::Level(candidates.level.saturating_sub(1))));
            }
        }
        Ok(None)
    }
}

/// `Some` if a memtable decides.
#[inline]
fn look_in_memory(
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
        // SAFETY: either is of this memtable.
        if let Some(base) = unsafe { gather.take_memtable(memtable, key, found) }? {
            return Ok(Some(base));
        }
    }
    Ok(None)
}

/// Where a search through memory and cached blocks has come to.
#[derive(Debug)]
pub(crate) enum Looked {
    /// The key is decided.
    Known(Option<PinnedSlice>),
    /// This block has to be read; the search goes on after its table.
    Wants(Arc<TableReader>, BlockHandle),
}

/// A search that can be left and taken up again, as long as its view is held.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    keyspace: KeyspaceId,
    hash: u64,
    /// What has been met; `None` before the memtables have been asked.
    gather: Option<Gather>,
    sequence: SequenceNumber,
    /// The next table to look at.
    level: usize,
    index: usize,
}

impl Progress {
    /// A search that has not begun.
    pub(crate) fn new(keyspace: KeyspaceId, hash: u64, sequence: SequenceNumber) -> Progress {
        Progress { keyspace, hash, gather: None, sequence, level: 0, index: 0 }
    }

    /// Goes on until the key is decided or a block is wanted that is not cached.
    ///
    /// # Errors
    /// Those of opening a table, or of a partition of its index, which is read here and now; of a merge operator.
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

    /// Takes the block that was wanted, and goes on.
    ///
    /// # Errors
    /// As [`Progress::look`], and of a damaged block.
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

/// The tables of a shape that may hold a key, newest first.
#[derive(Debug)]
pub(super) struct Candidates<'a> {
    pub(super) shape: &'a Arc<Shape>,
    key: &'a [u8],
    level: usize,
    index: usize,
    /// The newest range delete over the key: tables with nothing newer cannot have it.
    deleted: SequenceNumber,
}

/// Up to [`CANDIDATES_MAX`] readers.
struct Readers<'a> {
    list: [Option<&'a Arc<TableReader>>; CANDIDATES_MAX],
    count: usize,
}

impl<'a> Readers<'a> {
    #[inline]
    fn iter(&self) -> impl Iterator<Item = &'a Arc<TableReader>> {
        self.list[..self.count].iter().flatten().copied()
    }
}

impl<'a> Candidates<'a> {
    pub(super) fn new(
        shape: &'a Arc<Shape>,
        key: &'a [u8],
        deleted: SequenceNumber,
    ) -> Candidates<'a> {
        Candidates { shape, key, level: 0, index: 0, deleted }
    }

    #[inline]
    fn done(&self) -> bool {
        self.level >= LEVEL_COUNT
    }

    /// The next table that may hold the key by its key range.
    #[inline]
    pub(super) fn next(&mut self) -> Result<Option<&'a Arc<TableReader>>> {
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

    /// The next few, with their filters on the way into the CPU's cache.
    #[inline]
    fn next_group(&mut self, hash: u64) -> Result<Readers<'a>> {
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
