//! Tests that no read returns an entry that is long past its TTL, although no background work has
//! deleted it. Unless a test calls `step`, there is none.

use crate::common::{assert_cached_reads_match, tiny_options};
use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::{
    BackupEngine, Clock, Counter, Db, Durability, Environment, Error, Isolation, Keyspace, Options,
    ReadOptions, WriteBatch, WriteOptions,
};

const TTL: Duration = Duration::from_secs(64);
/// The longest that an entry may remain visible after it is written.
const LIFETIME_MAX: Duration = Duration::from_millis(72_001);
const SECOND: Duration = Duration::from_secs(1);
const MONTH: Duration = Duration::from_secs(30 * 86_400);
const DECADE: Duration = Duration::from_secs(3650 * 86_400);
const KEYS: [&[u8]; 3] = [b"compacted", b"flushed", b"logged"];

/// A clock that moves only on request, and counts how often it is read.
#[derive(Debug, Default)]
struct TestClock {
    monotonic_millis: AtomicU64,
    wall_millis: AtomicU64,
    read_count: AtomicU64,
}

impl TestClock {
    fn jump_ahead(&self, time: Duration) {
        self.wall_millis.fetch_add(time.as_millis() as u64, Ordering::Relaxed);
    }

    fn jump_back(&self, time: Duration) {
        self.wall_millis.fetch_sub(time.as_millis() as u64, Ordering::Relaxed);
    }
}

impl Clock for TestClock {
    fn now(&self) -> Duration {
        self.read_count.fetch_add(1, Ordering::Relaxed);
        Duration::from_millis(self.monotonic_millis.load(Ordering::Relaxed))
    }

    fn wall(&self) -> Duration {
        self.read_count.fetch_add(1, Ordering::Relaxed);
        Duration::from_millis(self.wall_millis.load(Ordering::Relaxed))
    }

    fn sleep(&self, time: Duration) {
        self.monotonic_millis.fetch_add(time.as_millis() as u64, Ordering::Relaxed);
        self.jump_ahead(time);
    }
}

struct Machine {
    disk: SimDisk,
    clock: Arc<TestClock>,
}

impl Machine {
    fn new() -> Machine {
        let clock = Arc::new(TestClock::default());
        clock.jump_ahead(5 * DECADE);
        Machine { disk: SimDisk::new(1), clock }
    }

    fn with_disk(&self, disk: SimDisk) -> Machine {
        Machine { disk, clock: Arc::clone(&self.clock) }
    }

    fn environment(&self) -> Environment {
        let clock = self.clock.clone();
        Environment { clock, ..Environment::manual(Arc::new(self.disk.clone())) }
    }

    fn open(&self) -> Db {
        Db::open_in(self.environment(), "/db", options()).unwrap()
    }

    fn open_read_only(&self) -> Db {
        Db::open_read_only_in(self.environment(), "/db", options()).unwrap()
    }

    fn open_secondary(&self) -> Db {
        Db::open_secondary_in(self.environment(), "/db", options()).unwrap()
    }

    /// Opens a database that has one of `KEYS` in the last level, one in L0 and one in the WAL.
    fn open_filled(&self) -> Db {
        let db = self.open();
        db.put(KEYS[0], b"1").unwrap();
        db.compact().unwrap();
        db.put(KEYS[1], b"1").unwrap();
        db.flush().unwrap();
        db.default_keyspace().put_with(KEYS[2], b"1", &WriteOptions::sync()).unwrap();
        db
    }

    /// Checks that `KEYS`, which were just written, last for their TTL and not much longer.
    fn assert_expire_on_time(&self, db: &Db) {
        self.clock.sleep(TTL);
        assert_eq!(visible_count(db), KEYS.len());
        self.clock.sleep(LIFETIME_MAX - TTL);
        assert_eq!(visible_count(db), 0);
    }
}

fn options() -> Options {
    let mut options = tiny_options();
    options.default_keyspace.ttl = Some(TTL);
    options.default_keyspace.merge_operator = Some(Counter::NAME.to_owned());
    options
}

