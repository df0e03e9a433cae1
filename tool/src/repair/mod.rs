//! The `repair` command: rebuilds `CURRENT` and the manifest from the remaining files. It runs in
//! these phases, which are named after their submodules:
//!
//! ```text
//! inventory   read the manifests and WAL headers, and verify every table and blob file
//! placement   assign each table to a level
//! wal_plan    decide where the next open starts to replay the WAL
//! (plan)      print the plan; --dry-run stops here
//! execute     write the new files, and move the old ones to lost-<n>
//! ```
//!
//! Guarantees:
//! 1. The repaired database contains the data of every intact table and WAL record. The exception
//!    is an ingested table that no manifest describes, which is set aside to be ingested again.
//!    A corrupt or missing blob file loses only its unreadable values, whose keys are listed. A
//!    corrupt table that the manifest lists loses only its unreadable blocks.
//! 2. No data is deleted. A file is linked into `lost-<n>` before it is removed from the database,
//!    and an interrupted repair can be run again.
//! 3. A database that needs no repair is not modified, nor is an unfinished restore or checkpoint.
//!
//! Without a manifest, repair cannot recognize a leftover compaction input once the other inputs
//! have been deleted. It looks like a newer table above the compaction's output. Repair keeps it,
//! to avoid losing data, and the plan warns that deleted or overwritten entries may reappear.

mod blob_inventory;
pub(crate) mod execute;
mod inventory;
mod placement;
mod rewrite;
mod wal_plan;

use crate::arguments::Repair;
use crate::check;
use crate::database::Database;
use crate::error::{CommandError, CommandResult, Verdict};
use crate::key_text::escape;
use crate::report::{self, format_count};
use blob_inventory::{BlobInventory, LostValues};
use inventory::{Inventory, SalvagedTable};
use placement::{Placement, place_tables};
use rewrite::LOST_VALUES_FILE;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::sync::Arc;
use treering_lsm::FormatVersion;
use treering_lsm::base::key::{FileNumber, KeyspaceId};
use treering_lsm::base::options::KeyspaceOptions;
use treering_lsm::file::table_salvage::LostRange;
use treering_lsm::format::edit::{KeyspaceRecord, VersionEdit, WalPosition};
use treering_lsm::format::table_info::TableInfo;
use treering_lsm::io::Disk;
use wal_plan::{WalAction, WalPlan};

/// The maximum number of lost key ranges that a plan lists for one table.
const LISTED_RANGES_MAX: usize = 100;

/// The changes that a repair will make.
struct Plan {
    /// The first edit of the new manifest. New tables are added to it after they are written.
    edit: VersionEdit,
    manifest_number: FileNumber,
    placement: Placement,
    blobs: BlobInventory,
    /// The number of readable entries in each corrupt table, by its number.
    salvaged_counts: BTreeMap<u64, u64>,
    /// The tables to copy to `lost-<n>` together with their values.
    copied_tables: Vec<TableInfo>,
    wal: WalPlan,
    /// The files to move to `lost-<n>`, each with the reason.
    lost_files: Vec<(String, String)>,
    /// Warnings for the operator.
    notes: Vec<String>,
}

/// Runs the `repair` command.
pub(crate) fn run(
    arguments: &Repair,
    disk: Arc<dyn Disk>,
    json: bool,
    out: &mut dyn Write,
) -> CommandResult {
    let database = check::lock_database(&arguments.directory, disk)?;
    if let Some((lost_directory, staging_directory)) = execute::find_interrupted_repair(&database)?
    {
        if arguments.dry_run {
            return CommandError::usage(format!(
                "an earlier repair was interrupted; run without --dry-run to restore the WAL from \
                 {} and start over",
                lost_directory.display()
            ));
        }
        execute::restore_old_wal(&database, &lost_directory, &staging_directory)?;
    }
    if check::check(&database)?.errors.is_empty() {
        match json {
            true => writeln!(out, "{}", json!({ "needed": false }))?,
            false => writeln!(out, "OK: {}: nothing to repair", database.path.display())?,
        }
        return Ok(Verdict::Intact);
    }
    let inventory = Inventory::collect(&database)?;
    let plan = create_plan(&database, &inventory)?;
    if json {
        writeln!(out, "{}", json_document(&plan, arguments.dry_run))?;
    } else {
        print(&plan, out)?;
    }
    if arguments.dry_run {
        if !json {
            writeln!(out, "nothing was changed (--dry-run)")?;
        }
        return Ok(Verdict::Intact);
    }
    let lost_directory = execute::execute_plan(&database, plan)?;
    if !json {
        writeln!(out, "repaired; the removed files are in {}", lost_directory.display())?;
        writeln!(
            out,
            "the next open replays the WAL; run `treering-tool check` to verify the result"
        )?;
    }
    Ok(Verdict::Intact)
}

