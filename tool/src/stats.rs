//! The `stats` command: prints per-level statistics from the manifest and the table properties.

use crate::database::Database;
use crate::error::{CommandResult, Verdict};
use crate::manifest::Manifest;
use crate::report::{format_bytes, format_count};
use crate::table::compression_ratio;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::{ErrorKind, Write};
use std::path::Path;
use treering_lsm::Error;
use treering_lsm::format::properties::Properties;
use treering_lsm::limits::LEVEL_COUNT;

/// Width of the longest bar in the size chart.
const BAR_COLUMNS: usize = 40;

/// Totals over the tables of one level.
#[derive(Clone, Copy, Debug, Default)]
struct LevelTotals {
    tables: u64,
    bytes: u64,
    entries: u64,
    tombstones: u64,
    keys: u64,
    key_bytes: u64,
    value_bytes: u64,
    /// The number and stored size of the values in blob files. `value_bytes` counts their pointers.
    blob_values: u64,
    blob_bytes: u64,
    filter_bytes: u64,
    /// Size of the data blocks before compression. `stored_bytes` is their size on disk.
    data_bytes: u64,
    stored_bytes: f64,
}

impl LevelTotals {
    fn compression_ratio(&self) -> f64 {
        if self.stored_bytes == 0.0 { 1.0 } else { self.data_bytes as f64 / self.stored_bytes }
    }

    fn mean(sum: u64, count: u64) -> f64 {
        sum as f64 / count.max(1) as f64
    }
}

/// Runs the `stats` command.
pub(crate) fn run(directory: &Path, json: bool, out: &mut dyn Write) -> CommandResult {
    let database = Database::open(directory)?;
    let (manifest, table_properties) = read_properties(&database)?;
    let format_version = manifest.contents.format_version;
    if !json {
        writeln!(out, "format version {format_version}")?;
    }
    let mut documents: Vec<Value> = Vec::new();
    for keyspace in manifest.state.keyspaces.values().filter(|keyspace| !keyspace.is_dropped) {
        let mut levels = [LevelTotals::default(); LEVEL_COUNT];
        for (totals, tables) in levels.iter_mut().zip(&keyspace.levels) {
            for info in tables {
                let properties = &table_properties[&info.table_id];
                totals.tables += 1;
                totals.bytes += info.file_bytes;
                totals.entries += info.entry_count;
                totals.tombstones += info.tombstone_count;
                totals.keys += properties.key_count;
                totals.key_bytes += info.raw_key_bytes;
                totals.value_bytes += info.raw_value_bytes;
                totals.blob_values += info.blob_count;
                totals.blob_bytes += info.blob_bytes;
                totals.filter_bytes += properties.filter_bytes;
                totals.data_bytes += properties.data_bytes;
                totals.stored_bytes += properties.data_bytes as f64 / compression_ratio(properties);
            }
        }
        let record = &keyspace.record;
        let blob_files = keyspace.blob_files();
        let blob_file_bytes: u64 = blob_files.values().map(|usage| usage.file_bytes).sum();
        let garbage_bytes: u64 = blob_files.values().map(|usage| usage.garbage_bytes()).sum();
        if json {
            documents.push(json!({
                "id": record.id.0, "name": record.name,
                "levels": levels.iter().map(level_json).collect::<Vec<_>>(),
                "blob_files": blob_files.len(),
                "blob_file_bytes": blob_file_bytes,
                "blob_garbage_bytes": garbage_bytes,
            }));
        } else {
            writeln!(out, "keyspace {} \"{}\"", record.id.0, record.name.escape_debug())?;
            print(&levels, out)?;
            if !blob_files.is_empty() {
                writeln!(
                    out,
                    "  {}, {}, of which {} is garbage",
                    format_count(blob_files.len() as u64, "blob file"),
                    format_bytes(blob_file_bytes),
                    format_bytes(garbage_bytes)
                )?;
            }
        }
    }
    if json {
        writeln!(out, "{}", json!({ "format_version": format_version, "keyspaces": documents }))?;
    }
    Ok(Verdict::Intact)
}

/// Returns the current manifest, and the properties of its tables by file number. If a writer
/// deletes a table meanwhile, continues with the writer's new manifest.
fn read_properties(database: &Database) -> Result<(Manifest, HashMap<u64, Properties>), Error> {
    let (mut properties, mut missing_ids) = (HashMap::new(), Vec::new());
    loop {
        let manifest = Manifest::read_intact(database)?;
        let missing_before = std::mem::take(&mut missing_ids);
        for (_, _, info) in manifest.state.tables() {
            let Entry::Vacant(entry) = properties.entry(info.table_id) else { continue };
            match database.open_table_with_info(info) {
                Err(Error::Io { source, .. })
                    if source.kind() == ErrorKind::NotFound
                        && !missing_before.contains(&info.table_id) =>
                {
                    missing_ids.push(info.table_id);
                }
                reader => {
                    entry.insert(reader?.properties().clone());
                }
            }
        }
        if missing_ids.is_empty() {
            return Ok((manifest, properties));
        }
    }
}

fn print(levels: &[LevelTotals; LEVEL_COUNT], out: &mut dyn Write) -> std::io::Result<()> {
    writeln!(
        out,
        "  level tables      bytes     entries tombstones  ratio filter b/key  key B  value B"
    )?;
    let largest_bytes = levels.iter().map(|totals| totals.bytes).max().unwrap_or(0).max(1);
    for (level, totals) in levels.iter().enumerate().filter(|(_, totals)| totals.tables > 0) {
        let columns =
            (totals.bytes as f64 / largest_bytes as f64 * BAR_COLUMNS as f64).ceil() as usize;
        writeln!(
            out,
            "  L{level}    {:>6} {:>10} {:>11} {:>10} {:>6.2} {:>12.1} {:>6.1} {:>8.1}  {}",
            totals.tables,
            format_bytes(totals.bytes),
            totals.entries,
            totals.tombstones,
            totals.compression_ratio(),
            LevelTotals::mean(totals.filter_bytes * 8, totals.keys),
            LevelTotals::mean(totals.key_bytes, totals.entries),
            LevelTotals::mean(totals.value_bytes, totals.entries - totals.tombstones),
            "#".repeat(columns)
        )?;
    }
    for (level, totals) in levels.iter().enumerate().filter(|(_, totals)| totals.blob_values > 0) {
        let (values, size) =
            (format_count(totals.blob_values, "value"), format_bytes(totals.blob_bytes));
        writeln!(out, "  L{level} points to {values} in blob files, {size}")?;
    }
    if levels.iter().all(|totals| totals.tables == 0) {
        writeln!(out, "  no tables")?;
    }
    Ok(())
}

fn level_json(totals: &LevelTotals) -> Value {
    json!({
        "tables": totals.tables,
        "bytes": totals.bytes,
        "entries": totals.entries,
        "tombstones": totals.tombstones,
        "blob_values": totals.blob_values,
        "blob_bytes": totals.blob_bytes,
        "compression_ratio": totals.compression_ratio(),
        "filter_bits_per_key": LevelTotals::mean(totals.filter_bytes * 8, totals.keys),
        "key_bytes_mean": LevelTotals::mean(totals.key_bytes, totals.entries),
        "value_bytes_mean":
            LevelTotals::mean(totals.value_bytes, totals.entries - totals.tombstones),
    })
}
