//! The `table` command: prints the properties of an SST file, and optionally dumps or verifies its
//! entries.

use crate::arguments::Table;
use crate::blobs::blob_name;
use crate::database::{Database, file_name, wrong_name};
use crate::error::{CommandResult, Verdict};
use crate::key_text::{escape, escape_short};
use crate::progress::Progress;
use crate::report;
use serde_json::json;
use std::io::Write;
use std::sync::Arc;
use treering_lsm::Error;
use treering_lsm::base::cursor::EntryCursor;
use treering_lsm::file::name::FileKind;
use treering_lsm::file::table_cursor::{ReadAhead, TableCursorOptions};
use treering_lsm::file::table_reader::{TableCheck, TableReader};
use treering_lsm::format::blob::BlobPointer;
use treering_lsm::format::properties::Properties;

/// Cursor options for reading a whole table: read ahead, and do not fill the block cache.
pub(crate) const SCAN_OPTIONS: TableCursorOptions = TableCursorOptions {
    fill_cache: false,
    read_ahead: ReadAhead::Full { chunk_bytes: 256 << 10 },
};

/// Runs the `table` command.
pub(crate) fn run(arguments: &Table, json: bool, out: &mut dyn Write) -> CommandResult {
    let (database, kind) = Database::from_file(&arguments.file)?;
    let Some(FileKind::Table(number)) = kind else {
        return wrong_name(&arguments.file, "table", "000012.sst");
    };
    let table = match database.open_table(number) {
        Err(error @ Error::Corruption { .. }) => return print_corruption(&error, json, out),
        other => other?,
    };
    let verify_result = arguments.verify.then(|| {
        let progress = Progress::new("verifying", table.properties().info.file_bytes);
        progress.set_file(&file_name(&arguments.file));
        table.verify()
    });
    if json {
        print_json(table.properties(), verify_result.as_ref(), out)?;
    } else {
        print(table.properties(), out)?;
    }
    if arguments.entries {
        print_entries(&table, json, out)?;
    }
    match verify_result {
        Some(Err(error @ Error::Corruption { .. })) if !json => print_corruption(&error, json, out),
        Some(Err(Error::Corruption { .. })) => Ok(Verdict::Corrupt),
        Some(Err(error)) => Err(error.into()),
        Some(Ok(check)) if !json => {
            writeln!(out, "OK: {}", check_line(&check))?;
            Ok(Verdict::Intact)
        }
        _ => Ok(Verdict::Intact),
    }
}

/// Formats the counts from a table verification on one line.
pub(crate) fn check_line(check: &TableCheck) -> String {
    format!(
        "{}, {}, {} of them {}",
        report::format_count(check.blocks, "block"),
        report::format_count(check.entries, "entry"),
        check.tombstones,
        if check.tombstones == 1 { "a tombstone" } else { "tombstones" },
    )
}

fn print_corruption(error: &Error, json: bool, out: &mut dyn Write) -> CommandResult {
    if json {
        writeln!(out, "{}", json!({ "damage": report::error_json(error) }))?;
    } else {
        writeln!(out, "corrupt: {}", report::error_line(error))?;
    }
    Ok(Verdict::Corrupt)
}

/// Estimates the compression ratio of the data blocks: uncompressed size divided by stored size.
pub(crate) fn compression_ratio(properties: &Properties) -> f64 {
    let metadata_bytes = properties.index_bytes + properties.filter_bytes;
    let stored_bytes = properties.info.file_bytes.saturating_sub(metadata_bytes);
    properties.data_bytes as f64 / stored_bytes.max(1) as f64
}

