//! Tests asynchronous gets. Any number of them can be in flight, any thread can await them, and
//! they return the same results as synchronous gets.

use crate::common::calls_on;
use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use treering_lsm::io::Disk;
use treering_lsm::io::fault::{Call, FaultDisk};
use treering_lsm::io::posix::PosixDisk;
use treering_lsm::io::sim::{Fault, SimDisk};
use treering_lsm::io::uring::UringDisk;
use treering_lsm::{
    Append, Background, Db, Environment, Error, GetFuture, IoBackend, KeyspaceOptions, Options,
    ReadOptions, WriteOptions,
};

const KEY_COUNT: u32 = 20_000;

fn key(number: u32) -> Vec<u8> {
    format!("key{number:06}").into_bytes()
}

fn value(number: u32) -> Vec<u8> {
    format!("{number:08}").repeat(20).into_bytes()
}

/// Returns options with a small block cache, so that most gets read from disk.
fn options(direct_io: bool) -> Options {
    let mut options = Options::default();
    options.memory_limit = 4 << 20;
    options.direct_io = direct_io;
    options
}

fn environment(disk: Arc<dyn Disk>) -> Environment {
    let system = Environment::system(IoBackend::Posix).unwrap();
    Environment { disk, background: Background::Threads, ..system }
}

/// Writes the even keys, then deletes those divisible by 10, and flushes everything to tables.
fn fill(db: &Db) {
    for number in (0..KEY_COUNT).step_by(2) {
        db.put(&key(number), &value(number)).unwrap();
    }
    db.flush().unwrap();
    for number in (0..KEY_COUNT).step_by(10) {
        db.delete(&key(number)).unwrap();
    }
    db.flush().unwrap();
    db.wait_for_compactions().unwrap();
}

fn expected(number: u32) -> Option<Vec<u8>> {
    (number.is_multiple_of(2) && !number.is_multiple_of(10)).then(|| value(number))
}

/// Each value consists of merge operands and an optional base value, in separate uncached tables.
#[test]
fn async_get_merges_operands_from_several_tables() {
    // With direct I/O the reactor reads the blocks, and otherwise the caller does.
    for (disk, direct_io) in backends().into_iter().flat_map(|it| [(it.clone(), false), (it, true)])
    {
        let directory = tempfile::tempdir().unwrap();
        let db = Db::open_in(environment(disk), directory.path(), options(direct_io)).unwrap();
        let mut appending = KeyspaceOptions::default();
        appending.merge_operator = Some(Append::NAME.to_owned());
        appending.level0_tables = 64;
        let appending = db.create_keyspace("text", appending).unwrap();
        for round in 0..4u8 {
            for number in 0..2000 {
                if round == 0 && number % 2 == 0 {
                    appending.put(&key(number), &value(number)).unwrap();
                } else if round > 0 {
                    appending.merge(&key(number), &[b'a' + round; 100]).unwrap();
                }
            }
            db.flush().unwrap();
        }
        let range = &key(500)[..]..&key(600)[..];
        appending.delete_range(range.clone()).unwrap();
        appending.merge(&key(550), b"new").unwrap();
        let uncached = ReadOptions { fill_cache: false, ..ReadOptions::default() };
        let futures =
            (0..2000).map(|number| appending.get_async(&key(number), &uncached)).collect();
        for (number, result) in wait_for_all(futures).into_iter().enumerate() {
            let number = number as u32;
            let mut expected = if number.is_multiple_of(2) { value(number) } else { Vec::new() };
            (1..4).for_each(|round| expected.extend([b'a' + round; 100]));
            let expected = match number {
                550 => Some(b"new".to_vec()),
                500..600 => None,
                _ => Some(expected),
            };
            assert_eq!(result.unwrap(), expected, "{number}");
            assert_eq!(appending.get(&key(number)).unwrap().as_deref(), expected.as_deref());
        }
    }
}

fn backends() -> Vec<Arc<dyn Disk>> {
    let mut backends: Vec<Arc<dyn Disk>> = vec![Arc::new(PosixDisk::new())];
    match UringDisk::probe() {
        Ok(disk) => backends.push(Arc::new(disk)),
        Err(error) => eprintln!("skipping io_uring: {error}"),
    }
    backends
}

/// A waker that unblocks a single waiting thread.
#[derive(Default)]
struct Signal {
    is_set: Mutex<bool>,
    changed: Condvar,
}

impl Signal {
    fn wait(&self) {
        let mut is_set = self.is_set.lock().unwrap();
        while !*is_set {
            is_set = self.changed.wait(is_set).unwrap();
        }
        *is_set = false;
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        *self.is_set.lock().unwrap() = true;
        self.changed.notify_one();
    }
}

