//! Flushes an immutable memtable to L0.
//!
//! Each keyspace's memtable becomes one L0 table, or several if guard keys (user-chosen table
//! boundaries) split it. Its range tombstones are stored in the manifest rather than in a table.

use crate::base::error::Result;
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::merge::MergeOperator;
use crate::base::options::KeyspaceOptions;
use crate::base::range_tombstones::{RangeTombstone, RangeTombstones};
use crate::format::table_info::TableInfo;
use crate::job::blob_input::BlobInput;
use crate::job::counters::JobStats;
use crate::job::filter_runner::FilterRunner;
use crate::job::new_tables::separates_values;
use crate::job::output::{JobContext, Output};
use crate::job::retain::Retain;
use crate::job::rewrite::{Hooks, UserCallbacks, rewrite};
use crate::job::space;
use crate::mem::memtable::Memtable;
use crate::version::tables::Version;
use std::sync::Arc;

/// The result of flushing one memtable.
#[derive(Debug)]
pub struct FlushResult {
    /// The new L0 tables. There is exactly one, unless every entry was dropped or guard keys split
    /// the output.
    pub tables: Vec<TableInfo>,
    /// The memtable's range tombstones, which the caller adds to the manifest.
    pub range_tombstones: Vec<RangeTombstone>,
    /// Statistics for the job.
    pub stats: JobStats,
}

/// Returns the merge operator for a flush that does not know which operands have expired. With a
/// TTL there is none, because they would reappear in its result.
pub(crate) fn operator_without_ttl(
    options: &KeyspaceOptions,
    version: &Version,
) -> Option<Arc<dyn MergeOperator>> {
    version.merge_operator().filter(|_| options.ttl.is_none()).cloned()
}

/// Returns the options for the flush of `memtable`, in a database with `keyspace_count` keyspaces
/// whose new files have at most `step_bytes`.
pub(crate) fn flush_options(
    options: &KeyspaceOptions,
    memtable: &Memtable,
    step_bytes: u64,
    keyspace_count: usize,
) -> KeyspaceOptions {
    // One large batch can fill a memtable with more values than a blob file should hold.
    let mut options = space::scale(options, step_bytes).into_owned();
    options.blob_min_bytes.take_if(|_| !separates_values(memtable.data_bytes(), keyspace_count));
    options
}

/// Writes `memtable` to L0 tables. Merge operands are combined with `operator`, if there is one.
///
/// # Errors
/// Returns [`Error::Closed`](crate::Error::Closed) if the database is closing, or an I/O error. No
/// output file is left behind on failure.
pub fn flush(
    context: &JobContext,
    keyspace: KeyspaceId,
    options: &KeyspaceOptions,
    version: &Version,
    memtable: &Arc<Memtable>,
    snapshots: Vec<SequenceNumber>,
    operator: Option<Arc<dyn MergeOperator>>,
) -> Result<FlushResult> {
    let mut stats = JobStats { jobs: 1, ..JobStats::default() };
    let mut memtable_tombstones = memtable.range_tombstones(&snapshots);
    let mut all_tombstones = RangeTombstones::clone(version.range_tombstones());
    memtable_tombstones
        .iter_tombstones()
        .for_each(|range| all_tombstones.add(&range.start, &range.end, range.sequence));
    // `false`: the output is not bottommost, because older versions may exist in any level.
    let mut retain = Retain::new(snapshots.clone(), false).with_range_tombstones(all_tombstones);
    let tombstones_known_up_to = if options.ttl.is_some() { 0 } else { memtable.newest_sequence() };
    let output =
        Output::new(context, keyspace, 0, options).warm_cache(context.read_activity.is_active());
    let mut output = output.applied_sequence(retain.applied_up_to(tombstones_known_up_to));
    let mut cursor = memtable.cursor();
    let mut guards = version.guard_keys().tracker();
    let split_before = |key: &[u8], _: &mut Output<'_>| Ok(guards.crosses_guard(key));
    let hooks = Hooks { split_before, may_exist_below: |_: &[u8]| true, on_tick: || () };
    let blobs = &mut BlobInput::new(context, version.blob_files(), &[]);
    let callbacks = UserCallbacks { operator, filter: &mut FilterRunner::default(), blobs };
    rewrite(context, &mut cursor, &mut retain, callbacks, &mut output, &mut stats, hooks)?;
    let tables = output.finish()?;
    stats.record_output(&tables);
    memtable_tombstones.prune(&snapshots, |_, _| true);
    let range_tombstones = memtable_tombstones.iter_tombstones().collect();
    Ok(FlushResult { tables, range_tombstones, stats })
}
