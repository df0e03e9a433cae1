//! The test scenarios. Each is as small as its guarantee allows, typically 2 or 3 client threads
//! and a few writes. Writers store increasing round numbers, so a read shows which write it saw.

use crate::common::*;
use crate::runner::Scenario;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::{Db, Durability, Error, Keyspace, PinnedSlice, ReadOptions, Result, WriteBatch};

pub const SCENARIOS: &[Scenario] = &[
    Scenario { name: "commits", run: batches_are_atomic_and_acknowledged_writes_are_visible },
    Scenario { name: "snapshots", run: snapshot_is_stable_across_flush_and_compaction },
    Scenario { name: "memtables", run: stalled_writers_resume_after_flush },
    Scenario { name: "keyspaces", run: concurrent_create_keyspace_succeeds_once },
    Scenario { name: "full", run: full_disk_recovery_keeps_acknowledged_writes },
    Scenario { name: "full-stall", run: stalled_writer_is_notified_of_full_disk },
    Scenario { name: "poison", run: failed_sync_is_never_acknowledged },
    Scenario { name: "everything", run: mixed_workload_keeps_all_guarantees },
    Scenario { name: "close", run: close_stops_io_and_keeps_acknowledged_writes },
    Scenario { name: "close-poisoned", run: poisoned_database_writes_nothing_after_close },
    Scenario { name: "close-full", run: full_disk_is_not_modified_after_close },
    Scenario { name: "reopen", run: reopen_succeeds_once_any_close_returns },
    Scenario { name: "drop", run: dropping_last_handle_closes_on_any_thread },
];

/// The errno for an I/O error.
const EIO: i32 = 5;

fn disk() -> SimDisk {
    SimDisk::new(7)
}

fn put(
    keyspace: &Keyspace,
    key: &[u8],
    round: u64,
    length: usize,
    durability: Durability,
) -> Result<()> {
    keyspace.put_with(key, &value(round, length), &write_options(durability))
}

/// Atomically writes `round` under `key` in both keyspaces.
fn put_both(
    db: &Db,
    keyspaces: [&Keyspace; 2],
    key: &[u8],
    round: u64,
    durability: Durability,
) -> Result<()> {
    let mut batch = WriteBatch::new();
    for keyspace in keyspaces {
        batch.put(keyspace, key, &value(round, 16))?;
    }
    db.write(&batch, &write_options(durability))
}

fn batches_are_atomic_and_acknowledged_writes_are_visible() {
    let disk = disk();
    let db = open(&disk);
    let other = db.create_keyspace("other", keyspace_options()).unwrap();
    let (batches, puts) = (WriteTracker::default(), WriteTracker::default());
    let mut threads = Vec::new();
    {
        let (db, other, batches) = (db.clone(), other.clone(), batches.clone());
        threads.push(spawn(move || {
            for round in 1..=3 {
                let durability = if round == 2 { Durability::Sync } else { Durability::Buffered };
                let write =
                    || put_both(&db, [db.default_keyspace(), &other], b"both", round, durability);
                batches.write(round, write).unwrap();
            }
        }));
    }
    {
        let (db, puts) = (db.clone(), puts.clone());
        threads.push(spawn(move || {
            for round in 1..=2 {
                let write = || put(db.default_keyspace(), b"one", round, 16, Durability::Sync);
                puts.write(round, write).unwrap();
            }
        }));
    }
    {
        let (db, other, batches, puts) = (db.clone(), other.clone(), batches.clone(), puts.clone());
        threads.push(spawn(move || {
            for _ in 0..2 {
                let minimum = (batches.acknowledged(), puts.acknowledged());
                batches.check(minimum.0, round(db.default_keyspace(), b"both").unwrap());
                puts.check(minimum.1, round(db.default_keyspace(), b"one").unwrap());
                let minimum = (batches.acknowledged(), puts.acknowledged());
                let options = ReadOptions { snapshot: Some(db.snapshot()), ..Default::default() };
                let read_round = |keyspace: &Keyspace, key: &[u8]| {
                    let found = keyspace.get_with(key, &options).unwrap();
                    found.map_or(0, |value| round_of(&value))
                };
                let both = read_round(db.default_keyspace(), b"both");
                assert_eq!(both, read_round(&other, b"both"), "a batch is partially visible");
                batches.check(minimum.0, both);
                let one = read_round(db.default_keyspace(), b"one");
                puts.check(minimum.1, one);
                let range = db.default_keyspace().range(.., &options).unwrap();
                let seen: Vec<u64> = range.map(|entry| round_of(&entry.unwrap().1)).collect();
                let expected: Vec<u64> =
                    [both, one].into_iter().filter(|round| *round > 0).collect();
                assert_eq!(seen, expected, "the snapshot changed");
            }
        }));
    }
    db.flush().unwrap();
    db.compact().unwrap();
    join(threads);
    check_both(&db, &other, 3);
    drop(other);
    db.close().unwrap();
    let db = open_manual(&disk);
    let other = db.keyspace("other").unwrap();
    check_both(&db, &other, 3);
    assert_eq!(round(db.default_keyspace(), b"one").unwrap(), 2);
}

