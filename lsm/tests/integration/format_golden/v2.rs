//! Generates and checks the golden database `v2`, which covers what format version 2 adds.
//!
//! Never overwrite a golden database. To generate one for a new format version, choose a new name
//! (the path is relative to the `lsm` directory):
//!
//! ```text
//! TREERING_GOLDEN_BLOBS=tests/golden/NAME \
//!     cargo test -p treering-lsm --features zstd --test integration format_golden::v2
//! ```
//!
//! The database is built on the simulated disk, and ends with a simulated process kill. It
//! contains:
//!
//! - blob files with every compression type, with and without inline bytes, and with garbage;
//! - tables that point into their own blob files, into older ones, and into none;
//! - a table of a batch larger than a memtable, which has a global sequence number and blob files;
//! - a version that is kept for a snapshot, and merge operands over a value in a blob file;
//! - a keyspace without blob files, and a large value that is only in the WAL.

use super::{
    Contents, Files, assert_matches_golden_text, decode_database, files_of, golden_files,
    save_golden_if_requested,
};
use crate::common::{open, tiny_options};
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    Compression, Durability, Keyspace, KeyspaceOptions, Result, WriteBatch, WriteOptions,
};

fn keyspace_options(compression: Compression, blobs: (Option<u32>, u16)) -> KeyspaceOptions {
    let mut options = tiny_options().default_keyspace;
    options.compression = [compression; 7];
    (options.blob_min_bytes, options.blob_inline_bytes) = blobs;
    options.merge_operator = Some("append".to_owned());
    options.level0_tables = 8;
    options
}

fn key(number: usize) -> Vec<u8> {
    format!("ring/{number:03}").into_bytes()
}

/// Returns a value of 17 to 340 bytes.
fn value(round: usize, number: usize) -> Vec<u8> {
    format!("round {round}, key {number:02}; ").repeat(1 + number % 20).into_bytes()
}

/// Writes to every keyspace without the WAL, which would pad its segment at each flush.
fn put_all(
    keyspaces: &[Keyspace],
    model: &mut Contents,
    round: usize,
    numbers: impl Iterator<Item = usize>,
) -> Result<()> {
    let options = WriteOptions { durability: Some(Durability::None) };
    for number in numbers {
        for keyspace in keyspaces {
            keyspace.put_with(&key(number), &value(round, number), &options)?;
            model.insert((keyspace.name(), key(number)), value(round, number));
        }
    }
    Ok(())
}

/// Builds the database, and returns its files after a process kill and its expected contents.
fn build_database() -> Result<(Files, Contents)> {
    let (disk, mut model, mut options) = (SimDisk::new(3), Contents::new(), tiny_options());
    options.write_buffer_bytes = Some(48 << 10);
    options.default_keyspace = keyspace_options(Compression::Lz4, (Some(64), 0));
    let db = open(&disk, &options)?;
    let keyspaces = [
        db.default_keyspace().clone(),
        db.create_keyspace("dense", keyspace_options(Compression::Zstd, (Some(100), 8)))?,
        db.create_keyspace("plain", keyspace_options(Compression::None, (Some(16), 0)))?,
        db.create_keyspace("unseparated", keyspace_options(Compression::Lz4, (None, 0)))?,
    ];
    put_all(&keyspaces, &mut model, 1, 0..20)?;
    db.flush()?;
    put_all(&keyspaces, &mut model, 2, (0..20).step_by(7))?;
    // A compaction of a key range relocates no value, so it leaves garbage.
    for keyspace in &keyspaces {
        keyspace.compact_range(Some((&key(0), &key(20))))?;
    }

    let mut batch = WriteBatch::new();
    for number in 30..34 {
        let value = vec![number as u8; 30_000];
        batch.put(&keyspaces[0], &key(number), &value)?;
        model.insert((keyspaces[0].name(), key(number)), value);
    }
    db.write(&batch, &WriteOptions::default())?;

    put_all(&keyspaces, &mut model, 3, 8..10)?;
    let snapshot = db.snapshot();
    put_all(&keyspaces, &mut model, 4, 9..11)?;
    keyspaces[1].merge(&key(15), b"in a table")?;
    keyspaces[2].delete(&key(3))?;
    model.remove(&(keyspaces[2].name(), key(3)));
    db.flush()?;
    keyspaces[1].merge(&key(15), b", in the WAL")?;
    model.get_mut(&(keyspaces[1].name(), key(15))).unwrap().extend(b"in a table, in the WAL");
    keyspaces[0].put(&key(19), &value(5, 19))?;
    model.insert((keyspaces[0].name(), key(19)), value(5, 19));
    let files = files_of(&disk.after_kill());
    drop(snapshot);
    Ok((files, model))
}

/// Asserts that `files` covers every feature listed in the module documentation, and returns the
/// decoded contents.
fn assert_covers_version_2(files: &Files) -> Contents {
    let decoded = decode_database(files, true);
    let blobs = &decoded.blobs;
    assert!(blobs.values_by_compression[..3].iter().all(|&count| count > 0), "{blobs:?}");
    assert!(blobs.inline_pointers > 0 && blobs.garbage_records > 0, "{blobs:?}");
    assert!(decoded.manifest.version >= 2 && decoded.merged_values > 0);
    let tables = || decoded.manifest.tables.values().map(|(_, _, info)| info);
    assert!(tables().any(|info| info.blob_references.keys().any(|&file| file > info.table_id)));
    assert!(tables().any(|info| info.blob_references.keys().any(|&file| file < info.table_id)));
    assert!(tables().any(|info| info.ingested.is_some() && info.blob_count > 0));
    assert!(tables().any(|info| info.snapshot_bytes > 0 && info.blob_count == 0));
    let options = decoded.manifest.keyspaces.values().map(|keyspace| keyspace.blob_options);
    assert!(options.eq([(64, 0), (100, 8), (16, 0), (0, 0)].map(Some)));
    assert!(decoded.wal.entries.iter().any(|entry| entry.value.len() > 300));
    decoded.contents
}

#[test]
fn independent_reader_decodes_golden_v2() {
    assert_matches_golden_text("v2", &assert_covers_version_2(&golden_files("v2")));
}

/// The generator must still produce a database with the same features in the current release.
#[test]
fn golden_v2_can_be_regenerated() {
    let (files, model) = build_database().unwrap();
    assert_eq!(assert_covers_version_2(&files), model);
    save_golden_if_requested("TREERING_GOLDEN_BLOBS", file!(), &files, &model);
}
