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
//!    single block uses a blocking read, which is faster at queue depth 1. A cache-only scan uses
//!    no queue, because a queue waits for the disk.
//! 3. If several reads fail, the error of the newest source is returned. The blocks that were read
//!    successfully are still cached.
//!
//! Each source still performs its own I/O to open tables and index partitions, to read ahead after
//! the first block, and to stream compaction input.

use crate::base::cache_only::is_cache_only;
use crate::base::cursor::{EntryCursor, SeekTarget};
use crate::base::error::{Error, Result};
use crate::file::block_source::BlockSource;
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
pub(super) fn seek_all(sources: &mut [Source], target: SeekTarget<'_>) -> Result<()> {
    for source in sources.iter_mut() {
        if let Source::Level(level) = source {
            level.open_table_for(target)?;
        }
        if let Some(table) = table_cursor_of(source) {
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
    sources.iter_mut().filter_map(table_cursor_of).for_each(|table| table.prefetch_cached());
    let mut missing: Vec<MissingBlock> = Vec::new();
    for (source_index, source) in sources.iter_mut().enumerate() {
        if let Some(handle) = table_cursor_of(source).and_then(TableCursor::lookup_block) {
            missing.push((source_index, handle));
        }
    }
    if missing.len() > 1 && !is_cache_only() {
        read_batch(sources, &missing)?;
    } else {
        for (source_index, handle) in missing {
            read_single(&mut sources[source_index], handle)?;
        }
    }
    sources.iter_mut().filter_map(table_cursor_of).for_each(|table| table.prefetch_block());
    let (mut budget, source_count) = (IdleBlockBudget::default(), sources.len());
    for (source_index, source) in sources.iter_mut().enumerate() {
        if table_cursor_of(source).is_some_and(|table| table.finish_seek_released(target)) {
            continue;
        }
        match source {
            Source::Memtable(_) => {}
            Source::Table(table) => table.finish_seek(target)?,
            Source::Level(level) => level.finish_seek(target)?,
        }
        // Keep the last source's block: no further read follows, and it may be the winner.
        if source_index + 1 < source_count {
            budget.keep_or_release(source);
        }
    }
    Ok(())
}

/// Returns the cursor of the source's current table, or `None` for a memtable or an exhausted
/// level.
#[inline]
fn table_cursor_of(source: &mut Source) -> Option<&mut TableCursor> {
    match source {
        Source::Memtable(_) => None,
        Source::Table(table) => Some(table),
        Source::Level(level) => level.table_cursor(),
    }
}

#[cold]
fn read_single(source: &mut Source, handle: BlockHandle) -> Result<()> {
    let Some(table) = table_cursor_of(source) else { return Ok(()) };
    let block = table.table().fetch_block(handle, table.fills_cache())?;
    table.set_block(handle, block);
    Ok(())
}

#[cold]
fn read_batch(sources: &mut [Source], missing: &[MissingBlock]) -> Result<()> {
    let Some(first) = table_cursor_of(&mut sources[missing[0].0]) else { return Ok(()) };
    let mut queue = first.table().disk().queue(READ_DEPTH.min(missing.len()));
    for (token, &(source_index, handle)) in missing.iter().enumerate() {
        if let Some(table) = table_cursor_of(&mut sources[source_index]) {
            queue.push(table.table().read_request(handle, token as u64));
        }
    }
    queue.submit();
    let mut first_error: Option<(u64, Error)> = None;
    while let Some(completion) = queue.wait() {
        let token = completion.token;
        let (source_index, handle) = missing[token as usize];
        let Some(table) = table_cursor_of(&mut sources[source_index]) else { continue };
        match table.table().complete_read(handle, completion, table.fills_cache()) {
            Ok(block) => table.set_block(handle, block),
            Err(error)
                if first_error.as_ref().is_none_or(|(failed_token, _)| token < *failed_token) =>
            {
                first_error = Some((token, error));
            }
            // An error from a newer source takes precedence.
            Err(_) => {}
        }
    }
    first_error.map_or(Ok(()), |(_, error)| Err(error))
}