fn print(properties: &Properties, out: &mut dyn Write) -> std::io::Result<()> {
    let info = &properties.info;
    let bits_per_key = |bytes: u64| bytes as f64 * 8.0 / properties.key_count.max(1) as f64;
    let mean = |bytes: u64| bytes as f64 / info.entry_count.max(1) as f64;
    writeln!(out, "table {:06}.sst", info.table_id)?;
    if let Some(ingested) = info.ingested {
        writeln!(
            out,
            "  origin         external SST file, original id {:x}",
            ingested.original_id
        )?;
    }
    writeln!(out, "  keyspace       {}, written for L{}", properties.keyspace, properties.level)?;
    writeln!(out, "  format version {}", properties.creation_version)?;
    writeln!(
        out,
        "  file           {} bytes ({})",
        info.file_bytes,
        report::format_bytes(info.file_bytes)
    )?;
    writeln!(
        out,
        "  entries        {}, including {}; {} distinct keys",
        info.entry_count,
        report::format_count(info.tombstone_count, "tombstone"),
        properties.key_count
    )?;
    writeln!(out, "  sequences      {} to {}", info.sequence_min, info.sequence_max)?;
    writeln!(
        out,
        "  keys           \"{}\" to \"{}\", mean {:.1} bytes",
        escape_short(&info.smallest),
        escape_short(&info.largest),
        mean(info.raw_key_bytes)
    )?;
    writeln!(out, "  values         mean {:.1} bytes", mean(info.raw_value_bytes))?;
    if info.blob_count > 0 {
        writeln!(out, "  blob pointers  {}", report::blob_summary(info))?;
    }
    for reference in &info.blob_references {
        let (name, bytes) = (blob_name(reference.number), reference.bytes);
        writeln!(out, "    {name}  {bytes} of {} bytes", reference.file_bytes)?;
    }
    writeln!(
        out,
        "  data           {} blocks of about {}, largest {}, compression {:?}, ratio {:.2}",
        properties.block_count,
        report::format_bytes(u64::from(properties.block_bytes)),
        report::format_bytes(u64::from(properties.largest_block)),
        properties.compression,
        compression_ratio(properties)
    )?;
    writeln!(
        out,
        "  index          {}, {:.1} bits per key",
        report::format_bytes(properties.index_bytes),
        bits_per_key(properties.index_bytes)
    )?;
    writeln!(
        out,
        "  filter         {}: {}, {:.1} actual bits per key",
        report::format_filter(properties.filter),
        report::format_bytes(properties.filter_bytes),
        bits_per_key(properties.filter_bytes)
    )?;
    match properties.prefix_bytes {
        Some(bytes) => writeln!(out, "  filter prefix  {bytes} bytes"),
        None => Ok(()),
    }
}

fn print_json(
    properties: &Properties,
    verify_result: Option<&Result<TableCheck, Error>>,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    let corruption = verify_result.and_then(|it| it.as_ref().err()).map(report::error_json);
    let document = json!({
        "table": report::table_json(&properties.info),
        "format_version": properties.creation_version,
        "keyspace": properties.keyspace,
        "level": properties.level,
        "compression": report::lowercase(properties.compression),
        "filter": report::format_filter(properties.filter),
        "prefix_bytes": properties.prefix_bytes,
        "block_bytes": properties.block_bytes,
        "largest_block": properties.largest_block,
        "blocks": properties.block_count,
        "keys": properties.key_count,
        "index_bytes": properties.index_bytes,
        "filter_bytes": properties.filter_bytes,
        "data_bytes": properties.data_bytes,
        "verified": verify_result.map(Result::is_ok),
        "damage": corruption,
    });
    writeln!(out, "{document}")
}

fn print_entries(table: &Arc<TableReader>, json: bool, out: &mut dyn Write) -> CommandResult<()> {
    let mut cursor = table.cursor(SCAN_OPTIONS);
    cursor.seek_to_first()?;
    while cursor.valid() {
        let (key, tag) = (cursor.key(), cursor.tag());
        let blob = tag.is_blob_pointer().then(|| BlobPointer::decode(cursor.value())).flatten();
        let length = blob.map_or(cursor.value().len(), |(pointer, _)| pointer.value_bytes as usize);
        let kind = report::lowercase(tag.kind());
        if json {
            let mut line = json!({
                "key": escape(key), "sequence": tag.sequence(), "kind": kind, "value_bytes": length
            });
            if tag.is_blob_pointer() {
                line["blob"] = json!(blob.map(|(pointer, inline)| json!({
                    "file": pointer.file,
                    "offset": pointer.frame.offset,
                    "stored_bytes": pointer.frame.bytes,
                    "inline_bytes": inline.len(),
                })));
            }
            writeln!(out, "{line}")?;
        } else {
            let location = match blob {
                Some((pointer, _)) => {
                    format!(" in {} at offset {}", blob_name(pointer.file), pointer.frame.offset)
                }
                None if tag.is_blob_pointer() => " (malformed blob pointer)".to_owned(),
                None => String::new(),
            };
            writeln!(out, "{} @{} {kind} {length}{location}", escape(key), tag.sequence())?;
        }
        cursor.next()?;
    }
    Ok(())
}
