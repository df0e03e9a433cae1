//! Estimates how much of a version is garbage, from the manifest alone.
//!
//! Garbage takes 4 forms:
//! - *Hidden* entries, which a newer table overwrites or deletes. The tables' key samples show
//!   them.
//! - *Deleted* entries, which a range tombstone covers. [`Version::deleted_bytes`] measures them in
//!   the table's index, and the table's handle keeps the result.
//! - Versions that were kept for snapshots that no longer exist.
//! - Values in blob files that no table refers to. Their size is known exactly.

use crate::base::disk_blocks::{allocated_blob_bytes, allocated_bytes};
use crate::base::error::Result;
use crate::base::key::SequenceNumber;
use crate::base::range_tombstones::RangeTombstones;
use crate::format::key_sample::HASH_COUNT;
use crate::format::table_info::TableInfo;
use crate::version::table::Table;
use crate::version::tables::Version;
use std::sync::Arc;

/// The sizes of a version, or the sum over several.
#[derive(Clone, Copy, Debug, Default)]
pub struct DataSize {
    /// The size of the tables and blob files.
    pub file_bytes: u64,
    /// The disk space that they take in addition, because it comes in blocks.
    pub padding_bytes: u64,
    /// The part of `file_bytes` that is in blob files.
    pub blob_bytes: u64,
    /// The estimated part of `file_bytes` that compactions can free.
    pub garbage_bytes: u64,
    /// The estimated size of the live data: uncompressed, or as stored if that is larger.
    pub live_bytes: u64,
    /// The space that the largest indivisible compaction may take: the largest table, and either
    /// another table or the live values of a blob file.
    pub largest_step_bytes: u64,
    /// The number of tables.
    pub table_count: u64,
}

impl std::iter::Sum for DataSize {
    fn sum<I: Iterator<Item = DataSize>>(sizes: I) -> DataSize {
        sizes.fold(DataSize::default(), |sum, size| DataSize {
            file_bytes: sum.file_bytes + size.file_bytes,
            padding_bytes: sum.padding_bytes + size.padding_bytes,
            blob_bytes: sum.blob_bytes + size.blob_bytes,
            garbage_bytes: sum.garbage_bytes + size.garbage_bytes,
            live_bytes: sum.live_bytes.saturating_add(size.live_bytes),
            largest_step_bytes: sum.largest_step_bytes.max(size.largest_step_bytes),
            table_count: sum.table_count + size.table_count,
        })
    }
}

/// The sums over a version's tables that do not change.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TableSums {
    padding_bytes: u64,
    hidden_bytes: u64,
    uncompressed_bytes: u64,
    largest_step_bytes: u64,
    snapshot_bytes: u64,
    /// No snapshot from this sequence number on needs any of `snapshot_bytes`.
    snapshot_sequence: SequenceNumber,
}

impl Version {
    /// Returns the sizes of the version, given that no snapshot is older than `oldest_snapshot`.
    pub fn size(&self, oldest_snapshot: SequenceNumber) -> DataSize {
        let sums = self.table_sums.get_or_init(|| self.sum_tables());
        let unapplied = self.tables_with_unapplied_tombstones().iter();
        let deleted_bytes: u64 = unapplied
            .filter(|(_, table)| {
                table.deleted_bytes() > 0 && self.can_apply_tombstones(table, oldest_snapshot)
            })
            .map(|(_, table)| share_of(table.info(), table.deleted_bytes()))
            .sum();
        let released_bytes =
            if sums.snapshot_sequence <= oldest_snapshot { sums.snapshot_bytes } else { 0 };
        let (bytes, unreferenced_bytes) = (self.bytes(), self.blob_files().garbage_bytes());
        let dead_bytes =
            sums.hidden_bytes.saturating_add(deleted_bytes + released_bytes).min(bytes);
        let live_share = (bytes - dead_bytes) as f64 / bytes.max(1) as f64;
        DataSize {
            file_bytes: bytes + unreferenced_bytes,
            padding_bytes: sums.padding_bytes,
            blob_bytes: self.blob_files().file_bytes(),
            garbage_bytes: dead_bytes + unreferenced_bytes,
            live_bytes: (sums.uncompressed_bytes as f64 * live_share) as u64,
            largest_step_bytes: sums.largest_step_bytes,
            table_count: self.table_count() as u64,
        }
    }

