//! Tests the convenience calls: existence checks, first and last entries, prefix scans, WAL syncs
//! and resuming a change feed from its position.

use crate::common::{open, tiny_options};
use crate::fixture::files;
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::{
    Counter, Db, Durability, Error, Isolation, PinnedSlice, ReadOptions, Result, WriteOptions,
};

type Entry = (Vec<u8>, PinnedSlice);

fn text(entry: Entry) -> String {
    format!("{}={}", entry.0.escape_ascii(), entry.1.escape_ascii())
}

fn one(entry: Result<Option<Entry>>) -> String {
    entry.unwrap().map(text).unwrap_or_default()
}

fn all(entries: Result<impl Iterator<Item = Result<Entry>>>) -> String {
    entries.unwrap().map(|entry| text(entry.unwrap())).collect::<Vec<_>>().join(" ")
}

fn open_with_keys(keys: &[&str]) -> Db {
    let db = open(&SimDisk::new(1), &tiny_options()).unwrap();
    keys.iter().for_each(|key| db.put(key.as_bytes(), b"1").unwrap());
    db
}

#[test]
fn first_last_and_scans_skip_deleted_keys() {
    let db = open_with_keys(&[]);
    assert!(db.first().unwrap().is_none() && db.last().unwrap().is_none());
    let db = open_with_keys(&["a", "b/1", "b/2", "c", "d", "e"]);
    assert_eq!([one(db.first()), one(db.last())], ["a=1", "e=1"]);
    db.flush().unwrap();
    db.delete(b"a").unwrap();
    db.delete_range("d"..).unwrap();
    db.put(b"c", b"2").unwrap();
    assert_eq!([one(db.first()), one(db.last())], ["b/1=1", "c=2"]);
    assert_eq!(all(db.range("b/2"..)), "b/2=1 c=2");
    assert_eq!(all(db.prefix(b"b/").map(Iterator::rev)), "b/2=1 b/1=1");
}

#[test]
fn contains_key_is_exact_and_reads_no_blob_file() {
    let (disk, mut options) = (SimDisk::new(1), tiny_options());
    options.default_keyspace.blob_min_bytes = Some(256);
    let db = open(&disk, &options).unwrap();
    for key in ["large", "deleted"] {
        db.put(key.as_bytes(), &[7; 1000]).unwrap();
    }
    db.put(b"empty", b"").unwrap();
    db.flush().unwrap();
    drop(db);
    let db = open(&disk, &options).unwrap();
    let before = ReadOptions { snapshot: Some(db.snapshot()), ..Default::default() };
    db.delete(b"deleted").unwrap();

    disk.fail_matching(files("blob"), libc::EIO, false);
    let exists = |key: &str| db.contains_key(key.as_bytes()).unwrap();
    assert_eq!(["large", "empty", "deleted", "missing"].map(exists), [true, true, false, false]);
    assert!(db.default_keyspace().contains_key_with(b"deleted", &before).unwrap());
    assert_eq!(disk.fault_count(), 0);
    assert!(db.get(b"large").is_err(), "the value must be in a blob file");
}

#[test]
fn transactions_and_indexed_batches_see_their_own_writes() {
    let db = open_with_keys(&["a", "b/1", "b/2", "c"]);
    let keyspace = db.default_keyspace();
    macro_rules! check {
        ($writes:expr) => {{
            let mut writes = $writes;
            writes.delete(keyspace, b"a").unwrap();
            writes.put(keyspace, b"b/3", b"2").unwrap();
            writes.put(keyspace, b"\xff\xff", b"3").unwrap();
            assert!(!writes.contains_key(keyspace, b"a").unwrap());
            assert!(writes.contains_key(keyspace, b"b/3").unwrap());
            assert!(writes.contains_key(keyspace, b"c").unwrap());
            assert_eq!(one(writes.first(keyspace)), "b/1=1");
            assert_eq!(one(writes.last(keyspace)), r"\xff\xff=3");
            assert_eq!(all(writes.prefix(keyspace, b"b/")), "b/1=1 b/2=1 b/3=2");
            assert_eq!(all(writes.prefix(keyspace, b"\xff")), r"\xff\xff=3");
        }};
    }
    check!(db.transaction(Isolation::Snapshot));
    check!(db.indexed_batch());
}

