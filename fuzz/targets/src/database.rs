//! Fuzzes a whole database directory: opens it, reads everything, writes to it, closes it and
//! reopens it.
//!
//! ```text
//! input:  mode u8 │ archive        odd modes fix all checksums
//! ```
//!
//! Invariant: the database either opens, or fails with a corruption error that has the path of one
//! of its files. A failed open modifies no existing file. An open database returns the same entries
//! forward and backward, and keeps them and any new writes across a flush, a compaction and a
//! reopen. Memory use is bounded by the files, the configured limit and the largest block.

use crate::archive::{DIRECTORY, Files, create_disk, pack, read_files, unpack};
use crate::input::Input;
use crate::samples::open;
use crate::{Target, fix_checksums, samples};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use treering_lsm::base::key::{FileNumber, KeyspaceId, SEQUENCE_MAX};
use treering_lsm::base::limits::NUMBER_MAX;
use treering_lsm::file::manifest::ManifestWriter;
use treering_lsm::format::edit::{KeyspaceRecord, VersionEdit, WalPosition};
use treering_lsm::format::log::LSN_MAX;
use treering_lsm::io::Disk;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Db, Error, Keyspace, KeyspaceOptions, ReadOptions, Result};

pub(crate) const TARGET: Target = Target {
    name: "database",
    invariant: "a directory opens and reads consistently, or is rejected as corrupt and left \
        unchanged",
    run,
    seeds,
};

/// Maximum number of entries, and of bytes, that one scan copies.
const ENTRIES_MAX: usize = 4000;
const BYTES_MAX: usize = 1 << 20;
/// Maximum number of background work steps to run after the flush.
const BACKGROUND_STEPS_MAX: usize = 40;

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

fn run(data: &[u8]) {
    let mut input = Input::new(data);
    let mode = input.u8();
    let mut files = unpack(&mut input);
    if !mode.is_multiple_of(2) {
        fix_checksums::files(&mut files);
    }
    let disk = create_disk(&files);
    let db = match open(&disk) {
        Ok(db) => db,
        Err(error) => {
            assert_is_corruption(&error);
            let files_after = read_files(&disk);
            for (name, bytes) in &files {
                assert!(
                    files_after.get(name) == Some(bytes),
                    "the failed open modified {name}: {error}"
                );
            }
            return;
        }
    };
    if let Err(error) = exercise(&disk, db, mode.is_multiple_of(2)) {
        assert_is_corruption(&error);
    }
}

/// Asserts that `error` reports invalid data and has the path of the database or one of its files.
fn assert_is_corruption(error: &Error) {
    let path = match error {
        Error::Corruption { path, .. }
        | Error::NotADatabase { path, .. }
        | Error::NewerFormat { path, .. } => path,
        Error::Poisoned { cause } => return assert_is_corruption(cause),
        other => panic!("expected a corruption error, got: {other:?}"),
    };
    assert!(path.starts_with(DIRECTORY), "{error}");
}

/// Reads, writes, compacts and reopens the database, stopping at the first error. A corrupt table
/// is detected only when it is read, so any step can fail.
///
/// Results are compared only if `strict` is set. Once checksums have been fixed, the manifest can
/// put a table in the wrong level and a table can be unsorted, so only the kinds of errors can be
/// checked.
fn exercise(disk: &SimDisk, db: Db, strict: bool) -> Result<()> {
    let names = db.keyspace_names();
    let mut expected = Vec::new();
    for name in &names {
        expected.push(scan(&db.keyspace(name)?, strict)?);
    }
    let keyspace = db.default_keyspace().clone();
    keyspace.put(b"~put", b"value")?;
    keyspace.delete(b"~gone")?;
    if let Some(map) = &mut expected[0] {
        map.insert(b"~put".to_vec(), b"value".to_vec());
        map.remove(&b"~gone"[..]);
    }
    check(&db, &names, &expected, strict)?;
    db.flush()?;
    for _ in 0..BACKGROUND_STEPS_MAX {
        if !db.step()? {
            break;
        }
    }
    check(&db, &names, &expected, strict)?;
    let verified = db.verify();
    drop(keyspace);
    db.close()?;

    let db = open(disk).expect("a cleanly closed database reopens");
    check(&db, &names, &expected, strict)?;
    verified?;
    db.compact()?;
    check(&db, &names, &expected, strict)
}

fn check(db: &Db, names: &[String], expected: &[Option<Map>], strict: bool) -> Result<()> {
    for (name, expected) in names.iter().zip(expected) {
        let keyspace = db.keyspace(name)?;
        let (Some(actual), Some(expected)) = (scan(&keyspace, strict)?, expected) else { continue };
        assert!(!strict || actual == *expected, "the contents of keyspace {name:?} changed");
    }
    Ok(())
}

