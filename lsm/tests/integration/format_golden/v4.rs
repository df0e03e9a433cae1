//! Generates and checks the golden databases `v4` and `v4-later`, which cover what format version 4
//! adds. Only the second has a mirror of its manifest, and a blob file with parity.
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
use crate::blobs::dictionaries::documents;
use crate::common::{open, tiny_options};
use crate::fixture::value;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Durability, FormatVersion, Result};

/// Builds the database, and returns its files and its expected contents.
fn build_database() -> Result<(Files, Contents)> {
    let (disk, mut model, mut options) = (SimDisk::new(4), Contents::new(), tiny_options());
    options.format_version = Some(FormatVersion::V3);
    options.default_keyspace.blob_min_bytes = Some(100);
    options.write_buffer_bytes = Some(64 << 10);
    options.default_keyspace.table_bytes = 64 << 10;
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
        for (number, document) in documents(20, 1000).into_iter().enumerate() {
            let key = format!("document/{version}/{number:02}").into_bytes();
            db.put(&key, &document)?;
            model.insert(("default".to_owned(), key), document);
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
    assert!(decoded.blobs.values_by_compression[3] > 20);
    assert!(files.keys().any(|name| name.starts_with("MIRROR")));
    decoded.contents
}

#[test]
fn independent_reader_decodes_golden_v4() {
    assert_matches_golden_text("v4", &decode_database(&golden_files("v4"), false).contents);
    assert_matches_golden_text("v4-later", &assert_covers_version_4(&golden_files("v4-later")));
}

/// The generator must still produce a database with the same features in the current release.
#[test]
fn golden_v4_can_be_regenerated() {
    let (files, model) = build_database().unwrap();
    assert_eq!(assert_covers_version_4(&files), model);
    save_golden_if_requested("TREERING_GOLDEN_RAISED", file!(), &files, &model);
}
