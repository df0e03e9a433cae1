//! The `manifest` command: prints each version edit on one line, followed by the resulting state.
//! Other commands read manifests through this module's [`Manifest`] type.

use crate::blobs::blob_name;
use crate::database::{Database, wrong_name};
use crate::error::{CommandResult, Verdict};
use crate::key_text::escape;
use crate::report::{self, format_count};
use crate::state::ManifestState;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use treering_lsm::Error;
use treering_lsm::base::key::FileNumber;
use treering_lsm::base::key::KeyspaceId;
use treering_lsm::base::range_tombstones::RangeTombstone;
use treering_lsm::file::manifest::walk::{self, WalkResult};
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::format::edit::VersionEdit;
use treering_lsm::io::Disk;

/// The readable records of a manifest file, and the state that they produce.
#[derive(Debug)]
pub(crate) struct Manifest {
    pub(crate) number: FileNumber,
    pub(crate) contents: WalkResult,
    /// The result of applying the edits, up to the first one that is inconsistent with earlier
    /// ones.
    pub(crate) state: ManifestState,
    /// The durable length recorded in `CURRENT`, or `None` if this is not the current manifest.
    pub(crate) durable_bytes: Option<u64>,
}

impl Manifest {
    /// Reads as much of manifest `number` as possible. Corruption after the header is reported in
    /// `contents`, not as an error. `current` is what `CURRENT` records, if that is known.
    ///
    /// # Errors
    /// The same as [`walk::walk`].
    pub(crate) fn read(
        database: &Database,
        number: FileNumber,
        current: Option<(FileNumber, u64)>,
    ) -> Result<Manifest, Error> {
        Manifest::read_by(walk::walk, database, number, current)
    }

    /// Like [`Manifest::read`], but takes corrupt records from the manifest's mirror.
    pub(crate) fn read_with_mirror(
        database: &Database,
        number: FileNumber,
        current: Option<(FileNumber, u64)>,
    ) -> Result<Manifest, Error> {
        Manifest::read_by(walk::walk_with_mirror, database, number, current)
    }

    fn read_by(
        walk: impl Fn(&Arc<dyn Disk>, &Path, FileNumber, u64) -> Result<WalkResult, Error>,
        database: &Database,
        number: FileNumber,
        current: Option<(FileNumber, u64)>,
    ) -> Result<Manifest, Error> {
        let durable_bytes = current.filter(|it| it.0 == number).map(|(_, bytes)| bytes);
        let mut contents =
            walk(&database.disk, &database.path, number, durable_bytes.unwrap_or(0))?;
        let mut state = ManifestState::default();
        for record in &contents.records {
            let Some(edit) = &record.edit else { continue };
            if let Err(detail) = state.apply(edit) {
                let path = name::manifest(&database.path, number);
                contents.corruption = Some(Error::corruption(&path, record.offset, detail));
                break;
            }
        }
        if contents.corruption.is_none() && state.keyspaces.is_empty() {
            let path = name::manifest(&database.path, number);
            contents.corruption =
                Some(Error::corruption(&path, 0, "the manifest has no default keyspace"));
        }
        Ok(Manifest { number, contents, state, durable_bytes })
    }

    /// Reads the current manifest, which is the one that `CURRENT` points to.
    ///
    /// # Errors
    /// [`Error::NotADatabase`] if `CURRENT` is missing, and the errors of [`Manifest::read`].
    pub(crate) fn read_current(database: &Database) -> Result<Manifest, Error> {
        let read_current = || {
            walk::read_current(&database.disk, &database.path)?.ok_or_else(|| {
                let detail = "CURRENT is missing; run `treering-tool repair` to rebuild it";
                Error::NotADatabase { path: database.path.clone(), detail: detail.to_owned() }
            })
        };
        loop {
            let (number, durable_length) = read_current()?;
            let manifest = Manifest::read(database, number, Some((number, durable_length)));
            // A writer may have replaced the manifest and deleted this one.
            if manifest.is_ok() || read_current()?.0 == number {
                return manifest;
            }
        }
    }

    /// Reads the current manifest and requires it to be intact.
    ///
    /// # Errors
    /// Any corruption in the manifest, and the errors of [`Manifest::read_current`].
    pub(crate) fn read_intact(database: &Database) -> Result<Manifest, Error> {
        let manifest = Manifest::read_current(database)?;
        manifest.contents.corruption.clone().map_or(Ok(manifest), Err)
    }
}

/// Runs the `manifest` command.
pub(crate) fn run(target: &Path, json: bool, out: &mut dyn Write) -> CommandResult {
    let manifest = read_target(target)?;
    if json {
        writeln!(out, "{}", json_document(&manifest))?;
    } else {
        print(&manifest, out)?;
    }
    Ok(Verdict::intact_if(manifest.contents.corruption.is_none()))
}

fn read_target(target: &Path) -> CommandResult<Manifest> {
    if target.is_dir() {
        return Ok(Manifest::read_current(&Database::open(target)?)?);
    }
    match Database::from_file(target)? {
        (database, Some(FileKind::Manifest(number))) => {
            // Ignore errors from `CURRENT`. Only this manifest was requested.
            let current = walk::read_current(&database.disk, &database.path).unwrap_or(None);
            Ok(Manifest::read(&database, number, current)?)
        }
        _ => wrong_name(target, "manifest", "MANIFEST-000012"),
    }
}

