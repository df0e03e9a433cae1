//! Tests that the engine stays within `Options::memory_limit` when values are large.
//!
//! Each memory test runs in a child process and reads its peak resident set size from the kernel.
//! The default sizes are 25% of the server's smallest configuration. To run at full size:
//!
//! ```text
//! LIMIT_MIB=128 VALUE_KIB=16384 \
//!     cargo test -p treering-lsm --test memory large_values -- --include-ignored --nocapture
//! ```

use crate::resident;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::task::{Context, Poll, Wake, Waker};
use treering_lsm::{
    Counter, Db, Error, Keyspace, KeyspaceOptions, Options, ReadOptions, WriteBatch, WriteOptions,
};
use treering_random::Random;

/// An allowance for code, thread stacks and I/O buffers, which do not scale with the limit.
const FIXED_BYTES: usize = 6 << 20;

const WITHOUT_BLOB_FILES: &str = "no blob files";

fn setting(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

fn limit_bytes() -> usize {
    setting("LIMIT_MIB", 32) << 20
}

fn value_bytes() -> usize {
    setting("VALUE_KIB", 4096) << 10
}

/// Returns the number of values whose total size is 4 times the memory limit.
fn value_count() -> usize {
    4 * limit_bytes() / value_bytes()
}

/// Reruns the calling test in a child process and checks that `body` stays within the limit plus 2
/// values, once with blob files and once without. `caller_values` is the number of value-sized
/// buffers that the test itself allocates.
fn assert_within_limit(caller_values: usize, body: impl Fn()) {
    let allowed_bytes = limit_bytes() + 2 * value_bytes() + FIXED_BYTES;
    for variant in ["blob files", WITHOUT_BLOB_FILES] {
        resident::assert_peak_within(variant, allowed_bytes, caller_values * value_bytes(), &body);
    }
}

fn key(number: usize) -> Vec<u8> {
    format!("key{number:06}").into_bytes()
}

/// A database with the server's write pattern: each put is batched with a merge operand.
struct Fixture {
    db: Db,
    records: Keyspace,
    counters: Keyspace,
    value: Vec<u8>,
    batch: WriteBatch,
    _directory: tempfile::TempDir,
}

impl Fixture {
    /// Creates the database. In each 4 KiB of a value, `random_percent` of the bytes are random and
    /// the rest are zero.
    fn open(value_bytes: usize, random_percent: usize, mut records: KeyspaceOptions) -> Fixture {
        if resident::child_variant().is_some_and(|variant| variant == WITHOUT_BLOB_FILES) {
            records.blob_min_bytes = None;
        }
        let directory = tempfile::tempdir().unwrap();
        let mut options = Options::default();
        options.memory_limit = limit_bytes() as u64;
        options.background_jobs = Some(4);
        let db = Db::open(directory.path(), options).unwrap();
        let records = db.create_keyspace("records", records).unwrap();
        let mut counters = KeyspaceOptions::default();
        counters.merge_operator = Some(Counter::NAME.to_owned());
        let counters = db.create_keyspace("sums", counters).unwrap();
        let mut random = Random::new(1);
        let mut value = vec![1; value_bytes];
        for page in value.chunks_mut(4096) {
            let random_bytes = page.len() * random_percent / 100;
            page.fill(0);
            page[..random_bytes].fill_with(|| random.next_u64() as u8);
        }
        Fixture { db, records, counters, value, batch: WriteBatch::new(), _directory: directory }
    }

    /// Writes a large value that begins with the number of its key.
    fn put(&mut self, number: usize) {
        self.value[..8].copy_from_slice(&number.to_le_bytes());
        self.batch.clear();
        self.batch.put(&self.records, &key(number), &self.value).unwrap();
        self.batch.merge(&self.counters, b"sum", &Counter::add(1)).unwrap();
        self.db.write(&self.batch, &WriteOptions::default()).unwrap();
    }

    /// Writes and flushes `count` distinct large values, out of key order.
    fn fill(&mut self, count: usize) {
        (0..count).for_each(|index| self.put(index * 7919 % count));
        self.db.flush().unwrap();
    }

    fn check(&self, number: usize, value: &[u8]) {
        assert_eq!(value[..8], number.to_le_bytes());
        assert!(value[8..] == self.value[8..], "value {number} differs");
    }
}

fn without_compactions() -> KeyspaceOptions {
    let mut options = KeyspaceOptions::default();
    options.level0_tables = 64;
    options.level_base_bytes = 1 << 40;
    options
}

fn write_and_compact(random_percent: usize, key_count: usize, small_per_large: usize) {
    let mut store = Fixture::open(value_bytes(), random_percent, KeyspaceOptions::default());
    let mut random = Random::new(2);
    for index in 0..value_count() {
        store.put(index * 7919 % key_count);
        for _ in 0..small_per_large {
            let small = format!("key{:06}/{}", random.below(key_count as u64), random.below(999));
            store.records.put(small.as_bytes(), &store.value[..200]).unwrap();
        }
    }
    store.db.flush().unwrap();
    store.db.compact().unwrap();
    for number in 0..key_count {
        store.check(number, &store.records.get(&key(number)).unwrap().unwrap());
    }
}

#[test]
fn compaction_of_random_values_stays_within_limit() {
    assert_within_limit(2, || write_and_compact(100, value_count(), 0));
}

#[test]
fn compaction_of_compressible_values_stays_within_limit() {
    assert_within_limit(2, || write_and_compact(0, value_count(), 0));
}

#[test]
fn compaction_of_overwritten_values_among_small_ones_stays_within_limit() {
    assert_within_limit(2, || write_and_compact(70, 3, 300));
}

#[test]
fn get_of_an_incompressible_value_holds_one_copy() {
    const VALUE_BYTES: usize = 32 << 20;
    for variant in ["blob files", WITHOUT_BLOB_FILES] {
        resident::in_child_process(variant, || {
            let mut store = Fixture::open(VALUE_BYTES, 100, KeyspaceOptions::default());
            store.fill(1);
            // Reopen the database, so that no memtable is resident.
            let Fixture { db, records, counters, _directory: directory, .. } = store;
            drop((db, records, counters));
            let db = Db::open(directory.path(), Options::default()).unwrap();
            let records = db.keyspace("records").unwrap();
            let get = || assert_eq!(records.get(&key(0)).unwrap().unwrap().len(), VALUE_BYTES);
            assert!(resident::peak_growth(get) <= VALUE_BYTES + FIXED_BYTES);
        });
    }
}

#[test]
fn scans_over_many_level0_tables_stay_within_limit() {
    assert_within_limit(2, || {
        let mut store = Fixture::open(value_bytes(), 100, without_compactions());
        for index in 0..value_count() {
            store.put(index * 7919 % value_count());
            // Every second table begins and ends with a small block.
            if index % 2 == 0 {
                store.records.put(b"a", b"").unwrap();
                store.records.put(b"z", b"").unwrap();
            }
        }
        store.db.flush().unwrap();
        let range = || store.records.prefix(b"key", &ReadOptions::default()).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let checked = range()
                    .enumerate()
                    .map(|(key_number, item)| store.check(key_number, &item.unwrap().1));
                assert_eq!(checked.count(), value_count());
            });
            let backward = range().rev().zip((0..value_count()).rev());
            let checked =
                backward.map(|(entry, key_number)| store.check(key_number, &entry.unwrap().1));
            assert_eq!(checked.count(), value_count());
        });
    });
}

