//! Tests `EventListener`: the order of events, calls from a listener into the database, and the
//! isolation of the database from slow or panicking listeners.

use crate::common::workload::{History, run_workload};
use crate::common::{Random, calls_on, other_options, tiny_options};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use treering_lsm::io::sim::{Call, SimDisk};
use treering_lsm::*;

/// A listener that passes the type name and the contents of every event to a closure.
struct ClosureListener<F>(F);

macro_rules! trace {
    ($($method:ident $event:ident,)*) => {
        impl<F: Fn(&str, &dyn std::fmt::Debug) + Send + Sync> EventListener for ClosureListener<F> {
            $(fn $method(&self, event: &$event) { (self.0)(stringify!($event), event); })*
        }
    };
}

trace! {
    opened Opened, closed Closed, flush_begun FlushBegun, flush_ended FlushEnded,
    compaction_begun CompactionBegun, compaction_ended CompactionEnded, table_created TableCreated,
    table_deleted TableDeleted, log_segment_started LogSegmentStarted, log_released LogReleased,
    stall_begun StallBegun, stall_ended StallEnded, pace_changed WriteThrottleChanged,
    background_failed BackgroundFailed, background_recovered BackgroundRecovered,
    disk_full DiskFull, disk_has_space DiskHasSpace, poisoned Poisoned,
    events_missed EventsMissed,
}

type Lines = Arc<Mutex<Vec<String>>>;

/// Returns a listener that records the `Debug` output of every event, and the recorded lines.
fn recording_listener() -> (Lines, Arc<dyn EventListener>) {
    let lines: Lines = Arc::default();
    let listener_lines = Arc::clone(&lines);
    let record = move |_: &str, event: &dyn std::fmt::Debug| {
        listener_lines.lock().unwrap().push(format!("{event:?}"));
    };
    (lines, Arc::new(ClosureListener(record)))
}

fn open(disk: &SimDisk, background: Background, listener: Arc<dyn EventListener>) -> Db {
    let environment = Environment::manual(Arc::new(disk.clone())).with_listener(listener);
    Db::open_in(Environment { background, ..environment }, "/db", tiny_options()).unwrap()
}

fn names(lines: &Lines) -> Vec<String> {
    let lines = lines.lock().unwrap();
    lines.iter().map(|line| line.split(' ').next().unwrap().to_owned()).collect()
}

#[test]
fn same_seed_produces_the_same_events() {
    // Without background threads, events are deterministic.
    let run = |seed: u64| {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let (lines, listener) = recording_listener();
        let db = open(&disk, Background::Manual, listener);
        db.create_keyspace("other", other_options()).unwrap();
        run_workload(&db, &mut random, &mut History::default(), 400).unwrap();
        db.close().unwrap();
        std::mem::take(&mut *lines.lock().unwrap())
    };
    for seed in 0..5 {
        println!("seed {seed}");
        let first = run(seed);
        assert_eq!(first, run(seed));
        assert!(first[0].starts_with("Opened") && first.last().unwrap().starts_with("Closed"));
        for expected in ["FlushEnded", "CompactionBegun", "TableDeleted", "LogReleased"] {
            assert!(first.iter().any(|line| line.starts_with(expected)), "{expected}");
        }
    }
}

#[test]
fn every_table_creation_and_deletion_is_reported() {
    let (disk, mut random) = (SimDisk::new(7), Random::new(7));
    let table_events: Arc<Mutex<Vec<(bool, u64)>>> = Arc::default();
    // Records each event as (whether the table was created, table number).
    struct TableListener(Arc<Mutex<Vec<(bool, u64)>>>);
    impl EventListener for TableListener {
        fn table_created(&self, event: &TableCreated) {
            self.0.lock().unwrap().push((true, event.table.number));
        }
        fn table_deleted(&self, event: &TableDeleted) {
            self.0.lock().unwrap().push((false, event.number));
        }
    }
    let db = open(&disk, Background::Manual, Arc::new(TableListener(Arc::clone(&table_events))));
    let other = db.create_keyspace("other", other_options()).unwrap();
    run_workload(&db, &mut random, &mut History::default(), 600).unwrap();
    while db.step().unwrap() {}
    let mut live_numbers = std::collections::BTreeSet::new();
    for (is_new, number) in &*table_events.lock().unwrap() {
        let changed =
            if *is_new { live_numbers.insert(*number) } else { live_numbers.remove(number) };
        assert!(changed, "table {number} was created twice, or deleted without being created");
    }
    let live_count =
        db.default_keyspace().level_summary().tables() + other.level_summary().tables();
    assert_eq!(live_numbers.len() as u64, live_count);
}