fn print(manifest: &Manifest, out: &mut dyn Write) -> std::io::Result<()> {
    let Manifest { number, contents, state, durable_bytes } = manifest;
    let edit_count = contents.records.iter().filter(|record| record.edit.is_some()).count();
    write!(out, "MANIFEST-{:06}: {}, ", number.0, format_count(edit_count as u64, "edit"))?;
    write!(out, "format version {}, ", contents.format_version)?;
    write!(out, "{} of {} bytes valid; ", contents.end, contents.file_bytes)?;
    match durable_bytes {
        Some(durable_length) => {
            writeln!(out, "current manifest, durable length {durable_length} bytes")?
        }
        None => writeln!(out, "not referenced by CURRENT")?,
    }
    let mut created_keyspaces = BTreeSet::new();
    for record in &contents.records {
        if let Some(edit) = &record.edit {
            writeln!(out, "@{:<8} {}", record.offset, edit_line(edit, &mut created_keyspaces))?;
        }
    }
    match &contents.corruption {
        Some(error) => writeln!(out, "corrupt: {}", report::error_line(error))?,
        None if contents.end < contents.file_bytes => {
            writeln!(out, "torn tail: the last edit is incomplete and was never acknowledged")?;
        }
        None => {}
    }
    print_state(state, out)
}

/// Prints the counters, keyspaces, levels, tables and blob files.
fn print_state(state: &ManifestState, out: &mut dyn Write) -> std::io::Result<()> {
    writeln!(out)?;
    writeln!(
        out,
        "next file {}, last sequence {}, WAL start at epoch {} LSN {}, durable LSN {}",
        state.next_file,
        state.last_sequence,
        state.wal_start.epoch,
        state.wal_start.lsn,
        state.durable_lsn
    )?;
    for keyspace in state.keyspaces.values().filter(|keyspace| !keyspace.is_dropped) {
        let record = &keyspace.record;
        writeln!(out, "keyspace {} \"{}\"", record.id.0, record.name.escape_debug())?;
        writeln!(out, "  {}", report::options_line(&record.options))?;
        for (level, tables) in keyspace.levels.iter().enumerate() {
            if tables.is_empty() {
                continue;
            }
            let size = tables.iter().map(|table| table.file_bytes).sum();
            let table_count = format_count(tables.len() as u64, "table");
            writeln!(out, "  L{level}: {table_count}, {}", report::format_bytes(size))?;
            for table in tables {
                writeln!(out, "    {}", report::table_line(table))?;
            }
        }
        for (number, usage) in keyspace.blob_files() {
            let [size, garbage] =
                [usage.file_bytes, usage.garbage_bytes()].map(report::format_bytes);
            writeln!(out, "  {} {size:>10}  {garbage} of garbage", blob_name(number))?;
        }
    }
    Ok(())
}

/// Formats an edit on one line. `created_keyspaces` tracks the keyspaces created so far, to
/// distinguish the creation of a keyspace from a change of its options.
fn edit_line(edit: &VersionEdit, created_keyspaces: &mut BTreeSet<KeyspaceId>) -> String {
    let mut parts = Vec::new();
    for record in &edit.keyspaces {
        let verb = if created_keyspaces.insert(record.id) { "create" } else { "change options of" };
        parts.push(format!("{verb} keyspace {} \"{}\"", record.id.0, record.name.escape_debug()));
    }
    for (keyspace, level, number) in &edit.removed_tables {
        parts.push(format!("- {:06}.sst from L{level} of keyspace {}", number.0, keyspace.0));
    }
    for (keyspace, level, info) in &edit.added_tables {
        parts.push(format!(
            "+ {:06}.sst to L{level} of keyspace {} ({}, seq {}..={})",
            info.table_id,
            keyspace.0,
            report::format_bytes(info.file_bytes),
            info.sequence_min,
            info.sequence_max
        ));
        let is_moved = edit.removed_tables.iter().any(|(_, _, number)| number.0 == info.table_id);
        for file in info.new_blob_files().filter(|_| !is_moved) {
            let size = report::format_bytes(file.file_bytes);
            parts.push(format!("+ {} ({size})", blob_name(file.number)));
        }
    }
    for (action, ranges) in [
        ("remove range delete", &edit.removed_range_deletes),
        ("delete range", &edit.range_deletes),
    ] {
        for (keyspace, range) in ranges {
            let end = match &range.end[..] {
                [] => "the end".to_owned(),
                end => format!("\"{}\"", end.escape_ascii()),
            };
            parts.push(format!(
                "{action} \"{}\" to {end} in keyspace {} at seq {}",
                range.start.escape_ascii(),
                keyspace.0,
                range.sequence
            ));
        }
    }
    for (keyspace, sequence) in &edit.expiry_sequences {
        parts.push(format!("keyspace {} expired up to seq {sequence}", keyspace.0));
    }
    if let Some(sequence) = edit.valid_changes_sequence {
        parts.push(format!("change files valid up to seq {sequence}"));
    }
    for keyspace in &edit.dropped_keyspaces {
        parts.push(format!("drop keyspace {}", keyspace.0));
    }
    for (keyspace, guards) in &edit.guard_keys {
        let keys = report::format_count(guards.keys().len() as u64, "guard key");
        parts.push(format!("{keys} in keyspace {}", keyspace.0));
    }
    for mark in &edit.time_marks {
        parts.push(format!("time mark: seq {} at Unix time {} ms", mark.sequence, mark.millis));
    }
    if let Some(wal_start) = edit.wal_start {
        parts.push(format!("WAL start at epoch {} LSN {}", wal_start.epoch, wal_start.lsn));
    }
    if let Some(durable_lsn) = edit.durable_lsn {
        parts.push(format!("durable LSN {durable_lsn}"));
    }
    if let Some(sequence) = edit.last_sequence {
        parts.push(format!("last sequence {sequence}"));
    }
    if let Some(next_file) = edit.next_file_number {
        parts.push(format!("next file {next_file}"));
    }
    parts.join("; ")
}