fn create_plan(database: &Database, inventory: &Inventory) -> CommandResult<Plan> {
    let mut notes = inventory.notes.clone();
    let placement = place_tables(database, inventory, &mut notes)?;
    let wal = WalPlan::new(database, inventory, &mut notes)?;
    let format_version = inventory.format_version().unwrap_or_else(|| {
        let version =
            FormatVersion::from_number(inventory.blobs.version_max).unwrap_or(FormatVersion::V3);
        notes.push(format!(
            "no manifest records the format version, so the database gets version {version}; if it \
             had a higher one, raise it again"
        ));
        version
    });
    let mut edit = VersionEdit {
        format_version: Some(format_version),
        last_sequence: Some(inventory.last_sequence()),
        wal_start: Some(wal.start),
        keyspaces: keyspaces(inventory, &wal, &mut notes),
        ..VersionEdit::default()
    };
    // A kept WAL retains its durable LSN. A rewritten WAL records its own.
    if let (WalAction::Keep, Some(base)) = (&wal.action, &inventory.base)
        && base.state.wal_start.epoch == wal.start.epoch
    {
        edit.durable_lsn = Some(base.state.durable_lsn);
    }
    if let Some(base) = &inventory.base {
        // Without a complete manifest, it is unknown which change files are live. Treat none as
        // live, so that the change feed reports the earlier changes as unavailable.
        let live_sequence_max = Some(base.state.change_log_sequence).filter(|&changes| changes > 0);
        edit.valid_changes_sequence = live_sequence_max.filter(|_| inventory.base_is_complete);
        // Time marks, which drive TTL expiry, stay valid even if the manifest is incomplete.
        edit.time_marks = base.state.time_marks.clone();
        for keyspace in base.state.keyspaces.values() {
            let ranges = keyspace
                .range_tombstones
                .iter_tombstones()
                .map(|range| (keyspace.record.id, range));
            edit.range_deletes.extend(ranges);
            if keyspace.expiry_sequence > 0 {
                edit.expiry_sequences.push((keyspace.record.id, keyspace.expiry_sequence));
            }
            if keyspace.is_dropped {
                edit.dropped_keyspaces.push(keyspace.record.id);
            }
            if !keyspace.guard_keys.keys().is_empty() {
                edit.guard_keys.push((keyspace.record.id, keyspace.guard_keys.clone()));
            }
        }
    }
    if !inventory.base_is_complete {
        // A lost edit may have removed a range tombstone, and restoring it could hide newer
        // entries.
        edit.range_deletes.clear();
        notes.push(
            "range deletes are stored in the manifest, which is incomplete or missing; those not \
             yet applied to the tables are lost, and the entries they deleted may reappear"
                .to_owned(),
        );
    }
    notes.extend(inventory.salvaged_tables.values().map(describe_salvage));
    let blobs = inventory.blobs.clone();
    if blobs.lost_values.count > 0 {
        notes.push(format!(
            "{} in blob files cannot be read; each is replaced by a delete, so its key is absent \
             unless it has a newer version or an intact copy, newer merge operands apply to no \
             value, and no older version reappears; see {LOST_VALUES_FILE} among the removed files",
            format_count(blobs.lost_values.count, "value")
        ));
    }
    edit.added_tables = placement.placed.clone();
    // A table may have applied a range tombstone that is newer than every entry.
    let applied_sequence = placement.source_tables().map(|info| info.applied).max();
    edit.last_sequence = edit.last_sequence.max(applied_sequence);
    let manifest_number = FileNumber(inventory.next_file());
    let lost_files = inventory.lost_files(&placement);
    let copied_tables = inventory.unlisted_tables.clone();
    let salvaged = inventory.salvaged_tables.iter();
    let salvaged_counts = salvaged.map(|(id, it)| (*id, it.contents.entry_count)).collect();
    Ok(Plan {
        salvaged_counts,
        edit,
        manifest_number,
        placement,
        blobs,
        copied_tables,
        wal,
        lost_files,
        notes,
    })
}

/// Returns a note on the entries that a corrupt table has lost.
fn describe_salvage(SalvagedTable { info, keyspace, contents }: &SalvagedTable) -> String {
    let lost_count = info.entry_count.saturating_sub(contents.entry_count);
    let mut note = format!(
        "table {} in keyspace {keyspace} is corrupt, and loses {lost_count} of {}",
        info.table_id,
        format_count(info.entry_count, "entry")
    );
    let ranges = contents.lost.iter().take(LISTED_RANGES_MAX).map(|LostRange { after, before }| {
        let (first, last) =
            (after.as_ref().unwrap_or(&info.smallest), before.as_ref().unwrap_or(&info.largest));
        format!("\"{}\" and \"{}\"", escape(first), escape(last))
    });
    if !contents.lost.is_empty() {
        let rest =
            if contents.lost.len() > LISTED_RANGES_MAX { ", and in later ranges" } else { "" };
        let ranges = ranges.collect::<Vec<_>>().join(", between ");
        note += &format!(
            ", with keys between {ranges}{rest}; older versions of those keys may reappear"
        );
    }
    note
}

