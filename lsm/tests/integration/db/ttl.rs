//! Tests time to live (TTL). Entries expire neither early nor much too late, expired tables are
//! dropped whole, and both hold across crashes.
//!
//! The engine periodically records a *time mark*, which maps the current time to the last sequence
//! number. It expires entries by writing an *expiry tombstone*: a range tombstone over all keys at
//! the sequence number of a mark that is older than the TTL.

use crate::common::{Random, calls_on, tiny_options};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use treering_lsm::base::clock::{Clock, ManualClock};
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::{Counter, Db, Environment, Keyspace, KeyspaceOptions, Options, ReadOptions};

const TTL: Duration = Duration::from_secs(64);
/// The longest that an entry may remain visible after its TTL ends.
const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(8);

fn keyspace_options() -> KeyspaceOptions {
    let mut options = tiny_options().default_keyspace;
    options.ttl = Some(TTL);
    options
}

fn options() -> Options {
    let mut options = tiny_options();
    options.default_keyspace = keyspace_options();
    options
}

fn open(disk: &SimDisk, clock: &Arc<ManualClock>) -> Db {
    open_with_clock(disk, clock.clone())
}

fn open_with_clock(disk: &SimDisk, clock: Arc<dyn Clock>) -> Db {
    let environment = Environment { clock, ..Environment::manual(Arc::new(disk.clone())) };
    Db::open_in(environment, "/db", options()).unwrap()
}

fn contents(db: &Db) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let range = db.default_keyspace().range(.., &ReadOptions::default()).unwrap();
    range.map(|entry| entry.unwrap()).map(|(key, value)| (key, value.to_vec())).collect()
}

/// Advances the clock by `time` in steps of up to 1 second, running all background work after each.
fn advance(db: &Db, clock: &ManualClock, time: Duration) {
    let step = Duration::from_secs(1);
    let mut remaining = time;
    while remaining > Duration::ZERO {
        clock.sleep(step.min(remaining));
        remaining = remaining.saturating_sub(step);
        while db.step().unwrap() {}
    }
}

#[test]
#[ignore = "ci"]
fn entries_expire_soon_after_their_ttl() {
    let mut expired = 0;
    for seed in 0..12 {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let clock = Arc::new(ManualClock::default());
        let mut db = open(&disk, &clock);
        // The time and value of each key's last write.
        let mut model: BTreeMap<Vec<u8>, (Duration, Vec<u8>)> = BTreeMap::new();
        for step in 0..400 {
            let context = format!("seed {seed} step {step}");
            for _ in 0..random.below(12) {
                let key = format!("key{:03}", random.below(200)).into_bytes();
                if random.one_in(8) {
                    db.delete(&key).unwrap();
                    model.remove(&key);
                } else {
                    let value = vec![b'v'; random.below(300) as usize];
                    db.put(&key, &value).unwrap();
                    model.insert(key, (clock.wall(), value));
                }
            }
            advance(&db, &clock, Duration::from_millis(random.below(3000)));
            match random.below(30) {
                0 => db.compact().unwrap(),
                1 => db.flush().unwrap(),
                2 | 3 => {
                    let closes_cleanly = random.one_in(2);
                    if closes_cleanly {
                        db.close().unwrap()
                    } else {
                        drop(db)
                    }
                    db = open(&disk, &clock);
                }
                // Simulate downtime.
                4 if random.one_in(3) => {
                    db.close().unwrap();
                    clock.sleep(Duration::from_secs(random.below(100)));
                    db = open(&disk, &clock);
                    advance(&db, &clock, EXPIRY_DELAY_MAX);
                }
                _ => {}
            }
            let actual = contents(&db);
            let now = clock.wall();
            for (key, (write_time, value)) in &model {
                match actual.get(key) {
                    Some(actual_value) => {
                        assert_eq!(actual_value, value, "{context}");
                        assert!(
                            now < *write_time + TTL + EXPIRY_DELAY_MAX,
                            "{context}: an entry outlived its TTL"
                        );
                    }
                    None => {
                        assert!(
                            now >= *write_time + TTL,
                            "{context}: an entry expired {:?} too early",
                            *write_time + TTL - now
                        );
                        expired += 1;
                    }
                }
                assert_eq!(db.get(key).unwrap().is_some(), actual.contains_key(key), "{context}");
            }
            assert!(actual.keys().all(|key| model.contains_key(key)), "{context}");
            model.retain(|key, _| actual.contains_key(key));
        }
        advance(&db, &clock, TTL + EXPIRY_DELAY_MAX);
        assert!(contents(&db).is_empty(), "seed {seed}");
        while db.step().unwrap() {}
        let tables: u64 = db.stats().keyspaces[0].levels.iter().map(|level| level.files).sum();
        assert_eq!(tables, 0, "seed {seed}: expired tables were not dropped");
        db.verify().unwrap();
    }
    assert!(expired > 500, "{expired}");
}

