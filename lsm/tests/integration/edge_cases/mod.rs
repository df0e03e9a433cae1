//! Tests edge cases in the life cycle of a database: a disk that fills up, a handle used after
//! `close`, a partially created keyspace, and files with valid checksums but invalid contents.

mod file_cache;
pub(crate) mod file_systems;
pub(crate) mod process;

use crate::common::{calls_on, open, open_threaded, tiny_options};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use treering_lsm::base::clock::{Clock, ManualClock, SystemClock};
use treering_lsm::base::key::{FileNumber, KeyspaceId, SEQUENCE_MAX};
use treering_lsm::file::manifest::ManifestWriter;
use treering_lsm::file::wal::{Wal, WalOptions, WalStart};
use treering_lsm::format::batch::BatchBuilder;
use treering_lsm::format::edit::{KeyspaceRecord, VersionEdit, WalPosition};
use treering_lsm::format::table_info::TableInfo;
use treering_lsm::io::Disk;
use treering_lsm::io::sim::{Call, SimDisk};
use treering_lsm::{
    Db, Durability, Environment, Error, KeyspaceOptions, Options, WriteBatch, WriteOptions,
};

fn is_manifest(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("MANIFEST"))
}

fn long_key(round: u64, fill_byte: u8) -> Vec<u8> {
    let mut key = round.to_be_bytes().to_vec();
    key.resize(40_000, fill_byte);
    key
}

/// Writes two entries with very long keys. Flushing them stores both keys in the manifest as table
/// bounds, so the manifest soon grows large enough to be rewritten.
fn write_long_keys(db: &Db, round: u64) -> Result<(), Error> {
    db.default_keyspace().put_with(&long_key(round, b'a'), b"value", &WriteOptions::sync())?;
    db.default_keyspace().put_with(&long_key(round, b'z'), b"value", &WriteOptions::sync())
}

fn long_key_options() -> Options {
    let mut options = tiny_options();
    options.write_buffer_bytes = Some(1 << 20);
    options.default_keyspace = KeyspaceOptions::default();
    options.default_keyspace.level0_tables = 64;
    options
}

#[test]
fn old_manifest_is_not_appended_to_after_current_is_renamed() {
    // Once the rename succeeds, CURRENT names the new manifest even if the directory sync then
    // fails. Edits appended to the old manifest after that point would be lost.
    let disk = SimDisk::new(1);
    let db = open(&disk, &long_key_options()).unwrap();
    let renamed = AtomicBool::new(false);
    let fails_after_rename = move |call, path: &Path| match call {
        Call::Rename => {
            renamed.store(true, Ordering::Relaxed);
            false
        }
        Call::SyncDirectory => renamed.load(Ordering::Relaxed),
        Call::SetSize => renamed.load(Ordering::Relaxed) && is_manifest(path),
        _ => false,
    };
    disk.fail_matching(fails_after_rename, libc::ENOSPC, false);
    let mut acknowledged = Vec::new();
    for round in 0..40 {
        if write_long_keys(&db, round).is_ok() {
            acknowledged.push(round);
        }
        if db.flush().is_err() {
            disk.clear_faults();
            let is_new_manifest = |call, path: &Path| call == Call::SetSize && is_manifest(path);
            disk.fail_matching(is_new_manifest, libc::ENOSPC, false);
            let _ = db.step();
        }
    }
    assert!(disk.fault_count() > 0);
    let image = disk.after_kill();
    drop(db);
    let db = open(&image, &long_key_options()).unwrap();
    for round in &acknowledged {
        assert!(
            db.get(&long_key(*round, b'z')).unwrap().is_some(),
            "the writes of round {round} were lost"
        );
    }
}

#[test]
fn full_disk_during_manifest_rewrite_does_not_repeat_a_flush() {
    let disk = SimDisk::new(2);
    let db = open(&disk, &long_key_options()).unwrap();
    let is_new_manifest = |call, path: &Path| call == Call::SetSize && is_manifest(path);
    disk.fail_matching(is_new_manifest, libc::ENOSPC, false);
    for round in 0..30 {
        while write_long_keys(&db, round).and_then(|()| db.flush()).is_err() {
            db.step().unwrap();
        }
    }
    assert!(disk.fault_count() > 0);
    assert_eq!(db.stats().flush_count, 30);
    let manifests = disk.list(Path::new("/db")).unwrap();
    let manifests = manifests.iter().filter(|name| is_manifest(Path::new(name))).count();
    assert_eq!(manifests, 1, "failed manifest rewrites left files behind");
}

