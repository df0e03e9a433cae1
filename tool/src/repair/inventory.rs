//! The first phase of repair: reads every manifest, verifies every table, blob file and change
//! file (flushed commits retained for the change feed), and records which of them are usable.

use super::blob_inventory::BlobInventory;
use super::placement::Placement;
use super::rewrite::self_contained_name;
use crate::blobs::{blob_name, referenced_files};
use crate::database::{Database, file_name};
use crate::manifest::Manifest;
use crate::progress::Progress;
use crate::report;
use crate::state::ManifestState;
use crate::verify::read_changes;
use crate::wal::WalFiles;
use std::collections::{BTreeMap, BTreeSet};
use treering_lsm::base::key::FileNumber;
use treering_lsm::file::manifest::walk;
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::file::table_salvage::Salvage;
use treering_lsm::file::wal;
use treering_lsm::format::properties::Properties;
use treering_lsm::format::table_info::TableInfo;
use treering_lsm::{Error, FormatVersion, Result};

/// A table that passed full verification.
#[derive(Clone, Debug)]
pub(super) struct IntactTable {
    pub(super) info: TableInfo,
    pub(super) keyspace: u32,
    pub(super) properties: Properties,
}

/// A corrupt table, and what can be read of it.
#[derive(Clone, Debug)]
pub(super) struct SalvagedTable {
    pub(super) info: TableInfo,
    pub(super) keyspace: u32,
    pub(super) contents: Salvage,
}

/// Returns true if only the manifest stores the sequence number of the table's entries. The file
/// stores 0, which is older than everything.
///
/// This applies to ingested tables and to those written for a batch larger than a memtable. A flush
/// preserves sequence numbers, so an L0 table without any must come from such a batch.
fn has_global_sequence(properties: &Properties) -> bool {
    let info = &properties.info;
    info.ingested.is_some() || info.sequence_max == 0 && properties.level == 0
}

/// Returns true if the table needs a global sequence number, and was opened without one.
fn lacks_sequence(properties: &Properties) -> bool {
    has_global_sequence(properties) && properties.info.sequence_max == 0
}

/// Returns the info with which to read a table of a bulk load that no manifest describes. Its
/// `applied` field holds a sequence number that orders its entries correctly.
fn loaded_info(properties: &Properties) -> Option<TableInfo> {
    let TableInfo { table_id, applied, ingested, .. } = properties.info;
    let is_loaded = has_global_sequence(properties) && ingested.is_none() && applied > 0;
    is_loaded.then(|| properties.info.clone().ingested_as(table_id, applied))
}

/// The usable and corrupt files found in a database directory.
#[derive(Debug, Default)]
pub(super) struct Inventory {
    /// The base manifest: the best one available, which may be only partly readable.
    pub(super) base: Option<Manifest>,
    /// Whether `base` is intact and up to date, so that repair only has to remove corrupt files.
    pub(super) base_is_complete: bool,
    /// For each manifest with an intact header: whether it is current, its number and its version.
    manifest_versions: Vec<(bool, FileNumber, u32)>,
    pub(super) tables: Vec<IntactTable>,
    pub(super) corrupt_tables: Vec<(FileNumber, Error)>,
    /// The tables among `corrupt_tables` that the complete manifest lists, by number.
    pub(super) salvaged_tables: BTreeMap<u64, SalvagedTable>,
    /// The tables among `corrupt_tables` that are intact, but that no manifest describes and that
    /// need their blob files to be ingested again.
    pub(super) unlisted_tables: Vec<TableInfo>,
    pub(super) blobs: BlobInventory,
    /// The name and error of each live change file that cannot be read.
    corrupt_change_files: Vec<(String, Error)>,
    pub(super) wal_files: WalFiles,
    /// The largest file number of any table, blob file or manifest.
    pub(super) file_number_max: u64,
    /// Names of the files that repair replaces: manifests, `CURRENT` and temporary files.
    replaced_files: Vec<String>,
    pub(super) notes: Vec<String>,
}

