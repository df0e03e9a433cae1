//! Tests input validation: keys and values at and above their size limits, invalid options, and
//! handles that belong to another database.

use treering_lsm::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use treering_lsm::{Db, Durability, Error, Options, ReadOptions, WriteBatch, WriteOptions};

fn options() -> Options {
    let mut options = Options::default();
    options.memory_limit = 64 << 20;
    options.write_buffer_bytes = Some(1 << 20);
    options
}

fn patterned_bytes(length: usize, seed: u8) -> Vec<u8> {
    (0..length).map(|i| (i as u8).wrapping_mul(31) ^ (i >> 8) as u8 ^ seed).collect()
}

/// Writes the largest key and value, alone and in a batch, with synced and buffered durability.
/// Reads them back immediately, after a reopen and after a compaction.
#[test]
#[ignore = "ci"]
fn largest_key_and_value_round_trip() {
    let directory = tempfile::tempdir().unwrap();
    let db = Db::open(directory.path(), options()).unwrap();
    let (key, value) = (patterned_bytes(KEY_BYTES_MAX, 1), patterned_bytes(VALUE_BYTES_MAX, 2));
    db.put(b"before", b"1").unwrap();
    db.default_keyspace().put_with(&key, &value, &WriteOptions::sync()).unwrap();
    let mut batch = WriteBatch::new();
    batch.put(db.default_keyspace(), b"second", &value).unwrap();
    batch.put(db.default_keyspace(), &key[1..], b"short").unwrap();
    db.write(&batch, &WriteOptions { durability: Some(Durability::Buffered) }).unwrap();
    db.put(b"after", b"2").unwrap();
    let check = |db: &Db| {
        assert!(db.get(&key).unwrap().unwrap() == value);
        assert!(db.get(b"second").unwrap().unwrap() == value);
        assert_eq!(db.get(&key[1..]).unwrap().unwrap(), b"short");
        let count = db.default_keyspace().range(.., &ReadOptions::default()).unwrap().count();
        assert_eq!(count, 5);
    };
    check(&db);
    db.close().unwrap();
    let db = Db::open(directory.path(), options()).unwrap();
    check(&db);
    db.compact().unwrap();
    check(&db);
    db.verify().unwrap();
}

#[test]
fn oversized_keys_and_values_are_rejected_without_effect() {
    let directory = tempfile::tempdir().unwrap();
    let db = Db::open(directory.path(), options()).unwrap();
    let key = vec![b'k'; KEY_BYTES_MAX + 1];
    let value = vec![b'v'; VALUE_BYTES_MAX + 1];
    assert!(matches!(db.put(&key, b""), Err(Error::KeyTooLarge { .. })));
    assert!(matches!(db.put(b"", b""), Err(Error::KeyTooLarge { length: 0, .. })));
    assert!(matches!(db.delete(&key), Err(Error::KeyTooLarge { .. })));
    assert!(matches!(db.put(b"k", &value), Err(Error::ValueTooLarge { .. })));
    let mut batch = WriteBatch::new();
    assert!(matches!(
        batch.put(db.default_keyspace(), b"k", &value),
        Err(Error::ValueTooLarge { .. })
    ));
    assert!(batch.is_empty());
    assert_eq!(db.default_keyspace().range(.., &ReadOptions::default()).unwrap().count(), 0);
    assert!(db.get(&key).unwrap().is_none());
}

#[test]
fn invalid_option_error_names_the_option() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let assert_rejected = |change: fn(&mut Options), name: &str| {
        let mut options = Options::default();
        change(&mut options);
        match Db::open(&path, options) {
            Err(Error::InvalidOption { option, .. }) => assert_eq!(option, name),
            other => panic!("{name}: {other:?}"),
        }
        assert!(!path.exists());
    };
    assert_rejected(|options| options.memory_limit = 1000, "memory_limit");
    assert_rejected(|options| options.write_buffer_bytes = Some(1), "write_buffer_bytes");
    assert_rejected(|options| options.write_buffer_bytes = Some(400 << 20), "write_buffer_bytes");
    assert_rejected(|options| options.background_jobs = Some(0), "background_jobs");
    assert_rejected(|options| options.default_keyspace.block_bytes = 7, "block_bytes");
    assert_rejected(|options| options.default_keyspace.level_fanout = 1, "level_fanout");
}

/// Sequence numbers and keyspace IDs are valid only in the database that assigned them.
#[test]
fn snapshot_or_batch_from_another_database_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let first_db = Db::open(directory.path().join("one"), options()).unwrap();
    let second_db = Db::open(directory.path().join("two"), options()).unwrap();
    first_db.put(b"k", b"v").unwrap();
    let foreign_snapshot =
        ReadOptions { snapshot: Some(first_db.snapshot()), ..ReadOptions::default() };
    let keyspace = second_db.default_keyspace();
    assert!(matches!(keyspace.get_with(b"k", &foreign_snapshot), Err(Error::InvalidOption { .. })));
    assert!(matches!(keyspace.cursor(&foreign_snapshot), Err(Error::InvalidOption { .. })));
    assert!(keyspace.multi_get(&[b"k"], &foreign_snapshot).iter().all(Result::is_err));
    let mut batch = WriteBatch::new();
    batch.put(first_db.default_keyspace(), b"k", b"w").unwrap();
    assert!(matches!(
        second_db.write(&batch, &WriteOptions::default()),
        Err(Error::InvalidOption { .. })
    ));
    assert!(batch.put(keyspace, b"k", b"w").is_err());
    assert!(second_db.get(b"k").unwrap().is_none());
}