/// Returns the contents of `keyspace`, or `None` if they exceed the scan limits. If `strict` is
/// set, checks that a forward scan, a backward scan and point lookups agree.
fn scan(keyspace: &Keyspace, strict: bool) -> Result<Option<Map>> {
    let mut cursor = keyspace.cursor(&ReadOptions::default())?;
    let mut entries: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
    let mut bytes = 0;
    let mut valid = cursor.seek_to_first()?;
    while valid {
        bytes += cursor.key().len() + cursor.value().len();
        if entries.len() == ENTRIES_MAX || bytes > BYTES_MAX {
            return Ok(None);
        }
        entries.push((cursor.key().to_vec(), cursor.value().to_vec()));
        valid = cursor.next()?;
    }
    let is_sorted = entries.windows(2).all(|pair| pair[0].0 < pair[1].0);
    let mut backward_index = entries.len();
    let mut valid = cursor.seek_to_last()?;
    let mut entries_match = true;
    while valid && backward_index > 0 {
        backward_index -= 1;
        entries_match &= cursor.key() == entries[backward_index].0
            && cursor.value() == entries[backward_index].1;
        valid = cursor.prev()?;
    }
    if strict {
        assert!(
            is_sorted && entries_match && !valid && backward_index == 0,
            "forward and backward scans differ"
        );
    }
    for (key, value) in entries.iter().step_by(entries.len() / 32 + 1) {
        let actual = keyspace.get(key)?;
        assert!(
            !strict || actual.as_deref() == Some(&value[..]),
            "a point lookup disagrees with the scan"
        );
    }
    Ok(Some(entries.into_iter().collect()))
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (commits, close) in
        [(0, true), (5, false), (5, true), (30, false), (60, true), (110, false)]
    {
        let files = samples::database(commits, close);
        for mode in [0, 1] {
            seeds.push([&[mode], &pack(&files)[..]].concat());
        }
    }
    seeds.extend(extreme_manifests().into_iter().map(|files| [&[0], &pack(&files)[..]].concat()));
    for files in [10, 30, 60].map(samples::database_with_blob_files) {
        seeds.extend([0, 1].map(|mode| [&[mode], &pack(&files)[..]].concat()));
    }
    seeds
}

/// Returns databases without tables whose manifests hold the largest valid numbers and options.
fn extreme_manifests() -> Vec<Files> {
    let record = |id: u32, options: KeyspaceOptions| {
        let name = samples::KEYSPACE_NAMES[id as usize].to_owned();
        KeyspaceRecord { id: KeyspaceId(id), name, options, expires_from: 0 }
    };
    let initial_edit = VersionEdit {
        keyspaces: vec![record(0, samples::tiny_options().default_keyspace)],
        wal_start: Some(WalPosition { epoch: 1, lsn: 0 }),
        ..VersionEdit::default()
    };
    let mut largest_options = KeyspaceOptions::default();
    largest_options.block_bytes = 1 << 20;
    largest_options.table_bytes = 1 << 30;
    largest_options.level_base_bytes = u64::MAX;
    largest_options.level_fanout = 100;
    largest_options.level0_tables = 64;
    let edits = [
        VersionEdit { next_file_number: Some(NUMBER_MAX), ..VersionEdit::default() },
        VersionEdit { last_sequence: Some(SEQUENCE_MAX), ..VersionEdit::default() },
        VersionEdit { last_sequence: Some(SEQUENCE_MAX - 1), ..VersionEdit::default() },
        VersionEdit {
            wal_start: Some(WalPosition { epoch: NUMBER_MAX, lsn: 0 }),
            ..VersionEdit::default()
        },
        VersionEdit {
            wal_start: Some(WalPosition { epoch: 2, lsn: LSN_MAX }),
            ..VersionEdit::default()
        },
        VersionEdit { durable_lsn: Some(LSN_MAX), ..VersionEdit::default() },
        VersionEdit { keyspaces: vec![record(1, largest_options)], ..VersionEdit::default() },
    ];
    edits.iter().map(|edit| write_manifest(&[&initial_edit, edit])).collect()
}

fn write_manifest(edits: &[&VersionEdit]) -> Files {
    let disk = create_disk(&Files::new());
    let handle: Arc<dyn Disk> = Arc::new(disk.clone());
    let directory = Path::new(DIRECTORY);
    let message = "no faults are injected";
    let number = FileNumber(1);
    let mut writer = ManifestWriter::create(&handle, directory, number, edits[0]).expect(message);
    for edit in &edits[1..] {
        writer.append(edit).expect(message);
    }
    read_files(&disk)
}