impl Inventory {
    /// Reads and classifies the files in the directory.
    pub(super) fn collect(database: &Database) -> Result<Inventory> {
        let mut inventory =
            Inventory { wal_files: WalFiles::read(database)?, ..Inventory::default() };
        let current = match walk::read_current(&database.disk, &database.path) {
            Ok(None) => {
                inventory.notes.push("CURRENT is missing".to_owned());
                None
            }
            Ok(current) => current,
            Err(error @ Error::Corruption { .. }) => {
                inventory.notes.push(report::error_line(&error));
                None
            }
            Err(error) => return Err(error),
        };
        let (mut table_numbers, mut change_files) = (Vec::new(), Vec::new());
        let (mut blob_numbers, mut manifest_numbers) = (Vec::new(), BTreeSet::new());
        for entry in database.entries()? {
            match entry.kind {
                Some(FileKind::Manifest(number) | FileKind::Mirror(number)) => {
                    inventory.file_number_max = inventory.file_number_max.max(number.0);
                    inventory.replaced_files.push(entry.name);
                    manifest_numbers.insert(number);
                }
                Some(FileKind::Table(number)) => {
                    inventory.file_number_max = inventory.file_number_max.max(number.0);
                    table_numbers.push(number);
                }
                Some(FileKind::Blob(number)) => {
                    inventory.file_number_max = inventory.file_number_max.max(number.0);
                    blob_numbers.push(number.0);
                }
                Some(FileKind::Changes(first_sequence)) => {
                    change_files.push((first_sequence, entry.name))
                }
                Some(FileKind::Current | FileKind::Temporary) => {
                    inventory.replaced_files.push(entry.name)
                }
                _ => {}
            }
        }
        for number in manifest_numbers {
            inventory.consider_manifest(database, number, current)?;
        }
        inventory.read_tables(database, &table_numbers)?;
        inventory.base_is_complete = inventory.is_base_complete(database);
        let is_loaded = |table: &&IntactTable| {
            let number = FileNumber(table.info.table_id);
            let listed = inventory.base.as_ref().and_then(|it| it.state.ingested_table(number));
            table.info.ingested.is_some() && listed.is_none()
        };
        if inventory.live_tables().iter().any(is_loaded) {
            let note = "tables of bulk loads are kept; their entries are not in the WAL, so older \
                values of their keys may reappear from there";
            inventory.notes.push(note.to_owned());
        }
        inventory.salvage_tables(database)?;
        let intact = inventory
            .live_tables()
            .into_iter()
            .map(|it| (it.keyspace, &it.info, it.info.entry_count));
        let salvaged = inventory
            .salvaged_tables
            .values()
            .map(|it| (it.keyspace, &it.info, it.contents.entry_count));
        let sources: Vec<_> = intact.chain(salvaged).collect();
        inventory.blobs = BlobInventory::collect(database, &blob_numbers, &sources)?;
        // The number of a missing blob file must not be reused either.
        let salvaged = inventory.salvaged_tables.values().map(|table| &table.info);
        let referenced =
            referenced_files(inventory.tables.iter().map(|it| &it.info).chain(salvaged));
        let referenced_max = referenced.last_key_value().map_or(0, |(number, _)| *number);
        inventory.file_number_max = inventory.file_number_max.max(referenced_max);
        inventory.read_changes(database, change_files)?;
        Ok(inventory)
    }

    /// Returns the format version of the current manifest, or else of the newest one. Returns
    /// `None` if no manifest has an intact header.
    pub(super) fn format_version(&self) -> Option<FormatVersion> {
        let &(_, _, number) = self.manifest_versions.iter().max()?;
        FormatVersion::from_number(number).or(Some(FormatVersion::V3))
    }

