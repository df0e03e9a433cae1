//! Tests a database with real background threads under concurrent writes, reads, snapshots, flushes
//! and manual compactions, and under background failures. Tiny size limits keep the memtables and
//! levels changing constantly.

use crate::common::{Random, calls_on, has_extension, open_threaded, other_options, tiny_options};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use treering_lsm::io::sim::{Call, Fault, SimDisk};
use treering_lsm::{Durability, Error, ReadOptions, WriteBatch, WriteOptions};

const WRITER_COUNT: u64 = 3;
const KEYS_PER_WRITER: u64 = 40;
const ROUND_COUNT: u64 = 150;

fn key(writer: u64, number: u64) -> Vec<u8> {
    format!("writer{writer}-key{number:04}").into_bytes()
}

fn number(value: &[u8]) -> u64 {
    u64::from_be_bytes(value[..8].try_into().unwrap())
}

/// Each writer stores its round number under each of its keys, in batches that span two keyspaces.
/// Readers check that acknowledged writes stay visible, batches are atomic and snapshots are
/// stable.
#[test]
#[ignore = "ci"]
fn acknowledged_writes_stay_visible_to_all_readers() {
    let disk = SimDisk::new(1);
    let mut options = tiny_options();
    options.background_jobs = Some(4);
    let db = open_threaded(&disk, &options);
    let other = db.create_keyspace("other", other_options()).unwrap();
    let acknowledged: Vec<AtomicU64> =
        (0..WRITER_COUNT * KEYS_PER_WRITER).map(|_| AtomicU64::new(0)).collect();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITER_COUNT)
            .map(|writer| {
                let (db, other, acknowledged) = (&db, &other, &acknowledged);
                scope.spawn(move || {
                    let mut random = Random::new(writer);
                    for round in 1..=ROUND_COUNT {
                        for key_index in 0..KEYS_PER_WRITER {
                            let key = key(writer, key_index);
                            let mut value = round.to_be_bytes().to_vec();
                            value.resize(8 + random.below(200) as usize, b'x');
                            let mut batch = WriteBatch::new();
                            if random.one_in(4) {
                                batch.delete(db.default_keyspace(), &key).unwrap();
                            }
                            batch.put(db.default_keyspace(), &key, &value).unwrap();
                            batch.put(other, &key, &value).unwrap();
                            let durability = match random.below(3) {
                                0 => Durability::Sync,
                                1 => Durability::Buffered,
                                _ => Durability::None,
                            };
                            db.write(&batch, &WriteOptions { durability: Some(durability) })
                                .unwrap();
                            acknowledged[(writer * KEYS_PER_WRITER + key_index) as usize]
                                .store(round, Ordering::Release);
                        }
                    }
                })
            })
            .collect();
        for reader in 0..2 {
            let (db, other, acknowledged, is_done) = (&db, &other, &acknowledged, &is_done);
            scope.spawn(move || {
                let mut random = Random::new(100 + reader);
                while !is_done.load(Ordering::Relaxed) {
                    let (writer, key_index) =
                        (random.below(WRITER_COUNT), random.below(KEYS_PER_WRITER));
                    let slot = (writer * KEYS_PER_WRITER + key_index) as usize;
                    let acknowledged_round = acknowledged[slot].load(Ordering::Acquire);
                    let read_round =
                        db.get(&key(writer, key_index)).unwrap().map_or(0, |value| number(&value));
                    assert!(
                        read_round >= acknowledged_round,
                        "{read_round} < {acknowledged_round}"
                    );
                    let minimum_rounds: Vec<u64> =
                        acknowledged.iter().map(|round| round.load(Ordering::Acquire)).collect();
                    let snapshot = db.snapshot();
                    let options = ReadOptions { snapshot: Some(snapshot), ..Default::default() };
                    let scan = |backward: bool| {
                        let range = other.range(.., &options).unwrap();
                        let pairs: Vec<_> = if backward {
                            let mut pairs: Vec<_> = range.rev().map(Result::unwrap).collect();
                            pairs.reverse();
                            pairs
                        } else {
                            range.map(Result::unwrap).collect()
                        };
                        pairs
                            .into_iter()
                            .map(|(key, value)| (key, number(&value)))
                            .collect::<Vec<_>>()
                    };
                    let scanned = scan(false);
                    assert_eq!(scanned, scan(true));
                    let keys: Vec<&[u8]> = scanned.iter().map(|(key, _)| &key[..]).collect();
                    let values = db.default_keyspace().multi_get(&keys, &options);
                    for ((key, round), value) in scanned.iter().zip(values) {
                        let value = value.unwrap().map(|value| number(&value));
                        assert_eq!(value, Some(*round), "{}", key.escape_ascii());
                    }
                    let round_of_slot = |slot: usize| {
                        let key = key(slot as u64 / KEYS_PER_WRITER, slot as u64 % KEYS_PER_WRITER);
                        scanned
                            .binary_search_by(|(other, _)| other.cmp(&key))
                            .map_or(0, |key_index| scanned[key_index].1)
                    };
                    for (slot, round) in minimum_rounds.iter().enumerate() {
                        assert!(
                            round_of_slot(slot) >= *round,
                            "slot {slot} is older than acknowledged round {round}"
                        );
                    }
                    assert_eq!(scanned, scan(random.one_in(2)));
                }
            });
        }
        let (db, is_done) = (&db, &is_done);
        scope.spawn(move || {
            let mut random = Random::new(7);
            while !is_done.load(Ordering::Relaxed) {
                match random.below(3) {
                    0 => db.flush().unwrap(),
                    1 => db.compact().unwrap(),
                    _ => db.wait_for_compactions().unwrap(),
                }
            }
        });
        writers.into_iter().for_each(|writer| writer.join().unwrap());
        is_done.store(true, Ordering::Relaxed);
    });
    db.verify().unwrap();
    db.flush().unwrap();
    db.close().unwrap();
    let db = open_threaded(&disk, &options);
    for writer in 0..WRITER_COUNT {
        for key_index in 0..KEYS_PER_WRITER {
            assert_eq!(number(&db.get(&key(writer, key_index)).unwrap().unwrap()), ROUND_COUNT);
        }
    }
}

