//! Sync failures on a real kernel. A database on a [`ThinDisk`] writes until the device is full.
//!
//! ```text
//! write until a sync fails ──┬── power failure ──────────────────────────────┬── open, check
//!                            └── grow device, open, write ── power failure ──┘
//! ```

use super::thin_disk::ThinDisk;
use crate::runner::{Counters, Random, TestFailure};
use crate::workload::{
    Change, Commit, CommitOutcome, CommitTracker, Contents, CrashKind, SCRIPT_KEYSPACES,
    in_private_mounts, marker_key, scan_named,
};
use std::sync::Arc;
use treering_lsm::{
    Db, Durability, Environment, Error, IoBackend, Options, ReadOptions, WriteBatch, WriteOptions,
};

/// The maximum number of writes attempted. Their total size is several times the device's capacity.
const WRITES_MAX: usize = 20_000;
/// The writer stops after this many failed writes.
const FAILED_WRITES_MAX: usize = 200;
/// The number of writes after the database is reopened.
const WRITES_AFTER_REOPEN: usize = 60;

pub(super) fn run(seed: u64, counters: &mut Counters) -> Result<(), TestFailure> {
    let result = in_private_mounts(|| {
        let mut disk = match ThinDisk::create() {
            Ok(disk) => disk,
            Err(error) => return Err(format!("cannot create the thin-provisioned disk: {error}")),
        };
        run_case(&mut disk, seed, counters)
    });
    if result.is_none() {
        counters.record("kernel_skipped", 1);
    }
    result.unwrap_or(Ok(()))
}

fn options() -> Options {
    let mut options = Options::default();
    options.memory_limit = 16 << 20;
    options.write_buffer_bytes = Some(512 << 10);
    options.default_keyspace.table_bytes = 2 << 20;
    options.default_keyspace.level_base_bytes = 4 << 20;
    options
}

fn open(disk: &ThinDisk, io: IoBackend) -> Result<Db, Error> {
    Db::open_in(Environment::system(io)?, disk.directory(), options())
}

fn scan_all(db: &Db) -> Result<Contents, TestFailure> {
    scan_named(db, &SCRIPT_KEYSPACES, &ReadOptions::default())
        .map_err(|error| format!("scan failed: {error}"))
}

/// Issues random writes and records the outcome of each.
struct Writer {
    random: Random,
    tracker: CommitTracker,
    commit_number: usize,
    /// True once a write has failed with an error that poisons the database. No later write may
    /// succeed.
    is_poisoned: bool,
    error_count: u64,
}

impl Writer {
    /// Writes an incompressible value of up to 6 KB and records the outcome.
    fn write(&mut self, db: &Db, sync_one_in: u64) -> Result<(), TestFailure> {
        let key = format!("key{:05}", self.random.below(4_000)).into_bytes();
        let length = self.random.below(6_000) as usize;
        let mut value = Vec::with_capacity(length + 8);
        while value.len() < length {
            value.extend_from_slice(&self.random.next_u64().to_le_bytes());
        }
        let commit_number = self.commit_number;
        self.commit_number += 1;
        let commit: Arc<Commit> = Arc::new(vec![
            Change::put(0, key, value),
            Change::put(0, marker_key(commit_number), commit_number.to_string()),
        ]);
        let mut batch = WriteBatch::new();
        for change in commit.iter() {
            let added = change.add_to(&mut batch, db.default_keyspace());
            added.map_err(|error| error.to_string())?;
        }
        let sync = self.random.one_in(sync_one_in);
        let durability = if sync { Durability::Sync } else { Durability::Buffered };
        let outcome = match db.write(&batch, &WriteOptions { durability: Some(durability) }) {
            Ok(()) if self.is_poisoned => {
                return Err("a write was acknowledged after a WAL or manifest failure".to_owned());
            }
            Ok(()) if sync => CommitOutcome::Durable,
            Ok(()) => CommitOutcome::Acknowledged,
            Err(Error::NoSpace { .. }) => CommitOutcome::Failed,
            Err(Error::Io { .. } | Error::Poisoned { .. }) => {
                self.is_poisoned = true;
                CommitOutcome::Failed
            }
            Err(error) => return Err(format!("a write failed with an unexpected error: {error}")),
        };
        self.error_count += u64::from(outcome == CommitOutcome::Failed);
        self.tracker.record(commit_number, &commit, outcome);
        Ok(())
    }
}

