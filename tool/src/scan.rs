//! The `scan` command: prints the entries of a keyspace.
//!
//! It opens the database read-only, which replays the WAL into memory and modifies no files.

use crate::arguments::Scan;
use crate::database::Database;
use crate::error::{CommandError, Verdict};
use crate::key_text::{escape, hexadecimal};
use serde_json::json;
use std::io::Write;
use treering_lsm::{Db, Error, Keyspace, Options, Range, ReadOptions};

/// Runs the `scan` command.
pub(crate) fn run(
    arguments: &Scan,
    json: bool,
    out: &mut dyn Write,
) -> Result<Verdict, CommandError> {
    Database::from_directory(&arguments.directory)?;
    let mut options = Options::default();
    // The memory is for replaying the WAL. A scan reads each block once, so it needs no cache.
    options.memory_limit = 1 << 30;
    let db = Db::open_read_only(&arguments.directory, options)?;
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
    for entry in
        open_range(&keyspace, arguments)?.take(usize::try_from(limit).unwrap_or(usize::MAX))
    {
        let (key, value) = entry?;
        count += 1;
        if !arguments.count {
            print(&key, &value, arguments, json, out)?;
        }
    }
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

fn open_range(keyspace: &Keyspace, arguments: &Scan) -> Result<Range, Error> {
    let options = ReadOptions { fill_cache: false, ..ReadOptions::default() };
    if let Some(prefix) = &arguments.prefix {
        return keyspace.prefix(&prefix.0, &options);
    }
    let (from, to) = (arguments.from.as_ref(), arguments.to.as_ref());
    match (from.map(|key| &key.0[..]), to.map(|key| &key.0[..])) {
        (Some(from), Some(to)) => keyspace.range(from..to, &options),
        (Some(from), None) => keyspace.range(from.., &options),
        (None, Some(to)) => keyspace.range(..to, &options),
        (None, None) => keyspace.range(.., &options),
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
