//! Tests pending futures and the threads that serve them when a database is closed, dropped or
//! forked, and when a job panics.

use super::executor::Executor;
use super::rig::{Rig, contents, cut_power};
use crate::common::{is_wal_sync, open, open_threaded, tiny_options};
use crate::edge_cases::process::{in_forked_child, run_isolated};
use crate::fixture::{files, key, options};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Error, SharedResources, WriteOptions};

const BUFFERED: &WriteOptions = &WriteOptions { durability: None };
const THREAD_NAMES: [&str; 3] = ["treering-write", "treering-sync", "treering-scan"];

#[test]
fn threads_start_on_demand_and_end_with_their_database() {
    let mut shared_options = tiny_options();
    shared_options.shared_resources = Some(SharedResources::new(16 << 20, 2, Some(2)).unwrap());
    let other = open_threaded(&SimDisk::new(2), &shared_options);
    for options in [tiny_options(), shared_options] {
        let rig = Rig::new(&options);
        let thread_counts = || THREAD_NAMES.map(|name| rig.observer.thread_count(name));
        Executor::HandWritten.run(rig.db.put_async(b"key", b"", BUFFERED)).unwrap();
        assert_eq!(thread_counts(), [1, 0, 0]);
        Executor::HandWritten.run(rig.db.sync_wal_async()).unwrap();
        assert_eq!(thread_counts(), [1, 1, 0]);
        rig.db.flush().unwrap();
        let mut range = rig.db.range_async(..).unwrap();
        Executor::HandWritten.run(async move { range.next().await.unwrap().unwrap() });
        assert_eq!(thread_counts(), [1, 1, 1]);
        rig.db.clone().close().unwrap();
        assert_eq!(thread_counts(), [0, 0, 0]);
        Executor::HandWritten.run(other.put_async(b"key", b"", &WriteOptions::sync())).unwrap();
    }
}

#[test]
fn close_syncs_committed_writes_and_rejects_queued_ones() {
    let rig = Rig::warm(&options());
    rig.hold(|call, path| is_wal_sync(call, path) || files("sst")(call, path));
    let write =
        |number, bytes| rig.db.put_async(&key(number), &vec![7; bytes], &WriteOptions::sync());
    let committed = [write(0, 10), write(1, 10)];
    rig.wait_for_gate();
    // This write is too large for a memtable, so the write thread blocks while it builds a table.
    // It holds no lock that `close` needs at that point.
    let mut batch = treering_lsm::WriteBatch::new();
    batch.put(rig.db.default_keyspace(), &key(2), &vec![7; 2 << 20]).unwrap();
    let queued = [rig.db.write_async(batch, BUFFERED), write(3, 10)];
    rig.wait_for_gate();
    std::thread::scope(|scope| {
        scope.spawn(|| rig.db.clone().close().unwrap());
        while rig.db.get(b"key").is_ok() {
            std::thread::yield_now();
        }
        rig.gate.open();
    });
    committed.into_iter().for_each(|write| Executor::HandWritten.run(write).unwrap());
    for write in queued.into_iter().chain([write(4, 10), rig.db.sync_wal_async()]) {
        let result = Executor::HandWritten.run(write);
        assert!(matches!(result, Err(Error::Closed)), "{result:?}");
    }
    assert!(matches!(rig.db.range_async(..), Err(Error::Closed)));
    assert_eq!(contents(&open(&cut_power(&rig.sim), &options()).unwrap()).len(), 2);
}

#[test]
fn pending_write_keeps_the_database_open_until_it_resolves() {
    let sim = SimDisk::new(1);
    let write = open_threaded(&sim, &options()).put_async(b"key", b"", &WriteOptions::sync());
    assert!(matches!(open(&sim, &options()), Err(Error::Locked { .. })));
    Executor::TokioMultiThread.run(write).unwrap();
    assert_eq!(contents(&open(&sim, &options()).unwrap()).len(), 1);
}

#[test]
fn panic_on_the_write_thread_reaches_the_caller_and_spares_later_writes() {
    let rig = Rig::new(&options());
    let is_write_thread = || std::thread::current().name() == Some("treering-write");
    let has_panicked = AtomicBool::new(false);
    let panic_once = move |_, _: &Path| {
        assert!(!is_write_thread() || has_panicked.swap(true, Ordering::Relaxed), "a bug");
        false
    };
    rig.disk.fail_matching(panic_once, libc::EIO, false);
    let [first, second] = [0, 1].map(|number| rig.db.put_async(&key(number), b"", BUFFERED));
    Executor::TokioCurrentThread.run(second).unwrap();
    let outcome = catch_unwind(AssertUnwindSafe(|| Executor::TokioCurrentThread.run(first)));
    assert!(outcome.is_err(), "{outcome:?}");
    assert_eq!(contents(&rig.db), [(key(1).to_vec(), Vec::new())]);
}

#[test]
fn futures_in_a_forked_child_fail() {
    run_isolated(&[], || {
        let rig = Rig::warm(&options());
        rig.db.put(b"flushed", b"").unwrap();
        rig.db.flush().unwrap();
        rig.hold(|call, path| is_wal_sync(call, path) || files("sst")(call, path));
        let context = || Context::from_waker(Waker::noop());
        let mut range = rig.db.range_async(..).unwrap();
        assert!(range.poll_next(&mut context()).is_pending());
        let write = rig.db.put_async(b"parent", b"", &WriteOptions::sync());
        let (write, mut range) = in_forked_child((write, range), |(write, mut range)| {
            let db = &rig.db;
            for mut write in [write, db.put_async(b"child", b"", BUFFERED), db.sync_wal_async()] {
                let poll = Pin::new(&mut write).poll(&mut context());
                assert!(matches!(poll, Poll::Ready(Err(Error::Forked))));
            }
            let poll = range.poll_next(&mut context());
            assert!(matches!(poll, Poll::Ready(Some(Err(Error::Forked)))));
            assert!(matches!(db.range_async(..), Err(Error::Forked)));
        });
        rig.gate.open();
        Executor::HandWritten.run(async move {
            write.await.unwrap();
            assert_eq!(range.next().await.unwrap().unwrap().0, b"flushed");
        });
    });
}