/// If a background thread panics, callers that wait for its work must get an error instead of
/// blocking forever.
#[test]
fn background_panic_poisons_the_database_and_wakes_waiters() {
    for thread in ["treering-flush", "treering-compact"] {
        let disk = SimDisk::new(3);
        let db = open_threaded(&disk, &tiny_options());
        db.put(b"safe", b"1").unwrap();
        disk.fail_matching(
            move |_, path| {
                let is_target_name = |name: &str| name.starts_with(thread);
                let on_target_thread = std::thread::current().name().is_some_and(is_target_name);
                let on_target_thread = on_target_thread && !std::thread::panicking();
                assert!(!on_target_thread || !has_extension(path, "sst"), "injected panic");
                false
            },
            Fault::Short,
            false,
        );
        let refused = loop {
            if let Err(error) = db.put(b"more", &[0; 100]).and_then(|()| db.flush()) {
                break error;
            }
        };
        assert!(refused.to_string().contains("panicked"), "{thread}: {refused}");
        assert!(matches!(db.compact(), Err(Error::Poisoned { .. })));
        assert!(matches!(db.put(b"late", b"1"), Err(Error::Poisoned { .. })));
        assert_eq!(db.get(b"safe").unwrap().unwrap(), b"1");
        disk.clear_faults();
        drop(db);
        assert_eq!(open_threaded(&disk, &tiny_options()).get(b"safe").unwrap().unwrap(), b"1");
    }
}

/// A writer waits for a free memtable through occasional flush failures, but gets an error if
/// flushes keep failing. Writes succeed again once the disk recovers.
#[test]
fn persistent_flush_failure_returns_an_error_to_stalled_writers() {
    let disk = SimDisk::new(1);
    let db = open_threaded(&disk, &tiny_options());
    disk.fail_matching(calls_on(Call::Sync, "sst"), 5, false);
    let mut written = 0u64;
    let error = loop {
        match db.put(&written.to_be_bytes(), &[b'v'; 1000]) {
            Ok(()) => written += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(error, Error::Io { operation: "sync", .. }), "{error}");
    assert!(written >= 16, "only {written} writes succeeded before the memtables filled");
    disk.clear_faults();
    while db.put(&written.to_be_bytes(), b"again").is_err() {
        std::thread::yield_now();
    }
    for number in 0..=written {
        assert!(db.get(&number.to_be_bytes()).unwrap().is_some(), "write {number} was lost");
    }
}