#[test]
#[ignore = "ci"]
fn short_scans_during_writes_stay_within_limit() {
    assert_within_limit(2, || {
        let mut store = Fixture::open(value_bytes(), 100, KeyspaceOptions::default());
        let (records, is_done) = (store.records.clone(), AtomicBool::new(false));
        store.put(0);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut random = Random::new(3);
                while !is_done.load(Ordering::Relaxed) {
                    let mut cursor = records.cursor(&ReadOptions::default()).unwrap();
                    if cursor.seek(&key(random.below(value_count() as u64) as usize)).unwrap() {
                        assert_eq!(cursor.value().len(), value_bytes());
                        cursor.next().unwrap();
                    }
                }
            });
            store.fill(value_count());
            store.db.wait_for_compactions().unwrap();
            is_done.store(true, Ordering::Relaxed);
        });
    });
}

/// A waker that sends its task's index to the executor.
struct TaskWaker(usize, Sender<usize>);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        // The executor has already returned if the send fails.
        let _ = self.1.send(self.0);
    }
}

/// Runs each future as its own task, which is polled once at first and then only when woken.
fn run_all<F: Future + Unpin>(futures: Vec<F>, mut finish: impl FnMut(usize, F::Output)) {
    let (sender, woken) = channel();
    let mut remaining = futures.len();
    (0..remaining).for_each(|number| sender.send(number).unwrap());
    let mut futures: Vec<Option<F>> = futures.into_iter().map(Some).collect();
    while remaining > 0 {
        let number = woken.recv().unwrap();
        let Some(future) = &mut futures[number] else { continue };
        let waker = Waker::from(Arc::new(TaskWaker(number, sender.clone())));
        if let Poll::Ready(output) = Pin::new(future).poll(&mut Context::from_waker(&waker)) {
            futures[number] = None;
            remaining -= 1;
            finish(number, output);
        }
    }
}

