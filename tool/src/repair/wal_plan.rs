//! Decides where the next open starts to replay the WAL, when the manifest that recorded that
//! position is lost.
//!
//! It is safe to replay any suffix of the WAL that includes all unflushed records. An already
//! flushed record is replayed with its original sequence number, and all newer records follow it.
//! It is not safe to replay a record without its successors, because it would shadow newer entries
//! whose sequence numbers were reset to 0 by a bottommost compaction.
//!
//! Replay therefore starts at the last segment boundary before which every operation is in tables
//! and after which the WAL has no holes. (A flush covers all operations of a keyspace up to some
//! sequence number.) Recycled segments leave harmless holes before that point.
//!
//! Writes with `Durability::None`, ingests, loads and batches larger than a memtable bypass the
//! WAL. An older logged value of such a key may reappear if it is replayed although it was flushed:
//! because its segment has unflushed records, or because all of a keyspace's sequence numbers were
//! reset to 0, so that its flush position is unknown.
//!
//! If the required part of the WAL has a hole or an unreadable sector, repair copies the readable
//! records to a new WAL and moves the old files to `lost-<n>`. The next open would reject them.

use super::inventory::{IntactTable, Inventory};
use crate::database::Database;
use crate::report::format_count;
use crate::wal::Segment;
use std::collections::{BTreeMap, BTreeSet};
use treering_lsm::file::wal::walk::{self, Gap};
use treering_lsm::file::wal::{self, RecordOrder, WalStart};
use treering_lsm::format::batch::BatchReader;
use treering_lsm::format::edit::WalPosition;
use treering_lsm::format::log::frame_ceil;
use treering_lsm::{Error, Result};

/// The action that repair takes on the WAL.
#[derive(Clone, Debug)]
pub(super) enum WalAction {
    /// Keep the WAL for the next open to replay.
    Keep,
    /// Copy the readable records to a new WAL.
    Rewrite {
        /// The position at which to start reading the old WAL.
        from: WalStart,
    },
}

/// The part of a repair plan that concerns the WAL.
#[derive(Clone, Debug)]
pub(super) struct WalPlan {
    /// The WAL start position to record in the new manifest.
    pub(super) start: WalPosition,
    pub(super) action: WalAction,
    /// Number of records that the next open will replay.
    pub(super) records: u64,
    /// The ids of the keyspaces that the WAL writes to.
    pub(super) keyspaces: BTreeSet<u32>,
    /// Names of the existing WAL files.
    pub(super) files: Vec<String>,
}

/// A summary of a readable WAL record.
#[derive(Clone, Copy, Debug)]
struct RecordSummary {
    lsn: u64,
    /// Whether all of the record's operations have been flushed.
    is_flushed: bool,
}

impl WalPlan {
    /// Reads the WAL and decides how to repair it. Appends warnings to `notes`.
    pub(super) fn new(
        database: &Database,
        inventory: &Inventory,
        notes: &mut Vec<String>,
    ) -> Result<WalPlan> {
        let manifest_start = inventory.base.as_ref().map(|base| base.state.wal_start);
        let files_epoch = inventory.wal_files.epoch();
        let epoch = files_epoch.max(manifest_start.map(|position| position.epoch)).unwrap_or(0);
        let manifest_start = manifest_start.filter(|position| position.epoch == epoch);
        let search = || inventory.wal_files.lowest_lsn(epoch).unwrap_or(0);
        // Even in a truncated manifest, the WAL start was once valid: all earlier records are
        // flushed.
        let lsn = manifest_start.map_or_else(search, |start| frame_ceil(start.lsn).max(start.lsn));
        let from = WalStart { epoch, lsn };
        let durable_lsn = inventory.base.as_ref().filter(|_| manifest_start.is_some());
        let durable_lsn = durable_lsn.map_or(0, |base| base.state.durable_lsn);

        let mut plan = WalPlan {
            start: WalPosition { epoch, lsn },
            action: WalAction::Keep,
            records: 0,
            keyspaces: BTreeSet::new(),
            files: Vec::new(),
        };
        let slots = inventory.wal_files.segments.iter().map(|segment| segment.slot);
        plan.files.extend(slots.map(|slot| format!("{slot:06}.wal")));
        plan.files.extend(inventory.wal_files.has_ring.then(|| "RING".to_owned()));

        let flushed_sequences = flushed_sequences_by_keyspace(database, inventory, from)?;
        let mut summaries: Vec<RecordSummary> = Vec::new();
        let walk_result = walk::walk(&database.disk, &database.path, from, &mut |record| {
            let mut all_flushed = true;
            let operations =
                BatchReader::new(record.batch, record.count).map_while(|item| item.ok());
            for (operation, sequence) in operations.zip(record.sequence..) {
                let id = operation.keyspace.0;
                plan.keyspaces.insert(id);
                all_flushed &=
                    flushed_sequences.get(&id).is_some_and(|&flushed| sequence <= flushed);
            }
            summaries.push(RecordSummary { lsn: record.lsn, is_flushed: all_flushed });
            Ok(())
        })?;
        let recycled_end =
            walk_result.holes.iter().filter(|hole| is_recycled(inventory, epoch, hole));
        let recycled_end =
            recycled_end.map(|hole| frame_ceil(hole.lsns.end)).max().unwrap_or(from.lsn);
        let from = WalStart { epoch, lsn: recycled_end };
        let skipped_count = summaries
            .iter()
            .filter(|record| record.lsn < recycled_end && !record.is_flushed)
            .count();
        if skipped_count > 0 {
            notes.push(format!(
                "skipping {} before LSN {recycled_end}: a later WAL segment was recycled, so they \
                 are assumed to have been flushed",
                format_count(skipped_count as u64, "record")
            ));
        }
        summaries.retain(|record| record.lsn >= recycled_end);
        for start in start_candidates(inventory, from, &summaries) {
            let start = WalStart { epoch, lsn: start };
            // Run the same recovery as the next open, including its check of the record order.
            let mut order = RecordOrder::default();
            let apply = &mut |sequence, count, _: &[u8]| {
                let order_check = order.check_next(sequence, count);
                order_check.map_err(|detail| Error::corruption(&database.path, 0, detail))
            };
            let recovered = wal::recover(&database.disk, &database.path, start, durable_lsn, apply);
            let expected_count =
                summaries.iter().filter(|record| record.lsn >= start.lsn).count() as u64;
            let is_readable = !plan.files.iter().any(|it| database.unreadable_files.contains(it));
            if is_readable && recovered.is_ok_and(|it| it.records == expected_count) {
                plan.start.lsn = start.lsn;
                plan.records = expected_count;
                return Ok(plan);
            }
        }
        plan.action = WalAction::Rewrite { from };
        plan.records = summaries.len() as u64;
        let end = walk_result.end.lsns.start;
        plan.start =
            WalPosition { epoch: epoch + 1, lsn: frame_ceil(end.max(walk_result.durable_lsn)) };
        let holes = walk_result.holes.iter().filter(|hole| hole.lsns.start >= recycled_end);
        for gap in holes.chain([&walk_result.end]) {
            notes.push(format!(
                "the WAL is unreadable at LSN {} ({} at offset {}); any records at that position \
                 are lost",
                gap.lsns.start,
                gap.path.display(),
                gap.offset
            ));
        }
        Ok(plan)
    }

