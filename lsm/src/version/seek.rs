//! A seek of all sources of a merge, step by step: each step is taken with every source before the next one.
//!
//! ```text
//!   every source:  table by its key ──> block by its index ──> block cache ──> read what is missing ──> entry in the block
//!                    prefetch index       prefetch lookup                        all at once, by the ring
//! ```
//!
//! So the sources wait together: for the device in one round trip, where source after source would take one each, and for
//! memory, where the misses of one source pass while the others do their part.
//!
//! Promises:
//! 1. The outcome is that of a seek of each source by itself.
//! 2. Two blocks or more are read through one queue; one alone by a plain read, which is faster at depth 1. Requests go out in
//!    the order of the sources.
//! 3. Of several failed reads the one of the newest source is reported. What was read by the others is cached all the same.
//!
//! Measured (2-core EPYC guest, a device of 23,000 random reads a second at depth 1, 7 tables of L0 and two levels of 400-byte values,
//! `db_bench` seekrandom, medians of interleaved runs, which scatter by a third): with 100 steps 217 us where sources read one after the
//! other and read ahead later took 482; everything cached, 10 steps, 5 tables and a memtable of 100-byte values: 4.6 us against 5.4. Asking
//! for the entries of each block's restart group in a step of its own could not be shown to help.
//!
//! Left to the sources: tables and partitions of indexes that are not open yet, blocks after the first (read-ahead), streams.

use crate::base::cursor::{EntryCursor, Target};
use crate::base::error::{Error, Result};
use crate::file::table_cursor::TableCursor;
use crate::format::index::BlockHandle;
use crate::version::merge::Allowance;
use crate::version::source::Source;

/// Block reads of one seek in flight.
const READ_DEPTH: usize = 64;

/// A source, by its number, that waits for a block.
type Missing = (usize, BlockHandle);

/// Moves all sources to `target`. Sources with large blocks may be left released.
///
/// # Errors
/// Those of opening tables and of reading and checking blocks. No source may be used then until its next seek.
pub(super) fn seek_all(sources: &mut [Source], target: Target<'_>) -> Result<()> {
    for source in sources.iter_mut() {
        if let Source::Level(level) = source {
            level.choose(target)?;
        }
        if let Some(table) = table_of(source) {
            table.prepare(target);
        }
    }
    for source in sources.iter_mut() {
        match source {
            Source::Memtable(memtable) => memtable.go(target)?,
            Source::Table(table) => table.aim(target)?,
            Source::Level(level) => level.chosen().map_or(Ok(()), |table| table.aim(target))?,
        }
    }
    for source in sources.iter_mut() {
        if let Some(table) = table_of(source) {
            table.prefetch_cached();
        }
    }
    let mut missing: Vec<Missing> = Vec::new();
    for (number, source) in sources.iter_mut().enumerate() {
        if let Some(handle) = table_of(source).and_then(TableCursor::look_up) {
            missing.push((number, handle));
        }
    }
    match missing[..] {
        [] => {}
        [(number, handle)] => read_alone(&mut sources[number], handle)?,
        _ => read_together(sources, &missing)?,
    }
    for source in sources.iter_mut() {
        if let Some(table) = table_of(source) {
            table.prefetch_block();
        }
    }
    let (mut allowance, count) = (Allowance::default(), sources.len());
    for (number, source) in sources.iter_mut().enumerate() {
        if table_of(source).is_some_and(|table| table.land_released(target)) {
            continue;
        }
        match source {
            Source::Memtable(_) => {}
            Source::Table(table) => table.land(target)?,
            Source::Level(level) => level.land(target)?,
        }
        // No read follows the last one, and its source may be the winner.
        if number + 1 < count {
            allowance.keep_or_release(source);
        }
    }
    Ok(())
}

/// The cursor in the one table where a source looks.
#[inline]
fn table_of(source: &mut Source) -> Option<&mut TableCursor> {
    match source {
        Source::Memtable(_) => None,
        Source::Table(table) => Some(table),
        Source::Level(level) => level.chosen(),
    }
}

#[cold]
fn read_alone(source: &mut Source, handle: BlockHandle) -> Result<()> {
    let Some(table) = table_of(source) else { return Ok(()) };
    let block = table.table().fetch(handle, table.fills_cache())?;
    table.hold(handle, block);
    Ok(())
}

#[cold]
fn read_together(sources: &mut [Source], missing: &[Missing]) -> Result<()> {
    let Some(first) = table_of(&mut sources[missing[0].0]) else { return Ok(()) };
    let mut queue = first.table().disk().queue(READ_DEPTH.min(missing.len()));
    for (token, &(number, handle)) in missing.iter().enumerate() {
        if let Some(table) = table_of(&mut sources[number]) {
            queue.push(table.table().request(handle, token as u64));
        }
    }
    queue.submit();
    let mut failed: Option<(u64, Error)> = None;
    while let Some(completion) = queue.wait() {
        let token = completion.token;
        let (number, handle) = missing[token as usize];
        let Some(table) = table_of(&mut sources[number]) else { continue };
        match table.table().admit(handle, completion, table.fills_cache()) {
            Ok(block) => table.hold(handle, block),
            Err(error) if failed.as_ref().is_none_or(|(other, _)| token < *other) => {
                failed = Some((token, error));
            }
            // That of a newer source is reported.
            Err(_) => {}
        }
    }
    failed.map_or(Ok(()), |(_, error)| Err(error))
}