/// Blocks until all futures are ready. After the first poll, it polls again only when woken, so a
/// lost wakeup hangs the test.
fn wait_for_all(futures: Vec<GetFuture>) -> Vec<Result<Option<Vec<u8>>, Error>> {
    let signal = Arc::new(Signal::default());
    let waker = Waker::from(Arc::clone(&signal));
    let mut waiting: Vec<(usize, GetFuture)> = futures.into_iter().enumerate().collect();
    let mut results: Vec<_> = waiting.iter().map(|_| Err(Error::Closed)).collect();
    loop {
        waiting.retain_mut(|(index, future)| {
            match Pin::new(future).poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(result) => {
                    results[*index] = result.map(|value| value.map(|value| value.to_vec()));
                    false
                }
                Poll::Pending => true,
            }
        });
        if waiting.is_empty() {
            return results;
        }
        signal.wait();
    }
}

/// Covers 1,000 gets on every I/O backend. With direct I/O, they are in flight together.
#[test]
fn concurrent_async_gets_return_correct_values() {
    for disk in backends() {
        for direct_io in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let db = Db::open_in(environment(disk.clone()), directory.path(), options(direct_io));
            let db = db.unwrap();
            fill(&db);
            let uncached = ReadOptions { fill_cache: false, ..ReadOptions::default() };
            for options in [ReadOptions::default(), uncached] {
                let numbers: Vec<u32> = (0..1000).map(|i| (i * 7919) % (KEY_COUNT + 50)).collect();
                let keyspace = db.default_keyspace();
                let futures =
                    numbers.iter().map(|&number| keyspace.get_async(&key(number), &options));
                let results = wait_for_all(futures.collect());
                for (&number, result) in numbers.iter().zip(results) {
                    assert_eq!(
                        result.unwrap(),
                        expected(number),
                        "backend {}, key {number}",
                        disk.name()
                    );
                }
            }
            db.close().unwrap();
        }
    }
}

/// Blocks until `future` is ready. Like `wait_for_all`, it polls again only when woken.
pub(crate) fn wait_for<F: Future>(future: F) -> F::Output {
    let signal = Arc::new(Signal::default());
    let waker = Waker::from(Arc::clone(&signal));
    let mut future = Box::pin(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        signal.wait();
    }
}

/// An asynchronous multi-get reads all keys at one sequence number, even if they are overwritten
/// before it completes.
#[test]
fn async_multi_get_reads_a_consistent_state() {
    fn is_send<T: Send + 'static>(value: T) -> T {
        value
    }
    for disk in backends() {
        let directory = tempfile::tempdir().unwrap();
        let db = Db::open_in(environment(disk.clone()), directory.path(), options(true)).unwrap();
        fill(&db);
        let numbers: Vec<u32> = (0..600).map(|i| (i * 7919) % (KEY_COUNT + 50)).collect();
        let keys: Vec<Vec<u8>> = numbers.iter().map(|&number| key(number)).collect();
        let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        let keyspace = db.default_keyspace();
        let future = is_send(keyspace.multi_get_async(&keys, &ReadOptions::default()));
        for &number in numbers.iter().rev() {
            db.put(&key(number), b"new").unwrap();
        }
        db.compact().unwrap();
        for (&number, result) in numbers.iter().zip(wait_for(future)) {
            assert_eq!(result.unwrap().as_deref(), expected(number).as_deref(), "{}", disk.name());
        }
        assert!(wait_for(keyspace.multi_get_async(&[], &ReadOptions::default())).is_empty());
        let abandoned = keyspace.multi_get_async(&keys, &ReadOptions::default());
        drop(abandoned);
        let closed_keyspace = keyspace.clone();
        db.close().unwrap();
        let result = wait_for(closed_keyspace.multi_get_async(&keys[..2], &ReadOptions::default()));
        assert!(result.iter().all(|result| matches!(result, Err(Error::Closed))));
    }
}

/// A get with a snapshot returns the snapshot's value, whether it is issued before or after the key
/// is overwritten and compacted.
#[test]
fn async_get_honours_its_snapshot() {
    for disk in backends() {
        let directory = tempfile::tempdir().unwrap();
        let db = Db::open_in(environment(disk), directory.path(), options(true)).unwrap();
        fill(&db);
        let snapshot_options =
            ReadOptions { snapshot: Some(db.snapshot()), ..ReadOptions::default() };
        let numbers: Vec<u32> = (2..400).step_by(2).collect();
        let keyspace = db.default_keyspace();
        let issued_before: Vec<_> = numbers
            .iter()
            .map(|&number| keyspace.get_async(&key(number), &snapshot_options))
            .collect();
        for &number in &numbers {
            db.put(&key(number), b"new").unwrap();
        }
        db.compact().unwrap();
        let issued_after =
            numbers.iter().map(|&number| keyspace.get_async(&key(number), &snapshot_options));
        let issued_after = wait_for_all(issued_after.collect());
        for ((&number, issued_before), issued_after) in
            numbers.iter().zip(wait_for_all(issued_before)).zip(issued_after)
        {
            assert_eq!(issued_before.unwrap(), expected(number));
            assert_eq!(issued_after.unwrap(), expected(number));
            assert_eq!(db.get(&key(number)).unwrap().as_deref(), Some(&b"new"[..]));
        }
    }
}

