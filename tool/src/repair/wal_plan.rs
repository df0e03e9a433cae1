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
//! Writes with `Durability::None`, ingests, and batches larger than a memtable bypass the WAL. If
//! more is replayed than necessary, an older logged value of such a key may reappear. This happens
//! when all of a keyspace's sequence numbers were reset to 0, so that its flush position is
//! unknown.
//!
//! If the required part of the WAL has a hole, repair copies the readable records to a new WAL and
//! moves the old files to `lost-<n>`. The next open would reject a WAL that ends before its durable
//! LSN.

use super::inventory::Inventory;
use crate::database::Database;
use crate::report::count;
use crate::wal::Segment;
use std::collections::BTreeMap;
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
    /// One more than the largest keyspace id in the WAL, or 0 if it has no operations.
    pub(super) keyspace_count: u32,
    /// Names of the existing WAL files.
    pub(super) files: Vec<String>,
}

/// A summary of a readable WAL record.
#[derive(Clone, Copy, Debug)]
struct RecordSummary {
    lsn: u64,
    /// Whether all of the record's operations have been flushed.
    in_tables: bool,
}

impl WalPlan {
    /// Reads the WAL and decides how to repair it. Appends warnings to `notes`.
    pub(super) fn new(
        database: &Database,
        inventory: &Inventory,
        notes: &mut Vec<String>,
    ) -> Result<WalPlan> {
        let known = inventory.base.as_ref().map(|base| base.state.wal_start);
        let found = inventory.wal_files.epoch();
        let epoch = found.max(known.map(|mark| mark.epoch)).unwrap_or(0);
        let known = known.filter(|mark| mark.epoch == epoch);
        let lowest = inventory.wal_files.lowest_lsn(epoch).unwrap_or(0);
        // Even in a truncated manifest, the WAL start was once valid: all earlier records are
        // flushed.
        let lsn = known.map_or(lowest, |mark| frame_ceil(mark.lsn).max(mark.lsn));
        let from = WalStart { epoch, lsn };
        let durable_lsn = inventory.base.as_ref().filter(|_| known.is_some());
        let durable_lsn = durable_lsn.map_or(0, |base| base.state.durable_lsn);

        let mut plan = WalPlan {
            start: WalPosition { epoch, lsn },
            action: WalAction::Keep,
            records: 0,
            keyspace_count: 0,
            files: Vec::new(),
        };
        let slots = inventory.wal_files.segments.iter().map(|segment| segment.slot);
        plan.files.extend(slots.map(|slot| format!("{slot:06}.wal")));
        plan.files.extend(inventory.wal_files.has_ring.then(|| "RING".to_owned()));

        let in_tables = flushed_up_to(inventory);
        let mut scanned: Vec<RecordSummary> = Vec::new();
        let walked = walk::walk(&database.disk, &database.path, from, &mut |record| {
            let mut all = true;
            let operations =
                BatchReader::new(record.batch, record.count).map_while(|item| item.ok());
            for (operation, sequence) in operations.zip(record.sequence..) {
                let id = operation.keyspace.0;
                plan.keyspace_count = plan.keyspace_count.max(id + 1);
                all &= in_tables.get(&id).is_some_and(|&flushed| sequence <= flushed);
            }
            scanned.push(RecordSummary { lsn: record.lsn, in_tables: all });
            Ok(())
        })?;
        let released = walked.holes.iter().filter(|hole| is_recycled(inventory, epoch, hole));
        let released = released.map(|hole| hole.lsns.end).max().unwrap_or(from.lsn);
        let from = WalStart { epoch, lsn: released };
        let skipped =
            scanned.iter().filter(|record| record.lsn < released && !record.in_tables).count();
        if skipped > 0 {
            notes.push(format!(
                "skipping {} before LSN {released}: a later WAL segment was recycled, so they are \
                 assumed to have been flushed",
                count(skipped as u64, "record")
            ));
        }
        scanned.retain(|record| record.lsn >= released);
        for start in start_candidates(inventory, from, &scanned) {
            let start = WalStart { epoch, lsn: start };
            // Run the same recovery as the next open, including its check of the record order.
            let mut order = RecordOrder::default();
            let apply = &mut |sequence, count, _: &[u8]| {
                let is_next = order.next(sequence, count);
                is_next.map_err(|detail| Error::corruption(&database.path, 0, detail))
            };
            let recovered = wal::recover(&database.disk, &database.path, start, durable_lsn, apply);
            let expected = scanned.iter().filter(|record| record.lsn >= start.lsn).count() as u64;
            if recovered.is_ok_and(|recovered| recovered.records == expected) {
                plan.start.lsn = start.lsn;
                plan.records = expected;
                return Ok(plan);
            }
        }
        plan.action = WalAction::Rewrite { from };
        plan.records = scanned.len() as u64;
        let end = walked.end.lsns.start;
        plan.start = WalPosition { epoch: epoch + 1, lsn: frame_ceil(end.max(walked.durable_lsn)) };
        let holes = walked.holes.iter().filter(|hole| hole.lsns.start >= released);
        for gap in holes.chain([&walked.end]) {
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
        let records = count(self.records, "record");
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
/// Ingested tables are ignored, because they can be newer than an unflushed memtable.
fn flushed_up_to(inventory: &Inventory) -> BTreeMap<u32, u64> {
    let mut flushed = BTreeMap::new();
    if inventory.corrupt_tables.is_empty() {
        for table in inventory.tables.iter().filter(|table| table.info.ingested.is_none()) {
            let highest = flushed.entry(table.keyspace).or_insert(0);
            *highest = table.info.sequence_max.max(*highest);
        }
    }
    flushed
}

/// Returns true if `hole` was left by recycled segments: it spans whole segments, and no file with
/// an unreadable header could be one of them. With a complete manifest this is never the case,
/// because segments after its WAL start are not recycled.
fn is_recycled(inventory: &Inventory, epoch: u64, hole: &Gap) -> bool {
    let files = &inventory.wal_files;
    let unreadable = |segment: &Segment| segment.header.is_none() && !segment.is_spare;
    !inventory.base_is_complete
        && hole.invalid_content.is_none()
        && hole.lsns.start == frame_ceil(hole.lsns.start)
        && files.bases(epoch).contains(&hole.lsns.end)
        && !files.bases(epoch).contains(&hole.lsns.start)
        && !files.segments.iter().any(unreadable)
}

/// Returns the candidate LSNs for the start of replay, best first: the last segment boundary before
/// which everything is flushed, then the earlier ones.
fn start_candidates(inventory: &Inventory, from: WalStart, scanned: &[RecordSummary]) -> Vec<u64> {
    let mut start_candidates = vec![from.lsn];
    if !inventory.base_is_complete {
        let needed = scanned.iter().find(|record| !record.in_tables).map(|record| record.lsn);
        let last = needed.unwrap_or(u64::MAX);
        let bases = inventory.wal_files.bases(from.epoch);
        start_candidates
            .extend(bases.into_iter().filter(|base| (from.lsn + 1..=last).contains(base)));
    }
    start_candidates.reverse();
    start_candidates
}