/// Runs `write` on a full disk while all background threads are idle, and asserts that the database
/// accepts writes again once space is available.
fn assert_writes_resume_after_full_disk(
    options: &Options,
    write: impl FnOnce(&Db) -> treering_lsm::Result<()>,
) {
    let disk = SimDisk::new(3);
    let db = open_threaded(&disk, options);
    // This write measures the free space, so the next one meets the full disk unprepared.
    db.put(b"first", b"").unwrap();
    // Give the background threads time to become idle.
    let clock = SystemClock::new();
    clock.sleep(Duration::from_millis(100));
    disk.set_free_bytes(Some(0));
    let result = write(&db);
    assert!(matches!(result, Err(Error::NoSpace { .. })), "{result:?}");
    disk.set_free_bytes(None);
    while let Err(error) = db.put(b"key", b"value") {
        assert!(matches!(error, Error::NoSpace { .. }), "{error}");
        assert!(
            clock.now() < Duration::from_secs(20),
            "writes are still rejected after space was freed"
        );
        clock.sleep(Duration::from_millis(10));
    }
}

#[test]
fn writes_resume_after_a_wal_write_hits_a_full_disk() {
    // The WAL write fails while all background threads are idle. One of them must wake up to check
    // for free space.
    let mut options = tiny_options();
    options.write_buffer_bytes = Some(1 << 20);
    assert_writes_resume_after_full_disk(&options, |db| {
        db.default_keyspace().put_with(b"key", b"value", &WriteOptions::sync())
    });
}

#[test]
fn writes_resume_after_a_large_batch_hits_a_full_disk() {
    // The failed batch deletes its files immediately. A background thread must still check for free
    // space afterwards.
    assert_writes_resume_after_full_disk(&tiny_options(), |db| {
        let mut batch = WriteBatch::new();
        for n in 0..30u32 {
            batch.put(db.default_keyspace(), &n.to_be_bytes(), &[7; 50_000]).unwrap();
        }
        db.write(&batch, &WriteOptions::default())
    });
}

#[test]
fn memtable_memory_stays_bounded_when_flushes_fail() {
    let disk = SimDisk::new(3);
    let db = open(&disk, &tiny_options()).unwrap();
    disk.fail_matching(calls_on(Call::Open, "sst"), libc::EIO, false);
    let mut peak_bytes = 0;
    for n in 0..40u32 {
        let _result = db.put(&n.to_be_bytes(), b"value");
        assert!(db.flush().is_err());
        peak_bytes = peak_bytes.max(db.stats().memtable_bytes);
    }
    assert!(peak_bytes <= 3 * (16 << 10), "the memtables grew to {peak_bytes} bytes");
    disk.clear_faults();
    db.flush().unwrap();
    assert!(db.get(&0u32.to_be_bytes()).unwrap().is_some());
}

#[test]
fn keyspace_can_be_created_while_flushes_fail() {
    let disk = SimDisk::new(4);
    let db = open(&disk, &tiny_options()).unwrap();
    disk.fail_matching(calls_on(Call::Open, "sst"), libc::EIO, false);
    let mut number = 0u64;
    while db.put(&number.to_be_bytes(), &[7; 1000]).is_ok() {
        number += 1;
    }
    let new_keyspace = db.create_keyspace("new", tiny_options().default_keyspace).unwrap();
    disk.clear_faults();
    let mut batch = WriteBatch::new();
    batch.put(db.default_keyspace(), b"one", b"1").unwrap();
    batch.put(&new_keyspace, b"two", b"2").unwrap();
    db.write(&batch, &WriteOptions::default()).unwrap();
    db.flush().unwrap();
    assert!(db.get(b"one").unwrap().is_some() && new_keyspace.get(b"two").unwrap().is_some());
}

/// A clock that pauses the thread named "compactor". The call of `now` that brings `calls_left` to
/// zero signals `arrived` and then blocks until `resume` receives a message.
#[derive(Debug)]
struct PausingClock {
    inner: ManualClock,
    calls_left: AtomicU64,
    arrived: Sender<()>,
    resume: parking_lot::Mutex<Receiver<()>>,
}

impl Clock for PausingClock {
    fn now(&self) -> Duration {
        let is_compactor = std::thread::current().name() == Some("compactor");
        if is_compactor && self.calls_left.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.arrived.send(()).unwrap();
            self.resume.lock().recv().unwrap();
        }
        self.inner.now()
    }

    fn sleep(&self, duration: Duration) {
        self.inner.sleep(duration);
    }
}