    /// Reads what is left of the corrupt tables. Only a manifest can tell where they belong.
    fn salvage_tables(&mut self, database: &Database) -> Result<()> {
        let Some(base) = self.base.as_ref().filter(|_| self.base_is_complete) else {
            return Ok(());
        };
        for (keyspace, _, info) in base.state.tables() {
            if self.corrupt_tables.iter().any(|(number, _)| number.0 == info.table_id) {
                let contents = database.salvage_table(info, |_, _, _| Ok(()))?;
                let (info, keyspace) = (info.clone(), keyspace.record.id.0);
                self.salvaged_tables
                    .insert(info.table_id, SalvagedTable { info, keyspace, contents });
            }
        }
        Ok(())
    }

    /// Returns the intact tables whose entries belong in the repaired database.
    fn live_tables(&self) -> Vec<&IntactTable> {
        let base = self.base.as_ref().filter(|_| self.base_is_complete);
        let listed: Option<BTreeSet<u64>> =
            base.map(|base| base.state.tables().map(|(_, _, info)| info.table_id).collect());
        let is_live = |table: &&IntactTable| match &listed {
            Some(listed) => listed.contains(&table.info.table_id),
            None => !self.is_removed(table),
        };
        self.tables.iter().filter(is_live).collect()
    }

    /// Finds the live change files that are corrupt. Once they are removed, the change feed reports
    /// the gap. Without a complete manifest no change file is live, and the next open deletes them
    /// all.
    fn read_changes(&mut self, database: &Database, files: Vec<(u64, String)>) -> Result<()> {
        let base = self.base.as_ref().filter(|_| self.base_is_complete);
        let live_sequence_max = base.map_or(0, |base| base.state.change_log_sequence);
        for (first_sequence, name) in
            files.into_iter().filter(|(first_sequence, _)| *first_sequence <= live_sequence_max)
        {
            match read_changes(database, first_sequence) {
                Err(error @ Error::NewerFormat { .. }) => return Err(error),
                Err(error) => self.corrupt_change_files.push((name, error)),
                Ok(_) => {}
            }
        }
        Ok(())
    }

