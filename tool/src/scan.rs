//! The `scan` command: prints the entries of a keyspace.
//!
//! It opens the database read-only, which replays the WAL into memory and modifies no files.

use crate::arguments::Scan;
use crate::database::Database;
use crate::error::{CommandError, CommandResult, Verdict};
use crate::key_text::{Key, escape, hexadecimal};
use crate::live;
use serde_json::json;
use std::io::Write;
use treering_lsm::base::key_range::prefix_end;
use treering_lsm::{Cursor, Error, Keyspace, ReadOptions};

/// Runs the `scan` command.
pub(crate) fn run(arguments: &Scan, json: bool, out: &mut dyn Write) -> CommandResult {
    Database::from_directory(&arguments.directory)?;
    let db = live::open(&arguments.directory)?;
    let keyspace = match db.keyspace(&arguments.keyspace) {
        Err(Error::KeyspaceNotFound { name }) => {
            let available = db.keyspace_names().join(", ");
            return CommandError::usage(format!(
                "no keyspace named {name:?}; available keyspaces: {available}"
            ));
        }
        other => other?,
    };
    let mut count = 0u64;
    let limit = arguments.limit.unwrap_or(u64::MAX);
    let mut cursor = open_cursor(&keyspace, arguments)?;
    // Stop before the cursor reads a value beyond the limit, which may be corrupt.
    while count < limit && if count == 0 { cursor.seek_to_first()? } else { cursor.next()? } {
        count += 1;
        if !arguments.count {
            print(cursor.key(), cursor.value(), arguments, json, out)?;
        }
    }
    drop(cursor);
    if arguments.count && json {
        writeln!(out, "{}", json!({ "count": count }))?;
    } else if arguments.count {
        writeln!(out, "{count}")?;
    }
    let other_keyspaces = db.keyspace_names().split_off(1).join(", ");
    let is_full_scan =
        arguments.from.is_none() && arguments.to.is_none() && arguments.prefix.is_none();
    if count == 0
        && is_full_scan
        && limit > 0
        && keyspace.id().0 == 0
        && !other_keyspaces.is_empty()
    {
        // Print the hint to stderr, because stdout may be piped to another program.
        eprintln!(
            "treering-tool: the keyspace \"default\" is empty; use --keyspace to scan another: \
             {other_keyspaces}"
        );
    }
    drop(keyspace);
    db.close()?;
    Ok(Verdict::Intact)
}

/// Opens a cursor over the requested keys. It reads blob files only if values are printed.
fn open_cursor(keyspace: &Keyspace, arguments: &Scan) -> Result<Cursor, Error> {
    let bytes = |key: &Option<Key>| key.as_ref().map(|key| key.0.clone());
    let (lower_bound, upper_bound) = match &arguments.prefix {
        Some(prefix) => (Some(prefix.0.clone()), prefix_end(&prefix.0)),
        None => (bytes(&arguments.from), bytes(&arguments.to)),
    };
    let options =
        ReadOptions { fill_cache: false, lower_bound, upper_bound, ..ReadOptions::default() };
    match arguments.count || arguments.keys_only {
        true => keyspace.inline_only().cursor(&options),
        false => keyspace.cursor(&options),
    }
}

fn print(
    key: &[u8],
    value: &[u8],
    arguments: &Scan,
    json: bool,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    let text = |bytes: &[u8]| if arguments.hex { hexadecimal(bytes) } else { escape(bytes) };
    if arguments.raw {
        out.write_all(key)?;
        if !arguments.keys_only {
            out.write_all(b"\t")?;
            out.write_all(value)?;
        }
        return out.write_all(b"\n");
    }
    match (json, arguments.keys_only) {
        (true, true) => writeln!(out, "{}", json!({ "key": text(key) })),
        (true, false) => {
            writeln!(out, "{}", json!({ "key": text(key), "value": text(value) }))
        }
        (false, true) => writeln!(out, "{}", text(key)),
        (false, false) => writeln!(out, "{} = {}", text(key), text(value)),
    }
}
