//! The first phase of repair: reads every manifest, verifies every table and change file, and
//! records which of them are usable.

use super::arrange::Arrangement;
use crate::database::Database;
use crate::manifest::Manifest;
use crate::progress::Progress;
use crate::report;
use crate::state::State;
use crate::verify::read_changes;
use crate::wal::LogFiles;
use std::collections::BTreeSet;
use treering_lsm::base::key::FileNumber;
use treering_lsm::file::manifest::walk;
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::format::properties::Properties;
use treering_lsm::format::table_info::TableInfo;
use treering_lsm::{Error, Result};

/// A table that passed full verification.
#[derive(Clone, Debug)]
pub(super) struct SoundTable {
    pub(super) info: TableInfo,
    pub(super) keyspace: u32,
    pub(super) properties: Properties,
}

/// Returns true if only the manifest stores the sequence number of the table's entries. The file
/// stores 0, which is older than everything.
///
/// This applies to ingested tables and to those written for a batch larger than a memtable. A flush
/// preserves sequence numbers, so an L0 table without any must come from such a batch.
fn came_from_outside(properties: &Properties) -> bool {
    let info = &properties.info;
    info.ingested.is_some() || info.sequence_max == 0 && properties.level == 0
}

/// The usable and corrupt files found in a database directory.
#[derive(Debug)]
pub(super) struct Evidence {
    /// The base manifest: the best one available, which may be only partly readable.
    pub(super) base: Option<Manifest>,
    /// Whether `base` is intact and up to date, so that repair only has to remove corrupt files.
    pub(super) base_is_whole: bool,
    pub(super) tables: Vec<SoundTable>,
    pub(super) damaged: Vec<(FileNumber, Error)>,
    /// The name and error of each live change file that cannot be read.
    damaged_changes: Vec<(String, Error)>,
    pub(super) log_files: LogFiles,
    /// The largest file number of any table or manifest.
    pub(super) highest: u64,
    /// Names of the files that repair replaces: manifests, `CURRENT` and temporary files.
    replaced: Vec<String>,
    pub(super) notes: Vec<String>,
}

impl Evidence {
    /// Reads and classifies the files in the directory.
    pub(super) fn gather(database: &Database) -> Result<Evidence> {
        let mut evidence = Evidence {
            base: None,
            base_is_whole: false,
            tables: Vec::new(),
            damaged: Vec::new(),
            damaged_changes: Vec::new(),
            log_files: LogFiles::read(database)?,
            highest: 0,
            replaced: Vec::new(),
            notes: Vec::new(),
        };
        let named = match walk::named(&database.disk, &database.path) {
            Ok(None) => {
                evidence.notes.push("CURRENT is missing".to_owned());
                None
            }
            Ok(named) => named,
            Err(error @ Error::Corruption { .. }) => {
                evidence.notes.push(report::damage_line(&error));
                None
            }
            Err(error) => return Err(error),
        };
        let (mut numbers, mut changes) = (Vec::new(), Vec::new());
        for entry in database.entries()? {
            match entry.kind {
                Some(FileKind::Manifest(number)) => {
                    evidence.highest = evidence.highest.max(number.0);
                    evidence.replaced.push(entry.name);
                    evidence.look_at_manifest(database, number, named)?;
                }
                Some(FileKind::Table(number)) => {
                    evidence.highest = evidence.highest.max(number.0);
                    numbers.push(number);
                }
                Some(FileKind::Changes(first)) => changes.push((first, entry.name)),
                Some(FileKind::Current | FileKind::Temporary) => evidence.replaced.push(entry.name),
                _ => {}
            }
        }
        evidence.read_tables(database, &numbers)?;
        evidence.base_is_whole = evidence.is_whole();
        evidence.read_changes(database, changes)?;
        Ok(evidence)
    }

    /// Finds the live change files that are corrupt. Once they are removed, the change feed reports
    /// the gap. Without a complete manifest no change file is live, and the next open deletes them
    /// all.
    fn read_changes(&mut self, database: &Database, files: Vec<(u64, String)>) -> Result<()> {
        let base = self.base.as_ref().filter(|_| self.base_is_whole);
        let counted = base.map_or(0, |base| base.state.changes);
        for (first, name) in files.into_iter().filter(|(first, _)| *first <= counted) {
            match read_changes(database, first) {
                Err(error @ Error::NewerFormat { .. }) => return Err(error),
                Err(error) => self.damaged_changes.push((name, error)),
                Ok(_) => {}
            }
        }
        Ok(())
    }