fn check_both(db: &Db, other: &Keyspace, expected: u64) {
    assert_eq!(round(db.default_keyspace(), b"both").unwrap(), expected);
    assert_eq!(round(other, b"both").unwrap(), expected);
}

fn snapshot_is_stable_across_flush_and_compaction() {
    let disk = disk();
    let db = open(&disk);
    let keyspace = db.default_keyspace().clone();
    put(&keyspace, b"key", 1, 16, Durability::Buffered).unwrap();
    let mut threads = Vec::new();
    {
        let db = db.clone();
        threads.push(spawn(move || {
            let snapshot = db.snapshot();
            let options = ReadOptions { snapshot: Some(snapshot), ..Default::default() };
            let read = || db.default_keyspace().get_with(b"key", &options).unwrap();
            let first = read().map(|value| round_of(&value));
            // A cursor pins its tables, even if a compaction makes them obsolete.
            let mut cursor = db.default_keyspace().cursor(&options).unwrap();
            for _ in 0..2 {
                assert_eq!(read().map(|value| round_of(&value)), first);
            }
            assert_eq!(cursor.seek_to_first().unwrap(), first.is_some());
            assert_eq!(cursor.valid().then(|| round_of(cursor.value())), first);
        }));
    }
    {
        let keyspace = keyspace.clone();
        threads.push(spawn(move || {
            put(&keyspace, b"key", 2, 16, Durability::Buffered).unwrap();
            keyspace.delete(b"key").unwrap();
            put(&keyspace, b"key", 3, 16, Durability::Buffered).unwrap();
        }));
    }
    for _ in 0..2 {
        db.flush().unwrap();
        db.compact().unwrap();
    }
    join(threads);
    assert_eq!(round(&keyspace, b"key").unwrap(), 3);
    db.compact().unwrap();
    assert_eq!(round(&keyspace, b"key").unwrap(), 3);
    db.verify().unwrap();
    drop(keyspace);
    db.close().unwrap();
    assert_eq!(round(open_manual(&disk).default_keyspace(), b"key").unwrap(), 3);
}

fn stalled_writers_resume_after_flush() {
    const ROUNDS: u64 = 4;
    let disk = disk();
    let db = open(&disk);
    let trackers = [WriteTracker::default(), WriteTracker::default()];
    let mut threads = Vec::new();
    for (index, tracker) in trackers.iter().cloned().enumerate() {
        let db = db.clone();
        threads.push(spawn(move || {
            for round in 1..=ROUNDS {
                // Two of these values fill a memtable. A few of them reach the threshold at which
                // the WAL ring buffer is drained.
                let write = || {
                    put(db.default_keyspace(), &[index as u8], round, 7000, Durability::Buffered)
                };
                tracker.write(round, write).unwrap();
            }
        }));
    }
    for (index, tracker) in trackers.iter().enumerate() {
        let minimum = tracker.acknowledged();
        tracker.check(minimum, round(db.default_keyspace(), &[index as u8]).unwrap());
    }
    join(threads);
    db.wait_for_compactions().unwrap();
    db.close().unwrap();
    let db = open_manual(&disk);
    for index in 0..2 {
        assert_eq!(round(db.default_keyspace(), &[index]).unwrap(), ROUNDS);
    }
}

