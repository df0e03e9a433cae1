//! Finds the blob files that repair can keep, and the tables that it must rewrite because they
//! point into the others.

use crate::blobs::{ValueReader, blob_name, referenced_files, verify_file};
use crate::database::Database;
use crate::key_text::escape;
use crate::progress::Progress;
use crate::report;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use treering_lsm::base::key::Tag;
use treering_lsm::format::blob::BlobPointer;
use treering_lsm::format::table_info::TableInfo;
use treering_lsm::{Error, Result};

/// The maximum number of lost values that a plan lists. `lost-values.txt` lists all of them.
const LISTED_VALUES_MAX: usize = 1000;

/// A version of a key whose value cannot be read from its blob file.
#[derive(Clone, Debug)]
pub(super) struct LostValue {
    pub(super) keyspace: u32,
    pub(super) key: Vec<u8>,
    pub(super) sequence: u64,
    pub(super) reason: String,
}

impl LostValue {
    pub(super) fn new(keyspace: u32, key: &[u8], tag: Tag, error: &Error) -> LostValue {
        let reason = report::error_line(error);
        LostValue { keyspace, key: key.to_vec(), sequence: tag.sequence(), reason }
    }
}

impl fmt::Display for LostValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LostValue { keyspace, key, sequence, reason } = self;
        write!(f, "key \"{}\" in keyspace {keyspace} at seq {sequence}: {reason}", escape(key))
    }
}

/// The lost values of the tables that a repair keeps.
#[derive(Clone, Debug, Default)]
pub(super) struct LostValues {
    pub(super) count: u64,
    /// The first of them.
    pub(super) listed: Vec<LostValue>,
}

/// The state of the blob files in a database directory.
#[derive(Clone, Debug, Default)]
pub(super) struct BlobInventory {
    /// The size of each file that passed verification, by number.
    pub(super) intact_files: BTreeMap<u64, u64>,
    /// The highest format version among those files.
    pub(super) version_max: u32,
    pub(super) corrupt_files: BTreeMap<u64, Error>,
    /// The tables that point into a corrupt or missing file.
    pub(super) affected_tables: BTreeSet<u64>,
    /// The intact files that each table points into, by table number.
    pub(super) files_by_table: BTreeMap<u64, BTreeSet<u64>>,
    pub(super) lost_values: LostValues,
}

impl BlobInventory {
    /// Verifies the blob files `numbers`, and reads every value that `tables` point to. Each table
    /// comes with its keyspace and the number of its readable entries.
    pub(super) fn collect(
        database: &Database,
        numbers: &[u64],
        tables: &[(u32, &TableInfo, u64)],
    ) -> Result<BlobInventory> {
        let mut inventory = BlobInventory::default();
        let sizes = referenced_files(tables.iter().map(|(_, info, _)| *info));
        let file_bytes: u64 = sizes.values().map(|sizes| sizes[0]).sum();
        let value_bytes: u64 = tables.iter().map(|(_, info, _)| info.blob_bytes).sum();
        let progress = Progress::new("reading", file_bytes + value_bytes);
        for &number in numbers {
            progress.set_file(&blob_name(number));
            let sizes = sizes.get(&number).map_or(&[][..], Vec::as_slice);
            match verify_file(database, number, sizes) {
                Ok(check) => {
                    inventory.intact_files.insert(number, check.bytes);
                    inventory.version_max = inventory.version_max.max(check.version);
                }
                // A newer release can read this file, so removing it would lose data.
                Err(error @ Error::NewerFormat { .. }) => return Err(error),
                Err(error) => drop(inventory.corrupt_files.insert(number, error)),
            }
            progress.add(sizes.first().copied().unwrap_or(0));
        }
        let mut values = ValueReader::new(database);
        for table @ (_, info, _) in tables.iter().filter(|(_, info, _)| info.blob_count > 0) {
            progress.set_file(&format!("{:06}.sst", info.table_id));
            inventory.read_values(database, &mut values, *table)?;
            progress.add(info.blob_bytes);
        }
        Ok(inventory)
    }

    fn read_values(
        &mut self,
        database: &Database,
        values: &mut ValueReader<'_>,
        (keyspace, info, entry_count): (u32, &TableInfo, u64),
    ) -> Result<()> {
        let mut is_affected = false;
        let files = self.files_by_table.entry(info.table_id).or_default();
        database.reread_table(info, entry_count, |key, tag, encoded| {
            if !tag.is_blob_pointer() {
                return Ok(());
            }
            match values.read(key, encoded)?.map(|value| value.pointer) {
                Ok(BlobPointer { file, .. }) if self.intact_files.contains_key(&file) => {
                    files.insert(file);
                }
                Ok(_) => is_affected = true,
                Err(error) => {
                    is_affected = true;
                    self.lost_values.count += 1;
                    if self.lost_values.listed.len() < LISTED_VALUES_MAX {
                        let value = LostValue::new(keyspace, key, tag, &error);
                        self.lost_values.listed.push(value);
                    }
                }
            }
            Ok(())
        })?;
        if is_affected {
            self.affected_tables.insert(info.table_id);
        }
        Ok(())
    }
}