    /// Makes manifest `number` the base if it is the best so far. The current manifest is
    /// preferred, then the one with the highest number.
    fn consider_manifest(
        &mut self,
        database: &Database,
        number: FileNumber,
        current: Option<(FileNumber, u64)>,
    ) -> Result<()> {
        let manifest = match Manifest::read_with_mirror(database, number, current) {
            Ok(manifest) => manifest,
            Err(error @ Error::Corruption { .. }) => {
                self.notes.push(report::error_line(&error));
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        let is_current = manifest.durable_bytes.is_some();
        let is_intact = |it: &Manifest| it.contents.corruption.is_none();
        if is_current
            && is_intact(&manifest)
            && !Manifest::read(database, number, current).is_ok_and(|it| is_intact(&it))
        {
            self.notes
                .push("the manifest is corrupt or missing; its mirror completes it".to_owned());
        }
        self.manifest_versions.push((is_current, number, manifest.contents.format_version));
        if let Some(corruption) = &manifest.contents.corruption {
            self.notes.push(report::error_line(corruption));
        }
        let rank = |manifest: &Manifest| {
            (
                !manifest.state.keyspaces.is_empty(),
                manifest.durable_bytes.is_some(),
                manifest.number,
            )
        };
        // A manifest without keyspaces (`.0` is false) is unusable.
        if rank(&manifest).0 && self.base.as_ref().is_none_or(|base| rank(base) < rank(&manifest)) {
            self.base = Some(manifest);
        }
        Ok(())
    }

    fn read_tables(&mut self, database: &Database, numbers: &[FileNumber]) -> Result<()> {
        let mut total_bytes = 0;
        for &number in numbers {
            let path = name::table(&database.path, number);
            total_bytes += path.metadata().map_or(0, |metadata| metadata.len());
        }
        let progress = Progress::new("reading", total_bytes);
        let path_of = |number| name::table(&database.path, number);
        for &number in numbers {
            progress.set_file(&format!("{:06}.sst", number.0));
            let base = self.base.as_ref().map(|base| &base.state);
            // Only the manifest has the metadata of an ingested table.
            let ingested_entry = base.and_then(|state| state.ingested_table(number));
            let is_removed = base.is_some_and(|state| state.removed_tables.contains(&number.0));
            let open_result = match ingested_entry {
                Some((_, info)) => database.open_table_with_info(info),
                None => database.open_table(number).and_then(|reader| {
                    let info = loaded_info(reader.properties());
                    info.map_or(Ok(reader), |info| database.open_table_with_info(&info))
                }),
            };
            let verify_result = open_result.and_then(|reader| {
                reader.verify()?;
                let mut properties = reader.properties().clone();
                match ingested_entry {
                    Some((keyspace, _)) => properties.keyspace = keyspace,
                    None if lacks_sequence(&properties) && !is_removed => {
                        let mut source = "it".to_owned();
                        if properties.info.blob_count > 0 {
                            source = format!("its copy {}", self_contained_name(&properties.info));
                            self.unlisted_tables.push(properties.info);
                        }
                        let detail = format!(
                            "the table was ingested or written by a batch larger than a memtable, \
                             and no manifest records its keyspace and sequence number; the file is \
                             intact, so ingest {source} again"
                        );
                        return Err(Error::corruption(&path_of(number), 0, detail));
                    }
                    None => {}
                }
                Ok(properties)
            });
            match verify_result {
                Ok(properties) => {
                    progress.add(properties.info.file_bytes);
                    let (info, keyspace) = (properties.info.clone(), properties.keyspace);
                    self.tables.push(IntactTable { info, keyspace, properties });
                }
                // A newer release can read this table, so removing it would lose data.
                Err(error @ Error::NewerFormat { .. }) => return Err(error),
                Err(error) => self.corrupt_tables.push((number, error)),
            }
        }
        Ok(())
    }

    fn is_base_complete(&self, database: &Database) -> bool {
        let Some(base) = &self.base else { return false };
        let state = &base.state;
        let exists = |number: u64| {
            self.tables.iter().any(|table| table.info.table_id == number)
                || self.corrupt_tables.iter().any(|(corrupt, _)| corrupt.0 == number)
        };
        let newest_file_number = state.added_tables.last().copied().unwrap_or(0).max(base.number.0);
        base.contents.corruption.is_none()
            && state.tables().all(|(_, _, info)| exists(info.table_id))
            // A truncated manifest lacks the newest tables or the newest WAL epoch.
            && (self.tables.iter().all(|table| {
                table.info.table_id <= newest_file_number || is_uncommitted_output(state, table)
            }) || self.is_confirmed(database, base))
            && self.wal_files.epoch().is_none_or(|epoch| epoch <= state.wal_start.epoch)
    }

    /// Returns true if `base` has not been truncated, so that newer tables come from a flush that
    /// was interrupted. There are 3 witnesses, of which one may be corrupt or missing.
    fn is_confirmed(&self, database: &Database, base: &Manifest) -> bool {
        let (disk, directory) = (&database.disk, &database.path);
        let ManifestState { wal_start, durable_lsn, .. } = base.state;
        let [path, mirror_path] = name::manifest_files(directory, base.number);
        let mirror = walk::walk_file(disk, &mirror_path, base.number, 0);
        let witnesses = [
            mirror.is_ok_and(|it| it.corruption.is_none() && it.end == base.contents.end),
            base.durable_bytes.is_some() && !database.unreadable_files.contains(&file_name(&path)),
            wal::recover(disk, directory, wal_start, durable_lsn, &mut |_, _, _| Ok(())).is_ok(),
        ];
        witnesses.into_iter().filter(|confirms| *confirms).count() >= 2
            && (witnesses[2] || !self.wal_files.has_recycled(wal_start))
    }

    /// Returns true if the base manifest removed the table or dropped its keyspace.
    pub(super) fn is_removed(&self, table: &IntactTable) -> bool {
        self.base.as_ref().is_some_and(|base| {
            base.state.removed_tables.contains(&table.info.table_id)
                || base.state.is_dropped(table.keyspace)
        })
    }

    /// Returns the largest sequence number in the tables or the base manifest.
    pub(super) fn last_sequence(&self) -> u64 {
        let tables = self.tables.iter().map(|table| table.info.sequence_max);
        let base_sequence = self.base.as_ref().map(|base| base.state.last_sequence);
        tables.chain(base_sequence).max().unwrap_or(0)
    }

    /// Returns a file number above all known ones.
    pub(super) fn next_file(&self) -> u64 {
        let base_next_file = self.base.as_ref().map_or(0, |base| base.state.next_file);
        base_next_file.max(self.file_number_max + 1)
    }

    /// Returns the files to move to `lost-<n>`, each with the reason.
    pub(super) fn lost_files(&self, placement: &Placement) -> Vec<(String, String)> {
        let replaced = self.replaced_files.iter().map(|name| (name.clone(), "replaced".to_owned()));
        let corrupt = self
            .corrupt_tables
            .iter()
            .map(|(number, error)| (format!("{:06}.sst", number.0), report::error_line(error)));
        let changes = self.corrupt_change_files.iter();
        let changes = changes.map(|(name, error)| (name.clone(), report::error_line(error)));
        let placed_ids: BTreeSet<u64> =
            placement.placed.iter().map(|(_, _, info)| info.table_id).collect();
        let unused = self.tables.iter().filter(|table| !placed_ids.contains(&table.info.table_id));
        let unused = unused.map(|table| {
            let is_merged = placement.merges.iter().any(|merge| merge.inputs.contains(&table.info));
            let is_rewritten = placement.rewrites.iter().any(|(_, _, info)| *info == table.info);
            let reason = match (is_merged, is_rewritten) {
                (true, _) => "merged into new tables",
                (_, true) => "rewritten, because of its pointers into blob files",
                _ => "the manifest does not list it",
            };
            (format!("{:06}.sst", table.info.table_id), reason.to_owned())
        });
        let blob_files = self.lost_blob_files(placement);
        replaced.chain(corrupt).chain(changes).chain(unused).chain(blob_files).collect()
    }

    /// Returns the blob files that are corrupt or that no kept table points into, with the reason.
    fn lost_blob_files(&self, placement: &Placement) -> Vec<(String, String)> {
        let files_of = |info: &TableInfo| self.blobs.files_by_table.get(&info.table_id);
        let used: BTreeSet<&u64> =
            placement.source_tables().filter_map(files_of).flatten().collect();
        let unused = self.blobs.intact_files.keys().filter(|number| !used.contains(number));
        let unused = unused.map(|number| (number, "no kept table refers to it".to_owned()));
        let corrupt = self.blobs.corrupt_files.iter();
        let corrupt = corrupt.map(|(number, error)| (number, report::error_line(error)));
        corrupt.chain(unused).map(|(number, reason)| (blob_name(*number), reason)).collect()
    }
}

/// Returns true if `table` appears to be the output of a compaction or a bulk load that was killed
/// before its manifest edit. The manifest still lists the inputs, so the table is not needed.
fn is_uncommitted_output(state: &ManifestState, table: &IntactTable) -> bool {
    if table.info.ingested.is_some() {
        return true;
    }
    let mut listed = state.tables().filter(|(keyspace, ..)| keyspace.record.id.0 == table.keyspace);
    if table.properties.level == 0 {
        // Blob garbage collection and repair rewrite an L0 table within its level. A flush writes
        // only sequence numbers that no listed table has.
        let new = &table.info;
        return listed.any(|(_, level, old)| {
            level == 0
                && (old.sequence_min..=old.sequence_max).contains(&new.sequence_max)
                && (&old.smallest..=&old.largest).contains(&&new.smallest)
        });
    }
    let listed: Vec<&TableInfo> = listed.map(|(_, _, info)| info).collect();
    let smallest_key = &table.info.smallest;
    listed.iter().any(|info| (&info.smallest..=&info.largest).contains(&smallest_key))
        && listed.iter().any(|info| info.sequence_max >= table.info.sequence_max)
}
