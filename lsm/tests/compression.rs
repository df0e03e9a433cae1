//! Tests the behaviour of a build that lacks a compression algorithm. The tests pass with any set
//! of Cargo features, but cover the most when neither `lz4` nor `zstd` is enabled.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "test code that uses real files"
)]

use std::collections::BTreeMap;
use std::path::Path;
use treering_lsm::{Compression, Db, Error, KeyspaceOptions, Options};

const COMPRESSIONS: [Compression; 3] = [Compression::None, Compression::Lz4, Compression::Zstd];

/// Asserts that `result` is `Ok` if `compression` is built in, and otherwise an error that names
/// the missing Cargo feature.
fn assert_ok_if_built_in<T>(compression: Compression, result: treering_lsm::Result<T>) {
    match result {
        Ok(_) => {
            assert!(compression.is_built_in(), "{compression:?} was accepted but is not built in")
        }
        Err(error) => {
            assert!(!compression.is_built_in(), "{compression:?}: {error}");
            assert!(matches!(error, Error::InvalidOption { option: "compression", .. }), "{error}");
            let feature = format!("{compression:?}").to_lowercase();
            assert!(error.to_string().contains(&format!("the {feature:?} feature")), "{error}");
        }
    }
}

#[test]
fn keyspace_options_reject_unsupported_compression() {
    let directory = tempfile::tempdir().unwrap();
    let db = Db::open(directory.path(), Options::default()).unwrap();
    for compression in COMPRESSIONS {
        let mut options = KeyspaceOptions::default();
        options.compression[6] = compression;
        assert_ok_if_built_in(compression, db.default_keyspace().set_options(options.clone()));
        assert_ok_if_built_in(
            compression,
            db.create_keyspace(&format!("{compression:?}"), options),
        );
    }
    let supported = COMPRESSIONS.iter().filter(|compression| compression.is_built_in()).count();
    assert_eq!(db.keyspace_names().len(), 1 + supported);
    db.put(b"key", b"value").unwrap();
    db.compact().unwrap();
    assert_eq!(db.get(b"key").unwrap().unwrap(), b"value");
}

fn files(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap());
    entries
        .map(|entry| {
            (entry.file_name().into_string().unwrap(), std::fs::read(entry.path()).unwrap())
        })
        .collect()
}

/// The golden database uses every compression type. The error names the first unsupported one.
#[test]
fn database_with_unsupported_compression_is_rejected_unmodified() {
    let golden = files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/v1"));
    let directory = tempfile::tempdir().unwrap();
    for (name, bytes) in &golden {
        std::fs::write(directory.path().join(name), bytes).unwrap();
    }
    let missing = COMPRESSIONS.into_iter().find(|compression| !compression.is_built_in());
    for read_only in [true, false] {
        let options = Options::default();
        let result = match read_only {
            true => Db::open_read_only(directory.path(), options),
            false => Db::open(directory.path(), options),
        };
        assert_ok_if_built_in(missing.unwrap_or(Compression::None), result);
        if missing.is_some() {
            let mut remaining = files(directory.path());
            remaining.remove("LOCK");
            let mut golden = golden.clone();
            golden.remove("LOCK");
            assert!(remaining == golden, "{:?}", remaining.keys());
        }
    }
}
