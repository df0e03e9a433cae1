//! Tests asynchronous scans.

use super::executor::{EXECUTORS, Executor, Task};
use super::rig::{Rig, contents};
use crate::common::recording_disk::RecordingDisk;
use crate::common::{Random, open, tiny_options};
use crate::fixture::{files, key, options, value};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use treering_lsm::io::fault::Call;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Append, AsyncRange, Background, Db, Environment, Error, Options, ReadOptions};

type Entries = Vec<(Vec<u8>, Vec<u8>)>;

async fn take(range: &mut AsyncRange, count: usize) -> Entries {
    let mut entries = Vec::new();
    while entries.len() < count
        && let Some(entry) = range.next().await
    {
        entries.push(entry.map(|(key, value)| (key, value.to_vec())).unwrap());
    }
    entries
}

fn uncached() -> ReadOptions {
    ReadOptions { fill_cache: false, ..ReadOptions::default() }
}

/// Returns a disk with `count` values of `bytes` in tables and, if they are large, in blob files.
fn filled_disk(count: u64, bytes: usize) -> SimDisk {
    let sim = SimDisk::new(1);
    let db = open(&sim, &options()).unwrap();
    (0..count).for_each(|number| db.put(&key(number), &value(number, bytes)).unwrap());
    db.compact().unwrap();
    db.close().unwrap();
    sim
}

/// Spreads values of all sizes, merges and deletes over the memtable, the levels and blob files.
fn write_randomly(db: &Db, random: &mut Random, count: usize) {
    for _ in 0..count {
        let number = random.below(600);
        let bytes = if random.one_in(200) { 140_000 } else { [20, 200, 2000][number as usize % 3] };
        match random.below(40) {
            0 => db.delete_range(key(number)..key(number + 10)),
            1..6 => db.delete(&key(number)),
            6..12 => db.merge(&key(number), b"+"),
            _ => db.put(&key(number), &value(random.next_u64(), bytes)),
        }
        .unwrap();
    }
}

/// Compares scans with random bounds, options and changes of direction with blocking ones.
fn assert_scans_match(db: &Db, executors: &[Executor]) {
    let (random, keyspace) = (&mut Random::new(1), db.default_keyspace());
    write_randomly(db, random, 800);
    let snapshot = db.snapshot();
    let mut entry_count = 0;
    for round in 0..24 {
        let options = ReadOptions {
            snapshot: random.one_in(3).then(|| snapshot.clone()),
            lower_bound: random.one_in(3).then(|| key(random.below(300)).to_vec()),
            upper_bound: random.one_in(3).then(|| key(200 + random.below(400)).to_vec()),
            fill_cache: random.one_in(4),
            read_ahead: random.one_in(2),
        };
        let (prefix, bounds) = (&key(256)[..7], key(random.below(200))..=key(random.below(900)));
        let (blocking, range) = match random.one_in(4) {
            true => (keyspace.prefix(prefix, &options), keyspace.prefix_async(prefix, &options)),
            false => {
                (keyspace.range(bounds.clone(), &options), keyspace.range_async(bounds, &options))
            }
        };
        // Neither scan may see these writes, although neither has started to read.
        write_randomly(db, random, 20);
        let (mut blocking, mut range) = (blocking.unwrap(), range.unwrap());
        let counts = [random.below(3) as usize * 20, random.below(300) as usize];
        let mut expected: Vec<_> = blocking.by_ref().take(counts[0]).collect();
        expected.extend(blocking.by_ref().rev().take(counts[1]));
        expected.extend(blocking);
        let entries = executors[round % executors.len()].run(async move {
            let mut entries = take(&mut range, counts[0]).await;
            range = range.rev();
            entries.extend(take(&mut range, counts[1]).await);
            range = range.rev();
            entries.extend(take(&mut range, usize::MAX).await);
            assert!(range.next().await.is_none());
            entries
        });
        entry_count += entries.len();
        let expected = expected.into_iter().map(Result::unwrap);
        assert!(expected.map(|(key, value)| (key, value.to_vec())).eq(entries), "round {round}");
    }
    assert!(entry_count > 2000, "{entry_count}");
}

