//! A storage engine database with blob files, and a `BackupEngine` directory.

use crate::contents::verify_database;
use crate::fixture::{files_of, unpack};
use std::path::Path;
use std::time::Duration;
use treering_lsm::{BackupEngine, Compression, Db, Options};

const KEYSPACES: [&str; 5] = ["appended", "default", "expiring", "uncompressed", "zstd"];

/// Checks that `db` has exactly the keyspaces of the fixture, and the entries in `expected`.
fn verify(db: &Db, expected: &Path) {
    verify_database(db, &KEYSPACES, expected);
    let options = |name| db.keyspace(name).unwrap().options().unwrap();
    assert_eq!(options("appended").merge_operator.as_deref(), Some("append"));
    assert_eq!(options("expiring").ttl, Some(Duration::from_secs(100 * 365 * 86400)));
    assert_eq!(options("uncompressed").blob_inline_bytes, 8);
    assert!(options("zstd").compression.iter().all(|it| *it == Compression::Zstd));
}

fn open_with_blob_files(path: &Path) -> Db {
    assert!(files_of(path, ".blob").len() >= KEYSPACES.len(), "the fixture lacks blob files");
    Db::open(path, Options::default()).unwrap()
}

#[test]
fn unclosed_database_with_blob_files_opens_with_every_entry() {
    let directory = unpack("0.2.0/engine");
    let [path, expected] = ["database", "database.txt"].map(|it| directory.path().join(it));
    let db = open_with_blob_files(&path);
    verify(&db, &expected);

    // This version's compactions read the released files, and carry their pointers over.
    db.compact().unwrap();
    db.close().unwrap();
    verify(&open_with_blob_files(&path), &expected);
}

#[test]
fn engine_backups_restore_and_accept_new_backups() {
    let directory = unpack("0.2.0/engine-backups");
    let path = |name: &str| directory.path().join(name);
    let mut backups = BackupEngine::open(path("backups")).unwrap();
    assert_eq!(backups.list().unwrap().iter().map(|it| it.id).collect::<Vec<_>>(), [2, 3]);
    let restore = |backups: &BackupEngine, id, expected| {
        backups.verify(id).unwrap();
        let target = path(&format!("restored-{id}"));
        backups.restore(id, &target).unwrap();
        let db = open_with_blob_files(&target);
        verify(&db, &path(expected));
        db
    };
    restore(&backups, 2, "backup-2.txt");
    let db = restore(&backups, 3, "backup-3.txt");

    // Files that the new backup shares with the released ones survive the deletion of those.
    assert_eq!(backups.create(&db).unwrap().id, 4);
    assert_eq!(backups.delete_old(1).unwrap(), [2, 3]);
    restore(&backups, 4, "backup-3.txt");
}