/// Creates a listener that calls into the database on every event. Returns the slot in which the
/// caller must store the database, a counter of the listener's calls, and the listener.
fn reentrant_listener() -> (Arc<OnceLock<Db>>, Arc<AtomicU64>, Arc<dyn EventListener>) {
    let (db_slot, call_count): (Arc<OnceLock<Db>>, Arc<AtomicU64>) = Default::default();
    let (db, listener_call_count) = (Arc::clone(&db_slot), Arc::clone(&call_count));
    let listener = ClosureListener(move |name: &str, _: &dyn std::fmt::Debug| {
        let Some(db) = db.get() else { return };
        let _ = (db.stats(), db.health(), db.default_keyspace().level_summary());
        let is_closed = matches!(db.put(b"~event", name.as_bytes()), Err(Error::Closed));
        let read = db.get(b"~event");
        assert!(is_closed || read.unwrap().is_some() || db.get(b"~event").is_err());
        listener_call_count.fetch_add(1, Ordering::Relaxed);
    });
    (db_slot, call_count, Arc::new(listener))
}

#[test]
fn listener_can_use_the_database_in_every_event() {
    // Listeners run with no database lock held. Otherwise this test would deadlock.
    for background in [Background::Manual, Background::Threads] {
        let (db_slot, call_count, listener) = reentrant_listener();
        let (disk, mut random) = (SimDisk::new(3), Random::new(3));
        let db = open(&disk, background, listener);
        db_slot.set(db.clone()).unwrap();
        db.create_keyspace("other", other_options()).unwrap();
        for _ in 0..400 {
            let key = random.next_u64().to_be_bytes();
            db.put(&key, &[1; 500]).unwrap();
        }
        db.compact().unwrap();
        db.close().unwrap();
        assert!(call_count.load(Ordering::Relaxed) > 20, "{background:?}");
    }
}

#[test]
fn listener_can_close_the_database() {
    for background in [Background::Manual, Background::Threads] {
        let db_slot: Arc<OnceLock<Db>> = Arc::default();
        let listener_db = Arc::clone(&db_slot);
        let listener = ClosureListener(move |name: &str, _: &dyn std::fmt::Debug| {
            if let Some(db) = listener_db.get().filter(|_| name == "FlushEnded") {
                db.clone().close().unwrap();
            }
        });
        let db = open(&SimDisk::new(5), background, Arc::new(listener));
        db_slot.set(db.clone()).unwrap();
        db.put(b"oak", b"1").unwrap();
        let _result = db.flush();
        db.clone().close().unwrap();
        assert!(matches!(db.put(b"oak", b"2"), Err(Error::Closed)));
    }
}

#[test]
fn listener_panic_affects_only_that_event() {
    for background in [Background::Manual, Background::Threads] {
        let lines: Lines = Arc::default();
        let listener_lines = Arc::clone(&lines);
        let listener = ClosureListener(move |name: &str, _: &dyn std::fmt::Debug| {
            listener_lines.lock().unwrap().push(name.to_owned());
            assert_ne!(name, "FlushBegun", "intentional panic");
        });
        let db = open(&SimDisk::new(4), background, Arc::new(listener));
        db.put(b"oak", b"1").unwrap();
        db.flush().unwrap();
        assert!(matches!(db.health().state, HealthState::Healthy));
        db.put(b"oak", b"2").unwrap();
        db.close().unwrap();
        let names = names(&lines);
        for expected in ["FlushBegun", "FlushEnded", "Closed"] {
            assert!(
                names.iter().any(|name| name == expected),
                "{expected} is missing from {names:?}"
            );
        }
    }
}