fn appending_options() -> Options {
    let mut options = tiny_options();
    options.write_buffer_bytes = Some(64 << 10);
    options.default_keyspace.merge_operator = Some(Append::NAME.to_owned());
    options
}

#[test]
fn scans_match_blocking_scans() {
    let rig = Rig::new(&appending_options());
    assert_scans_match(&rig.db, &EXECUTORS);
    assert!(rig.observer.thread_count("treering-scan") > 0);
}

#[test]
fn scans_match_blocking_scans_on_real_files() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    assert_scans_match(&Db::open(directory.path(), appending_options()).unwrap(), &EXECUTORS);
}

#[test]
fn scans_match_blocking_scans_in_manual_mode() {
    let db = open(&SimDisk::new(1), &appending_options()).unwrap();
    assert_scans_match(&db, &[Executor::HandWritten]);
}

#[test]
fn other_tasks_run_while_tables_and_blob_files_are_read() {
    let sim = filled_disk(50, 2000);
    for (executor, extension) in EXECUTORS.into_iter().flat_map(|it| [(it, "sst"), (it, "blob")]) {
        let rig = Rig::open(sim.after_kill(), &options());
        rig.hold(move |call, path| call == Call::Read && files(extension)(call, path));
        let db = rig.db.clone();
        rig.run_held(executor, async move {
            assert_eq!(take(&mut db.range_async(..).unwrap(), usize::MAX).await.len(), 50);
        });
    }
}

#[test]
fn cached_scan_stays_on_its_thread_and_yields() {
    let rig = Rig::open(filled_disk(2000, 20), &options());
    (2000..3000).for_each(|number| rig.db.put(&key(number), b"value").unwrap());
    assert_eq!(contents(&rig.db).len(), 3000);
    let db = rig.db.clone();
    let runs = Executor::HandWritten.run(async move {
        let (mut range, mut runs) = (db.range_async(..).unwrap(), vec![0]);
        let count_entries = std::future::poll_fn(|context| {
            while let Poll::Ready(entry) = range.poll_next(context) {
                let Some(entry) = entry else { return Poll::Ready(()) };
                *runs.last_mut().unwrap() += usize::from(entry.is_ok());
            }
            runs.push(0);
            Poll::Pending
        });
        count_entries.await;
        runs
    });
    assert_eq!(runs.iter().sum::<usize>(), 3000);
    assert!(runs.len() < 20 && runs.iter().all(|&count| count <= 256), "{runs:?}");
    // A scan thread would refuse to read for a closed database.
    let mut range = rig.db.range_async(..).unwrap();
    rig.db.clone().close().unwrap();
    let entries = Executor::HandWritten.run(async move { take(&mut range, usize::MAX).await });
    assert_eq!(entries.len(), 3000);
}

#[test]
fn long_runs_of_invisible_entries_are_skipped_off_the_executor() {
    let mut options = options();
    options.write_buffer_bytes = Some(2 << 20);
    for (is_deleted, is_reverse) in [(true, false), (true, true), (false, false)] {
        let rig = Rig::new(&options);
        [0, 9999].into_iter().for_each(|number| rig.db.put(&key(number), b"").unwrap());
        let earlier = rig.db.range_async(..).unwrap();
        (1..4000).for_each(|number| rig.db.delete(&key(number)).unwrap());
        let range = if is_deleted { rig.db.range_async(..).unwrap() } else { earlier };
        let mut range = if is_reverse { range.rev() } else { range };
        let scan = || Executor::HandWritten.run(async move { take(&mut range, usize::MAX).await });
        let (entries, counts) = rig.db.measure(scan);
        assert_eq!(entries.len(), 2);
        assert!(counts.deleted_entries_skipped <= 2048, "{counts:?}");
        if !is_deleted {
            continue;
        }
        // The scan thread has recorded the run, so the next scan passes it with a seek.
        assert!(rig.db.measure(|| contents(&rig.db)).1.deleted_entries_skipped < 100);
    }
}