/// Futures can be created on one thread and awaited on others, concurrently.
#[test]
fn futures_can_be_awaited_on_other_threads() {
    for disk in backends() {
        let directory = tempfile::tempdir().unwrap();
        let db = Db::open_in(environment(disk), directory.path(), options(true)).unwrap();
        fill(&db);
        std::thread::scope(|scope| {
            for thread in 0..4 {
                let numbers: Vec<u32> =
                    (0..300).map(|i| (i * 613 + thread * 11) % KEY_COUNT).collect();
                let futures: Vec<_> =
                    numbers.iter().map(|&number| db.get_async(&key(number))).collect();
                scope.spawn(move || {
                    for (number, result) in numbers.into_iter().zip(wait_for_all(futures)) {
                        assert_eq!(result.unwrap(), expected(number));
                    }
                });
            }
        });
    }
}

/// A failed read is returned to the get that issued it, and later gets succeed.
#[test]
fn read_error_is_returned_to_the_caller() {
    for inner in backends() {
        let directory = tempfile::tempdir().unwrap();
        let disk = Arc::new(FaultDisk::new(inner, 3));
        let path: &Path = directory.path();
        let db = Db::open_in(environment(disk.clone()), path, options(true)).unwrap();
        fill(&db);
        let uncached = ReadOptions { fill_cache: false, ..ReadOptions::default() };
        let keyspace = db.default_keyspace();
        // The first round of gets opens the tables.
        let numbers: Vec<u32> = (2..2000).step_by(20).collect();
        let issue_gets = || {
            let futures = numbers.iter().map(|&number| keyspace.get_async(&key(number), &uncached));
            wait_for_all(futures.collect())
        };
        assert!(issue_gets().iter().all(Result::is_ok));
        // Fail only table reads, because the WAL may still be drained in the background.
        disk.fail_matching(calls_on(Call::Read, "sst"), Fault::Error(5), true);
        let results = issue_gets();
        assert!(disk.fault_count() > 0, "no fault fired");
        assert!(
            results.iter().any(|result| matches!(result, Err(Error::Io { .. }))),
            "no get returned the I/O error"
        );
        disk.clear_faults();
        for (&number, result) in numbers.iter().zip(issue_gets()) {
            assert_eq!(result.unwrap(), expected(number));
        }
    }
}

/// A dropped future blocks nothing. After `close`, every other future resolves to its value or to
/// `Error::Closed`.
#[test]
fn dropping_futures_or_closing_never_blocks_a_waiter() {
    for disk in backends() {
        for round in 0..10 {
            let directory = tempfile::tempdir().unwrap();
            let db = Db::open_in(environment(disk.clone()), directory.path(), options(true));
            let db = db.unwrap();
            fill(&db);
            let issue_gets = |from: u32| -> Vec<GetFuture> {
                (0..500).map(|i| db.get_async(&key((from + i * 31) % KEY_COUNT))).collect()
            };
            drop(issue_gets(round));
            let futures = issue_gets(round + 5);
            let keyspace = db.default_keyspace().clone();
            let results = std::thread::scope(|scope| {
                let waiter = scope.spawn(move || wait_for_all(futures));
                db.close().unwrap();
                waiter.join().unwrap()
            });
            for (i, result) in results.into_iter().enumerate() {
                match result {
                    Ok(result) => {
                        let number = (round + 5 + i as u32 * 31) % KEY_COUNT;
                        assert_eq!(result, expected(number));
                    }
                    Err(error) => assert!(matches!(error, Error::Closed), "{error}"),
                }
            }
            let after_close =
                wait_for_all(vec![keyspace.get_async(&key(2), &ReadOptions::default())]);
            assert!(matches!(after_close[..], [Err(Error::Closed)]));
        }
    }
}

/// Without background threads, the calling thread does the read and the future is ready on its
/// first poll.
#[test]
fn manual_mode_reads_on_the_calling_thread() {
    let disk = SimDisk::new(5);
    let mut options = options(false);
    options.write_buffer_bytes = Some(64 << 10);
    let db = Db::open_in(Environment::manual(Arc::new(disk)), "db", options).unwrap();
    db.default_keyspace().put_with(b"oak", b"600", &WriteOptions::sync()).unwrap();
    db.flush().unwrap();
    let mut future = db.get_async(b"oak");
    match Pin::new(&mut future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => assert_eq!(result.unwrap().as_deref(), Some(&b"600"[..])),
        Poll::Pending => {
            panic!("the future is pending, but no background thread exists to complete it")
        }
    }
}