/// Returns how many of `KEYS` are visible, after checking that all kinds of reads agree.
fn visible_count(db: &Db) -> usize {
    let (keyspace, options) = (db.default_keyspace(), &ReadOptions::default());
    let count = |read: &dyn Fn(&[u8]) -> bool| KEYS.iter().filter(|key| read(key)).count();
    let expected = count(&|key| db.get(key).unwrap().is_some());
    let get_async = |key: &[u8]| {
        let future = std::pin::pin!(keyspace.get_async(key, options));
        let Poll::Ready(value) = future.poll(&mut Context::from_waker(Waker::noop())) else {
            panic!("without threads, the future is ready");
        };
        value.unwrap().is_some()
    };
    let in_transaction =
        |key: &[u8]| db.transaction(Isolation::Serializable).get(keyspace, key).unwrap().is_some();
    let is_key =
        |entry: &treering_lsm::Result<(Vec<u8>, _)>| KEYS.contains(&&entry.as_ref().unwrap().0[..]);
    let counts = [
        count(&get_async),
        count(&in_transaction),
        count(&|key| keyspace.contains_key(key).unwrap()),
        count(&|key| keyspace.locate(key, options).unwrap().is_some()),
        keyspace.multi_get(&KEYS, options).into_iter().filter_map(Result::unwrap).count(),
        keyspace.range(.., options).unwrap().filter(is_key).count(),
        keyspace.range(.., options).unwrap().rev().filter(is_key).count(),
    ];
    assert_eq!(counts, [expected; 7]);
    assert_cached_reads_match(keyspace, &KEYS, options);
    expected
}

#[test]
fn first_read_after_any_open_hides_expired_entries() {
    for (downtime, expected) in [(TTL, KEYS.len()), (LIFETIME_MAX, 0), (MONTH, 0)] {
        let machine = Machine::new();
        let db = machine.open_filled();
        let killed = machine.disk.after_kill();
        let power_cut = machine.disk.after_power_cut(1, LossModel::DropAll);
        db.close().unwrap();
        machine.clock.sleep(downtime);
        for image in [machine.disk.clone(), killed, power_cut] {
            let full = machine.with_disk(image.after_kill());
            full.disk.fail_matching(|call, _| call == Call::Write, libc::ENOSPC, false);
            let deferred = full.open();
            assert!(matches!(deferred.put(b"a", b"1"), Err(Error::NoSpace { .. })));
            assert_eq!(visible_count(&deferred), expected);
            let machine = machine.with_disk(image);
            assert_eq!(visible_count(&machine.open_secondary()), expected);
            assert_eq!(visible_count(&machine.open_read_only()), expected);
            assert_eq!(visible_count(&machine.open()), expected);
            assert_eq!(visible_count(&machine.open()), expected);
        }
    }
}

#[test]
fn entries_expire_without_background_work() {
    let machine = Machine::new();
    machine.assert_expire_on_time(&machine.open_filled());

    let machine = Machine::new();
    drop(machine.open_filled());
    let db = machine.open_read_only();
    machine.assert_expire_on_time(&db);
    let files = db.default_keyspace().export(.., "/export", &ReadOptions::default()).unwrap();
    assert!(files.is_empty());

    let machine = Machine::new();
    let db = machine.open_filled();
    let is_manifest = |path: &Path| path.to_string_lossy().contains("MANIFEST");
    machine.disk.fail_matching(move |_, path| is_manifest(path), libc::EIO, false);
    db.create_keyspace("other", Default::default()).unwrap_err();
    assert!(matches!(db.put(b"a", b"1"), Err(Error::Poisoned { .. })));
    machine.assert_expire_on_time(&db);
}

#[test]
fn entries_expire_in_a_secondary_with_or_without_a_catch_up() {
    let machine = Machine::new();
    drop(machine.open());
    let secondary = machine.open_secondary();
    let primary = machine.open_filled();
    secondary.catch_up().unwrap();
    machine.assert_expire_on_time(&secondary);
    secondary.catch_up().unwrap();
    assert_eq!(visible_count(&secondary), 0);

    // Only the secondary sees this jump. It must not shorten the life of later entries.
    machine.clock.jump_ahead(DECADE);
    assert_eq!(visible_count(&secondary), 0);
    machine.clock.jump_back(DECADE);
    KEYS.iter().for_each(|key| primary.put(key, b"2").unwrap());
    primary.flush().unwrap();
    secondary.catch_up().unwrap();
    machine.assert_expire_on_time(&secondary);
}

#[test]
fn unlogged_writes_and_large_batches_keep_their_age() {
    let machine = Machine::new();
    let db = machine.open();
    db.put(b"old", b"1").unwrap();
    machine.clock.sleep(MONTH);
    let unlogged = WriteOptions { durability: Some(Durability::None) };
    db.default_keyspace().put_with(KEYS[0], b"1", &unlogged).unwrap();
    let mut batch = WriteBatch::new();
    KEYS[1..].iter().for_each(|key| batch.put(db.default_keyspace(), key, &[0; 30_000]).unwrap());
    db.write(&batch, &WriteOptions::default()).unwrap();
    db.flush().unwrap();
    let killed = machine.with_disk(machine.disk.after_kill());
    killed.assert_expire_on_time(&killed.open_read_only());
    assert_eq!(visible_count(&db), 0);
}

