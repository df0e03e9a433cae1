//! Tests that the cost of an operation does not grow with the history of the database.
//!
//! Each workload runs at one size and at 10 times that size, and counts work or bytes instead of
//! time. Run with `--nocapture` to see the counts.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod common;

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use treering_lsm::base::clock::{Clock, ManualClock};
use treering_lsm::base::key::{FileNumber, KeyspaceId};
use treering_lsm::file::manifest::ManifestWriter;
use treering_lsm::format::edit::{KeyspaceRecord, VersionEdit};
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, OpenMode};
use treering_lsm::{
    CompactionFilter, Counter, Db, Environment, Error, FilterDecision, FilterEntry, Isolation,
    Keyspace, KeyspaceOptions, MergeOperator, Options, PerfContext, ReadOptions, Snapshot,
    WriteBatch, WriteOptions,
};

thread_local! {
    static ALLOCATED_BYTES: Cell<u64> = const { Cell::new(0) };
}

/// Counts the bytes that each thread allocates.
struct CountingAllocator;

// SAFETY: every call is forwarded to the system allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED_BYTES.set(ALLOCATED_BYTES.get() + layout.size() as u64);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Returns the median of the bytes that `work` allocates in 21 calls. The median ignores the calls
/// in which a buffer doubles.
fn median_allocation(mut work: impl FnMut()) -> u64 {
    let mut samples = [0; 21].map(|_| {
        let before = ALLOCATED_BYTES.get();
        work();
        ALLOCATED_BYTES.get() - before
    });
    samples.sort_unstable();
    samples[10]
}

/// Asserts that `cost` is at most `cost_max`, both for `size` and for 10 times that.
fn assert_bounded(name: &str, size: u64, cost_max: u64, cost: impl Fn(u64) -> u64) {
    let (small, large) = (cost(size), cost(size * 10));
    println!("{name}: {small} at {size}, {large} at {}", size * 10);
    assert!(small.max(large) <= cost_max, "{name}: {small}, then {large}; limit {cost_max}");
}

/// Asserts that `cost` grows by less than half when `size` grows 10 times.
fn assert_flat(name: &str, size: u64, cost: impl Fn(u64) -> u64) {
    let (small, large) = (cost(size), cost(size * 10));
    println!("{name}: {small} at {size}, {large} at {}", size * 10);
    assert!(large * 2 < small * 3, "{name}: {small}, then {large}");
}

/// A counter that cannot combine operands, like an operator that implements only `merge`.
#[derive(Debug)]
struct Sum;

impl MergeOperator for Sum {
    fn name(&self) -> &str {
        "sum"
    }

    fn merge(
        &self,
        key: &[u8],
        base: Option<&[u8]>,
        operands: &[&[u8]],
    ) -> Result<Vec<u8>, String> {
        Counter.merge(key, base, operands)
    }
}

/// Returns options whose memtable holds each workload.
fn options() -> Options {
    let mut options = Options::default();
    options.memory_limit = 256 << 20;
    options.write_buffer_bytes = Some(16 << 20);
    options.merge_operators.push(Arc::new(Sum));
    options
}

fn open() -> Db {
    common::open(&SimDisk::new(1), &options()).unwrap()
}

