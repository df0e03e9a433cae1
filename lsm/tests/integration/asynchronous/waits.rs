//! Tests that no reason for which a write waits blocks the executor.

use super::executor::{EXECUTORS, Executor};
use super::rig::{Rig, contents, was_inline};
use crate::common::is_wal_sync;
use crate::common::tiny_options;
use crate::fixture::{files, is_compaction_thread, key, options, value};
use std::path::Path;
use std::sync::atomic::Ordering;
use treering_lsm::io::fault::Call;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Append, WriteBatch, WriteOptions};

const BUFFERED: &WriteOptions = &WriteOptions { durability: None };

#[test]
fn other_tasks_run_during_a_sync() {
    for executor in EXECUTORS {
        let rig = Rig::warm(&options());
        rig.hold(is_wal_sync);
        let db = rig.db.clone();
        rig.run_held(executor, async move {
            let write = db.put_async(b"key", b"value", &WriteOptions::sync());
            assert!(db.get(b"key").unwrap().is_some(), "the commit itself was not inline");
            write.await.unwrap();
        });
        assert!(was_inline(&rig.db.sync_wal_async()), "a synced WAL was synced again");
    }
}

#[test]
fn other_tasks_run_while_the_free_space_is_measured() {
    for executor in EXECUTORS {
        let rig = Rig::new(&options());
        rig.hold(|call, _| call == Call::FreeBytes);
        let db = rig.db.clone();
        rig.run_held(executor, async move { db.put_async(b"key", b"", BUFFERED).await.unwrap() });
        assert_eq!(contents(&rig.db).len(), 1);
    }
}

#[test]
fn other_tasks_run_while_the_wal_ring_buffer_is_full() {
    for executor in EXECUTORS {
        let rig = Rig::warm(&options());
        rig.hold(files("wal"));
        let db = rig.db.clone();
        // The ring buffer has 512 KiB, and the memtable twice as much.
        executor.run(async move {
            for number in 0..52 {
                db.put_async(&key(number), &[7; 10_000], BUFFERED).await.unwrap();
            }
        });
        let db = rig.db.clone();
        rig.run_held(executor, async move {
            db.put_async(b"last", &[7; 10_000], BUFFERED).await.unwrap();
        });
        assert_eq!(contents(&rig.db).len(), 53);
    }
}

#[test]
fn unmapped_ring_buffer_is_written_off_the_executor() {
    let sim = SimDisk::new(1);
    sim.fail_matching(|call, _| call == Call::Map, libc::ENODEV, false);
    let rig = Rig::open(sim, &options());
    assert!(rig.sim.fault_count() > 0);
    let db = rig.db.clone();
    Executor::TokioCurrentThread.run(async move {
        for number in 0..10 {
            db.put_async(&key(number), b"value", BUFFERED).await.unwrap();
        }
    });
    assert_eq!(contents(&rig.db).len(), 10);
}

#[test]
fn other_tasks_run_while_a_large_batch_is_written() {
    for executor in EXECUTORS {
        let rig = Rig::warm(&tiny_options());
        rig.hold(files("sst"));
        let (db, mut batch) = (rig.db.clone(), WriteBatch::new());
        for number in 0..100 {
            batch.put(db.default_keyspace(), &key(number), &[7; 500]).unwrap();
        }
        rig.run_held(executor, async move { db.write_async(batch, BUFFERED).await.unwrap() });
        assert_eq!(contents(&rig.db).len(), 100);
    }
}

#[test]
fn other_tasks_run_while_the_commit_lock_is_held_across_a_manifest_write() {
    for executor in EXECUTORS {
        let rig = Rig::warm(&options());
        rig.hold(|_, path: &Path| path.to_string_lossy().contains("MANIFEST"));
        std::thread::scope(|scope| {
            let mut changed = options().default_keyspace;
            changed.table_bytes *= 2;
            scope.spawn(|| rig.db.default_keyspace().set_options(changed).unwrap());
            rig.wait_for_gate();
            let (db, gate) = (rig.db.clone(), rig.gate.clone());
            executor.run(async move {
                let write = db.put_async(b"key", b"", BUFFERED);
                assert!(db.range_async(..).unwrap().next().await.is_none());
                gate.open();
                write.await.unwrap();
            });
        });
        assert_eq!(contents(&rig.db).len(), 1);
    }
}

#[test]
fn stalled_writes_are_charged_and_can_be_cancelled() {
    const VALUE_BYTES: u64 = 10_000;
    for executor in EXECUTORS {
        let rig = Rig::warm(&tiny_options());
        rig.hold(|call, path| files("sst")(call, path) || files("blob")(call, path));
        let (db, observer) = (rig.db.clone(), rig.observer.clone());
        let mut writes = executor.run(async move {
            let value = value(1, VALUE_BYTES as usize);
            let writes: Vec<_> =
                (0..110).map(|number| db.put_async(&key(number), &value, BUFFERED)).collect();
            observer.stall_begun.notified().await;
            writes
        });
        rig.wait_for_gate();
        let used_bytes = rig.db.stats().memory_used;
        writes.drain(5..105).for_each(drop);
        let freed_bytes = used_bytes - rig.db.stats().memory_used;
        assert!(freed_bytes >= 90 * VALUE_BYTES, "cancelling freed {freed_bytes} bytes");
        rig.gate.open();
        executor.run(async move {
            for write in writes {
                write.await.unwrap();
            }
        });
        let keys = contents(&rig.db).into_iter().map(|(key, _)| key);
        assert!(keys.eq((0..5).chain(105..110).map(key)));
    }
}

#[test]
fn throttling_delays_the_future_instead_of_the_executor() {
    let mut options = options();
    options.default_keyspace.level0_tables = 1;
    let rig = Rig::new(&options);
    rig.hold(|call, path| is_compaction_thread() && files("sst")(call, path));
    let add_table = || rig.db.put(b"key", b"value").and_then(|()| rig.db.flush()).unwrap();
    // A compaction that started later would take the tables out of the backlog.
    (0..8).for_each(|_| add_table());
    rig.wait_for_gate();
    while rig.db.stats().pace_nanos_per_byte < 500.0 {
        assert!(rig.db.stats().flush_count < 200, "L0 tables cause no throttling");
        add_table();
    }
    for executor in EXECUTORS {
        let (db, sleeps_before) =
            (rig.db.clone(), rig.observer.sleep_count.load(Ordering::Relaxed));
        executor.run(async move {
            for number in 0..40 {
                db.put_async(&key(number), &[7; 1000], BUFFERED).await.unwrap();
            }
        });
        // A byte costs 0.5 to 1 µs, and a sleep takes place once 2 ms have accumulated.
        let sleep_count = rig.observer.sleep_count.load(Ordering::Relaxed) - sleeps_before;
        assert!((9..=21).contains(&sleep_count), "{sleep_count} sleeps on {executor:?}");
    }
}

#[test]
fn merges_read_their_base_value_off_the_executor() {
    let mut options = options();
    options.default_keyspace.merge_operator = Some(Append::NAME.to_owned());
    let rig = Rig::new(&options);
    rig.db.put(b"key", b"base").unwrap();
    rig.db.flush().unwrap();
    rig.hold(files("sst"));
    let db = rig.db.clone();
    rig.run_held(Executor::TokioCurrentThread, async move {
        for _ in 0..1000 {
            db.merge_async(b"key", b"+", BUFFERED).await.unwrap();
        }
    });
    assert_eq!(rig.db.get(b"key").unwrap().unwrap().len(), 1004);
}
