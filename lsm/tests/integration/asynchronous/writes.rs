//! Tests the results, the order and the durability of asynchronous writes.

use super::executor::{EXECUTORS, Executor, Task};
use super::rig::{Rig, contents, cut_power, was_inline};
use crate::common::{Random, is_wal_sync, open, tiny_options};
use crate::fixture::{files, key, options, value};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use treering_lsm::io::sim::{Call, SimDisk};
use treering_lsm::{
    Append, Counter, Db, Durability, Error, Isolation, WriteBatch, WriteFuture, WriteOptions,
};

const BUFFERED: &WriteOptions = &WriteOptions { durability: None };
const UNLOGGED: &WriteOptions = &WriteOptions { durability: Some(Durability::None) };
const SYNC: &WriteOptions = &WriteOptions { durability: Some(Durability::Sync) };

/// Starts a random write on `db`, and applies the same write to `model` if there is one.
fn start_random_write(db: &Db, model: Option<&Db>, random: &mut Random) -> WriteFuture {
    let number = random.below(100);
    let bytes = if random.one_in(50) { 20_000 } else { 100 };
    let (first, second, value) = (key(number), key(number + 3), value(random.next_u64(), bytes));
    let modes = [Durability::None, Durability::Buffered, Durability::Sync];
    let options = &WriteOptions { durability: Some(modes[random.below(3) as usize]) };
    let batch = |db: &Db| {
        let mut batch = WriteBatch::new();
        batch.delete(db.default_keyspace(), &first).unwrap();
        batch.put(db.default_keyspace(), &second, &value).unwrap();
        batch
    };
    let (write, result) = match random.below(8) {
        0 => (db.delete_async(&first, options), model.map(|it| it.delete(&first))),
        1 => (
            db.delete_range_async(first..second, options),
            model.map(|it| it.delete_range(first..second)),
        ),
        2 => (db.write_async(batch(db), options), model.map(|it| it.write(&batch(it), options))),
        3 => {
            let mut indexed = db.indexed_batch();
            indexed.put(db.default_keyspace(), &second, &value).unwrap();
            (indexed.write_async(options), model.map(|it| it.put(&second, &value)))
        }
        4 | 5 => (db.put_async(&first, &value, options), model.map(|it| it.put(&first, &value))),
        _ => (db.merge_async(&first, &value, options), model.map(|it| it.merge(&first, &value))),
    };
    result.transpose().unwrap();
    write
}

fn appending_options() -> treering_lsm::Options {
    let mut options = tiny_options();
    options.default_keyspace.merge_operator = Some(Append::NAME.to_owned());
    options
}

#[test]
fn writes_commit_in_call_order_whatever_the_poll_order() {
    let model = open(&SimDisk::new(1), &appending_options()).unwrap();
    let reference = open(&SimDisk::new(1), &appending_options()).unwrap();
    let random = &mut Random::new(1);
    for _ in 0..600 {
        assert!(was_inline(&start_random_write(&reference, Some(&model), random)));
    }
    assert!(contents(&model).len() > 20);
    assert!(contents(&reference) == contents(&model), "manual mode differs");
    for executor in EXECUTORS {
        let rig = Rig::new(&appending_options());
        let db = rig.db.clone();
        let inline_count = executor.run(async move {
            let (random, mut inline_count) = (&mut Random::new(1), 0);
            for _ in 0..60 {
                let writes: Vec<_> =
                    (0..10).map(|_| start_random_write(&db, None, random)).collect();
                for write in writes.into_iter().rev() {
                    inline_count += usize::from(was_inline(&write));
                    write.await.unwrap();
                }
            }
            inline_count
        });
        assert!((10..590).contains(&inline_count), "{inline_count} writes were inline");
        assert!(contents(&rig.db) == contents(&model), "{executor:?}");
    }
}

#[test]
fn small_write_does_not_overtake_a_waiting_one() {
    let rig = Rig::warm(&options());
    rig.hold(files("sst"));
    let mut batch = WriteBatch::new();
    batch.put(rig.db.default_keyspace(), b"key", &vec![7; 2 << 20]).unwrap();
    let first = rig.db.write_async(batch, BUFFERED);
    rig.wait_for_gate();
    let second = rig.db.put_async(b"key", b"second", UNLOGGED);
    rig.gate.open();
    [second, first].into_iter().for_each(|write| Executor::HandWritten.run(write).unwrap());
    assert!(rig.db.get(b"key").unwrap().unwrap() == b"second");
}

#[test]
fn small_unlogged_writes_commit_without_a_thread_switch() {
    for executor in EXECUTORS {
        let rig = Rig::warm(&options());
        let db = rig.db.clone();
        let queued_count = executor.run(async move {
            let mut queued_count = 0;
            for number in 0..1000 {
                let write = db.put_async(&key(number), &[7; 100], UNLOGGED);
                queued_count += usize::from(!was_inline(&write));
                write.await.unwrap();
            }
            queued_count
        });
        assert!(queued_count <= 5, "{queued_count} writes were queued on {executor:?}");
        assert_eq!(contents(&rig.db).len(), 1000);
    }
}