fn concurrent_create_keyspace_succeeds_once() {
    let disk = disk();
    let db = open(&disk);
    let created = Arc::new(AtomicU64::new(0));
    let mut threads = Vec::new();
    for index in 0..2u8 {
        let (db, created) = (db.clone(), Arc::clone(&created));
        threads.push(spawn(move || {
            match db.create_keyspace("new", keyspace_options()) {
                Ok(_) => {
                    created.fetch_add(1, Ordering::Relaxed);
                }
                Err(Error::KeyspaceExists { .. }) => {}
                Err(error) => panic!("{error}"),
            }
            // The keyspace now exists, regardless of which thread created it.
            let new = db.keyspace("new").unwrap();
            put_both(&db, [db.default_keyspace(), &new], &[index], 1, Durability::Buffered)
                .unwrap();
            assert_eq!(round(&new, &[index]).unwrap(), 1);
        }));
    }
    put(db.default_keyspace(), b"key", 1, 16, Durability::Buffered).unwrap();
    db.flush().unwrap();
    join(threads);
    assert_eq!(created.load(Ordering::Relaxed), 1);
    db.flush().unwrap();
    db.close().unwrap();
    let db = open_manual(&disk);
    let new = db.keyspace("new").unwrap();
    for index in 0..2 {
        assert_eq!(round(&new, &[index]).unwrap(), 1);
        assert_eq!(round(db.default_keyspace(), &[index]).unwrap(), 1);
    }
}

fn full_disk_recovery_keeps_acknowledged_writes() {
    write_through_a_full_disk(3, 3000, 6 << 10);
}

fn stalled_writer_is_notified_of_full_disk() {
    write_through_a_full_disk(5, 7000, 12 << 10);
}

/// Runs two writers that retry on `NoSpace`. The disk starts with `free` bytes, and the limit is
/// lifted after a while.
fn write_through_a_full_disk(rounds: u64, length: usize, free: u64) {
    let disk = disk();
    let db = open(&disk);
    disk.set_free_bytes(Some(free));
    let mut threads = Vec::new();
    for index in 0..2u8 {
        let db = db.clone();
        threads.push(spawn(move || {
            let durability = if index == 0 { Durability::Sync } else { Durability::Buffered };
            for round in 1..=rounds {
                loop {
                    match put(db.default_keyspace(), &[index], round, length, durability) {
                        Ok(()) => break,
                        Err(Error::NoSpace { .. }) => shuttle::thread::yield_now(),
                        Err(error) => panic!("{error}"),
                    }
                }
                assert_eq!(self::round(db.default_keyspace(), &[index]).unwrap(), round);
            }
        }));
    }
    match db.flush() {
        Ok(()) | Err(Error::NoSpace { .. }) => {}
        Err(error) => panic!("{error}"),
    }
    for _ in 0..20 {
        shuttle::thread::yield_now();
    }
    disk.set_free_bytes(None);
    join(threads);
    db.close().unwrap();
    let db = open_manual(&disk);
    for index in 0..2 {
        assert_eq!(round(db.default_keyspace(), &[index]).unwrap(), rounds);
    }
}