#[test]
fn writes_after_a_power_cut_do_not_expire_early() {
    // Sequence numbers up to a time mark must not be reused, even if their WAL records are lost.
    for seed in 0..40 {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let clock = Arc::new(ManualClock::default());
        let db = open(&disk, &clock);
        for n in 0..200u64 {
            db.put(format!("old{n:03}").as_bytes(), &[0; 50]).unwrap();
            if random.one_in(10) {
                advance(&db, &clock, Duration::from_secs(3));
            }
        }
        let image = disk.after_power_cut(seed, LossModel::DropAll);
        drop(db);
        let db = open(&image, &clock);
        for n in 0..300u64 {
            db.put(format!("new{n:03}").as_bytes(), &[1; 50]).unwrap();
        }
        let write_time = clock.wall();
        advance(&db, &clock, TTL - Duration::from_secs(2));
        assert!(clock.wall() < write_time + TTL);
        let new_key_count = contents(&db).keys().filter(|key| key.starts_with(b"new")).count();
        assert_eq!(new_key_count, 300, "seed {seed}");
        advance(&db, &clock, EXPIRY_DELAY_MAX + Duration::from_secs(3));
        assert!(contents(&db).is_empty(), "seed {seed}");
    }
}

#[test]
fn merge_operands_expire_and_other_keyspaces_are_unaffected() {
    let disk = SimDisk::new(1);
    let clock = Arc::new(ManualClock::default());
    let db = open(&disk, &clock);
    let mut counter_options = keyspace_options();
    counter_options.merge_operator = Some(Counter::NAME.to_owned());
    let counters = db.create_keyspace("recent", counter_options).unwrap();
    let retained_keyspace = db.create_keyspace("kept", tiny_options().default_keyspace).unwrap();
    // Count one event per second. Combined operands expire with the newest of them.
    for _ in 0..300 {
        counters.merge(b"events", &Counter::add(1)).unwrap();
        retained_keyspace.put(b"k", b"v").unwrap();
        advance(&db, &clock, Duration::from_secs(1));
    }
    let count = Counter::value(&counters.get(b"events").unwrap().unwrap()).unwrap();
    assert!((64..300).contains(&count), "{count}");
    advance(&db, &clock, TTL + EXPIRY_DELAY_MAX);
    assert!(counters.get(b"events").unwrap().is_none());
    assert_eq!(retained_keyspace.get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
    let mut invalid_options = keyspace_options();
    invalid_options.ttl = Some(Duration::from_millis(3));
    assert!(db.create_keyspace("bad", invalid_options).is_err());
}

#[test]
fn existing_entries_age_from_when_the_ttl_is_added() {
    // Entries with zeroed sequence numbers must not expire because of time marks from before the
    // TTL was added. They must still expire if the database receives no more writes.
    for is_killed in [false, true] {
        let disk = SimDisk::new(1);
        let clock = Arc::new(ManualClock::default());
        // The default keyspace has a TTL, so the database records time marks from the start.
        let db = open(&disk, &clock);
        let retained_keyspace =
            db.create_keyspace("kept", tiny_options().default_keyspace).unwrap();
        for number in 0..200u32 {
            retained_keyspace.put(&number.to_be_bytes(), &[1; 100]).unwrap();
            db.put(b"tick", b"1").unwrap();
            advance(&db, &clock, Duration::from_secs(1));
        }
        db.compact().unwrap();
        // Leave one entry in an L0 table and one in the memtable.
        retained_keyspace.put(b"flushed", b"1").unwrap();
        db.flush().unwrap();
        retained_keyspace.put(b"fresh", b"1").unwrap();
        advance(&db, &clock, TTL);
        let count = |db: &Db| {
            let retained_keyspace = db.keyspace("kept").unwrap();
            retained_keyspace.range(.., &ReadOptions::default()).unwrap().count()
        };
        retained_keyspace.set_options(keyspace_options()).unwrap();
        advance(&db, &clock, Duration::from_secs(30));
        assert_eq!(count(&db), 202);
        let image = if is_killed { disk.after_kill() } else { disk.clone() };
        drop((retained_keyspace, db));
        let db = open(&image, &clock);
        advance(&db, &clock, TTL - Duration::from_secs(31));
        assert_eq!(count(&db), 202, "killed: {is_killed}");
        advance(&db, &clock, EXPIRY_DELAY_MAX + Duration::from_secs(1));
        assert_eq!(count(&db), 0, "killed: {is_killed}");
        while db.step().unwrap() {}
        let tables = db.stats().keyspaces.into_iter().flat_map(|keyspace| keyspace.levels);
        assert_eq!(tables.map(|level| level.files).sum::<u64>(), 0);
        db.verify().unwrap();
    }
}

#[test]
fn entries_expire_on_time_across_ttl_changes() {
    /// The time at which a key was written, and whether it may have expired.
    type WriteRecord = (Duration, bool);
    let (mut expired, mut outlived) = (0, 0);
    for seed in 0..12 {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let clock = Arc::new(ManualClock::default());
        let mut db = open(&disk, &clock);
        let mut model: BTreeMap<Vec<u8>, WriteRecord> = BTreeMap::new();
        let mut ttl = Some(TTL);
        // The time of the last TTL change, and the last time that the keyspace had no TTL.
        let (mut ttl_changed_at, mut ttl_enabled_at) = (Duration::ZERO, Duration::ZERO);
        for step in 0..500 {
            let context = format!("seed {seed} step {step}");
            for _ in 0..random.below(6) {
                let key = format!("key{:03}", random.below(100)).into_bytes();
                db.put(&key, &[1; 100]).unwrap();
                model.insert(key, (clock.wall(), false));
            }
            advance(&db, &clock, Duration::from_millis(random.below(4000)));
            match random.below(30) {
                0 => db.compact().unwrap(),
                1 => db.flush().unwrap(),
                2 => {
                    db.close().unwrap();
                    db = open(&disk, &clock);
                }
                _ => {}
            }
            let (now, actual) = (clock.wall(), contents(&db));
            for (key, (write_time, may_expire)) in &mut model {
                *may_expire |= ttl.is_some_and(|ttl| now >= ttl_enabled_at.max(*write_time) + ttl);
                let is_present = actual.contains_key(key);
                assert!(
                    is_present || *may_expire,
                    "{context}: {} expired too early",
                    key.escape_ascii()
                );
                let deadline = ttl.map(|ttl| ttl_changed_at.max(*write_time) + ttl + ttl / 8);
                let is_late = deadline.is_some_and(|deadline| now >= deadline);
                assert!(
                    !is_present || !is_late,
                    "{context}: {} outlived its TTL",
                    key.escape_ascii()
                );
                expired += u32::from(!is_present);
                outlived += u32::from(is_present && now > *write_time + 4 * TTL);
            }
            assert!(
                actual.keys().all(|key| model.contains_key(key)),
                "{context}: an expired key reappeared"
            );
            model.retain(|key, _| actual.contains_key(key));
            if random.one_in(25) {
                let next_ttl = [None, Some(TTL / 2), Some(TTL), Some(3 * TTL)];
                let next_ttl = next_ttl[random.below(4) as usize];
                if next_ttl != ttl {
                    let mut options = db.default_keyspace().options().unwrap();
                    options.ttl = next_ttl;
                    db.default_keyspace().set_options(options).unwrap();
                    ttl_enabled_at = if ttl.is_none() { now } else { ttl_enabled_at };
                    (ttl, ttl_changed_at) = (next_ttl, now);
                }
            }
        }
        db.verify().unwrap();
    }
    assert!(
        expired > 500 && outlived > 100,
        "{expired} expired, {outlived} lived longer than 4 times the initial TTL"
    );
}

#[test]
fn expiry_does_not_resurrect_range_deleted_keys() {
    // An expiry tombstone must not replace an ordinary range tombstone for readers that cannot see
    // the expiry tombstone.
    let disk = SimDisk::new(1);
    let clock = Arc::new(ManualClock::default());
    let db = open(&disk, &clock);
    db.put(b"x", b"1").unwrap();
    db.flush().unwrap();
    let _snapshot = db.snapshot();
    db.default_keyspace().delete_range(&b"x"[..]..&b"y"[..]).unwrap();
    db.put(b"z", b"1").unwrap();
    for second in 0..90 {
        advance(&db, &clock, Duration::from_secs(1));
        assert!(db.get(b"x").unwrap().is_none(), "the deleted key reappeared after {second} s");
    }
}

#[test]
fn snapshot_does_not_block_expiry_of_an_idle_keyspace() {
    // The most recently written entries must expire too, and must stay expired after a crash.
    let disk = SimDisk::new(1);
    let clock = Arc::new(ManualClock::default());
    let db = open(&disk, &clock);
    db.put(b"x", b"1").unwrap();
    let snapshot = db.snapshot();
    advance(&db, &clock, TTL + EXPIRY_DELAY_MAX);
    assert!(db.get(b"x").unwrap().is_none());
    let image = disk.after_kill();
    drop((snapshot, db));
    let db = open(&image, &clock);
    assert!(db.get(b"x").unwrap().is_none());
    db.put(b"x", b"2").unwrap();
    assert!(db.get(b"x").unwrap().is_some(), "the expiry tombstone's sequence number was reused");
}

#[test]
fn expiry_before_flush_keeps_range_delete_visible_to_snapshots() {
    // A table must not record a range tombstone as applied while that tombstone is still in a
    // memtable.
    let disk = SimDisk::new(1);
    let clock = Arc::new(ManualClock::default());
    let db = open(&disk, &clock);
    for n in 0..8 {
        db.put(b"x", b"1").unwrap();
        db.put(format!("f{n}").as_bytes(), b"1").unwrap();
        db.default_keyspace().flush().unwrap();
    }
    db.default_keyspace().delete_range(&b"x"[..]..&b"y"[..]).unwrap();
    let snapshot_options = ReadOptions { snapshot: Some(db.snapshot()), ..ReadOptions::default() };
    db.put(b"zz", b"1").unwrap();
    // Fail the pending compaction once, to delay it until after the expiry.
    disk.fail_matching(calls_on(Call::Write, "sst"), libc::EIO, true);
    clock.sleep(Duration::from_secs(1));
    assert!(db.step().is_err() && disk.fault_count() == 1);
    clock.sleep(TTL + Duration::from_secs(4));
    db.put(b"w", b"1").unwrap();
    for step in 0..10 {
        db.step().unwrap();
        let actual = db.default_keyspace().get_with(b"x", &snapshot_options).unwrap();
        assert!(actual.is_none(), "step {step}");
    }
}

/// A clock whose wall time can be set ahead of its monotonic time.
#[derive(Debug, Default)]
struct SkewedClock {
    inner: ManualClock,
    ahead_seconds: AtomicU64,
}

impl Clock for SkewedClock {
    fn now(&self) -> Duration {
        self.inner.now()
    }

    fn wall(&self) -> Duration {
        self.inner.now() + Duration::from_secs(self.ahead_seconds.load(Ordering::Relaxed))
    }

    fn sleep(&self, time: Duration) {
        self.inner.sleep(time);
    }
}

#[test]
fn expiry_continues_after_a_wall_clock_jump() {
    // Entries must expire on time even if the wall clock is years behind the last time mark,
    // including a mark from before a reopen.
    let disk = SimDisk::new(1);
    let clock = Arc::new(SkewedClock::default());
    let db = open_with_clock(&disk, clock.clone());
    clock.ahead_seconds.store(10 * 365 * 86_400, Ordering::Relaxed);
    db.put(b"a", b"1").unwrap();
    advance(&db, &clock.inner, Duration::from_secs(5));
    clock.ahead_seconds.store(0, Ordering::Relaxed);
    let check = |db: &Db| {
        db.put(b"x", b"1").unwrap();
        for second in 0..72u64 {
            advance(db, &clock.inner, Duration::from_secs(1));
            db.put(b"tick", b"1").unwrap();
            assert!(
                second > 62 || db.get(b"x").unwrap().is_some(),
                "expired after only {second} s"
            );
        }
        advance(db, &clock.inner, Duration::from_secs(2));
        assert!(db.get(b"x").unwrap().is_none());
    };
    check(&db);
    db.close().unwrap();
    check(&open_with_clock(&disk, clock.clone()));
}

/// A clock that runs a callback whenever it is read, so that a test can observe the database in the
/// middle of background work.
#[derive(Default)]
struct HookedClock {
    inner: ManualClock,
    hook: Mutex<Option<Box<dyn FnMut() + Send>>>,
}

impl std::fmt::Debug for HookedClock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HookedClock")
    }
}