#[test]
fn every_wal_record_keeps_its_own_time() {
    // The value sizes put the second time mark at every distance from the end of a WAL frame.
    for value_bytes in 32_690..32_750 {
        let machine = Machine::new();
        let mut options = options();
        options.write_buffer_bytes = Some(256 << 10);
        let db = Db::open_in(machine.environment(), "/db", options).unwrap();
        db.put(b"old", &vec![1; value_bytes]).unwrap();
        machine.clock.sleep(MONTH);
        db.put(b"new", b"1").unwrap();
        machine.clock.sleep(TTL);
        let db = machine.with_disk(machine.disk.after_kill()).open_read_only();
        assert!(db.get(b"old").unwrap().is_none() && db.get(b"new").unwrap().is_some());
    }
}

#[test]
fn checkpoints_and_restored_backups_keep_the_age_of_entries() {
    let machine = Machine::new();
    let db = machine.open_filled();
    db.checkpoint("/checkpoint").unwrap();
    let mut backups = BackupEngine::open_in(&machine.environment(), "/backups").unwrap();
    let backup = backups.create(&db).unwrap();
    backups.restore(backup.id, "/restored").unwrap();
    for (time, expected) in [(TTL, KEYS.len()), (MONTH, 0)] {
        machine.clock.sleep(time);
        for path in ["/checkpoint", "/restored"] {
            let copy = Db::open_read_only_in(machine.environment(), path, options()).unwrap();
            assert_eq!(visible_count(&copy), expected, "{path}");
        }
    }
}

#[test]
fn downtime_counts_after_the_wall_clock_was_years_ahead() {
    for is_corrected_while_open in [false, true] {
        let machine = Machine::new();
        machine.clock.jump_ahead(DECADE);
        let db = machine.open_filled();
        if is_corrected_while_open {
            machine.clock.jump_back(DECADE);
            while db.step().unwrap() {}
        } else {
            db.close().unwrap();
            machine.clock.jump_back(DECADE);
            drop(machine.open());
        }
        let machine = machine.with_disk(machine.disk.after_kill());
        for (time, expected) in [(TTL, KEYS.len()), (LIFETIME_MAX - TTL, 0)] {
            machine.clock.sleep(time);
            assert_eq!(visible_count(&machine.open_read_only()), expected);
        }
        // New entries get their whole TTL, and no more.
        drop(machine.open_filled());
        for (time, expected) in [(TTL, KEYS.len()), (MONTH, 0)] {
            machine.clock.sleep(time);
            assert_eq!(visible_count(&machine.open()), expected);
        }
    }
}

#[test]
fn a_downtime_that_looks_like_a_clock_correction_delays_expiry_by_at_most_one_lifetime() {
    let machine = Machine::new();
    let db = machine.open_filled();
    machine.clock.jump_back(MONTH);
    while db.step().unwrap() {}
    db.close().unwrap();
    machine.clock.sleep(MONTH);
    let db = machine.open_read_only();
    assert_eq!(visible_count(&db), KEYS.len());
    machine.clock.sleep(LIFETIME_MAX);
    assert_eq!(visible_count(&db), 0);
}

#[test]
fn correcting_a_wall_clock_that_was_behind_expires_nothing() {
    for is_open in [false, true] {
        let machine = Machine::new();
        drop(machine.open_filled());
        machine.clock.jump_back(5 * DECADE);
        let db = Some(machine.open()).filter(|_| is_open);
        machine.clock.jump_ahead(5 * DECADE - SECOND);
        machine.assert_expire_on_time(&db.unwrap_or_else(|| machine.open()));
    }
}

#[test]
fn entries_expire_during_a_suspension_and_stay_expired_when_the_clock_is_set_back() {
    let machine = Machine::new();
    let db = machine.open_filled();
    assert_eq!(visible_count(&db), KEYS.len());
    machine.clock.jump_ahead(MONTH);
    assert_eq!(visible_count(&db), 0);
    machine.clock.jump_back(MONTH);
    assert_eq!(visible_count(&db), 0);
    db.close().unwrap();
    assert_eq!(visible_count(&machine.open_read_only()), 0);
}

#[test]
fn hidden_entries_do_not_reappear_under_a_longer_ttl() {
    for ttl in [None, Some(DECADE)] {
        let machine = Machine::new();
        let db = machine.open_filled();
        machine.clock.sleep(MONTH);
        db.put(b"new", b"1").unwrap();
        assert_eq!(visible_count(&db), 0);
        let mut keyspace_options = options().default_keyspace;
        keyspace_options.ttl = ttl;
        db.default_keyspace().set_options(keyspace_options).unwrap();
        let killed = machine.with_disk(machine.disk.after_kill()).open();
        for db in [db, killed] {
            assert_eq!(visible_count(&db), 0);
            db.compact().unwrap();
            assert!(visible_count(&db) == 0 && db.get(b"new").unwrap().is_some());
        }
    }
}