fn failed_sync_is_never_acknowledged() {
    let disk = disk();
    let db = open(&disk);
    put(db.default_keyspace(), b"before", 1, 16, Durability::Sync).unwrap();
    // Let one more WAL sync succeed and fail all later ones.
    let calls = AtomicU64::new(0);
    let should_fail = move |call: Call, path: &Path| {
        is_wal_sync(call, path) && calls.fetch_add(1, Ordering::Relaxed) >= 1
    };
    disk.fail_matching(should_fail, EIO, false);
    let trackers = [WriteTracker::default(), WriteTracker::default(), WriteTracker::default()];
    let mut threads = Vec::new();
    for (index, tracker) in trackers.iter().cloned().enumerate() {
        let db = db.clone();
        threads.push(spawn(move || {
            for round in 1..=2 {
                let write =
                    || put(db.default_keyspace(), &[index as u8], round, 16, Durability::Sync);
                if tracker.write(round, write).is_err() {
                    // A poisoned database keeps rejecting writes.
                    assert!(
                        put(db.default_keyspace(), b"after", 1, 16, Durability::Buffered).is_err()
                    );
                    return;
                }
            }
        }));
    }
    join(threads);
    assert!(disk.fault_count() > 0, "the writers finished without reaching the failing sync");
    // Reads still work.
    assert_eq!(round(db.default_keyspace(), b"before").unwrap(), 1);
    let after = disk.after_power_cut(11, LossModel::DropAll);
    let _poisoned = db.close();
    let db = open_manual(&after);
    assert_eq!(round(db.default_keyspace(), b"before").unwrap(), 1);
    for (index, tracker) in trackers.iter().enumerate() {
        tracker
            .check(tracker.acknowledged(), round(db.default_keyspace(), &[index as u8]).unwrap());
    }
    assert_eq!(round(db.default_keyspace(), b"after").unwrap(), 0);
}

fn mixed_workload_keeps_all_guarantees() {
    const ROUNDS: u64 = 4;
    let disk = disk();
    let db = open(&disk);
    let other = db.create_keyspace("other", keyspace_options()).unwrap();
    let keys: [&[u8]; 2] = [b"left", b"right"];
    let trackers = [WriteTracker::default(), WriteTracker::default()];
    let mut threads = Vec::new();
    for (key, tracker) in keys.into_iter().zip(trackers.clone()) {
        let (db, other) = (db.clone(), other.clone());
        threads.push(spawn(move || {
            for round in 1..=ROUNDS {
                let mut batch = WriteBatch::new();
                batch.delete(&other, key).unwrap();
                batch.put(db.default_keyspace(), key, &value(round, 3500)).unwrap();
                batch.put(&other, key, &value(round, 3500)).unwrap();
                let durability = [Durability::Sync, Durability::Buffered, Durability::None];
                let durability = write_options(durability[round as usize % 3]);
                tracker.write(round, || db.write(&batch, &durability)).unwrap();
            }
        }));
    }
    {
        let (db, other, trackers) = (db.clone(), other.clone(), trackers.clone());
        threads.push(spawn(move || {
            for _ in 0..2 {
                let minimums = [trackers[0].acknowledged(), trackers[1].acknowledged()];
                let found = db.default_keyspace().multi_get(&keys, &ReadOptions::default());
                for ((tracker, minimum), found) in trackers.iter().zip(minimums).zip(found) {
                    tracker.check(minimum, found.unwrap().map_or(0, |value| round_of(&value)));
                }
                let options = ReadOptions { snapshot: Some(db.snapshot()), ..Default::default() };
                let scan = |keyspace: &Keyspace, backward: bool| {
                    let range = keyspace.range(.., &options).unwrap();
                    let mut entries: Vec<_> =
                        if backward { range.rev().collect() } else { range.collect() };
                    if backward {
                        entries.reverse();
                    }
                    let round = |entry: Result<(Vec<u8>, PinnedSlice)>| {
                        entry.map(|(key, value)| (key, round_of(&value)))
                    };
                    entries.into_iter().map(|entry| round(entry).unwrap()).collect::<Vec<_>>()
                };
                let seen = scan(db.default_keyspace(), false);
                assert_eq!(seen, scan(&other, true), "a batch is partially visible");
                assert_eq!(seen, scan(&other, false), "the snapshot changed");
                for ((key, tracker), minimum) in keys.iter().zip(&trackers).zip(minimums) {
                    let round =
                        seen.iter().find(|(other, _)| other == key).map_or(0, |(_, round)| *round);
                    tracker.check(minimum, round);
                }
            }
        }));
    }
    {
        let db = db.clone();
        threads.push(spawn(move || db.compact().unwrap()));
    }
    db.wait_for_compactions().unwrap();
    join(threads);
    db.verify().unwrap();
    drop(other);
    db.close().unwrap();
    let db = open_manual(&disk);
    let other = db.keyspace("other").unwrap();
    for key in keys {
        assert_eq!(round(db.default_keyspace(), key).unwrap(), ROUNDS);
        assert_eq!(round(&other, key).unwrap(), ROUNDS);
    }
}