/// Returns the keyspace records. Names and options come from the base manifest where possible.
/// Otherwise the name is generated and the options are inferred from the tables.
fn keyspaces(inventory: &Inventory, wal: &WalPlan, notes: &mut Vec<String>) -> Vec<KeyspaceRecord> {
    let base = inventory.base.as_ref().map(|base| &base.state);
    let used_ids = inventory.tables.iter().map(|table| table.keyspace).chain(wal.keyspaces.clone());
    // An id that is left out counts as dropped.
    let mut ids: BTreeSet<u32> =
        used_ids.filter(|&id| !base.is_some_and(|base| base.is_dropped(id))).chain([0]).collect();
    ids.extend(base.iter().flat_map(|base| base.keyspaces.keys()));
    let record = |id: u32| {
        if let Some(state) = base.and_then(|base| base.keyspaces.get(&id)) {
            return state.record.clone();
        }
        let name = if id == 0 { "default".to_owned() } else { format!("recovered-{id}") };
        notes.push(format!(
            "keyspace {id} is not in any manifest; it is named {name:?} and its options are \
             inferred from its tables"
        ));
        KeyspaceRecord {
            id: KeyspaceId(id),
            name,
            options: infer_options(inventory, id),
            expires_from: 0,
        }
    };
    ids.into_iter().map(record).collect()
}

/// Infers a keyspace's options. The block size, filter and prefix length come from its newest
/// table, and each level's compression from the newest table written for that level.
fn infer_options(inventory: &Inventory, id: u32) -> KeyspaceOptions {
    let mut options = KeyspaceOptions::default();
    let mut tables: Vec<_> = inventory.tables.iter().filter(|table| table.keyspace == id).collect();
    tables.sort_by_key(|table| table.info.table_id);
    for table in tables {
        let properties = &table.properties;
        (options.block_bytes, options.filter) = (properties.block_bytes, properties.filter);
        options.prefix_bytes = properties.prefix_bytes;
        if let Some(compression) = options.compression.get_mut(usize::from(properties.level)) {
            *compression = properties.compression;
        }
    }
    if options.validate().is_err() { KeyspaceOptions::default() } else { options }
}

fn print(plan: &Plan, out: &mut dyn Write) -> std::io::Result<()> {
    let edit = &plan.edit;
    for note in &plan.notes {
        writeln!(out, "note: {note}")?;
    }
    let LostValues { count, listed } = &plan.blobs.lost_values;
    for value in listed {
        writeln!(out, "lost value: {value}")?;
    }
    if *count > listed.len() as u64 {
        writeln!(out, "and {}", format_count(count - listed.len() as u64, "more lost value"))?;
    }
    for (name, reason) in &plan.lost_files {
        writeln!(out, "set aside {name}: {reason}")?;
    }
    for record in &edit.keyspaces {
        writeln!(out, "keyspace {} \"{}\"", record.id.0, record.name.escape_debug())?;
        for (tables, verb) in [(&edit.added_tables, ""), (&plan.placement.rewrites, "rewrite of ")]
        {
            for (_, level, info) in tables.iter().filter(|table| table.0 == record.id) {
                let remainder = plan.salvaged_counts.get(&info.table_id);
                let remainder = remainder.map(|count| format!("; {count} of its entries remain"));
                let line = report::table_line(info) + &remainder.unwrap_or_default();
                writeln!(out, "  L{level} {verb}{line}")?;
            }
        }
        for merge in plan.placement.merges.iter().filter(|merge| merge.keyspace == record.id) {
            let input_count = format_count(merge.inputs.len() as u64, "table");
            writeln!(
                out,
                "  L6 merge of {input_count} that cannot be assigned to levels as they are"
            )?;
        }
    }
    writeln!(out, "WAL: {}", plan.wal.describe())?;
    writeln!(out, "new manifest: MANIFEST-{:06}", plan.manifest_number.0)
}

fn json_document(plan: &Plan, dry_run: bool) -> serde_json::Value {
    let WalPosition { epoch, lsn } = plan.wal.start;
    let merges = plan.placement.merges.iter().map(|merge| {
        json!({
            "keyspace": merge.keyspace.0,
            "inputs": merge.inputs.iter().map(|info| info.table_id).collect::<Vec<_>>(),
        })
    });
    json!({
        "needed": true,
        "dry_run": dry_run,
        "manifest": plan.manifest_number.0,
        "log": {
            "epoch": epoch, "lsn": lsn, "records": plan.wal.records, "fate": plan.wal.describe()
        },
        "keyspaces": report::keyspaces_json(&plan.edit.keyspaces),
        "tables": report::placed_tables_json(&plan.edit.added_tables),
        "merges": merges.collect::<Vec<_>>(),
        "lost": plan.lost_files.iter()
            .map(|(name, reason)| json!({ "file": name, "why": reason }))
            .collect::<Vec<_>>(),
        "rewrites": report::placed_tables_json(&plan.placement.rewrites),
        "lost_value_count": plan.blobs.lost_values.count,
        "lost_values": plan.blobs.lost_values.listed.iter()
            .map(|value| json!({
                "keyspace": value.keyspace,
                "key": escape(&value.key),
                "sequence": value.sequence,
                "why": value.reason,
            }))
            .collect::<Vec<_>>(),
        "notes": plan.notes,
    })
}