impl Clock for HookedClock {
    fn now(&self) -> Duration {
        // Remove the callback while it runs, so that it is not called recursively.
        let hook = self.hook.lock().unwrap().take();
        if let Some(mut hook) = hook {
            hook();
            *self.hook.lock().unwrap() = Some(hook);
        }
        self.inner.now()
    }

    fn sleep(&self, time: Duration) {
        self.inner.sleep(time);
    }
}

#[test]
fn dropping_expired_tables_does_not_resurrect_memtable_entries() {
    // An expiry tombstone is discarded with the last table that it covers. It must therefore never
    // be all that hides an unflushed entry.
    let disk = SimDisk::new(1);
    let clock = Arc::new(HookedClock::default());
    let db = open_with_clock(&disk, clock.clone());
    db.put(b"in a table", b"1").unwrap();
    db.flush().unwrap();
    db.put(b"in memory", b"1").unwrap();
    let observed = Arc::new(Mutex::new(Vec::new()));
    let (reader, hook_observed) = (db.clone(), Arc::clone(&observed));
    *clock.hook.lock().unwrap() = Some(Box::new(move || {
        let is_present = reader.get(b"in memory").unwrap().is_some();
        let mut hook_observed = hook_observed.lock().unwrap();
        if hook_observed.last() != Some(&is_present) {
            hook_observed.push(is_present);
        }
    }));
    advance(&db, &clock.inner, TTL + EXPIRY_DELAY_MAX);
    clock.now();
    *clock.hook.lock().unwrap() = None;
    assert_eq!(*observed.lock().unwrap(), [true, false]);
}

