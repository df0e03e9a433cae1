//! Fuzzes the decoder for version edits, which are the records of the manifest.
//!
//! Invariant: decoding either fails with a message or yields an edit that round-trips. Memory use
//! is the decoded edit.

use crate::Target;
use treering_lsm::base::key::{FileNumber, KeyspaceId};
use treering_lsm::base::options::KeyspaceOptions;
use treering_lsm::format::edit::{KeyspaceRecord, VersionEdit, WalPosition};
use treering_lsm::format::table_info::{BlobReference, TableInfo};

pub(crate) const TARGET: Target =
    Target { name: "edit", invariant: "a version edit is rejected or round-trips", run, seeds };

fn run(data: &[u8]) {
    match VersionEdit::decode(data) {
        Ok(edit) => {
            let mut bytes = Vec::new();
            edit.encode(&mut bytes);
            assert_eq!(VersionEdit::decode(&bytes), Ok(edit));
        }
        Err(detail) => assert!(!detail.is_empty()),
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let info = TableInfo {
        table_id: 9,
        file_bytes: 4096,
        tail_offset: 2048,
        smallest: b"a".to_vec(),
        largest: b"z".to_vec(),
        entry_count: 3,
        tombstone_count: 1,
        sequence_min: 5,
        sequence_max: 300,
        raw_key_bytes: 30,
        raw_value_bytes: 3000,
        applied: 250,
        ..TableInfo::default()
    };
    let with_blobs = TableInfo {
        snapshot_bytes: 40,
        blob_count: 2,
        blob_bytes: 1500,
        blob_references: vec![
            BlobReference { number: 4, file_bytes: 9000, bytes: 500 },
            BlobReference { number: 10, file_bytes: 1016, bytes: 1000 },
        ],
        ..info.clone()
    };
    let flushed = VersionEdit {
        added_tables: vec![
            (KeyspaceId(0), 0, with_blobs.clone()),
            (KeyspaceId(1), 0, with_blobs.ingested_as(9, 301)),
        ],
        ..VersionEdit::default()
    };
    let numbers = VersionEdit {
        next_file_number: Some(300),
        last_sequence: Some(1 << 40),
        wal_start: Some(WalPosition { epoch: 4, lsn: 1 << 20 }),
        durable_lsn: Some(1 << 21),
        ..VersionEdit::default()
    };
    let keyspace = KeyspaceRecord {
        id: KeyspaceId(1),
        name: "other".into(),
        options: KeyspaceOptions::default(),
        expires_from: 0,
    };
    let created = VersionEdit { keyspaces: vec![keyspace], ..numbers.clone() };
    let moved = VersionEdit {
        added_tables: vec![
            (KeyspaceId(0), 2, info.clone()),
            (KeyspaceId(1), 0, info.ingested_as(11, 301)),
        ],
        removed_tables: vec![(KeyspaceId(0), 1, FileNumber(9))],
        ..VersionEdit::default()
    };
    let encode = |edit: VersionEdit| {
        let mut bytes = Vec::new();
        edit.encode(&mut bytes);
        bytes
    };
    [VersionEdit::default(), numbers, created, moved, flushed].map(encode).into_iter().collect()
}
