//! The `repair` command: rebuilds `CURRENT` and the manifest from the remaining files. It runs in
//! these phases, which are named after their submodules:
//!
//! ```text
//! inventory   read the manifests and WAL headers, and verify every table
//! placement   assign each table to a level
//! wal_plan    decide where the next open starts to replay the WAL
//! (plan)      print the plan; --dry-run stops here
//! execute     write the new files, and move the old ones to lost-<n>
//! ```
//!
//! Guarantees:
//! 1. The repaired database contains the data of every intact table and WAL record. The exception
//!    is an ingested table that no manifest describes, which is set aside to be ingested again.
//! 2. No data is deleted. A file is linked into `lost-<n>` before it is removed from the database,
//!    and an interrupted repair can be run again.
//! 3. A database that needs no repair is not modified.
//!
//! Without a manifest, repair cannot recognize a leftover compaction input once the other inputs
//! have been deleted. It looks like a newer table above the compaction's output. Repair keeps it,
//! to avoid losing data, and the plan warns that deleted or overwritten entries may reappear.

mod arrange;
pub(crate) mod carry_out;
mod evidence;
mod log;

use crate::arguments::Repair;
use crate::check;
use crate::database::Database;
use crate::failure::{Failure, Verdict};
use crate::report::{self, count};
use arrange::{Arrangement, arrange};
use evidence::Evidence;
use log::{LogFate, LogPlan};
use serde_json::json;
use std::io::Write;
use treering_lsm::base::key::{FileNumber, KeyspaceId};
use treering_lsm::base::options::KeyspaceOptions;
use treering_lsm::format::edit::{KeyspaceRecord, LogMark, VersionEdit};

/// The changes that a repair will make.
#[derive(Debug)]
struct Plan {
    /// The first edit of the new manifest. Merged tables are added to it after they are written.
    edit: VersionEdit,
    manifest: FileNumber,
    arrangement: Arrangement,
    log: LogPlan,
    /// The files to move to `lost-<n>`, each with the reason.
    lost: Vec<(String, String)>,
    /// Warnings for the operator.
    notes: Vec<String>,
}

/// Runs the `repair` command.
pub(crate) fn run(arguments: &Repair, json: bool, out: &mut dyn Write) -> Result<Verdict, Failure> {
    let mut database = Database::at(&arguments.directory)?;
    database.must_hold_something()?;
    database.lock()?;
    if let Some((lost, made)) = carry_out::cut_off(&database)? {
        if arguments.dry_run {
            return Failure::refused(format!(
                "an earlier repair was interrupted; run without --dry-run to restore the WAL from {} and start over",
                lost.display()
            ));
        }
        carry_out::undo(&database, &lost, &made)?;
    }
    if check::check(&database)?.damage.is_empty() {
        match json {
            true => writeln!(out, "{}", json!({ "needed": false }))?,
            false => writeln!(out, "OK: {}: nothing to repair", database.path.display())?,
        }
        return Ok(Verdict::Sound);
    }
    let evidence = Evidence::gather(&database)?;
    let plan = make_plan(&database, &evidence)?;
    if json {
        writeln!(out, "{}", document(&plan, arguments.dry_run))?;
    } else {
        print(&plan, out)?;
    }
    if arguments.dry_run {
        if !json {
            writeln!(out, "nothing was changed (--dry-run)")?;
        }
        return Ok(Verdict::Sound);
    }
    let lost = carry_out::carry_out(&database, plan)?;
    if !json {
        writeln!(out, "repaired; the removed files are in {}", lost.display())?;
        writeln!(
            out,
            "the next open replays the WAL; run `treering-tool check` to verify the result"
        )?;
    }
    Ok(Verdict::Sound)
}

fn make_plan(database: &Database, evidence: &Evidence) -> Result<Plan, Failure> {
    let mut notes = evidence.notes.clone();
    let arrangement = arrange(database, evidence, &mut notes)?;
    let log = LogPlan::make(database, evidence, &mut notes)?;
    let mut edit = VersionEdit {
        last_sequence: Some(evidence.last_sequence()),
        log: Some(log.mark),
        keyspaces: keyspaces(evidence, &log, &mut notes),
        ..VersionEdit::default()
    };
    // A kept WAL retains its durable LSN. A rewritten WAL records its own.
    if let (LogFate::Kept, Some(base)) = (&log.fate, &evidence.base)
        && base.state.log.epoch == log.mark.epoch
    {
        edit.promised = Some(base.state.promised);
    }
    if let Some(base) = &evidence.base {
        // Without a complete manifest, it is unknown which change files are live. Treat none as
        // live, so that the change feed reports the earlier changes as unavailable.
        let counted = Some(base.state.changes).filter(|&changes| changes > 0);
        edit.changes = counted.filter(|_| evidence.base_is_whole);
        // Time marks, which drive TTL expiry, stay valid even if the manifest is incomplete.
        edit.time_marks = base.state.time_marks.clone();
        for keyspace in &base.state.keyspaces {
            let ranges = keyspace.ranges.ranges().map(|range| (keyspace.record.id, range));
            edit.range_deletes.extend(ranges);
            if keyspace.expired > 0 {
                edit.expired.push((keyspace.record.id, keyspace.expired));
            }
            if keyspace.is_dropped {
                edit.dropped.push(keyspace.record.id);
            }
            if !keyspace.guards.keys().is_empty() {
                edit.guards.push((keyspace.record.id, keyspace.guards.clone()));
            }
        }
    }
    if !evidence.base_is_whole {
        // A lost edit may have removed a range delete, and restoring it could hide newer entries.
        edit.range_deletes.clear();
        notes.push(
            "range deletes are stored in the manifest, which is incomplete or missing; those not yet applied to the tables are lost, and the entries they deleted may reappear".to_owned(),
        );
    }
    edit.added = arrangement.placed.clone();
    // A table may have applied a range delete that is newer than every entry.
    let applied = edit.added.iter().map(|(_, _, info)| info.applied).max();
    edit.last_sequence = edit.last_sequence.max(applied);
    let manifest = FileNumber(evidence.next_file());
    let lost = evidence.lost(&arrangement);
    Ok(Plan { edit, manifest, arrangement, log, lost, notes })
}