fn block_on<F: Future + Unpin>(future: F) -> F::Output {
    let mut result = None;
    run_all(vec![future], |_, output| result = Some(output));
    result.unwrap()
}

/// Polls a future once, like a caller that then switches to other work.
fn poll_once<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    Pin::new(future).poll(&mut Context::from_waker(Waker::noop()))
}

#[test]
fn concurrent_async_gets_stay_within_limit() {
    assert_within_limit(2, || {
        let mut store = Fixture::open(value_bytes(), 100, KeyspaceOptions::default());
        let count = setting("GETS", value_count());
        store.fill(count);
        let get = |number| store.records.get_async(&key(number), &ReadOptions::default());
        let futures = (0..count).map(get).collect();
        run_all(futures, |number, result| store.check(number, &result.unwrap().unwrap()));
    });
}

#[test]
fn async_gets_awaited_in_any_order_finish_within_the_limit() {
    assert_within_limit(2, || {
        // The values compress well, so the blocks turn out to be large only when they are read.
        let mut store = Fixture::open(value_bytes(), 0, without_compactions());
        store.fill(value_count());
        // Just too large for the calling thread to read it from the page cache.
        let small = [1; 17 << 10];
        store.records.put(b"small", &small).unwrap();
        store.db.flush().unwrap();
        let uncached = ReadOptions { fill_cache: false, ..ReadOptions::default() };
        let get = |key: &[u8]| store.records.get_async(key, &uncached);
        let mut futures: Vec<_> =
            (0..value_count()).map(|key_number| (key_number, get(&key(key_number)))).collect();
        // When this get returns, the reactor has also processed the gets above.
        assert_eq!(block_on(get(b"small")).unwrap().unwrap()[..], small);
        futures.retain_mut(|(_, future)| poll_once(future).is_pending());
        assert!(futures.len() > value_count() / 2);
        assert_eq!(block_on(get(b"small")).unwrap().unwrap()[..], small);
        for (number, future) in futures.into_iter().rev() {
            store.check(number, &block_on(future).unwrap().unwrap());
        }
    });
}

#[test]
fn multi_gets_of_large_values_and_adjacent_keys_stay_within_limit() {
    assert_within_limit(2, || {
        // Without a filter, each miss reads the large block next to its key.
        let mut options = KeyspaceOptions::default();
        options.filter = treering_lsm::FilterPolicy::None;
        let mut store = Fixture::open(value_bytes(), 100, options);
        store.fill(value_count());
        store.db.compact().unwrap();
        let misses: Vec<_> =
            (0..value_count()).map(|key_number| [&key(key_number)[..], b"!"].concat()).collect();
        let misses: Vec<&[u8]> = misses.iter().map(Vec::as_slice).collect();
        let options = ReadOptions::default();
        let result = store.records.multi_get(&misses, &options);
        assert!(result.iter().all(|result| matches!(result, Ok(None))));
        let get = |key_number| {
            store.records.multi_get_async(
                &[misses[key_number], &key(key_number), &key(key_number)],
                &options,
            )
        };
        run_all((0..value_count()).map(get).collect(), |number, result| {
            assert!(matches!(result[0], Ok(None)));
            result[1..]
                .iter()
                .for_each(|item| store.check(number, item.clone().unwrap().unwrap().as_ref()));
        });
    });
}