#[test]
fn close_waits_for_a_manual_compaction() {
    // After `close`, another process may own the directory. Writing a manifest edit or deleting a
    // table at that point would corrupt its database.
    let disk = SimDisk::new(5);
    let ((arrived, paused), (resume_sender, resume)) = (channel(), channel());
    let mut environment = Environment::manual(Arc::new(disk.clone()));
    // The compaction reads the clock for the second time after merging its inputs and before
    // updating the manifest.
    let clock = PausingClock {
        inner: ManualClock::default(),
        calls_left: AtomicU64::new(2),
        arrived,
        resume: parking_lot::Mutex::new(resume),
    };
    environment.clock = Arc::new(clock);
    let db = Db::open_in(environment, "/db", tiny_options()).unwrap();
    for value in [b"1", b"2"] {
        db.put(b"key", value).unwrap();
        db.flush().unwrap();
    }
    let compactor_db = db.clone();
    let compactor = std::thread::Builder::new().name("compactor".into());
    let compactor = compactor.spawn(move || compactor_db.compact()).unwrap();
    paused.recv().unwrap();
    let (closed_sender, closed_receiver) = channel();
    let closer_disk = disk.clone();
    let closer = std::thread::spawn(move || {
        db.close().unwrap();
        closed_sender.send(closer_disk.io_count()).unwrap();
    });
    // A `close` that does not wait for the compaction returns within this timeout. A correct one
    // returns only after the compaction is resumed.
    let early_close = closed_receiver.recv_timeout(Duration::from_millis(300));
    resume_sender.send(()).unwrap();
    let _ = compactor.join().unwrap();
    let io_count_at_close = early_close.or_else(|_| closed_receiver.recv()).unwrap();
    closer.join().unwrap();
    assert_eq!(disk.io_count(), io_count_at_close, "the compaction did I/O after close returned");
}

#[test]
fn closed_database_returns_closed_and_does_no_io() {
    let disk = SimDisk::new(6);
    let db = open(&disk, &tiny_options()).unwrap();
    let keyspace = db.default_keyspace().clone();
    for number in 0..40u64 {
        db.put(&number.to_be_bytes(), &[1; 500]).unwrap();
    }
    let db_clone = db.clone();
    db.close().unwrap();
    let io_count_at_close = disk.io_count();
    assert!(!matches!(db_clone.step(), Ok(true)));
    assert!(matches!(db_clone.put(b"k", b"v"), Err(Error::Closed)));
    assert!(matches!(db_clone.flush(), Err(Error::Closed)));
    assert!(matches!(db_clone.compact(), Err(Error::Closed)));
    assert!(matches!(keyspace.get(b"k"), Err(Error::Closed)));
    assert!(matches!(keyspace.multi_get(&[b"k"], &Default::default())[0], Err(Error::Closed)));
    let _ = db_clone.wait_for_compactions();
    assert_eq!(disk.io_count(), io_count_at_close);
}

/// Creates and closes an empty database, then writes a WAL that contains one record with the given
/// sequence number, operation count and payload.
fn disk_with_wal_record(sequence: u64, count: u32, batch: &[u8]) -> SimDisk {
    let disk = SimDisk::new(8);
    open(&disk, &tiny_options()).unwrap().close().unwrap();
    let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let options = WalOptions::for_write_buffer(16 << 10, Arc::new(ManualClock::default()));
    let start = WalStart { epoch: 1, lsn: 0 };
    let wal = Wal::create(&shared_disk, Path::new("/db"), options, start, &[]).unwrap();
    wal.append(sequence, count, &[batch]).unwrap();
    wal.close().unwrap();
    disk
}

#[test]
fn invalid_wal_record_is_corruption_not_a_panic() {
    let mut builder = BatchBuilder::new();
    builder.push_put(KeyspaceId(0), b"key", b"value").unwrap();
    let valid_batch = builder.bytes().to_vec();
    let db = open(&disk_with_wal_record(1, 1, &valid_batch), &tiny_options()).unwrap();
    assert_eq!(db.get(b"key").unwrap().as_deref(), Some(&b"value"[..]));
    let mut unknown_keyspace = BatchBuilder::new();
    unknown_keyspace.push_put(KeyspaceId(7), b"key", b"value").unwrap();
    let cases: [(u64, u32, &[u8]); 7] = [
        (1, 1, b"nonsense"),
        (1, 2, &valid_batch),
        (1, 0, &valid_batch),
        (0, 0, &[]),
        (u64::MAX, 1, &valid_batch),
        (SEQUENCE_MAX + 1, 1, &valid_batch),
        (1, 1, unknown_keyspace.bytes()),
    ];
    for (sequence, count, batch) in cases {
        let result = open(&disk_with_wal_record(sequence, count, batch), &tiny_options());
        let case = (sequence, count, batch.escape_ascii().to_string());
        assert!(matches!(result, Err(Error::Corruption { .. })), "{case:?}: {result:?}");
    }
}