#[test]
fn hidden_merge_operands_do_not_reappear_in_cached_or_combined_results() {
    let machine = Machine::new();
    let db = machine.open();
    let add = |count| (0..count).for_each(|_| db.merge(b"n", &Counter::add(1)).unwrap());
    let total = || Counter::value(&db.get(b"n").unwrap().unwrap()).unwrap();
    add(50);
    machine.clock.sleep(TTL);
    add(40);
    assert_eq!(total(), 90);
    machine.clock.sleep(TTL / 2);
    assert_eq!(total(), 40);
    db.compact().unwrap();
    assert_eq!(total(), 40);
    while db.step().unwrap() {}
    db.compact().unwrap();
    assert_eq!(total(), 40);
}

#[test]
fn hidden_merge_operands_do_not_reappear_after_a_replay_or_a_backup() {
    let machine = Machine::new();
    let db = machine.open();
    let total = |db: &Db| Counter::value(&db.get(b"n").unwrap().unwrap()).unwrap();
    db.put(b"n", &Counter::add(500)).unwrap();
    db.merge(b"n", &Counter::add(50)).unwrap();
    machine.clock.sleep(TTL);
    db.merge(b"n", &Counter::add(4)).unwrap();
    machine.clock.sleep(TTL / 2);
    db.close().unwrap();
    let mut backups = BackupEngine::open_in(&machine.environment(), "/backups").unwrap();
    let backup = backups.create(&machine.open_read_only()).unwrap();
    backups.restore(backup.id, "/restored").unwrap();
    assert_eq!(total(&Db::open_in(machine.environment(), "/restored", options()).unwrap()), 4);
    assert_eq!(total(&machine.open()), 4);
}

#[test]
fn old_snapshots_lose_expired_entries_without_conflicts() {
    let machine = Machine::new();
    let db = machine.open_filled();
    let keyspace = db.default_keyspace();
    let at_snapshot = ReadOptions { snapshot: Some(db.snapshot()), ..ReadOptions::default() };
    machine.clock.sleep(MONTH);
    assert_eq!(keyspace.range(.., &at_snapshot).unwrap().count(), 0);
    let mut transaction = db.transaction(Isolation::Serializable);
    assert!(transaction.get(keyspace, KEYS[0]).unwrap().is_none());
    transaction.put(keyspace, KEYS[0], b"2").unwrap();
    db.put(b"unrelated", b"1").unwrap();
    transaction.commit(&WriteOptions::default()).unwrap();
    assert_eq!(visible_count(&db), 1);
}

#[test]
fn scans_skip_many_hidden_entries_in_both_directions() {
    let machine = Machine::new();
    let db = machine.open();
    (0..600u32).for_each(|number| db.put(&number.to_be_bytes(), &[1; 50]).unwrap());
    machine.clock.sleep(MONTH);
    let live: Vec<Vec<u8>> = [0u32, 300, 599].map(|number| number.to_be_bytes().to_vec()).into();
    live.iter().for_each(|key| db.put(key, b"1").unwrap());
    let keys = || db.default_keyspace().range(.., &Default::default()).unwrap();
    assert!(keys().map(|entry| entry.unwrap().0).eq(live.iter().cloned()));
    assert!(keys().rev().map(|entry| entry.unwrap().0).eq(live.iter().rev().cloned()));
}

#[test]
fn only_keyspaces_with_a_ttl_read_the_clock() {
    let machine = Machine::new();
    let db = machine.open_filled();
    let plain = db.create_keyspace("plain", Default::default()).unwrap();
    plain.put(KEYS[0], b"1").unwrap();
    machine.clock.sleep(MONTH);
    let clock_reads = |keyspace: &Keyspace, expected: usize| {
        let before = machine.clock.read_count.load(Ordering::Relaxed);
        assert_eq!(keyspace.get(KEYS[0]).unwrap().iter().count(), expected);
        assert_eq!(keyspace.range(.., &Default::default()).unwrap().count(), expected);
        machine.clock.read_count.load(Ordering::Relaxed) - before
    };
    assert_eq!(clock_reads(&plain, 1), 0);
    assert!(clock_reads(db.default_keyspace(), 0) > 4);
    assert_eq!(clock_reads(db.default_keyspace(), 0), 4);
}
