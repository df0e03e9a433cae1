//! Above the space target, ordinary writes wait for compactions, but never stop.

use crate::fixture::{MIB, directory_bytes, files, is_compaction_thread, key, value};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;
use treering_lsm::io::fault::{Call, FaultDisk};
use treering_lsm::{
    CompactionFilter, Db, Environment, Error, FilterDecision, FilterEntry, KeyspaceOptions,
    Options, SharedResources, WriteBatch, WriteOptions,
};

/// The compaction that is blocked while the test writes.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Blocked {
    Automatic,
    Manual,
    /// A manual compaction that starts after an automatic one has failed.
    ManualAfterFailure,
}

/// Blocks compactions while its lock is held.
#[derive(Debug, Default)]
struct BlockingFilter {
    lock: Mutex<()>,
    was_called: Mutex<bool>,
    called: Condvar,
}

impl BlockingFilter {
    fn await_call(&self) {
        let (was_called, timeout) = (self.was_called.lock().unwrap(), Duration::from_secs(120));
        let was_called = *self.called.wait_timeout_while(was_called, timeout, |it| !*it).unwrap().0;
        assert!(was_called, "no compaction has started");
    }
}

impl CompactionFilter for BlockingFilter {
    fn filter(&self, _entry: &FilterEntry<'_>) -> FilterDecision {
        *self.was_called.lock().unwrap() = true;
        self.called.notify_all();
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

/// Makes all automatic compactions fail, and provokes one in a keyspace without a filter.
fn fail_automatic_compactions(db: &Db, disk: &FaultDisk) {
    let matches = |call, path: &Path| {
        call == Call::Open && files("sst")(call, path) && is_compaction_thread()
    };
    disk.fail_matching(matches, libc::EIO, false);
    let other = db.create_keyspace("other", KeyspaceOptions::default()).unwrap();
    for _ in 0..8 {
        other.put(b"key", b"value").unwrap();
        other.flush().unwrap();
    }
    let result = db.wait_for_compactions();
    assert!(matches!(result, Err(Error::Io { .. })), "{result:?}");
}

/// Blocks a compaction, fills the database with garbage, and counts the stalls of further writes.
fn check_writes_above_the_target(mut options: Options, blocked: Blocked) {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let filter = Arc::new(BlockingFilter::default());
    options.compaction_filters.push(("default".to_owned(), Arc::clone(&filter) as _));
    let system = Environment::system(options.io).unwrap();
    let disk = FaultDisk::new(Arc::clone(&system.disk), 1);
    let environment = Environment { disk: Arc::new(disk.clone()), ..system };
    let db = Db::open_in(environment, directory.path(), options).unwrap();
    if blocked == Blocked::ManualAfterFailure {
        fail_automatic_compactions(&db, &disk);
    }
    let write = |batch: &WriteBatch| db.write(batch, &WriteOptions::default()).unwrap();
    std::thread::scope(|scope| {
        let _blocked = filter.lock.lock();
        if blocked != Blocked::Automatic {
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
        if blocked == Blocked::ManualAfterFailure {
            // The failure must not cut the wait short. The allowance grows by 8 MiB per second.
            stall_count(puts(&db, 1000));
            assert!(db.stats().stall >= Duration::from_secs(1), "{:?}", db.stats().stall);
        }
    });
}

mod long {
    use super::*;

    #[test]
    #[ignore = "writes 700 MiB; .ci/long runs it"]
    fn writes_wait_and_continue_while_a_manual_compaction_is_blocked() {
        check_writes_above_the_target(Options::default(), Blocked::Manual);
        check_writes_above_the_target(Options::default(), Blocked::ManualAfterFailure);
    }

    #[test]
    #[ignore = "writes 700 MiB; .ci/long runs it"]
    fn writes_wait_and_continue_on_shared_threads() {
        let mut options = Options::default();
        options.shared_resources = Some(SharedResources::new(1024 * MIB, 1, Some(3)).unwrap());
        check_writes_above_the_target(options.clone(), Blocked::Automatic);
        // No shared thread works for the database, so the writer also deletes obsolete files.
        check_writes_above_the_target(options, Blocked::Manual);
    }

    #[test]
    #[ignore = "long"]
    fn writes_wait_and_continue_while_compactions_are_blocked() {
        check_writes_above_the_target(Options::default(), Blocked::Automatic);
    }
}