#[test]
fn out_of_range_manifest_values_are_corruption_not_a_panic() {
    let wal_position = |epoch, lsn| Some(WalPosition { epoch, lsn });
    let info = |table_id| {
        let (smallest, largest) = (b"a".to_vec(), b"b".to_vec());
        TableInfo { table_id, smallest, largest, ..TableInfo::default() }
    };
    let edits = [
        VersionEdit { next_file_number: Some(u64::MAX), ..VersionEdit::default() },
        VersionEdit { last_sequence: Some(SEQUENCE_MAX + 1), ..VersionEdit::default() },
        VersionEdit { wal_start: wal_position(u64::MAX, 0), ..VersionEdit::default() },
        VersionEdit { wal_start: wal_position(1, u64::MAX), ..VersionEdit::default() },
        VersionEdit { durable_lsn: Some(u64::MAX), ..VersionEdit::default() },
        VersionEdit {
            added_tables: vec![(KeyspaceId(0), 0, info(u64::MAX))],
            ..VersionEdit::default()
        },
        VersionEdit {
            added_tables: vec![(KeyspaceId(u32::MAX), 0, info(1))],
            ..VersionEdit::default()
        },
        VersionEdit {
            added_tables: vec![(KeyspaceId(0), 0, TableInfo { file_bytes: u64::MAX, ..info(1) })],
            ..VersionEdit::default()
        },
    ];
    for mut edit in edits {
        let disk = SimDisk::new(9);
        open(&disk, &tiny_options()).unwrap().close().unwrap();
        let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let options = tiny_options().default_keyspace;
        edit.keyspaces = vec![KeyspaceRecord {
            id: KeyspaceId(0),
            name: "default".into(),
            options,
            expires_from: 0,
        }];
        ManifestWriter::create(&shared_disk, Path::new("/db"), FileNumber(900), &edit).unwrap();
        let result = open(&disk, &tiny_options());
        assert!(matches!(result, Err(Error::Corruption { .. })), "{edit:?}: {result:?}");
    }
}

#[test]
fn maximum_option_values_do_not_overflow() {
    let disk = SimDisk::new(7);
    let mut options = tiny_options();
    options.default_keyspace.level_base_bytes = u64::MAX;
    options.memory_limit = u64::MAX;
    let db = open(&disk, &options).unwrap();
    db.put(b"k", b"v").unwrap();
    db.compact().unwrap();
    let durability = Some(Durability::None);
    db.default_keyspace().put_with(b"k", b"w", &WriteOptions { durability }).unwrap();
    db.compact().unwrap();
}

#[test]
fn range_and_prefix_scans_respect_read_option_bounds() {
    let db = open(&SimDisk::new(1), &tiny_options()).unwrap();
    let keyspace = db.default_keyspace();
    for key in ["a/1", "b/1", "b/2", "c/1"] {
        db.put(key.as_bytes(), b"").unwrap();
    }
    let keys = |range: treering_lsm::Result<treering_lsm::Range>| -> Vec<String> {
        range.unwrap().map(|entry| String::from_utf8(entry.unwrap().0).unwrap()).collect()
    };
    for (round, snapshot) in [None, Some(db.snapshot())].into_iter().enumerate() {
        let (lower_bound, upper_bound) = (Some(b"b/".to_vec()), Some(b"b0".to_vec()));
        let read_options =
            treering_lsm::ReadOptions { snapshot, lower_bound, upper_bound, ..Default::default() };
        assert_eq!(keys(keyspace.prefix(b"", &read_options)), ["b/1", "b/2"]);
        assert_eq!(keys(keyspace.prefix(b"b/2", &read_options)), ["b/2"]);
        assert_eq!(keys(keyspace.range("a".."z", &read_options)), ["b/1", "b/2"]);
        assert_eq!(keys(keyspace.range("a"..="b/1", &read_options)), ["b/1"]);
        for outside in [b"a", b"c"] {
            assert!(keyspace.prefix(outside, &read_options).unwrap().next().is_none());
            assert!(keyspace.prefix(outside, &read_options).unwrap().next_back().is_none());
        }
        let files = keyspace.export("a".."z", format!("/out{round}"), &read_options).unwrap();
        assert_eq!(files.iter().map(|file| file.entries).sum::<u64>(), 2);
        db.flush().unwrap();
    }
}
