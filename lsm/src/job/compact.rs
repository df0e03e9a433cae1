//! Runs a compaction: merges the input tables of a [`CompactionPlan`] into new tables for the
//! output level.
//!
//! Guarantees:
//! 1. Input tables are never modified or deleted here. The caller removes them in the same manifest
//!    edit that adds the outputs.
//! 2. All versions of a user key go to the same output table.
//! 3. On any error, including the database closing, no output file is left behind.

use crate::base::compaction_filter::CompactionFilter;
use crate::base::error::Result;
use crate::base::guard_keys::GuardTracker;
use crate::base::key::SequenceNumber;
use crate::base::limits::{IO_ALIGN, LEVEL_COUNT};
use crate::base::range_tombstones::RangeTombstones;
use crate::file::table_cursor::{ReadAhead, TableCursorOptions};
use crate::file::table_writer::SpaceMeter;
use crate::format::table_info::TableInfo;
use crate::job::blob_input::BlobInput;
use crate::job::counters::JobStats;
use crate::job::filter_runner::FilterRunner;
use crate::job::output::{JobContext, Output};
use crate::job::pick::{CompactionPlan, blob_weight_divisor};
use crate::job::retain::Retain;
use crate::job::rewrite::{Hooks, UserCallbacks, rewrite};
use crate::version::level_cursor::LevelCursor;
use crate::version::merge::MergeCursor;
use crate::version::source::Source;
use crate::version::table::Table;
use std::sync::Arc;

/// Maximum size of a read request. Compactions with many sources use smaller requests.
const CHUNK_BYTES_MAX: u64 = 256 << 10;
/// Minimum size of a read request. A smaller one would not justify the system call.
pub(super) const CHUNK_BYTES_MIN: u64 = 32 << 10;
/// Total read-ahead memory for all sources with direct I/O.
const READ_AHEAD_BYTES: u64 = 8 << 20;
/// Total read-ahead memory with buffered I/O, where the page cache also reads ahead.
const BUFFERED_READ_AHEAD_BYTES: u64 = 2 << 20;
/// Maximum number of read-ahead buffers per source.
pub(super) const BUFFERS_PER_SOURCE: u64 = 3;

/// The result of a compaction.
#[derive(Debug)]
pub struct CompactionResult {
    /// The new tables for the output level.
    pub tables: Vec<TableInfo>,
    /// Statistics for the job.
    pub stats: JobStats,
    /// Smallest sequence number of an entry that the compaction filter removed or changed. The
    /// caller must not install the output if a live snapshot can see that entry.
    pub oldest_filtered: Option<SequenceNumber>,
}