#[test]
fn a_thousand_concurrent_synced_writes_share_two_syncs() {
    for executor in EXECUTORS {
        let mut options = options();
        options.histograms = true;
        let rig = Rig::warm(&options);
        rig.hold(is_wal_sync);
        let started_count = Arc::new(AtomicUsize::new(0));
        executor.run_all((0..1000).map(|number| {
            let (db, gate, started_count) =
                (rig.db.clone(), rig.gate.clone(), started_count.clone());
            Box::pin(async move {
                let write = db.put_async(&key(number), b"value", SYNC);
                if started_count.fetch_add(1, Ordering::SeqCst) == 999 {
                    // This commits after all other writes.
                    db.delete_async(b"last", BUFFERED).await.unwrap();
                    gate.reached.notified().await;
                    gate.open();
                }
                write.await.unwrap();
                assert_eq!(started_count.load(Ordering::SeqCst), 1000, "acknowledged unsynced");
            }) as Task
        }));
        let sync_count = rig.db.stats().wal_syncs;
        assert!((1..=2).contains(&sync_count), "{sync_count} syncs on {executor:?}");
        assert_eq!(rig.observer.thread_count("treering-sync"), 1);
        let latencies = rig.db.histograms().unwrap();
        assert_eq!((latencies.write.count, latencies.sync_wait.count), (1002, 1000));
        assert_eq!(contents(&open(&cut_power(&rig.sim), &options).unwrap()).len(), 1000);
    }
}

#[test]
fn acknowledged_synced_writes_survive_a_power_cut() {
    for executor in EXECUTORS {
        let rig = Rig::new(&tiny_options());
        let acknowledged = Arc::new(Mutex::new(Vec::new()));
        let images = Arc::new(Mutex::new(Vec::new()));
        executor.run_all((0..16).map(|writer| {
            let (db, sim) = (rig.db.clone(), rig.sim.clone());
            let (acknowledged, images) = (acknowledged.clone(), images.clone());
            Box::pin(async move {
                for number in writer * 25..(writer + 1) * 25 {
                    let (key, value) = (key(number), value(number, 200));
                    match number % 3 {
                        0 => db.put_async(&key, &value, SYNC).await.unwrap(),
                        1 => {
                            db.put_async(&key, &value, BUFFERED).await.unwrap();
                            db.sync_wal_async().await.unwrap();
                        }
                        _ => {
                            let mut transaction = db.transaction(Isolation::Snapshot);
                            transaction.put(db.default_keyspace(), &key, &value).unwrap();
                            transaction.commit_async(SYNC).await.unwrap();
                        }
                    }
                    let mut acknowledged = acknowledged.lock().unwrap();
                    acknowledged.push(number);
                    if acknowledged.len() % 40 == 0 {
                        images.lock().unwrap().push((cut_power(&sim), acknowledged.clone()));
                    }
                }
            }) as Task
        }));
        let images = images.lock().unwrap();
        assert_eq!(images.len(), 10);
        for (image, numbers) in images.iter() {
            let db = open(image, &tiny_options()).unwrap();
            for &number in numbers {
                let found = db.get(&key(number)).unwrap();
                assert!(found.is_some_and(|it| *it == value(number, 200)), "{number} was lost");
            }
        }
    }
}

#[test]
fn failed_sync_fails_every_write_that_waits_for_it() {
    let rig = Rig::warm(&options());
    rig.hold(|call, path| call == Call::Open && files("wal")(call, path));
    rig.disk.fail_matching(is_wal_sync, libc::EIO, true);
    let db = rig.db.clone();
    rig.run_held(Executor::TokioCurrentThread, async move {
        let writes: Vec<_> = (0..100).map(|number| db.put_async(&key(number), b"", SYNC)).collect();
        for write in writes {
            let result = write.await;
            assert!(matches!(result, Err(Error::Io { .. } | Error::Poisoned { .. })), "{result:?}");
        }
        let result = db.put_async(b"later", b"", BUFFERED).await;
        assert!(matches!(result, Err(Error::Poisoned { .. })), "{result:?}");
    });
    assert_eq!((rig.db.stats().wal_syncs, rig.disk.syncs_after_failure()), (0, 0));
}

#[test]
fn full_disk_rejects_puts_and_accepts_deletes() {
    let mut options = options();
    options.disk_quota = Some(16 << 20);
    let rig = Rig::new(&options);
    let db = rig.db.clone();
    let filler = value(1, 100_000);
    Executor::TokioCurrentThread.run(async move {
        for number in 0.. {
            assert!(number < 200, "the quota was exceeded");
            match db.put_async(&key(number), &filler, BUFFERED).await {
                Err(Error::NoSpace { .. }) => break,
                result => result.unwrap(),
            }
        }
        db.delete_async(&key(0), SYNC).await.unwrap();
        db.delete_range_async(.., SYNC).await.unwrap();
    });
    assert!(contents(&rig.db).is_empty());
}

