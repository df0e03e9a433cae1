//! Tests that no reason for which a write or a get waits blocks the executor.

use super::executor::{EXECUTORS, Executor, Task};
use super::rig::{Rig, contents, was_inline};
use crate::common::is_wal_sync;
use crate::common::tiny_options;
use crate::edge_cases::file_systems::{on_volume, run_script};
use crate::fixture::{files, is_compaction_thread, key, options, value};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Waker};
use treering_lsm::io::fault::Call;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Append, Db, Durability, WriteBatch, WriteOptions};

const BUFFERED: &WriteOptions = &WriteOptions { durability: None };
const UNLOGGED: &WriteOptions = &WriteOptions { durability: Some(Durability::None) };

#[test]
fn other_tasks_run_during_a_sync() {
    for executor in EXECUTORS {
        let rig = Rig::warm(&options());
        rig.hold(is_wal_sync);
        let db = rig.db.clone();
        rig.run_held(executor, async move {
            db.put_async(b"key", b"value", &WriteOptions::sync()).await.unwrap();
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
        // The ring buffer accepts 384 KiB, and the memtable 1 MiB.
        executor.run(async move {
            for number in 0..39 {
                db.put_async(&key(number), &[7; 10_000], BUFFERED).await.unwrap();
            }
        });
        let db = rig.db.clone();
        rig.run_held(executor, async move {
            db.put_async(b"last", &[7; 10_000], BUFFERED).await.unwrap();
        });
        assert_eq!(contents(&rig.db).len(), 40);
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
        let dropped = rig.db.create_keyspace("saplings", Default::default()).unwrap();
        rig.db.drop_keyspace("saplings").unwrap();
        rig.hold(|_, path: &Path| path.to_string_lossy().contains("MANIFEST"));
        std::thread::scope(|scope| {
            let mut changed = options().default_keyspace;
            changed.table_bytes *= 2;
            scope.spawn(|| rig.db.default_keyspace().set_options(changed).unwrap());
            rig.wait_for_gate();
            let (db, gate) = (rig.db.clone(), rig.gate.clone());
            executor.run(async move {
                let write = db.put_async(b"key", b"", UNLOGGED);
                assert!(db.range_async(..).unwrap().next().await.is_none());
                let (keyspace, options) = (db.default_keyspace(), &Default::default());
                assert!(matches!(
                    keyspace.multi_get_async(&[b"key"], options).await[..],
                    [Ok(None)]
                ));
                let errors = [
                    dropped.get_async(b"key", options).await.unwrap_err(),
                    dropped.range_async(.., options).unwrap_err(),
                ];
                assert!(errors.iter().all(|it| it.to_string().contains("saplings")), "{errors:?}");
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
                db.put_async(&key(number), &[7; 1000], [BUFFERED, UNLOGGED][number as usize % 2])
                    .await
                    .unwrap();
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

/// A store into a mapped file blocks in its page fault while the file system is frozen.
#[test]
fn calls_return_while_the_file_system_is_frozen() {
    on_volume("truncate -s 64M image; mkfs.ext4 -q image; mount -o loop image mnt", |root| {
        let db = Db::open(root.join("db"), options()).unwrap();
        db.put(b"flushed", b"").and_then(|()| db.flush()).and_then(|()| db.put(b"a", b"")).unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        assert!(run_script("fsfreeze --freeze .", root));
        let write = std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut write = db.put_async(b"key", b"value", BUFFERED);
                let poll = Pin::new(&mut write).poll(&mut Context::from_waker(Waker::noop()));
                assert!(poll.is_pending(), "the write was acknowledged without reaching the WAL");
                assert!(Executor::HandWritten.run(db.get_async(b"flushed")).unwrap().is_some());
                sender.send(write).unwrap();
            });
            let write = receiver.recv_timeout(std::time::Duration::from_secs(60));
            assert!(run_script("fsfreeze --unfreeze .", root));
            write.expect("a call has blocked")
        });
        Executor::HandWritten.run(write).unwrap();
    });
}

#[test]
fn gets_open_files_and_load_metadata_off_the_executor() {
    // The long keys need 1.5 MB of indexes, which are paged under the smaller limit.
    for (memory_limit, direct_io) in [(16 << 20, false), (4 << 20, true)] {
        let mut options = tiny_options();
        (options.memory_limit, options.direct_io) = (memory_limit, direct_io);
        options.write_buffer_bytes = Some(1 << 20);
        let key = |number: u64| [&key(number / 16)[..], &[0; 900], &key(number)].concat();
        let value = |number| value(number, [10, 2000][usize::from(number % 10 == 0)]);
        let fixture = crate::fixture::Fixture::new(&options);
        (0..2000).for_each(|number| fixture.db.put(&key(2 * number), &value(number)).unwrap());
        fixture.db.compact().and_then(|()| fixture.db.close()).unwrap();
        let rig = Rig::open(fixture.disk, &options);
        let db = rig.db.clone();
        Executor::HandWritten.run(async move {
            for number in (0..2000).step_by(7) {
                let keys = [&key(2 * number)[..], &key(2 * number + 1)];
                let gets = db.default_keyspace().multi_get_async(&keys, &Default::default());
                let results = gets.await;
                assert!(matches!(&results[..], [Ok(Some(it)), Ok(None)] if **it == *value(number)));
            }
        });
        assert!(rig.observer.thread_count("treering-scan") > 0);
    }
}

#[test]
fn ready_gets_and_writes_let_other_tasks_run() {
    for operation in ["get", "multi-get", "scan", "sync", "put", "no keys", "bad put", "bad get"] {
        let rig = Rig::warm(&options());
        rig.db.sync_wal().unwrap();
        if operation == "bad get" {
            rig.db.clone().close().unwrap();
        }
        let (db, done_count) = (rig.db.clone(), Arc::new(AtomicUsize::new(0)));
        let seen_count = Arc::clone(&done_count);
        let busy = async move {
            let (keyspace, options) = (db.default_keyspace(), &Default::default());
            while done_count.fetch_add(1, Ordering::Relaxed) < 1000 {
                match operation {
                    "get" => drop(db.get_async(b"key").await.unwrap()),
                    "multi-get" => drop(keyspace.multi_get_async(&[b"key"], options).await),
                    "scan" => drop(keyspace.range_async(.., options).unwrap().next().await),
                    "no keys" => drop(keyspace.multi_get_async(&[], options).await),
                    "bad put" => drop(db.put_async(b"", b"", UNLOGGED).await.unwrap_err()),
                    "bad get" => drop(db.get_async(b"key").await.unwrap_err()),
                    "sync" => db.sync_wal_async().await.unwrap(),
                    _ => db.put_async(b"key", b"", UNLOGGED).await.unwrap(),
                }
            }
        };
        let other = async move {
            let count = seen_count.load(Ordering::Relaxed);
            assert!((1..=256).contains(&count), "the task ran after {count} of {operation}");
        };
        Executor::HandWritten.run_all([Box::pin(busy) as Task, Box::pin(other)]);
    }
}