/// Runs the merging compaction described by `plan`. `filter` is applied to the values that are not
/// visible to any of `snapshots`. `on_tick` is called after about every MiB of input.
///
/// # Errors
/// Returns [`Error::Corruption`](crate::Error::Corruption) if an input is corrupt,
/// [`Error::Closed`](crate::Error::Closed) if the database is closing,
/// [`Error::NoSpace`](crate::Error::NoSpace) if `meter` refuses a write, or an I/O error.
pub fn compact(
    context: &JobContext,
    plan: &CompactionPlan,
    snapshots: Vec<SequenceNumber>,
    filter: Option<Arc<dyn CompactionFilter>>,
    meter: Arc<dyn SpaceMeter>,
    on_tick: &dyn Fn(),
) -> Result<CompactionResult> {
    let oldest_snapshot = snapshots.iter().copied().min().unwrap_or(SequenceNumber::MAX);
    let mut stats = JobStats { jobs: 1, ..JobStats::default() };
    for (level, table) in &plan.inputs {
        let bytes = table.info().file_bytes;
        if *level == plan.output_level {
            stats.read_lower_bytes += bytes;
        } else {
            stats.read_upper_bytes += bytes;
        }
    }
    let range_tombstones = RangeTombstones::clone(plan.version.range_tombstones());
    let mut retain =
        Retain::new(snapshots, plan.is_bottommost()).with_range_tombstones(range_tombstones);
    if plan.options.ttl.is_some() {
        retain = retain.preserve_sequences();
    }
    let infos = plan.inputs.iter().map(|(_, table)| table.info());
    // TTL expiry adds range tombstones with sequence numbers older than existing entries. With a
    // TTL, a table's newest entry therefore does not prove that all older range tombstones are
    // known.
    let tombstones_known_up_to = match plan.options.ttl {
        None => infos.map(|info| info.sequence_max.max(info.applied)).max().unwrap_or(0),
        Some(_) => infos.map(|info| info.applied).min().unwrap_or(0),
    };
    let output = Output::new(context, plan.keyspace, plan.output_level, &plan.options);
    let mut output = output
        .metered(meter)
        .warm_cache(is_hot(plan))
        .applied_sequence(retain.applied_up_to(tombstones_known_up_to));
    let mut splitter = OutputSplitter::new(plan);
    let mut cursor = MergeCursor::new(sources(plan, oldest_snapshot, context.direct)?);
    let hooks = Hooks {
        split_before: |key: &[u8], output: &mut Output<'_>| splitter.should_split(key, output),
        may_exist_below: |key: &[u8]| may_exist_below(plan, key),
        on_tick: || {
            plan.inputs.iter().for_each(|(_, table)| table.restore_page_cache_if_read());
            on_tick();
        },
    };
    let operator = plan.version.merge_operator().cloned();
    let mut filter_runner = FilterRunner::new(filter, plan.output_level);
    let mut blobs = BlobInput::new(context, plan.version.blob_files(), &plan.relocated_files);
    let callbacks = UserCallbacks { operator, filter: &mut filter_runner, blobs: &mut blobs };
    rewrite(context, &mut cursor, &mut retain, callbacks, &mut output, &mut stats, hooks)?;
    let tables = output.finish()?;
    stats.read_lower_bytes += blobs.read_bytes;
    blobs.finish(&tables);
    stats.record_output(&tables);
    stats.filter_removed = filter_runner.removed;
    stats.filter_replaced = filter_runner.replaced;
    stats.filter_failures = filter_runner.failed;
    Ok(CompactionResult { tables, stats, oldest_filtered: filter_runner.oldest_filtered })
}

/// Creates one source per L0 table, newest first, followed by one source per sorted level.
fn sources(
    plan: &CompactionPlan,
    oldest_snapshot: SequenceNumber,
    is_direct: bool,
) -> Result<Vec<Source>> {
    let source_count =
        plan.inputs.chunk_by(|left, right| left.0 > 0 && left.0 == right.0).count().max(1);
    let read_ahead = ReadAhead::Full { chunk_bytes: chunk_bytes(source_count as u64, is_direct) };
    let options = TableCursorOptions { fill_cache: false, read_ahead };
    let mut sources = Vec::new();
    for level in 0..LEVEL_COUNT {
        let tables: Vec<Arc<Table>> = plan
            .inputs
            .iter()
            .filter(|(table_level, _)| *table_level == level)
            .filter(|(_, table)| !skip_deleted_corruption(plan, table, oldest_snapshot))
            .map(|(_, table)| Arc::clone(table))
            .collect();
        if level == 0 {
            for table in tables {
                sources.push(Source::Table(Box::new(table.cursor(options)?)));
            }
        } else if !tables.is_empty() {
            sources.push(Source::Level(Box::new(LevelCursor::over_tables(tables, options))));
        }
    }
    Ok(sources)
}