#[test]
fn close_completes_pending_large_gets() {
    let mut store = Fixture::open(1 << 20, 100, without_compactions());
    store.fill(12);
    let uncached = ReadOptions { fill_cache: false, ..ReadOptions::default() };
    let mut futures: Vec<_> =
        (0..12).map(|key_number| store.records.get_async(&key(key_number), &uncached)).collect();
    assert!(matches!(block_on(futures.remove(11)), Ok(Some(_))));
    let never_polled = futures.remove(10);
    futures.retain_mut(|future| poll_once(future).is_pending());
    store.db.close().unwrap();
    run_all(futures, |_, result| assert!(matches!(result, Ok(Some(_)) | Err(Error::Closed))));
    assert!(matches!(block_on(never_polled), Err(Error::Closed)));
}

/// Covers cursors that release their blocks, streamed blocks that hold several versions of a key,
/// and direct reads of such blocks.
#[test]
#[ignore = "ci"]
fn cursors_and_gets_match_model_with_mixed_value_sizes() {
    for (direct_io, uses_blob_files) in [(false, false), (true, false), (false, true), (true, true)]
    {
        let directory = tempfile::tempdir().unwrap();
        let mut options = Options::default();
        options.memory_limit = 16 << 20;
        options.write_buffer_bytes = Some(4 << 20);
        options.direct_io = direct_io;
        options.default_keyspace = without_compactions();
        options.default_keyspace.blob_min_bytes.take_if(|_| !uses_blob_files);
        let db = Db::open(directory.path(), options).unwrap();
        let keyspace = db.default_keyspace();
        let mut random = Random::new(u64::from(direct_io));
        let noise: Vec<u8> = (0..2 << 20).map(|_| random.next_u64() as u8).collect();
        let (mut model, mut states) = (BTreeMap::new(), Vec::new());
        for round in 0..60 {
            let key = key(random.below(12) as usize);
            let bytes = [10, 40_000, 300_000, 1_100_000, 1_300_000][random.below(5) as usize];
            if random.one_in(8) {
                db.delete(&key).unwrap();
                model.remove(&key);
            } else {
                let is_random = random.one_in(2);
                let value = if is_random {
                    noise[round..][..bytes].to_vec()
                } else {
                    vec![round as u8; bytes]
                };
                db.put(&key, &value).unwrap();
                model.insert(key, Arc::new(value));
            }
            if random.one_in(3) {
                db.flush().unwrap();
            }
            if round % 20 == 19 {
                states.push((db.snapshot(), model.clone()));
            }
        }
        for is_compacted in [false, true] {
            if is_compacted {
                db.compact().unwrap();
            }
            db.verify().unwrap();
            for (snapshot, model) in &states {
                let snapshot = Some(snapshot.clone());
                let options = ReadOptions { snapshot, fill_cache: false, ..ReadOptions::default() };
                let mut cursor = keyspace.cursor(&options).unwrap();
                for _ in 0..25 {
                    let target = key(random.below(13) as usize);
                    let result = block_on(keyspace.get_async(&target, &options)).unwrap();
                    assert!(result.as_deref() == model.get(&target).map(|value| &value[..]));
                    let current = cursor.valid().then(|| cursor.key().to_vec());
                    let (moved, expected) = match (random.below(10), current) {
                        (0, _) => (cursor.seek_to_first(), model.iter().next()),
                        (1, _) => (cursor.seek_to_last(), model.iter().next_back()),
                        (2, _) => {
                            (cursor.seek_for_prev(&target), model.range(..=target).next_back())
                        }
                        (3, _) | (_, None) => (cursor.seek(&target), model.range(target..).next()),
                        (4..7, Some(current)) => (cursor.next(), model.range(current..).nth(1)),
                        (_, Some(current)) => (cursor.prev(), model.range(..current).next_back()),
                    };
                    assert_eq!(moved.unwrap(), expected.is_some());
                    if let Some((key, value)) = expected {
                        assert_eq!(cursor.key(), key);
                        assert!(cursor.value() == &value[..]);
                    }
                }
            }
        }
    }
}