/// Counts the calls that modify the disk after the database was closed.
#[derive(Clone, Default)]
struct CloseMonitor {
    closed: Arc<AtomicBool>,
    late_calls: Arc<AtomicU64>,
}

impl CloseMonitor {
    /// Starts monitoring `disk`. Call this before injecting faults, because the monitor sees only
    /// the calls that no earlier fault rule matched.
    fn install(disk: &SimDisk) -> CloseMonitor {
        let monitor = CloseMonitor::default();
        let CloseMonitor { closed, late_calls } = monitor.clone();
        let record = move |call: Call, _: &Path| {
            let changes = !matches!(call, Call::List | Call::Read | Call::Size | Call::FreeBytes);
            late_calls
                .fetch_add(u64::from(changes && closed.load(Ordering::Relaxed)), Ordering::Relaxed);
            false
        };
        disk.fail_matching(record, EIO, false);
        monitor
    }

    /// Records that a call to `close` has returned.
    fn mark_closed(&self) {
        self.closed.store(true, Ordering::Relaxed);
    }

    fn check(&self) {
        assert_eq!(self.late_calls.load(Ordering::Relaxed), 0, "the disk was modified after close");
    }
}

fn close_stops_io_and_keeps_acknowledged_writes() {
    let disk = disk();
    let db = open(&disk);
    put(db.default_keyspace(), b"old", 1, 16, Durability::Buffered).unwrap();
    let monitor = CloseMonitor::install(&disk);
    let trackers = [WriteTracker::default(), WriteTracker::default()];
    let mut threads = Vec::new();
    for (index, tracker) in trackers.iter().cloned().enumerate() {
        let db = db.clone();
        threads.push(spawn(move || {
            let durability = if index == 0 { Durability::Sync } else { Durability::Buffered };
            for round in 1..=3 {
                let write = || put(db.default_keyspace(), &[index as u8], round, 16, durability);
                match tracker.write(round, write) {
                    Ok(()) => {}
                    Err(Error::Closed) => return,
                    Err(error) => panic!("{error}"),
                }
            }
        }));
    }
    {
        // Two threads close concurrently, and one of them has a flush or compaction in flight.
        let db = db.clone();
        let monitor = monitor.clone();
        threads.push(spawn(move || {
            match db.flush().and_then(|()| db.compact()) {
                Ok(()) | Err(Error::Closed) => {}
                Err(error) => panic!("{error}"),
            }
            db.close().unwrap();
            monitor.mark_closed();
        }));
    }
    let keyspace = db.default_keyspace().clone();
    db.close().unwrap();
    monitor.mark_closed();
    assert!(matches!(put(&keyspace, b"late", 1, 16, Durability::Sync), Err(Error::Closed)));
    assert!(matches!(keyspace.get(b"old"), Err(Error::Closed)));
    join(threads);
    monitor.check();
    drop(keyspace);
    let db = open_manual(&disk);
    assert_eq!(round(db.default_keyspace(), b"old").unwrap(), 1);
    for (index, tracker) in trackers.iter().enumerate() {
        tracker
            .check(tracker.acknowledged(), round(db.default_keyspace(), &[index as u8]).unwrap());
    }
    assert!(db.default_keyspace().get(b"late").unwrap().is_none());
}

fn poisoned_database_writes_nothing_after_close() {
    let disk = disk();
    let db = open(&disk);
    let monitor = CloseMonitor::install(&disk);
    disk.fail_matching(is_wal_sync, EIO, false);
    let tracker = WriteTracker::default();
    let mut threads = Vec::new();
    {
        let (db, tracker) = (db.clone(), tracker.clone());
        threads.push(spawn(move || {
            // The write can succeed although WAL syncs fail. Creating the keyspace may freeze its
            // memtable, and the flush may make it durable first.
            let write = || put(db.default_keyspace(), b"key", 1, 16, Durability::Sync);
            let _poisoned = tracker.write(1, write);
        }));
    }
    {
        let db = db.clone();
        threads.push(spawn(move || drop(db.create_keyspace("new", keyspace_options()))));
    }
    let _poisoned = db.close();
    monitor.mark_closed();
    join(threads);
    monitor.check();
    let db = open_manual(&disk.after_power_cut(11, LossModel::DropAll));
    tracker.check(tracker.acknowledged(), round(db.default_keyspace(), b"key").unwrap());
}