fn key(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

fn at(snapshot: &Snapshot) -> ReadOptions {
    ReadOptions { snapshot: Some(snapshot.clone()), ..ReadOptions::default() }
}

fn counts(db: &Db, work: impl FnOnce()) -> PerfContext {
    db.measure(work).1
}

fn with_operator(name: &str) -> KeyspaceOptions {
    let mut options = KeyspaceOptions::default();
    options.merge_operator = Some(name.to_owned());
    options
}

fn increment(counters: &Keyspace, count: u64) {
    (0..count).for_each(|_| counters.merge(b"n", &Counter::add(1)).unwrap());
}

/// Asserts the counter's value through every kind of read.
fn assert_counter(counters: &Keyspace, options: &ReadOptions, expected: u64) {
    let values = [
        counters.get_with(b"n", options).unwrap().unwrap(),
        counters.multi_get(&[b"n"], options).remove(0).unwrap().unwrap(),
        counters.range(.., options).unwrap().next().unwrap().unwrap().1,
        counters.range(.., options).unwrap().next_back().unwrap().unwrap().1,
    ];
    assert_eq!(values.map(|value| Counter::value(&value)), [Some(expected as i64); 4]);
}

#[test]
fn first_read_of_a_counter_applies_few_operands() {
    for (operator, uses_batches) in [(Counter::NAME, false), ("sum", false), ("sum", true)] {
        assert_bounded("operands for 8 reads of a counter", 5000, 4000, |size| {
            let db = open();
            let counters = db.create_keyspace("counters", with_operator(operator)).unwrap();
            counters.put(b"n", &Counter::add(7)).unwrap();
            db.flush().unwrap();
            let mut batch = WriteBatch::new();
            (0..10).for_each(|_| batch.merge(&counters, b"n", &Counter::add(1)).unwrap());
            let write = || match uses_batches {
                true => (0..size / 20).for_each(|_| db.write(&batch, &Default::default()).unwrap()),
                false => increment(&counters, size / 2),
            };
            let first_half = counts(&db, write);
            assert!(first_half.merge_operands_applied <= size, "{first_half:?}");
            let snapshot = db.snapshot();
            write();
            let read = || {
                assert_counter(&counters, &at(&snapshot), 7 + size / 2);
                assert_counter(&counters, &ReadOptions::default(), 7 + size);
            };
            counts(&db, read).merge_operands_applied
        });
    }
}

#[test]
fn reading_a_counter_after_each_merge_has_constant_cost() {
    assert_bounded("operands per merge and get", 2000, 32, |size| {
        let db = open();
        let counters = db.create_keyspace("counters", with_operator("sum")).unwrap();
        let work = || {
            for count in 1..=size as i64 {
                increment(&counters, 1);
                assert_eq!(counters.get(b"n").unwrap().unwrap(), Counter::add(count));
            }
        };
        counts(&db, work).merge_operands_applied / size
    });
}

#[test]
fn merges_stay_cheap_if_results_are_large_or_errors() {
    for (operator, operand) in [("append", &[7; 100][..]), (Counter::NAME, b"malformed")] {
        assert_bounded("operands per uncacheable merge", 3000, 8, |size| {
            let db = open();
            let keyspace = db.create_keyspace("merged", with_operator(operator)).unwrap();
            let work = || (0..size).for_each(|_| keyspace.merge(b"n", operand).unwrap());
            counts(&db, work).merge_operands_applied / size
        });
    }
}

#[test]
fn reading_a_counter_within_a_transaction_has_constant_cost() {
    assert_bounded("operands per merge and get in a transaction", 500, 32, |size| {
        let db = open();
        let counters = db.create_keyspace("counters", with_operator(Counter::NAME)).unwrap();
        let mut transaction = db.transaction(Isolation::Snapshot);
        let work = || {
            for count in 1..=size as i64 {
                transaction.merge(&counters, b"n", &Counter::add(1)).unwrap();
                assert_eq!(transaction.get(&counters, b"n").unwrap().unwrap(), Counter::add(count));
            }
        };
        let applied = counts(&db, work).merge_operands_applied;
        transaction.commit(&WriteOptions::default()).unwrap();
        assert_counter(&counters, &ReadOptions::default(), size);
        applied / size
    });
}

#[test]
fn cached_merge_results_respect_later_deletes() {
    let db = open();
    let counters = db.create_keyspace("counters", with_operator("sum")).unwrap();
    let mut snapshots = Vec::new();
    for round in 0..6 {
        increment(&counters, 1000 + round);
        assert_counter(&counters, &ReadOptions::default(), 1000 + round);
        snapshots.push((db.snapshot(), 1000 + round));
        match round % 3 {
            0 => counters.delete_range(..).unwrap(),
            1 => counters.delete(b"n").unwrap(),
            _ => counters.put(b"n", &Counter::add(0)).unwrap(),
        }
    }
    snapshots.iter().for_each(|(snapshot, value)| assert_counter(&counters, &at(snapshot), *value));
}

#[test]
fn cached_merge_results_survive_flushes_and_compactions() {
    for (seed, operator) in (0..6).zip([Counter::NAME, "sum"].into_iter().cycle()) {
        let (mut random, mut options) = (common::Random::new(seed), options());
        options.write_buffer_bytes = Some(64 << 10);
        let db = common::open(&SimDisk::new(seed), &options).unwrap();
        let counters = db.create_keyspace("counters", with_operator(operator)).unwrap();
        let (mut value, mut snapshots) = (0, Vec::new());
        for _ in 0..200 {
            match random.below(20) {
                0 => value = counters.delete_range(..).map(|()| 0).unwrap(),
                1 => value = counters.put(b"n", &Counter::add(9)).map(|()| 9).unwrap(),
                2..6 => while db.step().unwrap() {},
                _ => {}
            }
            let count = 1 + random.below(150);
            increment(&counters, count);
            value += count;
            assert_counter(&counters, &ReadOptions::default(), value);
            snapshots.push((db.snapshot(), value));
            let index = random.below(snapshots.len() as u64) as usize;
            assert_counter(&counters, &at(&snapshots[index].0), snapshots[index].1);
            if snapshots.len() > 3 {
                snapshots.remove(index);
            }
        }
    }
}

#[derive(Debug)]
struct RemoveAll;

impl CompactionFilter for RemoveAll {
    fn filter(&self, _entry: &FilterEntry<'_>) -> FilterDecision {
        FilterDecision::Remove
    }
}

#[test]
fn cached_merge_results_respect_expiry_and_compaction_filters() {
    for name in ["expiring", "filtered"] {
        let clock = Arc::new(ManualClock::default());
        let mut environment = Environment::manual(Arc::new(SimDisk::new(1)));
        environment.clock = Arc::<ManualClock>::clone(&clock);
        let mut options = options();
        options.compaction_filters.push(("filtered".to_owned(), Arc::new(RemoveAll)));
        let db = Db::open_in(environment, "/db", options).unwrap();
        let mut options = with_operator("sum");
        options.ttl = (name == "expiring").then_some(Duration::from_secs(100));
        options.level0_tables = 2;
        let counters = db.create_keyspace(name, options).unwrap();
        for _ in 0..2 {
            counters.put(b"n", &Counter::add(5000)).unwrap();
            db.flush().unwrap();
        }
        let wait = |seconds| {
            clock.sleep(Duration::from_secs(seconds));
            while db.step().unwrap() {}
        };
        if name == "expiring" {
            wait(10);
            wait(70);
        }
        increment(&counters, 1000);
        assert_counter(&counters, &ReadOptions::default(), 6000);
        let flush_count = db.stats().flush_count;
        wait(if name == "expiring" { 40 } else { 0 });
        assert_eq!(db.stats().flush_count, flush_count, "the operands must stay in the memtable");
        assert_counter(&counters, &ReadOptions::default(), 1000);
    }
}

/// Appends `size` entries to a log, and after each one deletes all but the last 10.
fn trim_log(log: &Keyspace, size: u64, mut after_step: impl FnMut(u64)) {
    for number in 10..size + 10 {
        log.put(&key(number), b"entry").unwrap();
        log.delete_range(..&key(number - 9)[..]).unwrap();
        after_step(number);
    }
}

#[test]
fn trimming_a_log_from_its_start_has_constant_cost() {
    assert_bounded("fragments per trim", 500, 8, |size| {
        let db = open();
        let log = db.default_keyspace();
        let mut snapshots = Vec::new();
        let work = || {
            trim_log(log, size, |number| {
                if number % (size / 4) == 0 {
                    snapshots.push((db.snapshot(), number));
                }
            });
            assert_eq!(db.stats().flush_count, 0, "the range tombstones filled the memtable");
            db.flush().unwrap();
        };
        let steps = counts(&db, work).range_tombstone_steps;
        for (snapshot, last) in snapshots {
            let keys = log.range(.., &at(&snapshot)).unwrap().map(|entry| entry.unwrap().0);
            assert!(keys.eq((last - 9..=last).map(key)));
        }
        steps / size
    });
}

#[test]
fn reading_a_trimmed_log_at_an_old_snapshot_has_logarithmic_cost() {
    assert_bounded("fragments per get at an old snapshot", 500, 16, |size| {
        let db = open();
        let log = db.default_keyspace();
        let mut snapshots = Vec::new();
        trim_log(log, size, |number| snapshots.push((db.snapshot(), number)));
        let work = || {
            for (snapshot, last) in &snapshots {
                assert!(log.get_with(&key(*last), &at(snapshot)).unwrap().is_some());
                assert!(log.get_with(&key(last - 10), &at(snapshot)).unwrap().is_none());
            }
        };
        counts(&db, work).range_tombstone_steps / (2 * size)
    });
}

#[test]
fn reading_the_head_of_a_trimmed_log_has_constant_cost() {
    assert_bounded("entries skipped per head of a trimmed log", 500, 32, |size| {
        let db = open();
        let log = db.default_keyspace();
        let read_head = |number: u64| {
            log.put(&key(number + 1), b"newer than the range delete").unwrap();
            let head = log.range(.., &ReadOptions::default()).unwrap().next().unwrap().unwrap();
            assert_eq!(head.0, key((number - 9).max(10)));
        };
        counts(&db, || trim_log(log, size, read_head)).deleted_entries_skipped / size
    });
}

#[test]
fn range_deletes_in_a_large_transaction_have_constant_cost() {
    assert_bounded("steps per range delete in a transaction", 500, 8, |size| {
        let db = open();
        let keyspace = db.default_keyspace();
        let mut transaction = db.transaction(Isolation::Snapshot);
        (0..3 * size).for_each(|number| transaction.put(keyspace, &key(number), b"").unwrap());
        let work = || {
            for number in (0..size).map(|index| 3 * index) {
                transaction.delete_range(keyspace, &key(number)[..]..&key(number + 1)[..]).unwrap();
            }
        };
        let steps = counts(&db, work).range_tombstone_steps;
        assert!(steps >= size, "the steps were not counted");
        assert_eq!(transaction.range(keyspace, ..).unwrap().count() as u64, 2 * size);
        steps / size
    });
}

/// Takes `size` jobs from one end of a queue, each in a transaction, while a long-lived snapshot
/// exists and other writes commit. Returns the entries examined per job.
fn drain_queue(options: &Options, isolation: Isolation, from_back: bool, size: u64) -> u64 {
    let db = common::open(&SimDisk::new(1), options).unwrap();
    let jobs = db.create_keyspace("jobs", KeyspaceOptions::default()).unwrap();
    (0..size).for_each(|number| jobs.put(&key(number), b"job").unwrap());
    let _snapshot = db.snapshot();
    let work = || {
        for index in 0..size {
            let mut transaction = db.transaction(isolation);
            jobs.put(b"written outside the queue's range", b"").unwrap();
            let mut range = transaction.range(&jobs, ..&key(size)[..]).unwrap();
            let (head, _) =
                if from_back { range.next_back() } else { range.next() }.unwrap().unwrap();
            assert_eq!(head, key(if from_back { size - 1 - index } else { index }));
            drop(range);
            transaction.delete(&jobs, &head).unwrap();
            transaction.commit(&WriteOptions::default()).unwrap();
        }
    };
    let counts = counts(&db, work);
    (counts.deleted_entries_skipped + counts.conflict_check_steps) / size
}

#[test]
fn taking_the_head_of_a_queue_in_a_transaction_has_constant_cost() {
    let mut with_change_log = options();
    with_change_log.change_log_bytes = 1 << 20;
    let mut with_flushes = options();
    with_flushes.write_buffer_bytes = Some(256 << 10);
    for (name, options, isolation, from_back) in [
        ("queue", options(), Isolation::Snapshot, false),
        ("serializable queue", options(), Isolation::Serializable, false),
        ("stack", options(), Isolation::Snapshot, true),
        ("queue with a change log", with_change_log, Isolation::Snapshot, false),
        ("queue with flushes", with_flushes, Isolation::Snapshot, false),
    ] {
        let name = format!("entries per job of a {name}");
        assert_bounded(&name, 400, 64, |size| drain_queue(&options, isolation, from_back, size));
    }
}

#[test]
fn draining_a_queue_in_one_transaction_has_constant_cost() {
    assert_bounded("entries per job in one transaction", 400, 4, |size| {
        let db = open();
        let jobs = db.default_keyspace();
        (1..=size).for_each(|number| jobs.put(&key(number), b"job").unwrap());
        let mut transaction = db.transaction(Isolation::Serializable);
        let work = || {
            for number in 1..=size {
                let (head, _) = transaction.range(jobs, ..).unwrap().next().unwrap().unwrap();
                assert_eq!(head, key(number));
                transaction.delete(jobs, &head).unwrap();
            }
        };
        let skipped = counts(&db, work).deleted_entries_skipped;
        transaction.put(jobs, &key(7), b"again").unwrap();
        assert_eq!(transaction.range(jobs, ..).unwrap().next().unwrap().unwrap().0, key(7));
        skipped / size
    });
}

#[test]
fn conflict_check_of_a_range_does_not_depend_on_its_size() {
    assert_bounded("entries per conflict check", 2000, 32, |size| {
        let db = open();
        let keyspace = db.default_keyspace();
        (0..size).for_each(|number| keyspace.put(&key(number), b"").unwrap());
        let mut transaction = db.transaction(Isolation::Snapshot);
        transaction.delete_range(keyspace, ..).unwrap();
        keyspace.put(&key(size), b"").unwrap();
        let (result, counts) = db.measure(|| transaction.commit(&WriteOptions::default()));
        assert!(matches!(result, Err(Error::Conflict { key: found, .. }) if found == key(size)));
        counts.conflict_check_steps
    });
}

#[test]
#[ignore = "ci"]
fn creating_a_keyspace_does_not_flush() {
    let disk = SimDisk::new(1);
    let db = common::open(&disk, &options()).unwrap();
    for number in 0..1000 {
        let keyspace = db.create_keyspace(&number.to_string(), Default::default()).unwrap();
        keyspace.put(b"key", &key(number)).unwrap();
    }
    let assert_contents = |db: &Db| {
        for number in 0..1000 {
            let value = db.keyspace(&number.to_string()).unwrap().get(b"key").unwrap();
            assert_eq!(value.unwrap(), key(number));
        }
    };
    while db.step().unwrap() {}
    assert_eq!(db.stats().flush_count, 0);
    assert_contents(&db);
    assert_contents(&common::open(&disk.after_kill(), &options()).unwrap());
}

fn create_and_drop(db: &Db) -> Keyspace {
    let keyspace = db.create_keyspace("temporary", KeyspaceOptions::default()).unwrap();
    keyspace.put(b"key", b"value").unwrap();
    assert_eq!(keyspace.get(b"key").unwrap().unwrap(), b"value");
    db.drop_keyspace("temporary").unwrap();
    keyspace
}

#[test]
#[ignore = "ci"]
fn keyspace_ids_outlast_the_keyspace_limit_and_are_never_reused() {
    // Start from the manifest that a million dropped keyspaces leave behind.
    let disk = SimDisk::new(1);
    let record = |id, name: &str| KeyspaceRecord {
        id: KeyspaceId(id),
        name: name.to_owned(),
        options: KeyspaceOptions::default(),
        expires_from: 0,
    };
    let edit = VersionEdit {
        keyspaces: vec![record(0, "default"), record(1_000_000, "temporary")],
        dropped_keyspaces: vec![KeyspaceId(1_000_000)],
        ..VersionEdit::default()
    };
    let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    disk.create_directory(Path::new("/db")).unwrap();
    ManifestWriter::create(&shared_disk, Path::new("/db"), FileNumber(1), &edit).unwrap();
    let db = common::open(&disk, &options()).unwrap();
    let first = create_and_drop(&db);
    (0..1024).for_each(|_| drop(create_and_drop(&db)));
    let kept = db.create_keyspace("kept", KeyspaceOptions::default()).unwrap();
    kept.put(b"other", b"kept").unwrap();
    let last = create_and_drop(&db);
    assert!(matches!(first.put(b"key", b""), Err(Error::KeyspaceDropped { .. })));
    assert_eq!((first.name(), last.name()), ("number 1000001".into(), "temporary".into()));
    // The first open replays the WAL and rewrites the manifest, and the second reads the result.
    let disk = disk.after_kill();
    drop(common::open(&disk, &options()).unwrap());
    let db = common::open(&disk, &options()).unwrap();
    assert_eq!(db.keyspace_names(), ["default", "kept"]);
    assert_eq!(db.keyspace("kept").unwrap().get(b"other").unwrap().unwrap(), b"kept");
    assert_eq!(create_and_drop(&db).id().0, last.id().0 + 1);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn dropped_keyspaces_take_no_space_in_the_manifest() {
        assert_flat("manifest bytes after reopening", 200, |size| {
            let disk = SimDisk::new(1);
            let db = common::open(&disk, &options()).unwrap();
            (0..size).for_each(|_| drop(create_and_drop(&db)));
            drop(db);
            let _db = common::open(&disk, &options()).unwrap();
            let names = disk.list(Path::new("/db")).unwrap();
            let manifests = names.iter().filter(|name| name.starts_with("MANIFEST"));
            let open = |name| disk.open(&Path::new("/db").join(name), OpenMode::READ).unwrap();
            manifests.map(|name| open(name).size().unwrap()).sum()
        });
    }

    #[test]
    #[ignore = "long"]
    fn dropped_keyspaces_do_not_slow_down_later_ones() {
        assert_flat("bytes allocated per create and drop", 200, |size| {
            let db = open();
            (0..size).for_each(|_| drop(create_and_drop(&db)));
            median_allocation(|| drop(create_and_drop(&db)))
        });
    }

    #[test]
    #[ignore = "long"]
    fn creating_a_keyspace_does_not_copy_the_others() {
        assert_bounded("bytes allocated per create", 200, 16 << 10, |size| {
            let db = open();
            let mut names = (0..).map(|number: u64| number.to_string());
            let mut create =
                || drop(db.create_keyspace(&names.next().unwrap(), Default::default()));
            (0..size).for_each(|_| create());
            median_allocation(create)
        });
    }
}