fn ranges_json(ranges: &[(KeyspaceId, RangeTombstone)]) -> Vec<Value> {
    ranges
        .iter()
        .map(|(keyspace, range)| {
            json!({
                "keyspace": keyspace.0,
                "start": range.start.escape_ascii().to_string(),
                "end": range.end.escape_ascii().to_string(),
                "sequence": range.sequence
            })
        })
        .collect()
}

/// Formats a manifest as JSON. The keys are a stable interface: `log` is the WAL start, `promised`
/// the durable LSN, `range_forgets` the removed range tombstones, `in_force` whether the manifest
/// is current, `vouched_bytes` its durable length, and `damage` the corruption.
fn json_document(manifest: &Manifest) -> Value {
    let Manifest { number, contents, state, durable_bytes } = manifest;
    let edits: Vec<Value> = contents
        .records
        .iter()
        .filter_map(|record| {
            let edit = record.edit.as_ref()?;
            Some(json!({
                "offset": record.offset,
                "next_file": edit.next_file_number,
                "last_sequence": edit.last_sequence,
                "log": edit.wal_start.map(|wal| json!({ "epoch": wal.epoch, "lsn": wal.lsn })),
                "promised": edit.durable_lsn,
                "keyspaces": report::keyspaces_json(&edit.keyspaces),
                "added": report::placed_tables_json(&edit.added_tables),
                "removed": edit.removed_tables.iter()
                    .map(|(keyspace, level, number)| json!({
                        "keyspace": keyspace.0, "level": level, "number": number.0
                    }))
                    .collect::<Vec<_>>(),
                "range_deletes": ranges_json(&edit.range_deletes),
                "range_forgets": ranges_json(&edit.removed_range_deletes),
                "expired": edit.expiry_sequences.iter()
                    .map(|(id, sequence)| json!({ "keyspace": id.0, "sequence": sequence }))
                    .collect::<Vec<_>>(),
                "changes": edit.valid_changes_sequence,
                "dropped": edit.dropped_keyspaces.iter().map(|id| id.0).collect::<Vec<_>>(),
                "guard_keys": edit.guard_keys.iter()
                    .map(|(keyspace, guards)| json!({
                        "keyspace": keyspace.0,
                        "keys": guards.keys().iter().map(|key| escape(key)).collect::<Vec<_>>()
                    }))
                    .collect::<Vec<_>>(),
                "time_marks": edit.time_marks.iter()
                    .map(|mark| json!({ "millis": mark.millis, "sequence": mark.sequence }))
                    .collect::<Vec<_>>(),
            }))
        })
        .collect();
    let keyspaces: Vec<Value> = state
        .keyspaces
        .values()
        .filter(|keyspace| !keyspace.is_dropped)
        .map(|keyspace| {
            let levels: Vec<Vec<Value>> = keyspace
                .levels
                .iter()
                .map(|tables| tables.iter().map(report::table_json).collect())
                .collect();
            json!({
                "id": keyspace.record.id.0,
                "name": keyspace.record.name,
                "options": report::options_json(&keyspace.record.options),
                "levels": levels,
                "blob_files": keyspace.blob_files().into_iter()
                    .map(|(number, usage)| json!({
                        "number": number,
                        "file_bytes": usage.file_bytes,
                        "garbage_bytes": usage.garbage_bytes(),
                    }))
                    .collect::<Vec<_>>(),
            })
        })
        .collect();
    json!({
        "number": number.0,
        "format_version": contents.format_version,
        "in_force": durable_bytes.is_some(),
        "vouched_bytes": durable_bytes,
        "record_bytes": contents.end,
        "file_bytes": contents.file_bytes,
        "damage": contents.corruption.as_ref().map(report::error_json),
        "edits": edits,
        "next_file": state.next_file,
        "last_sequence": state.last_sequence,
        "log": { "epoch": state.wal_start.epoch, "lsn": state.wal_start.lsn },
        "promised": state.durable_lsn,
        "keyspaces": keyspaces,
    })
}