fn full_disk_is_not_modified_after_close() {
    let disk = disk();
    let db = open(&disk);
    let monitor = CloseMonitor::install(&disk);
    disk.set_free_bytes(Some(0));
    let tracker = WriteTracker::default();
    let mut threads = Vec::new();
    {
        let (db, tracker) = (db.clone(), tracker.clone());
        threads.push(spawn(move || {
            for round in 1..=3 {
                let write = || put(db.default_keyspace(), b"key", round, 6000, Durability::Sync);
                match tracker.write(round, write) {
                    Ok(()) | Err(Error::NoSpace { .. }) => {}
                    Err(Error::Closed) => return,
                    Err(error) => panic!("{error}"),
                }
            }
        }));
    }
    {
        let db = db.clone();
        threads.push(spawn(move || drop(db.flush().and_then(|()| db.compact()))));
    }
    let _full = db.close();
    monitor.mark_closed();
    join(threads);
    monitor.check();
    disk.set_free_bytes(None);
    let db = open_manual(&disk);
    tracker.check(tracker.acknowledged(), round(db.default_keyspace(), b"key").unwrap());
}

fn reopen_succeeds_once_any_close_returns() {
    let disk = disk();
    let db = open(&disk);
    put(db.default_keyspace(), b"old", 1, 9000, Durability::Buffered).unwrap();
    let tracker = WriteTracker::default();
    let mut threads = Vec::new();
    {
        let (db, tracker) = (db.clone(), tracker.clone());
        threads.push(spawn(move || {
            for round in 1..=2 {
                let write = || put(db.default_keyspace(), b"key", round, 6000, Durability::Sync);
                match tracker.write(round, write) {
                    Ok(()) => {}
                    Err(Error::Closed) => return,
                    Err(error) => panic!("{error}"),
                }
            }
        }));
    }
    {
        let db = db.clone();
        threads.push(spawn(move || {
            let _maybe_closed = db.flush();
            db.close().unwrap();
        }));
    }
    db.close().unwrap();
    let next = open(&disk);
    let found = round(next.default_keyspace(), b"key").unwrap();
    put(next.default_keyspace(), b"new", 1, 16, Durability::Sync).unwrap();
    next.flush().unwrap();
    join(threads);
    // A write that raced with the close may be present or absent, but must not appear later.
    assert_eq!(round(next.default_keyspace(), b"key").unwrap(), found);
    tracker.check(tracker.acknowledged(), found);
    next.close().unwrap();
    let db = open_manual(&disk);
    assert_eq!(round(db.default_keyspace(), b"key").unwrap(), found);
    assert_eq!(round(db.default_keyspace(), b"old").unwrap(), 1);
    assert_eq!(round(db.default_keyspace(), b"new").unwrap(), 1);
    db.verify().unwrap();
}

fn dropping_last_handle_closes_on_any_thread() {
    let disk = disk();
    let db = open(&disk);
    let mut threads = Vec::new();
    for index in 0..3u8 {
        let keyspace = db.default_keyspace().clone();
        threads.push(spawn(move || {
            put(&keyspace, &[index], 1, 5000, Durability::Buffered).unwrap();
            if index == 0 {
                keyspace.flush().unwrap();
            }
        }));
    }
    drop(db);
    join(threads);
    let db = open_manual(&disk);
    for index in 0..3 {
        assert_eq!(round(db.default_keyspace(), &[index]).unwrap(), 1);
    }
}

fn is_wal_sync(call: Call, path: &Path) -> bool {
    matches!(call, Call::Sync | Call::WriteDurable) && path.extension() == Some("wal".as_ref())
}
