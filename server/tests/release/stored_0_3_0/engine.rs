//! A storage engine database whose blob files have dictionaries.

use crate::contents::verify_database;
use crate::fixture::{files_of, unpack};
use std::path::Path;
use treering_lsm::{Db, Options};

const KEYSPACES: [&str; 2] = ["default", "zstd"];
const LZ4_WITH_DICTIONARY: u8 = 3;
const ZSTD_WITH_DICTIONARY: u8 = 4;

/// Returns the compression of each record in the blob files, as `format.md` describes them.
fn compressions(database: &Path) -> Vec<u8> {
    let mut found = Vec::new();
    for path in files_of(database, ".blob") {
        let file = std::fs::read(path).unwrap();
        let mut records = &file[16..];
        while let Some((length, rest)) = records.split_first_chunk() {
            let frame;
            (frame, records) = rest.split_at(u32::from_le_bytes(*length) as usize);
            found.push(frame[frame.len() - 8]);
        }
    }
    found
}

#[test]
fn unclosed_database_with_dictionaries_opens_with_every_entry() {
    let directory = unpack("0.3.0/engine");
    let [path, expected] = ["database", "database.txt"].map(|it| directory.path().join(it));
    let found = compressions(&path);
    for kind in [LZ4_WITH_DICTIONARY, ZSTD_WITH_DICTIONARY] {
        assert!(found.iter().filter(|it| **it == kind).count() > 100, "{found:?}");
    }
    let db = Db::open(&path, Options::default()).unwrap();
    verify_database(&db, &KEYSPACES, &expected);

    // This version's compactions and garbage collection read the released files.
    db.compact().unwrap();
    db.close().unwrap();
    verify_database(&Db::open(&path, Options::default()).unwrap(), &KEYSPACES, &expected);
}
