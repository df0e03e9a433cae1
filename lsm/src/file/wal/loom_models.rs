//! Loom models that check group commit and the WAL ring buffer under the interleavings of a few
//! threads. See `base::sync` for how to run them.

use super::*;
use crate::base::sync::check;
use crate::io::sim::SimDisk;
use loom::thread;
use std::collections::BTreeMap;
use std::time::Duration;

/// A clock that advances by the leader's maximum wait on every read, so that the wait ends after
/// one check.
#[derive(Debug, Default)]
struct FastClock {
    nanos: std::sync::atomic::AtomicU64,
}

impl Clock for FastClock {
    fn now(&self) -> Duration {
        Duration::from_nanos(self.nanos.fetch_add(30_000, Ordering::Relaxed))
    }

    fn sleep(&self, _: Duration) {}
}

struct MockDevice {
    group: SyncGroup,
    clock: FastClock,
    appended: AtomicU64,
    durable: AtomicU64,
    busy: AtomicBool,
}

impl MockDevice {
    /// Simulates a commit: appends, then syncs.
    fn commit(&self) {
        let mine = self.appended.fetch_add(1, Ordering::Relaxed) + 1;
        self.group.run(&self.clock, || {
            assert!(!self.busy.swap(true, Ordering::Relaxed), "two writes ran concurrently");
            self.durable.store(self.appended.load(Ordering::Relaxed), Ordering::Relaxed);
            self.busy.store(false, Ordering::Relaxed);
        });
        assert!(self.durable.load(Ordering::Relaxed) >= mine, "returned before its write");
    }
}

/// Deadlocks if a leader does not wake the next leader or its followers, or if a waiter's compare
/// and sleep are not atomic. Fails with "returned before its write" if a leader closes its group
/// after the write, if `finished` is stored with `Relaxed`, or if `has_leader` is cleared before
/// the write. `next_to_lead` may be stored with `Relaxed`, because the queue lock provides the
/// ordering.
#[test]
fn loom_group_sync_waits_for_a_write_started_after_the_call() {
    check("group", 3, || {
        let device = Arc::new(MockDevice {
            group: SyncGroup::new(),
            clock: FastClock::default(),
            appended: AtomicU64::new(0),
            durable: AtomicU64::new(0),
            busy: AtomicBool::new(false),
        });
        let threads: Vec<_> = (0..2)
            .map(|_| {
                let device = Arc::clone(&device);
                thread::spawn(move || device.commit())
            })
            .collect();
        device.commit();
        threads.into_iter().for_each(|thread| thread.join().expect("the committer does not panic"));
    });
}

/// About a third of the ring buffer.
const RECORD_BYTES: usize = 10 << 10;

const START: WalStart = WalStart { epoch: 1, lsn: 0 };
const DIRECTORY: &str = "/log";

/// Creates a WAL with the smallest ring buffer.
fn log(disk: &Arc<dyn Disk>) -> Wal {
    let directory = Path::new(DIRECTORY);
    disk.create_directory(directory).expect("the directory is created");
    let clock = Arc::new(FastClock::default());
    let options =
        WalOptions { ring_bytes: 32 << 10, segment_bytes: 64 << 10, spare_slots: 0, clock };
    let wal = Wal::create(disk, directory, options, START, &[]).expect("the WAL is created");
    assert!(wal.stats().shared_ring);
    wal
}

fn append(wal: &Wal, number: u64) -> Lsn {
    wal.append(number, 1, &[&[number as u8; RECORD_BYTES]]).expect("the disk has space")
}

/// Reports a data race if `publish` stores `appended` with `Relaxed` (a drain copies bytes that are
/// being written), or if `write_out` stores `drained` with `Relaxed` or before it has copied (the
/// appender overwrites bytes that are being copied).
#[test]
fn loom_appender_never_overwrites_undrained_bytes() {
    check("ring", 2, || {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
        let wal = Arc::new(log(&disk));
        append(&wal, 1);
        let upto = append(&wal, 2);
        let (drainer, syncer) = (Arc::clone(&wal), Arc::clone(&wal));
        let drainer = thread::spawn(move || drainer.drain().expect("the disk has space"));
        let syncer = thread::spawn(move || syncer.sync(upto).expect("the disk has space"));
        // Record 3 still fits. Record 4 must overwrite record 1.
        append(&wal, 3);
        append(&wal, 4);
        drainer.join().expect("the drainer does not panic");
        syncer.join().expect("the syncer does not panic");
        wal.close().expect("the disk has space");
        let mut records = BTreeMap::new();
        recover(&disk, Path::new(DIRECTORY), START, 0, &mut |sequence, _, batch| {
            records.insert(sequence, batch.to_vec());
            Ok(())
        })
        .expect("the WAL is intact");
        assert_eq!(records.len(), 4);
        assert!(records.iter().all(|(number, batch)| batch == &vec![*number as u8; RECORD_BYTES]));
    });
}

/// Checks that `Wal::close` marks the WAL closed under the writer lock. Otherwise a leader whose
/// records are already durable could still store the durable LSN into a ring buffer that the next
/// open owns. This model has not yet been shown to fail when that lock is removed.
#[test]
fn loom_durable_lsn_is_not_stored_in_ring_buffer_after_close() {
    check("close", 4, || {
        let wal = Arc::new(log(&(Arc::new(SimDisk::new(1)) as Arc<dyn Disk>)));
        let upto = append(&wal, 1);
        let syncer = Arc::clone(&wal);
        let syncer = thread::spawn(move || syncer.sync(upto));
        // Wait until everything is durable, so that `close` does not join a sync group.
        while wal.durable_lsn() < upto {
            thread::yield_now();
        }
        wal.close().expect("the disk has space");
        // SAFETY: after `close`, no other thread accesses the ring buffer.
        unsafe { wal.ring.store_durable_lsn(0) };
        syncer.join().expect("the syncer does not panic").expect("the disk has space");
    });
}