#[test]
fn scans_read_little_more_than_blocking_scans() {
    for (count, bytes) in [(10_000, 100), (400, 10_000)] {
        let mut disk = RecordingDisk::new(1);
        disk.inner = filled_disk(count, bytes);
        let environment = Environment {
            background: Background::Threads,
            ..Environment::manual(Arc::new(disk.clone()))
        };
        let db = Db::open_read_only_in(environment, "/db", options()).unwrap();
        let blocking = || db.default_keyspace().range(.., &uncached()).unwrap();
        assert_eq!(blocking().count() as u64, count);
        for taken_count in [0, 1, 5, count as usize / 10, count as usize] {
            for is_reverse in [false, true] {
                disk.take_trace();
                match is_reverse {
                    true => blocking().rev().take(taken_count).for_each(drop),
                    false => blocking().take(taken_count).for_each(drop),
                }
                let blocking_bytes = disk.take_trace().bytes_read();
                let range = db.default_keyspace().range_async(.., &uncached()).unwrap();
                let mut range = if is_reverse { range.rev() } else { range };
                Executor::HandWritten.run(async move { take(&mut range, taken_count).await });
                let read_bytes = disk.take_trace().bytes_read();
                assert!(
                    read_bytes <= blocking_bytes * 14 / 10,
                    "{taken_count} values of {bytes} bytes, reverse: {is_reverse}: {read_bytes} \
                     bytes instead of {blocking_bytes}"
                );
            }
        }
    }
}

#[test]
fn buffered_entries_are_bounded_and_charged() {
    let rig = Rig::open(filled_disk(4000, 500), &options());
    let mut range = rig.db.default_keyspace().range_async(.., &uncached()).unwrap();
    range = Executor::HandWritten.run(async move {
        take(&mut range, 3000).await;
        range
    });
    // After `close`, the scan returns only the entries that it has buffered.
    rig.db.clone().close().unwrap();
    let used_bytes = rig.db.stats().memory_used;
    let buffered_count = Executor::HandWritten.run(async move {
        let mut count = 0;
        while let Some(entry) = range.next().await {
            assert!(matches!(entry, Ok(_) | Err(Error::Closed)), "{entry:?}");
            count += usize::from(entry.is_ok());
        }
        count
    });
    assert!((1..(256 << 10) / 500).contains(&buffered_count), "{buffered_count}");
    assert!(used_bytes - rig.db.stats().memory_used >= 256 << 10);
}

#[test]
fn abandoned_call_of_next_loses_no_entry() {
    let rig = Rig::open(filled_disk(50, 2000), &options());
    rig.hold(files("blob"));
    let mut range = rig.db.range_async(..).unwrap();
    for _ in 0..3 {
        assert!(pin!(range.next()).poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    rig.gate.open();
    let entries = Executor::TokioMultiThread.run(async move { take(&mut range, usize::MAX).await });
    assert!(entries.len() == 50 && entries == contents(&rig.db));
}

#[test]
fn read_error_follows_the_intact_entries_and_ends_the_scan() {
    let rig = Rig::open(filled_disk(100, 2000), &options());
    let read_count = std::sync::atomic::AtomicUsize::new(0);
    let is_late_read = move |call, path: &std::path::Path| {
        let is_read = call == Call::Read && files("blob")(call, path);
        is_read && read_count.fetch_add(1, std::sync::atomic::Ordering::Relaxed) >= 20
    };
    rig.disk.fail_matching(is_late_read, libc::EIO, false);
    let mut range = rig.db.range_async(..).unwrap();
    Executor::TokioCurrentThread.run(async move {
        for number in 0.. {
            match range.next().await.unwrap() {
                Ok((found, _)) => assert_eq!(found, key(number)),
                Err(error) => {
                    assert!(number >= 15 && matches!(error, Error::Io { .. }), "{number}: {error}");
                    break;
                }
            }
        }
        assert!(range.next().await.is_none());
    });
}

#[test]
fn many_concurrent_scans_share_a_few_threads() {
    let rig = Rig::open(filled_disk(100, 2000), &options());
    Executor::TokioMultiThread.run_all((0..100).map(|number| {
        let mut range = rig.db.default_keyspace().range_async(key(number).., &uncached()).unwrap();
        Box::pin(async move { assert_eq!(take(&mut range, 3).await[0].1, value(number, 2000)) })
            as Task
    }));
    assert!((1..=16).contains(&rig.observer.thread_count("treering-scan")));
}