#[test]
fn invalid_writes_return_the_errors_of_blocking_writes() {
    let (rig, other) = (Rig::warm(&options()), Rig::new(&options()));
    let (db, dropped) = (&rig.db, rig.db.create_keyspace("dropped", Default::default()).unwrap());
    db.drop_keyspace("dropped").unwrap();
    let mut foreign = WriteBatch::new();
    foreign.put(other.db.default_keyspace(), b"key", b"").unwrap();
    let read_only = Db::open_read_only_in(
        treering_lsm::Environment::manual(Arc::new(rig.sim.after_kill())),
        "/db",
        options(),
    )
    .unwrap();
    let pairs = [
        (db.put(b"", b""), db.put_async(b"", b"", SYNC)),
        (db.merge(b"key", b""), db.merge_async(b"key", b"", SYNC)),
        (db.delete_range("b".."a"), db.delete_range_async("b".."a", SYNC)),
        (dropped.put(b"key", b""), dropped.put_async(b"key", b"", SYNC)),
        (db.write(&foreign, SYNC), db.write_async(foreign, SYNC)),
        (read_only.delete(b"key"), read_only.delete_async(b"key", SYNC)),
        (read_only.sync_wal(), read_only.sync_wal_async()),
    ];
    for (expected, write) in pairs {
        let error = Executor::HandWritten.run(write).unwrap_err();
        assert_eq!(error.to_string(), expected.unwrap_err().to_string());
    }
    for empty in [db.write_async(WriteBatch::new(), SYNC), db.delete_range_async("a".."a", SYNC)] {
        Executor::HandWritten.run(empty).unwrap();
    }
    assert!(contents(db).is_empty());
}

#[test]
fn concurrent_transactions_lose_no_increment() {
    for executor in EXECUTORS {
        let rig = Rig::warm(&options());
        rig.db.put(b"count", &Counter::add(0)).unwrap();
        let conflict_count = Arc::new(AtomicUsize::new(0));
        executor.run_all((0..4).map(|_| {
            let (db, conflict_count) = (rig.db.clone(), conflict_count.clone());
            Box::pin(async move {
                let mut remaining_count = 25;
                while remaining_count > 0 {
                    let mut transaction = db.transaction(Isolation::Serializable);
                    let count = transaction.get(db.default_keyspace(), b"count").unwrap().unwrap();
                    let count = Counter::add(Counter::value(&count).unwrap() + 1);
                    transaction.put(db.default_keyspace(), b"count", &count).unwrap();
                    tokio::task::yield_now().await;
                    match transaction.commit_async(SYNC).await {
                        Ok(()) => remaining_count -= 1,
                        Err(Error::Conflict { keyspace, .. }) if keyspace == "default" => {
                            conflict_count.fetch_add(1, Ordering::Relaxed);
                        }
                        Err(error) => panic!("{error}"),
                    }
                }
            }) as Task
        }));
        assert_eq!(Counter::value(&rig.db.get(b"count").unwrap().unwrap()), Some(100));
        let is_concurrent = matches!(executor, Executor::TokioMultiThread);
        assert!(is_concurrent || conflict_count.load(Ordering::Relaxed) > 0);
    }
}

#[test]
fn transactions_are_validated_against_tables_off_the_executor() {
    let rig = Rig::warm(&options());
    let (db, keyspace) = (&rig.db, rig.db.default_keyspace());
    let begin = |written_key: Option<&[u8]>| {
        let mut transaction = db.transaction(Isolation::Serializable);
        written_key.into_iter().for_each(|key| transaction.put(keyspace, key, b"new").unwrap());
        transaction
    };
    let small = begin(Some(b"small")).commit_async(UNLOGGED);
    assert!(was_inline(&small));
    let (mut reader, mut scanner) = (begin(None), begin(Some(b"scanner")));
    reader.get_for_update(keyspace, b"m").unwrap();
    assert_eq!(scanner.range(keyspace, "l".."n").unwrap().count(), 0);
    let cases = [
        (begin(Some(b"m")), true),
        (begin(Some(b"n")), false),
        (begin(None), false),
        (reader, true),
        (scanner, true),
    ];
    db.put(b"m", b"old").unwrap();
    db.flush().unwrap();
    for (transaction, has_conflict) in cases {
        let commit = async move { transaction.commit_async(UNLOGGED).await };
        match Executor::TokioCurrentThread.run(commit) {
            Err(Error::Conflict { key, .. }) => assert!(has_conflict && key == b"m"),
            result => assert!(!has_conflict && result.is_ok(), "{result:?}"),
        }
    }
    let keys: Vec<_> = contents(db).into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, [&b"m"[..], b"n", b"small"]);
}