/// Arranges to skip the corrupt blocks of `table` whose keys are deleted for every reader. Returns
/// true if that applies to the whole table.
fn skip_deleted_corruption(
    plan: &CompactionPlan,
    table: &Table,
    oldest_snapshot: SequenceNumber,
) -> bool {
    let info = table.info();
    let is_deleted = |smallest: &[u8], largest: &[u8]| {
        let tombstones = plan.version.range_tombstones();
        let since = tombstones.fully_covered_since(smallest, largest, info.sequence_max);
        since.is_some_and(|since| since <= oldest_snapshot)
    };
    if let Some(reader) = table.reader_if_open() {
        for (offset, (smallest, largest)) in reader.corrupt_ranges() {
            if is_deleted(&smallest, &largest) {
                reader.allow_skipping(offset);
            }
        }
    }
    !table.corrupt_ranges().is_empty() && is_deleted(&info.smallest, &info.largest)
}

/// Returns the read request size for the given number of sources. Larger requests use less CPU, but
/// the buffers of all sources must fit in the read-ahead budget together.
fn chunk_bytes(source_count: u64, is_direct: bool) -> u64 {
    let budget_bytes = if is_direct { READ_AHEAD_BYTES } else { BUFFERED_READ_AHEAD_BYTES };
    let bytes_per_buffer = budget_bytes / (source_count * BUFFERS_PER_SOURCE);
    bytes_per_buffer.next_multiple_of(IO_ALIGN as u64).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX)
}

/// Returns true if at least 50% of the input is in the block cache. The output is then cached as it
/// is written, because it replaces the input.
fn is_hot(plan: &CompactionPlan) -> bool {
    let (mut total_bytes, mut cached_bytes) = (0.0, 0.0);
    for (_, table) in &plan.inputs {
        let size = table.info().file_bytes as f64;
        total_bytes += size;
        cached_bytes +=
            table.reader_if_open().map_or(0.0, |reader| reader.cached_fraction() * size);
    }
    cached_bytes * 2.0 >= total_bytes
}

/// Returns true if a level below the output level may contain `key`.
fn may_exist_below(plan: &CompactionPlan, key: &[u8]) -> bool {
    plan.version.levels()[plan.output_level + 1..].iter().any(|level| level.find(key).is_some())
}

/// Decides where output tables end: at guard keys (user-chosen table boundaries), at the target
/// table size, and before a table overlaps too many bytes of the grandparent level (the level below
/// the output level).
struct OutputSplitter<'a> {
    guards: GuardTracker<'a>,
    grandparents: &'a [Arc<Table>],
    grandparent_index: usize,
    overlap_bytes: u64,
    overlap_bytes_max: u64,
    table_bytes: u64,
    blob_weight_shift: u32,
}

impl<'a> OutputSplitter<'a> {
    fn new(plan: &'a CompactionPlan) -> OutputSplitter<'a> {
        let grandparent_level = plan.version.levels().get(plan.output_level + 1);
        let table_bytes = plan.options.table_bytes;
        OutputSplitter {
            guards: plan.version.guard_keys().tracker(),
            grandparents: grandparent_level.map_or(&[], |level| level.tables()),
            grandparent_index: 0,
            overlap_bytes: 0,
            overlap_bytes_max: plan
                .overlap_bytes_max
                .unwrap_or(table_bytes.saturating_mul(u64::from(plan.options.level_fanout))),
            table_bytes,
            blob_weight_shift: blob_weight_divisor(&plan.version).ilog2(),
        }
    }

    #[inline]
    fn should_split(&mut self, key: &[u8], output: &mut Output<'_>) -> Result<bool> {
        let blob_weight = output.blob_bytes() >> self.blob_weight_shift;
        while let Some(table) = self.grandparents.get(self.grandparent_index) {
            if &table.info().largest[..] >= key {
                break;
            }
            if output.has_table() {
                self.overlap_bytes += table.info().file_bytes;
            }
            self.grandparent_index += 1;
        }
        let should_split = self.guards.crosses_guard(key)
            || output.has_reached(self.table_bytes.saturating_sub(blob_weight))?
            || output.is_metadata_full()
            || self.overlap_bytes > self.overlap_bytes_max;
        if should_split {
            self.overlap_bytes = 0;
        }
        Ok(should_split)
    }
}