    /// Describes the plan on one line.
    pub(super) fn describe(&self) -> String {
        let WalPosition { epoch, lsn } = self.start;
        let records = format_count(self.records, "record");
        match self.action {
            WalAction::Keep => {
                format!("kept; the next open replays {records} from epoch {epoch}, LSN {lsn}")
            }
            WalAction::Rewrite { .. } => format!(
                "corrupt; copying {records} to a new WAL that starts at epoch {epoch}, LSN {lsn}"
            ),
        }
    }
}

/// Returns, for each keyspace, the sequence number up to which its operations are in tables.
///
/// The map is empty if any table is corrupt, because the WAL may still hold that table's data.
/// An ingested or loaded entry can be newer than an unflushed memtable. The largest sequence number
/// of a compaction's output therefore counts only if it belongs to a logged operation.
fn flushed_sequences_by_keyspace(
    database: &Database,
    inventory: &Inventory,
    from: WalStart,
) -> Result<BTreeMap<u32, u64>> {
    if !inventory.corrupt_tables.is_empty() {
        return Ok(BTreeMap::new());
    }
    let tables = inventory.tables.iter().filter(|table| table.info.ingested.is_none());
    let newest = |table: &IntactTable| (table.keyspace, table.info.sequence_max);
    let candidates: BTreeSet<(u32, u64)> = tables.clone().map(newest).collect();
    let mut flushed: BTreeSet<_> =
        tables.filter(|it| it.properties.level == 0).map(newest).collect();
    walk::walk(&database.disk, &database.path, from, &mut |record| {
        let operations = BatchReader::new(record.batch, record.count).map_while(|item| item.ok());
        let logged = operations.map(|operation| operation.keyspace.0).zip(record.sequence..);
        flushed.extend(logged.filter(|it| candidates.contains(it)));
        Ok(())
    })?;
    // The last pair of each keyspace has its largest sequence number.
    Ok(flushed.into_iter().collect())
}

/// Returns true if `hole` was left by recycled segments: it spans whole segments, and no file with
/// an unreadable header could be one of them. With a complete manifest this is never the case,
/// because segments after its WAL start are not recycled.
fn is_recycled(inventory: &Inventory, epoch: u64, hole: &Gap) -> bool {
    let files = &inventory.wal_files;
    let is_unreadable = |segment: &Segment| segment.header.is_none() && !segment.is_spare;
    !inventory.base_is_complete
        && hole.invalid_content.is_none()
        && hole.lsns.start == frame_ceil(hole.lsns.start)
        && files.base_lsns(epoch).contains(&hole.lsns.end)
        && !files.base_lsns(epoch).contains(&hole.lsns.start)
        && !files.segments.iter().any(is_unreadable)
}

/// Returns the candidate LSNs for the start of replay, best first: the last segment boundary before
/// which everything is flushed, then the earlier ones.
fn start_candidates(
    inventory: &Inventory,
    from: WalStart,
    summaries: &[RecordSummary],
) -> Vec<u64> {
    let mut start_candidates = vec![from.lsn];
    if !inventory.base_is_complete {
        let first_unflushed_lsn =
            summaries.iter().find(|record| !record.is_flushed).map(|record| record.lsn);
        let lsn_max = first_unflushed_lsn.unwrap_or(u64::MAX);
        let bases = inventory.wal_files.base_lsns(from.epoch);
        start_candidates
            .extend(bases.into_iter().filter(|base| (from.lsn + 1..=lsn_max).contains(base)));
    }
    start_candidates.reverse();
    start_candidates
}
