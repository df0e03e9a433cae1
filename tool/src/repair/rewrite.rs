//! Writes the new tables and blob files of a repair.
//!
//! A pointer into an intact blob file is kept. A readable value in a corrupt file is copied to a
//! new blob file. An unreadable value becomes a tombstone with the same sequence number, so that no
//! older version of its key reappears.

use super::blob_inventory::LostValue;
use super::placement::{MergingIterator, PlannedMerge};
use crate::blobs::{BlobValue, ValueReader, for_each_entry};
use crate::database::Database;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use treering_lsm::base::key::{FileNumber, KeyspaceId, Kind, Tag};
use treering_lsm::base::options::KeyspaceOptions;
use treering_lsm::file::blob::BlobWriter;
use treering_lsm::file::name;
use treering_lsm::file::table_writer::{TableSpec, TableWriter};
use treering_lsm::format::blob::BlobPointer;
use treering_lsm::format::table_info::{BlobReference, TableInfo};
use treering_lsm::io::{File, OpenMode, write_full};
use treering_lsm::limits::LEVEL_COUNT;
use treering_lsm::{Error, FormatVersion, Result};

/// The file in `lost-<n>` that lists the lost values.
pub(super) const LOST_VALUES_FILE: &str = "lost-values.txt";

/// Returns the name in `lost-<n>` of the copy of a table that holds its values itself.
pub(super) fn self_contained_name(info: &TableInfo) -> String {
    format!("{:06}-with-values.sst", info.table_id)
}

/// A table that is being written, and its use of blob files.
struct Output<'a> {
    keyspace: KeyspaceId,
    options: &'a KeyspaceOptions,
    table: TableWriter,
    blob_file: Option<BlobWriter>,
    references: BTreeMap<u64, BlobReference>,
}

impl Output<'_> {
    fn add_pointer(
        &mut self,
        key: &[u8],
        tag: Tag,
        (pointer, inline): (BlobPointer, &[u8]),
        file_bytes: u64,
    ) -> Result<()> {
        let empty = BlobReference { number: pointer.file, file_bytes, bytes: 0 };
        let reference = self.references.entry(pointer.file).or_insert(empty);
        reference.file_bytes = file_bytes;
        reference.bytes += pointer.record_bytes();
        let mut encoded = Vec::new();
        pointer.encode(inline, &mut encoded);
        self.table.add(key, tag, &encoded)
    }

    fn finish(mut self) -> Result<TableInfo> {
        self.blob_file.map(BlobWriter::finish).transpose()?;
        self.table.set_blob_references(self.references.into_values().collect());
        self.table.finish()
    }
}

/// Copies entries from old tables to new ones.
pub(super) struct Rewriter<'a> {
    database: &'a Database,
    values: ValueReader<'a>,
    /// The size of each blob file that stays, by number.
    intact_files: &'a BTreeMap<u64, u64>,
    lost_directory: &'a Path,
    /// The list of lost values and its length, once there is one.
    lost_values: Option<(Arc<dyn File>, u64)>,
    next_file: u64,
    version: FormatVersion,
}

