//! Generates and checks the golden database `v3`, which covers what format version 3 adds.
//!
//! Never overwrite a golden database. To generate one for a new format version, choose a new name
//! (the path is relative to the `lsm` directory):
//!
//! ```text
//! TREERING_GOLDEN_DICTIONARIES=tests/golden/NAME \
//!     cargo test -p treering-lsm --features zstd --test integration format_golden::v3
//! ```
//!
//! The database is built on the simulated disk, and is closed. It contains:
//!
//! - values that LZ4 and Zstandard have compressed with a dictionary;
//! - dictionaries with compressed and uncompressed values, and with a deleted one;
//! - a dictionary whose first value starts with the magic number of trained Zstandard dictionaries;
//! - a padded record;
//! - a full key sample, and smaller ones.

use super::{
    Contents, Files, assert_matches_golden_text, decode_database, files_of, golden_files,
    save_golden_if_requested,
};
use crate::blobs::documents::Schema;
use crate::common::{open, tiny_options};
use crate::fixture::value;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Compression, Durability, Result, WriteOptions};

fn key(number: u64) -> Vec<u8> {
    format!("ring/{number:03}").into_bytes()
}

/// Builds the database, and returns its files and its expected contents.
fn build_database() -> Result<(Files, Contents)> {
    let (disk, mut model, mut options) = (SimDisk::new(3), Contents::new(), tiny_options());
    options.write_buffer_bytes = Some(128 << 10);
    let (db, schema) = (open(&disk, &options)?, Schema::new(3));
    // The WAL would pad its segment at each flush.
    let unlogged = WriteOptions { durability: Some(Durability::None) };
    for (name, kind, key_count) in [("lz4", Compression::Lz4, 70), ("zstd", Compression::Zstd, 10)]
    {
        let mut options = options.default_keyspace.clone();
        (options.compression, options.blob_min_bytes) = ([kind; 7], Some(100));
        let keyspace = db.create_keyspace(name, options)?;
        for number in 0..key_count {
            let value = match number {
                0 => [&0xec30_a437u32.to_le_bytes()[..], &value(1, 100)].concat(),
                1..10 => schema.document(number, 1000),
                _ => b"small".to_vec(),
            };
            keyspace.put_with(&key(number), &value, &unlogged)?;
            model.insert((name.to_owned(), key(number)), value);
        }
        db.flush()?;
        keyspace.delete_with(&key(4), &unlogged)?;
        model.remove(&(name.to_owned(), key(4)));
        // A compaction of a key range relocates no value, so it leaves garbage.
        keyspace.compact_range(Some((&key(0), &key(key_count))))?;
    }
    let mut options = options.default_keyspace;
    options.blob_min_bytes = Some(100);
    db.create_keyspace("padded", options)?.put_with(&key(0), &value(0, 8000), &unlogged)?;
    model.insert(("padded".to_owned(), key(0)), value(0, 8000));
    db.flush()?;
    db.close()?;
    Ok((files_of(&disk), model))
}

/// Asserts that `files` covers the features listed in the module documentation, and returns the
/// decoded contents.
fn assert_covers_version_3(files: &Files) -> Contents {
    let decoded = decode_database(files, false);
    let blobs = &decoded.blobs;
    assert!(blobs.values_by_compression.iter().all(|&count| count > 0), "{blobs:?}");
    assert!(
        decoded.manifest.version >= 3 && blobs.garbage_records == 2 && blobs.padded_records == 1,
        "{blobs:?}"
    );
    let tables = decoded.manifest.tables.values();
    let sample_sizes = tables.map(|(_, _, info)| info.sampled_hashes.as_ref().unwrap().len());
    assert!(sample_sizes.eq([64, 9, 1]));
    decoded.contents
}

#[test]
fn independent_reader_decodes_golden_v3() {
    assert_matches_golden_text("v3", &assert_covers_version_3(&golden_files("v3")));
}

/// The generator must still produce a database with the same features in the current release.
#[test]
fn golden_v3_can_be_regenerated() {
    let (files, model) = build_database().unwrap();
    assert_eq!(assert_covers_version_3(&files), model);
    save_golden_if_requested("TREERING_GOLDEN_DICTIONARIES", file!(), &files, &model);
}