#[test]
fn serializable_transaction_conflicts_with_changes_to_what_it_checked() {
    for (concurrent_key, conflicts) in [("absent", true), ("b/new", true), ("c", false)] {
        let db = open_with_keys(&["b/1"]);
        let keyspace = db.default_keyspace();
        let mut transaction = db.transaction(Isolation::Serializable);
        assert!(!transaction.contains_key(keyspace, b"absent").unwrap());
        assert_eq!(all(transaction.prefix(keyspace, b"b/")), "b/1=1");
        transaction.put(keyspace, b"result", b"1").unwrap();
        db.put(concurrent_key.as_bytes(), b"1").unwrap();
        let result = transaction.commit(&WriteOptions::default());
        assert_eq!(matches!(result, Err(Error::Conflict { .. })), conflicts, "{concurrent_key}");
    }
}

#[test]
fn sync_wal_and_sync_writes_survive_a_power_cut() {
    let (disk, mut options) = (SimDisk::new(1), tiny_options());
    options.default_keyspace.merge_operator = Some(Counter::NAME.to_owned());
    let db = open(&disk, &options).unwrap();
    let durable_keys = || {
        let db = open(&disk.after_power_cut(1, LossModel::DropAll), &options).unwrap();
        let keys = db.range(..).unwrap().flat_map(|entry| entry.unwrap().0);
        String::from_utf8(keys.collect()).unwrap()
    };
    db.put(b"a", b"1").unwrap();
    assert_eq!(durable_keys(), "");
    db.sync_wal().unwrap();
    assert_eq!(durable_keys(), "a");
    let io_count = disk.io_count();
    db.sync_wal().unwrap();
    assert_eq!(disk.io_count(), io_count, "there was nothing to sync");

    let sync = WriteOptions::sync();
    db.put_with(b"b", b"1", &sync).unwrap();
    assert_eq!(durable_keys(), "ab");
    db.merge_with(b"c", &Counter::add(1), &sync).unwrap();
    assert_eq!(durable_keys(), "abc");
    db.delete_with(b"a", &sync).unwrap();
    assert_eq!(durable_keys(), "bc");
    db.delete_range_with("c".., &sync).unwrap();
    assert_eq!(durable_keys(), "b");
}

#[test]
fn failed_sync_wal_is_reported_like_a_failed_sync_write() {
    let disk = SimDisk::new(1);
    let db = open(&disk, &tiny_options()).unwrap();
    db.put(b"a", b"1").unwrap();
    disk.fail_matching(|call, _| matches!(call, Call::Sync | Call::WriteDurable), libc::EIO, true);
    assert!(db.sync_wal().is_err());
    assert_eq!(disk.fault_count(), 1);
    assert!(matches!(db.sync_wal(), Err(Error::Poisoned { .. })));
    assert!(matches!(db.put(b"b", b"1"), Err(Error::Poisoned { .. })));

    let db = open_with_keys(&["a"]);
    db.clone().close().unwrap();
    assert!(matches!(db.sync_wal(), Err(Error::Closed)));
}

#[test]
fn feed_resumed_from_its_position_returns_each_commit_once() {
    let (mut disk, mut options) = (SimDisk::new(1), tiny_options());
    options.change_log_bytes = 1 << 20;
    let (mut position, mut written, mut received) = (0, Vec::new(), Vec::new());
    for round in 0..12 {
        let db = open(&disk, &options).unwrap();
        for _ in 0..round % 3 {
            db.put(b"key", b"value").unwrap();
            written.push(db.snapshot().sequence());
        }
        // Resume before every read, and leave the commits of some rounds for after the reopen.
        position = db.changes_from(position).unwrap().position();
        for _ in 0..if round % 2 == 1 { 10 } else { 1 } {
            let mut feed = db.changes_from(position).unwrap();
            received.extend(feed.next().unwrap().map(|commit| commit.first()));
            position = feed.position();
        }
        db.close().unwrap();
        disk = disk.after_kill();
    }
    assert_eq!(received, written);
}

#[test]
fn position_before_lost_commits_stays_valid() {
    let (disk, mut options) = (SimDisk::new(1), tiny_options());
    options.change_log_bytes = 1 << 20;
    let db = open(&disk, &options).unwrap();
    db.put(b"seen", b"1").unwrap();
    let position = db.changes(db.snapshot().sequence()).unwrap().position();
    db.put_with(b"lost", b"1", &WriteOptions { durability: Some(Durability::None) }).unwrap();
    db.put(b"kept", b"1").unwrap();
    let kept = db.snapshot().sequence();

    let db = open(&disk.after_kill(), &options).unwrap();
    let position = db.changes_from(position).unwrap().position();
    assert_eq!(db.changes_from(position).unwrap().next().unwrap().unwrap().first(), kept);
}