    /// Makes manifest `number` the base if it is the best so far. The current manifest is
    /// preferred, then the one with the highest number.
    fn look_at_manifest(
        &mut self,
        database: &Database,
        number: FileNumber,
        named: Option<(FileNumber, u64)>,
    ) -> Result<()> {
        let vouched = named.filter(|(of, _)| *of == number).map(|(_, durable)| durable);
        let manifest = match Manifest::read(database, number, vouched) {
            Ok(manifest) => manifest,
            Err(error @ Error::Corruption { .. }) => {
                self.notes.push(report::damage_line(&error));
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if let Some(damage) = &manifest.walked.damage {
            self.notes.push(report::damage_line(damage));
        }
        let rank = |manifest: &Manifest| {
            (!manifest.state.keyspaces.is_empty(), manifest.vouched.is_some(), manifest.number)
        };
        if rank(&manifest).0 && self.base.as_ref().is_none_or(|base| rank(base) < rank(&manifest)) {
            self.base = Some(manifest);
        }
        Ok(())
    }

    fn read_tables(&mut self, database: &Database, numbers: &[FileNumber]) -> Result<()> {
        let mut total = 0;
        for &number in numbers {
            let path = name::table(&database.path, number);
            total += path.metadata().map_or(0, |data| data.len());
        }
        let progress = Progress::new("reading", total);
        let path_of = |number| name::table(&database.path, number);
        for &number in numbers {
            progress.at(&format!("{:06}.sst", number.0));
            let base = self.base.as_ref().map(|base| &base.state);
            // Only the manifest has the metadata of an ingested table.
            let known = base.and_then(|state| state.ingested(number));
            let is_removed = base.is_some_and(|state| state.removed.contains(&number.0));
            let opened = match known {
                Some((_, info)) => database.open_table_as(info),
                None => database.open_table(number),
            };
            let read = opened.and_then(|reader| {
                reader.verify()?;
                let mut properties = reader.properties().clone();
                match known {
                    Some((keyspace, _)) => properties.keyspace = keyspace,
                    None if came_from_outside(&properties) && !is_removed => {
                        let detail = "the table was ingested or written by a batch larger than a memtable, and no manifest records its keyspace and sequence number; the file is intact, so ingest it again";
                        return Err(Error::corruption(&path_of(number), 0, detail));
                    }
                    None => {}
                }
                Ok(properties)
            });
            match read {
                Ok(properties) => {
                    progress.add(properties.info.file_bytes);
                    let (info, keyspace) = (properties.info.clone(), properties.keyspace);
                    self.tables.push(SoundTable { info, keyspace, properties });
                }
                // A newer release can read this table, so removing it would lose data.
                Err(error @ Error::NewerFormat { .. }) => return Err(error),
                Err(error) => self.damaged.push((number, error)),
            }
        }
        Ok(())
    }

    fn is_whole(&self) -> bool {
        let Some(base) = &self.base else { return false };
        let state = &base.state;
        let is_there = |number: u64| {
            self.tables.iter().any(|table| table.info.table_id == number)
                || self.damaged.iter().any(|(damaged, _)| damaged.0 == number)
        };
        let newest = state.named.last().copied().unwrap_or(0).max(base.number.0);
        base.walked.damage.is_none()
            && state.tables().all(|(_, _, info)| is_there(info.table_id))
            // A truncated manifest lacks the newest tables or the newest WAL epoch.
            && self.tables.iter().all(|table| table.info.table_id <= newest || is_unfinished(state, table))
            && self.log_files.epoch().is_none_or(|epoch| epoch <= state.log.epoch)
    }

    /// Returns true if the base manifest removed the table or dropped its keyspace.
    pub(super) fn is_removed(&self, table: &SoundTable) -> bool {
        self.base.as_ref().is_some_and(|base| {
            let keyspace = base.state.keyspaces.get(table.keyspace as usize);
            base.state.removed.contains(&table.info.table_id)
                || keyspace.is_some_and(|keyspace| keyspace.is_dropped)
        })
    }

    /// Returns the largest sequence number in the tables or the base manifest.
    pub(super) fn last_sequence(&self) -> u64 {
        let tables = self.tables.iter().map(|table| table.info.sequence_max);
        let known = self.base.as_ref().map(|base| base.state.last_sequence);
        tables.chain(known).max().unwrap_or(0)
    }

    /// Returns a file number above all known ones.
    pub(super) fn next_file(&self) -> u64 {
        let known = self.base.as_ref().map_or(0, |base| base.state.next_file);
        known.max(self.highest + 1)
    }

    /// Returns the files to move to `lost-<n>`, each with the reason.
    pub(super) fn lost(&self, arrangement: &Arrangement) -> Vec<(String, String)> {
        let replaced = self.replaced.iter().map(|name| (name.clone(), "replaced".to_owned()));
        let damaged = self
            .damaged
            .iter()
            .map(|(number, error)| (format!("{:06}.sst", number.0), report::damage_line(error)));
        let changes = self.damaged_changes.iter();
        let changes = changes.map(|(name, error)| (name.clone(), report::damage_line(error)));
        let used: BTreeSet<u64> =
            arrangement.placed.iter().map(|(_, _, info)| info.table_id).collect();
        let unused = self.tables.iter().filter(|table| !used.contains(&table.info.table_id));
        let unused = unused.map(|table| {
            let merged = arrangement.merges.iter().any(|merge| merge.inputs.contains(&table.info));
            let why = if merged { "merged into new tables" } else { "the manifest has removed it" };
            (format!("{:06}.sst", table.info.table_id), why.to_owned())
        });
        replaced.chain(damaged).chain(changes).chain(unused).collect()
    }
}

/// Returns true if `table` appears to be the output of a compaction that was killed before its
/// manifest edit. The manifest still lists the inputs, so the table is not needed.
fn is_unfinished(state: &State, table: &SoundTable) -> bool {
    let named = state.tables().filter(|(keyspace, ..)| keyspace.record.id.0 == table.keyspace);
    let named: Vec<&TableInfo> = named.map(|(_, _, info)| info).collect();
    let key = &table.info.smallest;
    table.properties.level > 0
        && named.iter().any(|info| (&info.smallest..=&info.largest).contains(&key))
        && named.iter().any(|info| info.sequence_max >= table.info.sequence_max)
}
