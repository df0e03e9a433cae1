//! Seeks all sources of a merging cursor in lockstep. Each phase runs for every source before the
//! next phase starts.
//!
//! ```text
//!   find table ──> search index ──> check block cache ──> read missing blocks ──> search block
//!   (prefetch      (prefetch                              (one io_uring batch)
//!    its index)     cache slot)
//! ```
//!
//! This overlaps the sources' latencies. Their block reads take one disk round trip instead of one
//! per source, and the CPU cache misses of one source are served while the others are processed.
//!
//! Guarantees:
//! 1. The result is the same as seeking each source separately.
//! 2. Two or more blocks are read through one I/O queue, with requests submitted in source order. A
//!    single block uses a blocking read, which is faster at queue depth 1.
//! 3. If several reads fail, the error of the newest source is returned. The blocks that were read
//!    successfully are still cached.
//!
//! Each source still performs its own I/O to open tables and index partitions, to read ahead after
//! the first block, and to stream compaction input.

use crate::base::cursor::{EntryCursor, Target};
use crate::base::error::{Error, Result};
use crate::file::table_cursor::TableCursor;
use crate::format::index::BlockHandle;
use crate::version::merge::IdleBlockBudget;
use crate::version::source::Source;

/// Maximum number of block reads in flight for one seek.
const READ_DEPTH: usize = 64;

/// The index of a source and the block that it needs from disk.
type MissingBlock = (usize, BlockHandle);

/// Moves all sources to `target`. Sources with large blocks may be left released (see
/// [`EntryCursor::is_released`]).
pub(super) fn seek_all(sources: &mut [Source], target: Target<'_>) -> Result<()> {
    for source in sources.iter_mut() {
        if let Source::Level(level) = source {
            level.open_table_for(target)?;
        }
        if let Some(table) = table_of(source) {
            table.prefetch_index(target);
        }
    }
    for source in sources.iter_mut() {
        match source {
            Source::Memtable(memtable) => memtable.seek_to(target)?,
            Source::Table(table) => table.begin_seek(target)?,
            Source::Level(level) => {
                level.table_cursor().map_or(Ok(()), |table| table.begin_seek(target))?
            }
        }
    }
    for source in sources.iter_mut() {
        if let Some(table) = table_of(source) {
            table.prefetch_cached();
        }
    }
    let mut missing: Vec<MissingBlock> = Vec::new();
    for (number, source) in sources.iter_mut().enumerate() {
        if let Some(handle) = table_of(source).and_then(TableCursor::lookup_block) {
            missing.push((number, handle));
        }
    }
    match missing[..] {
        [] => {}
        [(number, handle)] => read_single(&mut sources[number], handle)?,
        _ => read_batch(sources, &missing)?,
    }
    for source in sources.iter_mut() {
        if let Some(table) = table_of(source) {
            table.prefetch_block();
        }
    }
    let (mut budget, count) = (IdleBlockBudget::default(), sources.len());
    for (number, source) in sources.iter_mut().enumerate() {
        if table_of(source).is_some_and(|table| table.finish_seek_released(target)) {
            continue;
        }
        match source {
            Source::Memtable(_) => {}
            Source::Table(table) => table.finish_seek(target)?,
            Source::Level(level) => level.finish_seek(target)?,
        }
        // Keep the last source's block: no further read follows, and it may be the winner.
        if number + 1 < count {
            budget.keep_or_release(source);
        }
    }
    Ok(())
}

/// Returns the cursor of the source's current table, or `None` for a memtable or an exhausted
/// level.
#[inline]
fn table_of(source: &mut Source) -> Option<&mut TableCursor> {
    match source {
        Source::Memtable(_) => None,
        Source::Table(table) => Some(table),
        Source::Level(level) => level.table_cursor(),
    }
}

#[cold]
fn read_single(source: &mut Source, handle: BlockHandle) -> Result<()> {
    let Some(table) = table_of(source) else { return Ok(()) };
    let block = table.table().fetch(handle, table.fills_cache())?;
    table.set_block(handle, block);
    Ok(())
}

#[cold]
fn read_batch(sources: &mut [Source], missing: &[MissingBlock]) -> Result<()> {
    let Some(first) = table_of(&mut sources[missing[0].0]) else { return Ok(()) };
    let mut queue = first.table().disk().queue(READ_DEPTH.min(missing.len()));
    for (token, &(number, handle)) in missing.iter().enumerate() {
        if let Some(table) = table_of(&mut sources[number]) {
            queue.push(table.table().read_request(handle, token as u64));
        }
    }
    queue.submit();
    let mut failed: Option<(u64, Error)> = None;
    while let Some(completion) = queue.wait() {
        let token = completion.token;
        let (number, handle) = missing[token as usize];
        let Some(table) = table_of(&mut sources[number]) else { continue };
        match table.table().complete_read(handle, completion, table.fills_cache()) {
            Ok(block) => table.set_block(handle, block),
            Err(error) if failed.as_ref().is_none_or(|(other, _)| token < *other) => {
                failed = Some((token, error));
            }
            // An error from a newer source takes precedence.
            Err(_) => {}
        }
    }
    failed.map_or(Ok(()), |(_, error)| Err(error))
}