fn run_case(disk: &mut ThinDisk, seed: u64, counters: &mut Counters) -> Result<(), TestFailure> {
    let mut random = Random::scrambled(seed);
    let io = if random.one_in(2) { IoBackend::Posix } else { IoBackend::Auto };
    let (sync_one_in, cut_immediately) = (1 + random.below(30), random.one_in(2));
    let db = open(disk, io).map_err(|error| format!("initial open failed: {error}"))?;
    let (tracker, commit_number) = (CommitTracker::default(), 0);
    let mut writer = Writer { random, tracker, commit_number, is_poisoned: false, error_count: 0 };
    let mut failed_writes = 0;
    while failed_writes < FAILED_WRITES_MAX && writer.commit_number < WRITES_MAX {
        let errors_before = writer.error_count;
        writer.write(&db, sync_one_in)?;
        failed_writes += usize::from(writer.error_count > errors_before);
    }
    counters.record_fault("kernel_sync", u64::from(writer.error_count > 0));
    counters.record("kernel_errors", writer.error_count);
    if writer.error_count == 0 {
        return Err("no write failed, so the device never filled up".to_owned());
    }
    let contents = scan_all(&db).map_err(|failure| format!("before closing: {failure}"))?;
    writer.tracker.record_visible(&contents);
    writer
        .tracker
        .check(&contents, CrashKind::Kill)
        .map_err(|failure| format!("before closing: {failure}"))?;
    let disk_error = |error| format!("cannot reconfigure the disk: {error}");
    if cut_immediately {
        disk.cut_power(|| drop(db)).map_err(disk_error)?;
    } else {
        disk.grow().map_err(disk_error)?;
        drop(db);
        reopen_and_write(disk, io, &mut writer, counters)?;
    }
    counters.record_fault("kernel_cut", 1);
    let db = open(disk, io)
        .map_err(|error| format!("recovery after the power failure failed: {error}"))?;
    let contents =
        scan_all(&db).map_err(|failure| format!("after the power failure: {failure}"))?;
    writer
        .tracker
        .check(&contents, CrashKind::PowerCut)
        .map_err(|failure| format!("after the power failure: {failure}"))?;
    db.verify().map_err(|error| format!("verify failed: {error}"))?;
    db.close().map_err(|error| format!("close failed: {error}"))?;
    counters.record_checked(1);
    counters.record("kernel_cases", 1);
    Ok(())
}

/// Reopens the database while the page cache still holds data whose writeback failed, writes more
/// data, and then cuts the power.
fn reopen_and_write(
    disk: &mut ThinDisk,
    io: IoBackend,
    writer: &mut Writer,
    counters: &mut Counters,
) -> Result<(), TestFailure> {
    let disk_error = |error| format!("cannot reconfigure the disk: {error}");
    let db = match open(disk, io) {
        Ok(db) => db,
        // ext4 may have aborted its journal. It then stays read-only until it is remounted.
        Err(Error::Io { .. } | Error::NoSpace { .. }) => {
            counters.record("kernel_read_only", 1);
            return disk.cut_power(|| ()).map_err(disk_error);
        }
        Err(error) => return Err(format!("reopening without a remount failed: {error}")),
    };
    let contents =
        scan_all(&db).map_err(|failure| format!("after reopening without a remount: {failure}"))?;
    writer
        .tracker
        .check(&contents, CrashKind::Kill)
        .map_err(|failure| format!("after reopening without a remount: {failure}"))?;
    writer.tracker.reset_after_recovery(contents, Vec::new());
    (writer.is_poisoned, writer.error_count) = (false, 0);
    for _ in 0..WRITES_AFTER_REOPEN {
        writer.write(&db, 3)?;
    }
    counters.record("kernel_reopened", 1);
    disk.cut_power(|| drop(db)).map_err(disk_error)
}