/// Runs background work one step at a time until `time` has passed. Checks after each step that
/// none of `keys` has reappeared.
fn assert_no_resurrection(
    db: &Db,
    keyspace: &Keyspace,
    clock: &ManualClock,
    time: Duration,
    keys: &[&[u8]],
) {
    let mut was_absent = vec![false; keys.len()];
    let deadline = clock.wall() + time;
    while clock.wall() < deadline {
        clock.sleep(Duration::from_millis(200));
        loop {
            let has_worked = db.step().unwrap();
            for (key, was_absent) in keys.iter().zip(&mut was_absent) {
                let is_present = keyspace.get(key).unwrap().is_some();
                assert!(!(*was_absent && is_present), "{} reappeared", key.escape_ascii());
                *was_absent = !is_present;
            }
            if !has_worked {
                break;
            }
        }
    }
}

#[test]
fn range_delete_does_not_delay_expiry() {
    // An expiry tombstone has an old sequence number. It must still apply to a table that has
    // already had a newer range tombstone applied.
    let disk = SimDisk::new(1);
    let clock = Arc::new(ManualClock::default());
    let db = open(&disk, &clock);
    db.put(b"x", b"1").unwrap();
    advance(&db, &clock, Duration::from_secs(50));
    db.default_keyspace().delete_range(&b"a"[..]..&b"b"[..]).unwrap();
    db.flush().unwrap();
    advance(&db, &clock, TTL + EXPIRY_DELAY_MAX - Duration::from_secs(50));
    assert!(db.get(b"x").unwrap().is_none(), "the entry outlived its TTL");
}