#[test]
fn slow_listener_drops_events_and_receives_their_count() {
    let (gate, missed): (Arc<Mutex<()>>, Arc<AtomicU64>) = Default::default();
    struct SlowListener(Arc<Mutex<()>>, Arc<AtomicU64>);
    impl EventListener for SlowListener {
        fn flush_begun(&self, _: &FlushBegun) {
            drop(self.0.lock().unwrap());
        }
        fn events_missed(&self, event: &EventsMissed) {
            self.1.fetch_add(event.count, Ordering::Relaxed);
        }
    }
    let listener = Arc::new(SlowListener(Arc::clone(&gate), Arc::clone(&missed)));
    let db = open(&SimDisk::new(6), Background::Threads, listener);
    let gate_guard = gate.lock().unwrap();
    // Each flush raises at least 4 events. The listener is blocked in the first flush, so the event
    // queue overflows.
    for _ in 0..PENDING_EVENTS_MAX / 4 + 10 {
        db.put(b"oak", b"1").unwrap();
        db.flush().unwrap();
    }
    drop(gate_guard);
    db.close().unwrap();
    assert!(missed.load(Ordering::Relaxed) > 0);
}

#[test]
fn background_failures_and_recoveries_are_reported_once() {
    let (disk, (lines, listener)) = (SimDisk::new(8), recording_listener());
    let db = open(&disk, Background::Manual, listener);
    db.put(b"oak", b"1").unwrap();
    for _ in 0..2 {
        disk.fail_matching(calls_on(Call::Open, "sst"), libc::EIO, true);
        assert!(db.flush().is_err());
    }
    db.flush().unwrap();
    db.put(b"oak", b"2").unwrap();
    disk.fail_matching(calls_on(Call::Open, "sst"), libc::ENOSPC, true);
    assert!(db.flush().is_err());
    while db.step().unwrap() {}
    db.put(b"oak", b"3").unwrap();
    disk.fail_matching(|call, _| call == Call::Sync, libc::EIO, true);
    assert!(db.flush().is_err() || db.flush().is_err());
    let names = names(&lines);
    let count = |name: &str| names.iter().filter(|line| *line == name).count();
    assert_eq!((count("BackgroundFailed"), count("BackgroundRecovered")), (3, 2), "{names:?}");
    assert_eq!((count("DiskFull"), count("DiskHasSpace")), (1, 1), "{names:?}");
    let _ = db.close();
}

#[test]
fn wal_recovery_and_poisoning_are_reported() {
    let (disk, (_, listener)) = (SimDisk::new(9), recording_listener());
    let db = open(&disk, Background::Manual, listener);
    for number in 0..10u8 {
        db.put(&[number], b"1").unwrap();
    }
    let image = disk.after_kill();
    let (lines, listener) = recording_listener();
    let db = open(&image, Background::Manual, listener);
    let opened = lines.lock().unwrap()[0].clone();
    assert!(opened.contains("is_new: false, records_replayed: 10"), "{opened}");
    image.fail_matching(|call, _| call == Call::Write || call == Call::Sync, libc::EIO, true);
    assert!(db.default_keyspace().put_with(b"oak", b"1", &WriteOptions::sync()).is_err());
    assert!(db.put(b"oak", b"1").is_err());
    assert!(db.close().is_err());
    assert_eq!(names(&lines).iter().filter(|name| *name == "Poisoned").count(), 1);
    assert!(lines.lock().unwrap().last().unwrap().starts_with("Closed { error: Some(Poisoned"));
}

#[test]
fn write_stall_start_and_end_are_reported() {
    let (disk, (lines, listener)) = (SimDisk::new(10), recording_listener());
    let db = open(&disk, Background::Manual, listener);
    for number in 0..200u64 {
        db.put(&number.to_be_bytes(), &[1; 1000]).unwrap();
    }
    db.close().unwrap();
    let names = names(&lines);
    let stall_start = names.iter().position(|name| name == "StallBegun").unwrap();
    let stall_end = names.iter().position(|name| name == "StallEnded").unwrap();
    assert!(names[stall_start..stall_end].iter().any(|name| name == "FlushEnded"), "{names:?}");
}
