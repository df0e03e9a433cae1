//! Above the space target, ordinary writes wait for compactions, but never stop.

use super::amplification::directory_bytes;
use crate::fixture::{MIB, key, value};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use treering_lsm::{
    CompactionFilter, Db, FilterDecision, FilterEntry, Options, SharedResources, WriteBatch,
    WriteOptions,
};

/// Blocks compactions while its lock is held.
#[derive(Debug, Default)]
struct BlockingFilter {
    lock: Mutex<()>,
    was_called: AtomicBool,
}

impl BlockingFilter {
    fn await_call(&self) {
        let start = Instant::now();
        while !self.was_called.load(Ordering::Relaxed) {
            assert!(start.elapsed() < Duration::from_secs(120), "no compaction has started");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl CompactionFilter for BlockingFilter {
    fn filter(&self, _entry: &FilterEntry<'_>) -> FilterDecision {
        self.was_called.store(true, Ordering::Relaxed);
        drop(self.lock.lock());
        FilterDecision::Keep
    }
}

fn puts(db: &Db, count: u64) -> WriteBatch {
    let (mut batch, pool) = (WriteBatch::new(), value(1, 4 * MIB as usize));
    for number in 0..count {
        let value = &pool[number as usize * 1000..][..10_000];
        batch.put(db.default_keyspace(), &key(number), value).unwrap();
    }
    batch
}

fn marked(mut batch: WriteBatch) -> WriteBatch {
    batch.allow_reserve();
    batch
}

/// Blocks a compaction, fills the database with garbage, and counts the stalls of further writes.
fn check_writes_above_the_target(mut options: Options, is_manual: bool) {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let filter = Arc::new(BlockingFilter::default());
    options.compaction_filters.push(("default".to_owned(), Arc::clone(&filter) as _));
    let db = Db::open(directory.path(), options).unwrap();
    let write = |batch: &WriteBatch| db.write(batch, &WriteOptions::default()).unwrap();
    std::thread::scope(|scope| {
        let _blocked = filter.lock.lock();
        if is_manual {
            write(&puts(&db, 1));
            scope.spawn(|| db.compact().unwrap());
            filter.await_call();
        }
        let fill = marked(puts(&db, 3500));
        while directory_bytes(directory.path()) <= 700 * MIB {
            write(&fill);
        }
        db.flush().unwrap();
        filter.await_call();

        let stall_count = |batch: WriteBatch| {
            db.reset_stats();
            write(&batch);
            db.stats().stall_count
        };
        let mut deletes = WriteBatch::new();
        (0..20_000).for_each(|number| deletes.delete(db.default_keyspace(), &key(number)).unwrap());
        // Each batch is delayed once. Only the first also waits for the target.
        assert_eq!(stall_count(puts(&db, 20)), 2);
        assert_eq!(stall_count(marked(puts(&db, 20))), 1);
        assert_eq!(stall_count(deletes), 1);
    });
}

#[test]
fn writes_wait_and_continue_while_compactions_are_blocked() {
    check_writes_above_the_target(Options::default(), false);
}

#[test]
#[ignore = "writes 700 MiB; .ci/long runs it"]
fn writes_wait_and_continue_while_a_manual_compaction_is_blocked() {
    check_writes_above_the_target(Options::default(), true);
}

#[test]
#[ignore = "writes 700 MiB; .ci/long runs it"]
fn writes_wait_and_continue_on_shared_threads() {
    let mut options = Options::default();
    options.shared_resources = Some(SharedResources::new(1024 * MIB, 1, Some(3)).unwrap());
    check_writes_above_the_target(options.clone(), false);
    // No shared thread works for the database, so the writer also deletes obsolete files.
    check_writes_above_the_target(options, true);
}