/// Returns the keyspace records. Names and options come from the base manifest where possible.
/// Otherwise the name is generated and the options are inferred from the tables.
fn keyspaces(evidence: &Evidence, log: &LogPlan, notes: &mut Vec<String>) -> Vec<KeyspaceRecord> {
    let base = evidence.base.as_ref().map(|base| &base.state.keyspaces);
    let known = base.map_or(0, Vec::len) as u32;
    let of_tables = evidence.tables.iter().map(|table| table.keyspace + 1).max().unwrap_or(0);
    let total = known.max(of_tables).max(log.keyspace_count).max(1);
    let record = |id: u32| {
        if let Some(state) = base.and_then(|keyspaces| keyspaces.get(id as usize)) {
            return state.record.clone();
        }
        let name = if id == 0 { "default".to_owned() } else { format!("recovered-{id}") };
        notes.push(format!(
            "keyspace {id} is not in any manifest; it is named {name:?} and its options are inferred from its tables"
        ));
        KeyspaceRecord {
            id: KeyspaceId(id),
            name,
            options: guess_options(evidence, id),
            expires_from: 0,
        }
    };
    (0..total).map(record).collect()
}

/// Infers a keyspace's options. The block size, filter and prefix length come from its newest
/// table, and each level's compression from the newest table written for that level.
fn guess_options(evidence: &Evidence, id: u32) -> KeyspaceOptions {
    let mut options = KeyspaceOptions::default();
    let mut tables: Vec<_> = evidence.tables.iter().filter(|table| table.keyspace == id).collect();
    tables.sort_by_key(|table| table.info.table_id);
    for table in tables {
        let found = &table.properties;
        (options.block_bytes, options.filter) = (found.block_bytes, found.filter);
        options.prefix_bytes = found.prefix_bytes;
        if let Some(slot) = options.compression.get_mut(usize::from(found.level)) {
            *slot = found.compression;
        }
    }
    if options.validate().is_err() { KeyspaceOptions::default() } else { options }
}

fn print(plan: &Plan, out: &mut dyn Write) -> std::io::Result<()> {
    let edit = &plan.edit;
    for note in &plan.notes {
        writeln!(out, "note: {note}")?;
    }
    for (name, why) in &plan.lost {
        writeln!(out, "set aside {name}: {why}")?;
    }
    for record in &edit.keyspaces {
        writeln!(out, "keyspace {} \"{}\"", record.id.0, record.name.escape_debug())?;
        for (_, level, info) in edit.added.iter().filter(|(of, _, _)| *of == record.id) {
            writeln!(out, "  L{level} {}", report::table_line(info))?;
        }
        for merge in plan.arrangement.merges.iter().filter(|merge| merge.keyspace == record.id) {
            let from = count(merge.inputs.len() as u64, "table");
            writeln!(out, "  L6 merge of {from} that cannot be ordered by level")?;
        }
    }
    writeln!(out, "WAL: {}", plan.log.line())?;
    writeln!(out, "new manifest: MANIFEST-{:06}", plan.manifest.0)
}

fn document(plan: &Plan, dry_run: bool) -> serde_json::Value {
    let LogMark { epoch, lsn } = plan.log.mark;
    let merges = plan.arrangement.merges.iter().map(|merge| {
        json!({
            "keyspace": merge.keyspace.0,
            "inputs": merge.inputs.iter().map(|info| info.table_id).collect::<Vec<_>>(),
        })
    });
    json!({
        "needed": true,
        "dry_run": dry_run,
        "manifest": plan.manifest.0,
        "log": { "epoch": epoch, "lsn": lsn, "records": plan.log.records, "fate": plan.log.line() },
        "keyspaces": plan.edit.keyspaces.iter()
            .map(|record| json!({ "id": record.id.0, "name": record.name }))
            .collect::<Vec<_>>(),
        "tables": plan.edit.added.iter()
            .map(|(keyspace, level, info)| json!({
                "keyspace": keyspace.0, "level": level, "table": report::table_json(info)
            }))
            .collect::<Vec<_>>(),
        "merges": merges.collect::<Vec<_>>(),
        "lost": plan.lost.iter()
            .map(|(name, why)| json!({ "file": name, "why": why }))
            .collect::<Vec<_>>(),
        "notes": plan.notes,
    })
}