impl<'a> Rewriter<'a> {
    /// Creates a rewriter that numbers its files from `next_file`, which must be above the number
    /// of every existing blob file.
    pub(super) fn new(
        database: &'a Database,
        intact_files: &'a BTreeMap<u64, u64>,
        lost_directory: &'a Path,
        next_file: u64,
        version: FormatVersion,
    ) -> Rewriter<'a> {
        let values = ValueReader::new(database);
        Rewriter {
            database,
            values,
            intact_files,
            lost_directory,
            lost_values: None,
            next_file,
            version,
        }
    }

    /// Rewrites a table for the same level, with all of its `entry_count` readable entries.
    pub(super) fn rewrite(
        &mut self,
        (keyspace, level, info): &(KeyspaceId, u8, TableInfo),
        entry_count: u64,
        options: &KeyspaceOptions,
    ) -> Result<TableInfo> {
        let mut output = self.create_table(*keyspace, *level, info.applied, options)?;
        output.table.set_snapshot_bytes(info.snapshot_bytes);
        let database = self.database;
        database.reread_table(info, entry_count, |key, tag, value| {
            self.add(&mut output, key, tag, value)
        })?;
        output.finish()
    }

    /// Merges the input tables into new tables for the last level. Tombstones are dropped, because
    /// no older data remains below them.
    pub(super) fn merge(
        &mut self,
        merge: &PlannedMerge,
        options: &KeyspaceOptions,
    ) -> Result<Vec<TableInfo>> {
        let mut inputs = MergingIterator::open(self.database, merge.inputs.iter())?;
        let (mut versions, mut tables) = (Vec::new(), Vec::new());
        let mut output: Option<Output<'_>> = None;
        while let Some(key) = inputs.next_key(&mut versions)? {
            // Keep the leading merge operands and the newest version that is not an operand.
            let operand_count =
                inputs.values.iter().take_while(|(tag, _)| tag.kind() == Kind::Merge).count();
            let (operands, older) = inputs.values.split_at(operand_count);
            let base = self.choose_base(&key, older)?.filter(|(tag, _)| tag.kind() != Kind::Delete);
            if operands.is_empty() && base.is_none() {
                continue;
            }
            let full = output.take_if(|output| output.table.file_bytes() >= options.table_bytes);
            tables.extend(full.map(Output::finish).transpose()?);
            let output = match &mut output {
                Some(output) => output,
                empty => {
                    let last_level = (LEVEL_COUNT - 1) as u8;
                    empty.insert(self.create_table(merge.keyspace, last_level, 0, options)?)
                }
            };
            for (tag, value) in operands.iter().chain(base) {
                self.add(output, &key, *tag, value)?;
            }
        }
        tables.extend(output.map(Output::finish).transpose()?);
        Ok(tables)
    }

    /// Returns the newest of `versions`. A leftover compaction input may hold the same version with
    /// a pointer into a deleted file, so a readable copy is preferred.
    fn choose_base<'v>(
        &mut self,
        key: &[u8],
        versions: &'v [(Tag, Vec<u8>)],
    ) -> Result<Option<&'v (Tag, Vec<u8>)>> {
        let Some(newest) = versions.first() else { return Ok(None) };
        let is_copy = |(tag, _): &&(Tag, Vec<u8>)| {
            (tag.sequence(), tag.kind()) == (newest.0.sequence(), newest.0.kind())
        };
        let copies: Vec<_> = versions.iter().filter(is_copy).collect();
        for copy in copies.iter().filter(|_| copies.len() > 1) {
            if !copy.0.is_blob_pointer() || self.values.read(key, &copy.1)?.is_ok() {
                return Ok(Some(copy));
            }
        }
        Ok(Some(newest))
    }

    /// Copies a table to `lost-<n>` with its values in place of its pointers, so that the copy can
    /// be ingested.
    pub(super) fn copy_with_values(&mut self, info: &TableInfo) -> Result<()> {
        let input = self.database.open_table_with_info(info)?;
        let keyspace = KeyspaceId(input.properties().keyspace);
        let spec = TableSpec::new(info.table_id, keyspace, 0, &KeyspaceOptions::default());
        let path = self.lost_directory.join(self_contained_name(info));
        let mut table = TableWriter::create(&self.database.disk, &path, spec)?;
        for_each_entry(&input, |key, tag, stored| {
            if !tag.is_blob_pointer() {
                return table.add(key, tag, stored);
            }
            match self.read(keyspace, key, tag, stored)? {
                Some(blob) => table.add(key, Tag::new(tag.sequence(), Kind::Put), &blob.value),
                None => table.add(key, Tag::new(tag.sequence(), Kind::Delete), &[]),
            }
        })?;
        table.finish().map(drop)
    }

    /// Syncs the list of lost values, and returns the next unused file number.
    pub(super) fn finish(self) -> Result<u64> {
        if let Some((list, _)) = &self.lost_values {
            list.sync_data().map_err(|error| Error::io("sync", list.path(), error))?;
        }
        Ok(self.next_file)
    }

    fn new_file_number(&mut self) -> u64 {
        self.next_file += 1;
        self.next_file - 1
    }

    fn create_table<'o>(
        &mut self,
        keyspace: KeyspaceId,
        level: u8,
        applied: u64,
        options: &'o KeyspaceOptions,
    ) -> Result<Output<'o>> {
        let number = self.new_file_number();
        let path = name::table(&self.database.path, FileNumber(number));
        let spec = TableSpec { applied, ..TableSpec::new(number, keyspace, level, options) };
        let table = TableWriter::create(&self.database.disk, &path, spec)?;
        Ok(Output { keyspace, options, table, blob_file: None, references: BTreeMap::new() })
    }

    fn add(&mut self, output: &mut Output<'_>, key: &[u8], tag: Tag, stored: &[u8]) -> Result<()> {
        if !tag.is_blob_pointer() {
            return output.table.add(key, tag, stored);
        }
        let Some(blob) = self.read(output.keyspace, key, tag, stored)? else {
            return output.table.add(key, Tag::new(tag.sequence(), Kind::Delete), &[]);
        };
        if let Some(&file_bytes) = self.intact_files.get(&blob.pointer.file) {
            return output.add_pointer(key, tag, (blob.pointer, blob.inline), file_bytes);
        }
        let options = output.options;
        let full = output.blob_file.take_if(|file| file.file_bytes() >= options.table_bytes);
        full.map(BlobWriter::finish).transpose()?;
        let file = match &mut output.blob_file {
            Some(file) => file,
            // The file is numbered after its table, as `TableInfo::new_blob_files` requires.
            empty => {
                let (number, compression) =
                    (self.new_file_number(), options.compression[LEVEL_COUNT - 1]);
                empty.insert(self.database.create_blob_file(number, (self.version, compression))?)
            }
        };
        let (pointer, file_bytes) = (file.add(&blob.value)?, file.file_bytes());
        output.add_pointer(key, tag, (pointer, blob.inline), file_bytes)
    }

    /// Reads the value behind a pointer. If it is lost, lists its key and returns `None`.
    fn read<'e>(
        &mut self,
        keyspace: KeyspaceId,
        key: &[u8],
        tag: Tag,
        encoded: &'e [u8],
    ) -> Result<Option<BlobValue<'e>>> {
        let lost_value = match self.values.read(key, encoded)? {
            Ok(value) => return Ok(Some(value)),
            Err(error) => LostValue::new(keyspace.0, key, tag, &error),
        };
        let path = self.lost_directory.join(LOST_VALUES_FILE);
        let to_error = |error| Error::io("write", &path, error);
        let (list, length) = match &mut self.lost_values {
            Some(list) => list,
            empty => empty
                .insert((self.database.disk.open(&path, OpenMode::CREATE).map_err(to_error)?, 0)),
        };
        let line = format!("{lost_value}\n");
        write_full(&**list, *length, line.as_bytes(), /* durable */ false).map_err(to_error)?;
        *length += line.len() as u64;
        Ok(None)
    }
}
