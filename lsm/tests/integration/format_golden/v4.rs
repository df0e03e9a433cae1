//! Generates and checks the golden database `v4`, which covers what format version 4 adds.
//!
//! Never overwrite a golden database. To generate one for a new format version, choose a new name
//! (the path is relative to the `lsm` directory):
//!
//! ```text
//! TREERING_GOLDEN_RAISED=tests/golden/NAME \
//!     cargo test -p treering-lsm --features zstd --test integration format_golden::v4
//! ```
//!
//! The database is built on the simulated disk, and is closed. It was created with version 3 and
//! raised while it was open. It has a table and a blob file from before the raise, and from after.

use super::{
    Contents, Files, assert_matches_golden_text, decode_database, files_of, golden_files,
    save_golden_if_requested,
};
use crate::common::{open, tiny_options};
use crate::fixture::value;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Durability, FormatVersion, Result};

/// Builds the database, and returns its files and its expected contents.
fn build_database() -> Result<(Files, Contents)> {
    let (disk, mut model, mut options) = (SimDisk::new(4), Contents::new(), tiny_options());
    options.format_version = Some(FormatVersion::V3);
    options.default_keyspace.blob_min_bytes = Some(100);
    // The WAL would pad its segment at each flush.
    options.durability = Durability::None;
    let db = open(&disk, &options)?;
    for version in [FormatVersion::V3, FormatVersion::V4] {
        db.raise_format_version(version)?;
        for (name, bytes) in [("small", 10), ("large", 2000)] {
            let key = format!("{name}/{version}").into_bytes();
            let value = value(version.number().into(), bytes);
            db.put(&key, &value)?;
            model.insert(("default".to_owned(), key), value);
        }
        db.flush()?;
    }
    db.close()?;
    Ok((files_of(&disk), model))
}

/// Asserts that `files` covers the features listed in the module documentation, and returns the
/// decoded contents.
fn assert_covers_version_4(files: &Files) -> Contents {
    let decoded = decode_database(files, false);
    assert_eq!((decoded.manifest.version, decoded.manifest.tables.len()), (4, 2));
    assert_eq!(decoded.blobs.values_by_compression.iter().sum::<usize>(), 2);
    decoded.contents
}

#[test]
fn independent_reader_decodes_golden_v4() {
    assert_matches_golden_text("v4", &assert_covers_version_4(&golden_files("v4")));
}

/// The generator must still produce a database with the same features in the current release.
#[test]
fn golden_v4_can_be_regenerated() {
    let (files, model) = build_database().unwrap();
    assert_eq!(assert_covers_version_4(&files), model);
    save_golden_if_requested("TREERING_GOLDEN_RAISED", file!(), &files, &model);
}
