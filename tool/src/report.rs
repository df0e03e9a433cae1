//! Text and JSON formatting shared by the commands: sizes, counts, tables, keyspace options and
//! errors.

use crate::database::file_name;
use crate::key_text::{escape, escape_short};
use serde_json::{Value, json};
use std::fmt::Debug;
use treering_lsm::format::edit::KeyspaceRecord;
use treering_lsm::format::table_info::TableInfo;
use treering_lsm::{Error, FilterPolicy, KeyspaceId, KeyspaceOptions};

/// Formats a size in the largest binary unit for which the number is at least 1.
pub(crate) fn format_bytes(byte_count: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if byte_count < 1024 {
        return format!("{byte_count} B");
    }
    let mut size = byte_count as f64 / 1024.0;
    let mut unit = 0;
    while size >= 1024.0 && unit + 1 < UNITS.len() {
        size /= 1024.0;
        unit += 1;
    }
    format!("{size:.1} {}", UNITS[unit])
}

/// Formats a count with a singular or plural noun: "1 table", "2 tables".
pub(crate) fn format_count(number: u64, noun: &str) -> String {
    // "entry" becomes "entries", but "key" becomes "keys".
    match (number, noun.strip_suffix('y').filter(|stem| !stem.ends_with('e'))) {
        (1, _) => format!("1 {noun}"),
        (_, Some(stem)) => format!("{number} {stem}ies"),
        _ => format!("{number} {noun}s"),
    }
}

/// Formats a table's metadata on one line.
pub(crate) fn table_line(info: &TableInfo) -> String {
    let blobs =
        if info.blob_count > 0 { format!("  {}", blob_summary(info)) } else { String::new() };
    format!(
        "{:06}.sst {:>10}  seq {}..={}  {}, {}  \"{}\" to \"{}\"{blobs}",
        info.table_id,
        format_bytes(info.file_bytes),
        info.sequence_min,
        info.sequence_max,
        format_count(info.entry_count, "entry"),
        format_count(info.tombstone_count, "tombstone"),
        escape_short(&info.smallest),
        escape_short(&info.largest),
    )
}

/// Describes the values that a table keeps in blob files.
pub(crate) fn blob_summary(info: &TableInfo) -> String {
    format!(
        "{}, {} in {}",
        format_count(info.blob_count, "value"),
        format_bytes(info.blob_bytes),
        format_count(info.blob_references.len() as u64, "blob file")
    )
}

/// Formats a table's metadata as JSON.
pub(crate) fn table_json(info: &TableInfo) -> Value {
    json!({
        "number": info.table_id,
        "file_bytes": info.file_bytes,
        "tail_offset": info.tail_offset,
        "smallest": escape(&info.smallest),
        "largest": escape(&info.largest),
        "entries": info.entry_count,
        "tombstones": info.tombstone_count,
        "sequence_min": info.sequence_min,
        "sequence_max": info.sequence_max,
        "raw_key_bytes": info.raw_key_bytes,
        "raw_value_bytes": info.raw_value_bytes,
        "snapshot_bytes": info.snapshot_bytes,
        "blob_values": info.blob_count,
        "blob_bytes": info.blob_bytes,
        "blob_references": info.blob_references.iter()
            .map(|reference| json!({
                "number": reference.number,
                "file_bytes": reference.file_bytes,
                "bytes": reference.bytes,
            }))
            .collect::<Vec<_>>(),
    })
}

/// Describes a filter policy. The text also appears in JSON output.
pub(crate) fn format_filter(policy: FilterPolicy) -> String {
    match policy {
        FilterPolicy::None => "none".to_owned(),
        FilterPolicy::Blocked { bits } => format!("blocked, {bits} bits per key"),
        FilterPolicy::Standard { bits } => format!("standard, {bits} bits per key"),
    }
}

/// Formats a keyspace's options on one line.
pub(crate) fn options_line(options: &KeyspaceOptions) -> String {
    let compression = options.compression.map(lowercase);
    let mut line = format!(
        "block size {}, compression {}, filter {}, table size {}, level base {}, fanout {}, L0 \
         trigger {}",
        format_bytes(u64::from(options.block_bytes)),
        compression.join("/"),
        format_filter(options.filter),
        format_bytes(options.table_bytes),
        format_bytes(options.level_base_bytes),
        options.level_fanout,
        options.level0_tables,
    );
    if let Some(operator) = &options.merge_operator {
        line += &format!(", merge operator {operator}");
    }
    if let Some(ttl) = options.ttl {
        line += &format!(", TTL {ttl:?}");
    }
    if let Some(length) = options.prefix_bytes {
        line += &format!(", filter prefix {length} B");
    }
    match options.blob_min_bytes {
        Some(bytes) => {
            line + &format!(
                ", blob files from {bytes} B with {} B inline",
                options.blob_inline_bytes
            )
        }
        None => line + ", no blob files",
    }
}

/// Formats a keyspace's options as JSON.
pub(crate) fn options_json(options: &KeyspaceOptions) -> Value {
    let compression = options.compression.map(lowercase);
    json!({
        "block_bytes": options.block_bytes,
        "compression": compression,
        "filter": format_filter(options.filter),
        "table_bytes": options.table_bytes,
        "level_base_bytes": options.level_base_bytes,
        "level_fanout": options.level_fanout,
        "level0_tables": options.level0_tables,
        "merge_operator": options.merge_operator,
        "ttl_millis": options.ttl.map(|ttl| ttl.as_millis() as u64),
        "prefix_bytes": options.prefix_bytes,
        "blob_min_bytes": options.blob_min_bytes,
        "blob_inline_bytes": options.blob_inline_bytes,
    })
}

/// Returns the lowercase name of an enum variant, such as an entry kind or a codec.
pub(crate) fn lowercase(variant: impl Debug) -> String {
    format!("{variant:?}").to_lowercase()
}

/// Formats an error on one line. For corruption, the line starts with the file name and offset.
pub(crate) fn error_line(error: &Error) -> String {
    match error {
        Error::Corruption { path, offset, detail } => {
            format!("{} at offset {offset}: {detail}", file_name(path))
        }
        other => other.to_string(),
    }
}

/// Formats an error as JSON, with the file name and offset if it is corruption.
pub(crate) fn error_json(error: &Error) -> Value {
    match error {
        Error::Corruption { path, offset, detail } => {
            json!({ "file": file_name(path), "offset": offset, "reason": detail })
        }
        other => json!({ "reason": other.to_string() }),
    }
}

pub(crate) fn keyspaces_json(records: &[KeyspaceRecord]) -> Value {
    records.iter().map(|record| json!({ "id": record.id.0, "name": record.name })).collect()
}

pub(crate) fn placed_tables_json(tables: &[(KeyspaceId, u8, TableInfo)]) -> Value {
    let placed = tables.iter().map(|(id, level, info)| (id.0, level, table_json(info)));
    placed
        .map(|(id, level, table)| json!({ "keyspace": id, "level": level, "table": table }))
        .collect()
}