    fn sum_tables(&self) -> TableSums {
        let mut sums = TableSums::default();
        let blob_sizes = self.blob_files().files().iter().map(|usage| usage.live_bytes);
        let (mut largest_bytes, mut partner_bytes) = (0, blob_sizes.max().unwrap_or(0));
        for bytes in self.blob_files().files().iter().map(|usage| usage.file.file_bytes()) {
            sums.padding_bytes += allocated_blob_bytes(bytes) - bytes;
        }
        for (level, table) in self.tables() {
            let info = table.info();
            sums.padding_bytes += allocated_bytes(info.file_bytes) - info.file_bytes;
            let uncompressed_bytes = info.sample.uncompressed_bytes.max(info.total_bytes());
            sums.uncompressed_bytes = sums.uncompressed_bytes.saturating_add(uncompressed_bytes);
            sums.hidden_bytes = sums.hidden_bytes.saturating_add(self.hidden_by(level, table));
            partner_bytes = partner_bytes.max(largest_bytes.min(info.file_bytes));
            largest_bytes = largest_bytes.max(info.file_bytes);
            if info.snapshot_bytes > 0 {
                sums.snapshot_bytes += info.stored_snapshot_bytes();
                sums.snapshot_sequence = sums.snapshot_sequence.max(info.sequence_max);
            }
        }
        TableSums { largest_step_bytes: largest_bytes + partner_bytes, ..sums }
    }

    /// Returns the older tables that overlap `table`, which is in `level`, newest first.
    pub fn tables_below<'a>(
        &'a self,
        level: usize,
        table: &'a Table,
    ) -> impl Iterator<Item = &'a Arc<Table>> {
        let TableInfo { smallest, largest, .. } = table.info();
        let level0 = if level == 0 { self.level(0).tables() } else { &[] };
        let older = level0.iter().skip_while(|other| other.number() != table.number()).skip(1);
        let lower_levels = self.levels()[level + 1..].iter();
        older
            .filter(|other| other.overlaps(smallest, largest))
            .chain(lower_levels.flat_map(|level| level.overlapping_tables(smallest, largest)))
    }

    /// Estimates the size of the entries that `table`, which is in `level`, overwrites or deletes.
    /// Only the next older version of each key counts, so the estimates of all tables add up.
    ///
    /// The samples are compared once per table, because merges of the tables below do not change
    /// the result. Those tables can be dropped, however, so their size is a bound.
    pub fn hidden_by(&self, level: usize, table: &Table) -> u64 {
        let hidden_bytes = self.sampled_hidden_bytes(level, table);
        if hidden_bytes == 0 {
            return 0;
        }
        // Visiting all of them would compare the keys of every pair of L0 tables at each flush.
        let mut sizes = self.tables_below(level, table).map(|it| it.info().total_bytes());
        let sum_if_less = |sum, bytes| Some(sum + bytes).filter(|sum| *sum < hidden_bytes);
        sizes.try_fold(0u64, sum_if_less).unwrap_or(hidden_bytes)
    }

    fn sampled_hidden_bytes(&self, level: usize, table: &Table) -> u64 {
        *table.hidden_bytes.get_or_init(|| {
            let newer = &table.info().sample;
            let (mut is_matched, mut hidden_bytes) = (vec![false; newer.keys.len()], 0u64);
            for older in self.tables_below(level, table) {
                let (sample, mut matched_bytes) = (&older.info().sample, 0);
                let mut index = 0;
                for key in &sample.keys {
                    index += newer.keys[index..].iter().take_while(|it| it.hash < key.hash).count();
                    if newer.keys.get(index).is_some_and(|it| it.hash == key.hash)
                        && !std::mem::replace(&mut is_matched[index], true)
                    {
                        matched_bytes += u64::from(key.bytes);
                    }
                }
                let scale = HASH_COUNT as f64 / newer.limit().min(sample.limit()).max(1) as f64;
                hidden_bytes +=
                    ((matched_bytes as f64 * scale) as u64).min(older.info().total_bytes());
            }
            hidden_bytes
        })
    }

    /// Returns the size of the data blocks of `table` that the range tombstones newer than
    /// `after_sequence` cover. Reads the table's index, unless they cover all of the table or none.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn deleted_bytes(
        table: &Table,
        tombstones: &RangeTombstones,
        after_sequence: SequenceNumber,
    ) -> Result<u64> {
        let info = table.info();
        if tombstones.fully_covered_since(&info.smallest, &info.largest, after_sequence).is_some() {
            return Ok(info.tail_offset);
        }
        let (mut key, mut deleted_bytes, mut counted_end) = (&info.smallest[..], 0, 0);
        loop {
            let fragment = tombstones.fragment_at(key);
            let end = fragment.end.filter(|end| *end <= &info.largest[..]);
            if fragment.newest_visible(SequenceNumber::MAX) > after_sequence {
                let reader = table.reader()?;
                let start = reader.locate(key)?.map_or(counted_end, |block| block.offset.into());
                let last_block = reader.locate(end.unwrap_or(&info.largest))?;
                let end_offset = last_block.map_or(counted_end, |block| block.end());
                deleted_bytes += end_offset.saturating_sub(start.max(counted_end));
                counted_end = end_offset;
            }
            match end {
                Some(end) => key = end,
                None => return Ok(deleted_bytes),
            }
        }
    }
}

/// Returns the size of `block_bytes` of a table's data blocks with their share of its blob values.
pub fn share_of(info: &TableInfo, block_bytes: u64) -> u64 {
    let share = (block_bytes as f64 / info.tail_offset.max(1) as f64).min(1.0);
    (share * info.total_bytes() as f64) as u64
}
