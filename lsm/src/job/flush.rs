//! Flushes an immutable memtable to L0.
//!
//! Each keyspace's memtable becomes one L0 table, or several if guard keys split it. Its range
//! deletes are stored in the manifest rather than in a table.

use crate::base::error::Result;
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::options::KeyspaceOptions;
use crate::base::range_deletes::{RangeDelete, RangeDeletes};
use crate::format::table_info::TableInfo;
use crate::job::counters::LevelWork;
use crate::job::filtering::Filtering;
use crate::job::output::{JobContext, Output};
use crate::job::retain::Retain;
use crate::job::rewrite::{Hooks, Meaning, rewrite};
use crate::mem::memtable::Memtable;
use crate::version::shape::Shape;
use std::sync::Arc;

/// The result of flushing one memtable.
#[derive(Debug)]
pub struct Flushed {
    /// The new L0 tables. There is exactly one, unless every entry was dropped or guard keys split
    /// the output.
    pub tables: Vec<TableInfo>,
    /// The memtable's range deletes, which the caller adds to the manifest.
    pub range_deletes: Vec<RangeDelete>,
    /// Statistics for the job.
    pub work: LevelWork,
}

/// Writes `memtable` to L0 tables.
///
/// # Errors
/// Returns [`Error::Closed`](crate::Error::Closed) if the database is closing, or an I/O error. No
/// output file is left behind on failure.
pub fn flush(
    context: &JobContext,
    keyspace: KeyspaceId,
    options: &KeyspaceOptions,
    shape: &Shape,
    memtable: &Arc<Memtable>,
    snapshots: Vec<SequenceNumber>,
) -> Result<Flushed> {
    let mut work = LevelWork { jobs: 1, ..LevelWork::default() };
    let mut ranges = memtable.ranges();
    let mut all = RangeDeletes::clone(shape.ranges());
    ranges.ranges().for_each(|range| all.add(&range.start, &range.end, range.sequence));
    let mut retain = Retain::new(snapshots.clone(), false).without(all);
    let known = if options.ttl.is_some() { 0 } else { memtable.newest() };
    let output = Output::new(context, keyspace, 0, options).warm(context.readers.are_about());
    let mut output = output.applied(retain.applied(known));
    let mut cursor = memtable.cursor();
    let mut guards = shape.guards().walk();
    let cut_before = |key: &[u8], _| guards.passes(key);
    let hooks = Hooks { cut_before, covers_below: |_: &[u8]| true, pause: || () };
    let operator = shape.operator().cloned();
    let meaning = Meaning { operator, filtering: &mut Filtering::default() };
    rewrite(context, &mut cursor, &mut retain, meaning, &mut output, &mut work, hooks)?;
    let tables = output.finish()?;
    work.wrote(&tables);
    ranges.tidy(&snapshots, |_, _| true);
    Ok(Flushed { tables, range_deletes: ranges.ranges().collect(), work })
}