#[test]
fn expiry_tombstone_is_kept_while_a_table_needs_it() {
    // An expiry tombstone must be kept while any table holds an older entry, regardless of which
    // range tombstones were applied to that table.
    let disk = SimDisk::new(1);
    let clock = Arc::new(ManualClock::default());
    let db = open(&disk, &clock);
    // Prevent L0 compactions in this keyspace.
    let mut uncompacted = keyspace_options();
    uncompacted.level0_tables = 64;
    let keyspace = db.create_keyspace("alone", uncompacted).unwrap();
    keyspace.put(b"y", b"1").unwrap();
    db.flush().unwrap();
    keyspace.put(b"x", b"1").unwrap();
    advance(&db, &clock, Duration::from_secs(50));
    keyspace.put(b"z", b"1").unwrap();
    keyspace.delete_range(&b"a"[..]..&b"b"[..]).unwrap();
    db.flush().unwrap();
    assert_no_resurrection(
        &db,
        &keyspace,
        &clock,
        TTL + EXPIRY_DELAY_MAX - Duration::from_secs(50),
        &[b"x", b"y"],
    );
    assert!(keyspace.get(b"x").unwrap().is_none() && keyspace.get(b"y").unwrap().is_none());
    assert!(keyspace.get(b"z").unwrap().is_some());
    db.close().unwrap();
    let db = open(&disk, &clock);
    let keyspace = db.keyspace("alone").unwrap();
    assert!(keyspace.get(b"x").unwrap().is_none() && keyspace.get(b"z").unwrap().is_some());
}

