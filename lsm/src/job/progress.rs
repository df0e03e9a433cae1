//! Ensures that background work ends once writes stop.
//!
//! Each compaction strictly reduces its measure below or an earlier one, and raises none before the
//! one that it reduces. A wrong estimate of a job's output can therefore waste only that job.
//!
//! 1. **The depth left to the entries**, summed over all of them. Dropping an entry or a covered
//!    table reduces it, and so does every push-down: for L0, level size, idleness, dense
//!    tombstones, hidden data, lack of space or a manual compaction.
//! 2. **Entries in tables that are ingested, or have range tombstones to apply or versions for
//!    released snapshots.** No rewrite yields such a table, because the picker and the job use the
//!    same list of snapshots. The same holds for tombstones in the last level: a rewrite that drops
//!    no entry [marks](record_rewrite) those that it has kept.
//! 3. **Entries minus the tables that [end at a split](record_rewrite).** Any rewrite with several
//!    outputs reduces it, such as one that divides a compaction to fit the disk. A split lapses
//!    once free space has doubled the table size, which its option bounds.
//! 4. **Bytes referenced in blob files that are corrupt, or not wholly used by one table.** Garbage
//!    collection moves them to files of the table's own.
//! 5. **Tables.** A merge of small tables has one output, or else reduces measure 3.
//! 6. **Small references to blob files.** A table with too many trades hundreds of them for one.
//! 7. **References to corrupt blob files** that no rewrite has tried to relocate.
//!
//! Measures 2 to 7 belong to rewrites within a level. Unless they are manual, those do not run the
//! compaction filter, because the values that it replaces would raise measure 4. Dictionaries
//! consist of ordinary values, so they neither create garbage nor start a job.
//!
//! A compaction whose output outgrows the capacity is abandoned. That at least doubles the estimate
//! for its inputs, and a plan is picked only if its estimate fits.
//!
//! A manual compaction also rewrites the tables that are older than itself, once and then once per
//! batch of blob files. TTL expiry adds a range tombstone only for newly expired entries, and a
//! flush needs a memtable with writes.

use crate::base::limits::LEVEL_COUNT;
use crate::job::pick::{CompactionAction, CompactionPlan};
use crate::version::table::Table;
use crate::version::tables::Version;
use std::sync::Arc;

/// Marks the outputs of `plan` that end where a rewrite within the level has split the same
/// entries. A merge would only split them again. Also marks those with tombstones that it could not
/// drop. `version` is the result of the plan.
pub(crate) fn record_rewrite(plan: &CompactionPlan, version: &Version) {
    let is_rewrite = plan.action == CompactionAction::Merge && plan.is_in_place();
    let Some((smallest, largest)) = plan.key_range().filter(|_| is_rewrite) else { return };
    let outputs: Vec<_> =
        version.level(plan.output_level).overlapping_tables(smallest, largest).collect();
    let entry_count = |table: &Arc<Table>| table.info().entry_count;
    let input_count: u64 = plan.inputs.iter().map(|(_, table)| entry_count(table)).sum();
    if input_count == outputs.iter().copied().map(entry_count).sum() {
        let table_bytes = plan.options.table_bytes;
        let keeps_split = plan.inputs.last().is_some_and(|(_, it)| it.ends_at_split(table_bytes));
        let split_tables = outputs.iter().rev().skip(usize::from(!keeps_split));
        split_tables.for_each(|table| table.record_split(table_bytes));
        if plan.is_unpinned && plan.output_level == LEVEL_COUNT - 1 {
            outputs.iter().for_each(|table| table.record_kept_tombstones());
        }
    }
}