#[test]
fn nothing_expires_early_near_the_unix_epoch() {
    // A machine without a real-time clock boots at the Unix epoch, so no earlier time exists.
    let disk = SimDisk::new(1);
    let clock = Arc::new(ManualClock::default());
    let db = open(&disk, &clock);
    for key in 0..20u8 {
        db.put(&[key], b"1").unwrap();
        db.flush().unwrap();
        while db.step().unwrap() {}
        clock.sleep(Duration::from_micros(100));
    }
    advance(&db, &clock, TTL - Duration::from_secs(1));
    assert_eq!(contents(&db).len(), 20);
}

#[test]
fn reopen_does_not_reset_the_age_of_recent_writes() {
    // Closing must record a time mark, even within the same millisecond as the previous mark.
    let disk = SimDisk::new(1);
    let clock = Arc::new(ManualClock::default());
    let db = open(&disk, &clock);
    db.put(b"a", b"1").unwrap();
    db.step().unwrap();
    db.put(b"b", b"1").unwrap();
    db.close().unwrap();
    assert!(clock.wall() < Duration::from_millis(1));
    clock.sleep(TTL);
    let db = open(&disk, &clock);
    advance(&db, &clock, EXPIRY_DELAY_MAX);
    assert!(contents(&db).is_empty());
}

#[test]
fn removing_the_ttl_does_not_resurrect_expired_entries() {
    // An expiry tombstone can be written after range tombstones with higher sequence numbers.
    // Recovery must still distinguish it from an ordinary range tombstone.
    let disk = SimDisk::new(1);
    let clock = Arc::new(ManualClock::default());
    let db = open(&disk, &clock);
    advance(&db, &clock, Duration::from_secs(5));
    db.put(b"old", b"1").unwrap();
    advance(&db, &clock, Duration::from_secs(20));
    db.put(b"young", b"1").unwrap();
    db.default_keyspace().delete_range("x".."y").unwrap();
    db.put(b"zebra", b"1").unwrap();
    db.compact().unwrap();
    advance(&db, &clock, TTL - Duration::from_secs(10));
    assert!(db.get(b"old").unwrap().is_none() && db.get(b"young").unwrap().is_some());
    let mut options = db.default_keyspace().options().unwrap();
    options.ttl = None;
    db.default_keyspace().set_options(options).unwrap();
    let mut db = db;
    for round in 0..3 {
        assert!(db.get(b"old").unwrap().is_none(), "round {round}");
        db.put(b"a", b"1").unwrap();
        db.flush().unwrap();
        while db.step().unwrap() {}
        assert!(db.get(b"old").unwrap().is_none(), "round {round}, after compaction");
        db.close().unwrap();
        db = open(&disk, &clock);
    }
    assert!(db.get(b"young").unwrap().is_some());
}

#[test]
fn writes_after_ttl_removal_are_not_hidden_by_old_expiry() {
    // Without a TTL, compaction zeroes sequence numbers. A discarded expiry tombstone would hide
    // such entries, so it must not reappear in the next manifest.
    let disk = SimDisk::new(1);
    let clock = Arc::new(ManualClock::default());
    let mut db = open(&disk, &clock);
    db.put(b"old", b"1").unwrap();
    advance(&db, &clock, TTL + EXPIRY_DELAY_MAX);
    assert!(contents(&db).is_empty());
    let mut options = db.default_keyspace().options().unwrap();
    options.ttl = None;
    db.default_keyspace().set_options(options).unwrap();
    db.put(b"a", b"1").unwrap();
    db.put(b"x", b"1").unwrap();
    db.compact().unwrap();
    // Partially cover a table, so that the manifest retains a range tombstone.
    db.default_keyspace().delete_range("x".."y").unwrap();
    db.flush().unwrap();
    for round in 0..4 {
        assert_eq!(contents(&db).len(), 1, "round {round}");
        db.close().unwrap();
        db = open(&disk, &clock);
    }
}
