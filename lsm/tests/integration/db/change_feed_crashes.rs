//! Tests the change feed after crashes, I/O errors, corruption and periods with the change log
//! disabled.
//!
//! In every case the feed must either return every surviving commit or fail with
//! `Error::ChangesGone`. It must never return a commit that the database does not contain.
//!
//! The change log is the feed's history, which is stored in change files (`.chg`) and is separate
//! from the WAL. It marks a sequence number without a commit as *lost* if a crash rolled the commit
//! back, or as *void* if no commit ever used the number.

use crate::common::{calls_on, has_extension, open, tiny_options};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use treering_lsm::base::clock::{Clock, ManualClock};
use treering_lsm::base::key::FileNumber;
use treering_lsm::file::change_file;
use treering_lsm::file::manifest::{self, ManifestWriter};
use treering_lsm::format::change::{FrameHeader, FrameKind};
use treering_lsm::io::Disk;
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::{
    Db, Durability, Environment, Error, IngestOptions, Options, ReadOptions, Result, WriteBatch,
    WriteOptions,
};

/// Returns options with a change log that is large enough to retain every commit.
fn feed_options() -> Options {
    let mut options = tiny_options();
    options.change_log_bytes = 1 << 30;
    options
}

fn without_wal() -> WriteOptions {
    WriteOptions { durability: Some(Durability::None) }
}

/// Exports an SST file that contains only `key`, and returns the paths to ingest.
fn export_single_key(disk: &SimDisk, key: &[u8]) -> Vec<PathBuf> {
    let environment = Environment::manual(Arc::new(disk.clone()));
    let other = Db::open_in(environment, "/other", tiny_options()).unwrap();
    other.put(key, b"ingested").unwrap();
    let files = other.default_keyspace().export(.., "/files", &ReadOptions::default()).unwrap();
    files.into_iter().map(|file| file.path).collect()
}

/// Returns the first and last sequence number of every commit after `resume_after` in the feed.
fn read_feed(db: &Db, resume_after: u64) -> Result<Vec<(u64, u64)>> {
    let mut feed = db.changes(resume_after)?;
    let mut commits = Vec::new();
    while let Some(set) = feed.next()? {
        commits.push((set.first(), set.last()));
    }
    Ok(commits)
}

fn assert_changes_gone(db: &Db, resume_after: u64) {
    let result = read_feed(db, resume_after);
    assert!(matches!(result, Err(Error::ChangesGone { .. })), "{result:?}");
}

fn change_files(disk: &SimDisk) -> Vec<String> {
    let mut names = disk.list(Path::new("/db")).unwrap();
    names.retain(|name| name.ends_with(".chg"));
    names
}

#[test]
fn disabled_change_log_gap_is_reported_after_a_power_cut() {
    // Change files that reappear because their deletion was not durable must be ignored.
    let disk = SimDisk::new(1);
    let db = open(&disk, &feed_options()).unwrap();
    db.put(b"a", b"1").unwrap();
    db.flush().unwrap();
    let resume_after = db.snapshot().sequence();
    db.put(b"b", b"1").unwrap();
    db.close().unwrap();
    let db = open(&disk, &tiny_options()).unwrap();
    // The power cut undoes the deletion of the change files.
    let image = disk.after_power_cut(1, LossModel::DropAll);
    drop(db);
    let db = open(&image, &feed_options()).unwrap();
    assert!(db.get(b"b").unwrap().is_some());
    db.put(b"c", b"1").unwrap();
    assert_changes_gone(&db, resume_after);
}

#[test]
fn disabled_change_log_gap_is_reported_if_old_files_remain() {
    // Change files that could not be deleted must be ignored, even after the unrecorded commits
    // have been flushed to tables.
    let disk = SimDisk::new(1);
    let db = open(&disk, &feed_options()).unwrap();
    db.put(b"a", b"1").unwrap();
    db.flush().unwrap();
    let resume_after = db.snapshot().sequence();
    db.close().unwrap();
    disk.fail_matching(calls_on(Call::Remove, "chg"), libc::EIO, false);
    let db = open(&disk, &tiny_options()).unwrap();
    db.put(b"b", b"1").unwrap();
    db.flush().unwrap();
    db.close().unwrap();
    disk.clear_faults();
    let db = open(&disk, &feed_options()).unwrap();
    db.put(b"c", b"1").unwrap();
    assert_changes_gone(&db, resume_after);
}

#[test]
fn ingest_with_change_log_disabled_is_reported_as_a_gap() {
    // A gap between the sequence numbers of two WAL records may be a commit that bypassed the WAL.
    // The feed must not skip it as if a crash had rolled it back.
    let disk = SimDisk::new(1);
    let db = open(&disk, &tiny_options()).unwrap();
    let paths = export_single_key(&disk, b"m");
    db.put(b"a", b"1").unwrap();
    let resume_after = db.snapshot().sequence();
    db.default_keyspace().ingest(&paths, &IngestOptions::default()).unwrap();
    db.put(b"z", b"1").unwrap();
    db.close().unwrap();
    let db = open(&disk, &feed_options()).unwrap();
    assert!(db.get(b"m").unwrap().is_some());
    db.put(b"more", b"1").unwrap();
    assert_changes_gone(&db, resume_after);
}

#[test]
fn large_batch_with_change_log_disabled_is_reported_as_a_gap() {
    // A large batch bypasses the WAL. The feed must not skip it, even if it was the last commit
    // before the database was closed.
    let disk = SimDisk::new(1);
    let db = open(&disk, &tiny_options()).unwrap();
    db.put(b"a", b"1").unwrap();
    let resume_after = db.snapshot().sequence();
    let mut batch = WriteBatch::new();
    for n in 0..30u8 {
        batch.put(db.default_keyspace(), &[b'm', n], &[7; 2000]).unwrap();
    }
    db.write(&batch, &WriteOptions::default()).unwrap();
    db.close().unwrap();
    let db = open(&disk, &feed_options()).unwrap();
    db.put(b"z", b"1").unwrap();
    assert_changes_gone(&db, resume_after);
}

#[test]
fn corrupt_ingest_change_file_is_reported_as_a_gap() {
    // The ingest is still in the database, so the feed must report it as unavailable. It must not
    // skip the ingest as if a crash had rolled it back.
    let disk = SimDisk::new(1);
    let db = open(&disk, &feed_options()).unwrap();
    let paths = export_single_key(&disk, b"m");
    db.put(b"a", b"1").unwrap();
    let resume_after = db.snapshot().sequence();
    db.default_keyspace().ingest(&paths, &IngestOptions::default()).unwrap();
    db.put(b"z", b"1").unwrap();
    let disk = disk.after_kill();
    let change_file_path = format!("/db/{:06}.chg", resume_after + 1);
    disk.flip_bit(Path::new(&change_file_path), 8 * 9).unwrap();
    let db = open(&disk, &feed_options()).unwrap();
    assert!(db.get(b"m").unwrap().is_some());
    assert_changes_gone(&db, resume_after);
}

#[test]
fn feed_omits_an_unlogged_commit_whose_flush_failed() {
    // The ingest is committed before an older memtable is flushed, and that flush then fails. The
    // ingest must not make the change file of the failed flush valid.
    let disk = SimDisk::new(1);
    let db = open(&disk, &feed_options()).unwrap();
    let paths = export_single_key(&disk, b"m");
    let resume_after = db.snapshot().sequence();
    db.default_keyspace().put_with(b"a", b"1", &without_wal()).unwrap();
    db.put(b"b", b"1").unwrap();
    db.default_keyspace().ingest(&paths, &IngestOptions::default()).unwrap();
    let is_manifest = |path: &Path| path.to_string_lossy().contains("MANIFEST");
    disk.fail_matching(
        move |call, path| call == Call::Write && is_manifest(path),
        libc::EIO,
        false,
    );
    let _result = db.flush();
    let disk = disk.after_kill();
    let db = open(&disk, &feed_options()).unwrap();
    let is_in_feed =
        read_feed(&db, resume_after).unwrap().iter().any(|(first, _)| *first == resume_after + 1);
    assert_eq!(is_in_feed, db.get(b"a").unwrap().is_some());
}

#[test]
fn change_file_that_overlaps_the_wal_is_ignored() {
    // The forged change file covers a commit that is still in the WAL, so it comes from an
    // unfinished flush. It must be ignored even though the manifest includes its sequence numbers.
    let disk = SimDisk::new(1);
    let db = open(&disk, &feed_options()).unwrap();
    let resume_after = db.snapshot().sequence();
    db.default_keyspace().put_with(b"a", b"1", &without_wal()).unwrap();
    db.put(b"b", b"1").unwrap();
    let disk = disk.after_kill();
    let (shared_disk, directory): (Arc<dyn Disk>, _) = (Arc::new(disk.clone()), Path::new("/db"));
    let frame_header =
        |sequence| FrameHeader { kind: FrameKind::Batch, sequence, count: 1, length: 0 };
    let frames =
        [resume_after + 1, resume_after + 2].map(|sequence| (frame_header(sequence), &b""[..]));
    change_file::write(&shared_disk, directory, frames.into_iter()).unwrap();
    let mut edit = manifest::read(&shared_disk, directory).unwrap().unwrap().edits.remove(0);
    let number = FileNumber(edit.next_file_number.unwrap());
    edit.next_file_number = Some(number.0 + 1);
    edit.valid_changes_sequence = Some(resume_after + 3);
    ManifestWriter::create(&shared_disk, directory, number, &edit).unwrap();
    let db = open(&disk, &feed_options()).unwrap();
    assert!(db.get(b"a").unwrap().is_none());
    assert_changes_gone(&db, resume_after);
    let wal_commit = db.changes(resume_after + 1).unwrap().next().unwrap().unwrap();
    assert_eq!(
        wal_commit.last(),
        resume_after + 2,
        "the feed should return the commit that is in the WAL"
    );
}

#[test]
fn database_creation_can_be_retried_after_a_power_cut() {
    // The first change file is written before CURRENT. It must not be mistaken for a foreign file,
    // which would prevent creating the database again.
    let disk = SimDisk::new(1);
    open(&disk, &feed_options()).unwrap();
    for index in 0..disk.io_count() {
        let disk = SimDisk::new(1);
        disk.cut_power_at(index);
        let _result = open(&disk, &feed_options());
        for model in [LossModel::AnySubset, LossModel::DropAll] {
            let disk = disk.after_power_cut(index, model);
            let db = open(&disk, &feed_options()).unwrap();
            db.put(b"a", b"1").unwrap();
            assert_eq!(read_feed(&db, 0).unwrap().len(), 1);
        }
    }
}

#[test]
fn failed_ingest_leaves_no_gap_after_reopening() {
    // The sequence number of the failed ingest is marked void, and remains so after reopening.
    let disk = SimDisk::new(1);
    let db = open(&disk, &feed_options()).unwrap();
    let paths = export_single_key(&disk, b"m");
    db.put(b"a", b"1").unwrap();
    let resume_after = db.snapshot().sequence();
    let is_change_file_write =
        |call, path: &Path| call == Call::Write && path.to_string_lossy().contains(".chg");
    // Flush first, so that the fault hits the ingest's change file and not that of the flush.
    db.flush().unwrap();
    disk.fail_matching(is_change_file_write, libc::ENOSPC, true);
    db.default_keyspace().ingest(&paths, &IngestOptions::default()).unwrap_err();
    disk.clear_faults();
    db.default_keyspace().ingest(&paths, &IngestOptions::default()).unwrap();
    db.put(b"z", b"1").unwrap();
    db.flush().unwrap();
    let commits_before_restart = read_feed(&db, resume_after).unwrap();
    assert_eq!(commits_before_restart.len(), 2);
    db.close().unwrap();
    let db = open(&disk, &feed_options()).unwrap();
    assert_eq!(read_feed(&db, resume_after).unwrap(), commits_before_restart);
}

#[test]
fn failed_ingest_leaves_no_gap_after_a_crash() {
    // The sequence number of the failed ingest is marked void even if the process crashes before
    // the next flush.
    let disk = SimDisk::new(1);
    let db = open(&disk, &feed_options()).unwrap();
    let paths = export_single_key(&disk, b"m");
    db.put(b"a", b"1").unwrap();
    let resume_after = db.snapshot().sequence();
    db.flush().unwrap();
    let is_change_file_write =
        |call, path: &Path| call == Call::Write && path.to_string_lossy().contains(".chg");
    disk.fail_matching(is_change_file_write, libc::ENOSPC, true);
    db.default_keyspace().ingest(&paths, &IngestOptions::default()).unwrap_err();
    disk.clear_faults();
    db.default_keyspace().ingest(&paths, &IngestOptions::default()).unwrap();
    db.put(b"z", b"1").unwrap();
    let commits_before_restart = read_feed(&db, resume_after).unwrap();
    assert_eq!(commits_before_restart.len(), 2);
    let db = open(&disk.after_kill(), &feed_options()).unwrap();
    assert_eq!(read_feed(&db, resume_after).unwrap(), commits_before_restart);
}

#[test]
fn corrupt_change_file_is_deleted_at_open() {
    // A discarded change file would otherwise use disk space that is not accounted for.
    let disk = SimDisk::new(1);
    let db = open(&disk, &feed_options()).unwrap();
    let resume_after = db.snapshot().sequence();
    db.put(b"a", b"1").unwrap();
    db.flush().unwrap();
    db.close().unwrap();
    let name = format!("{:06}.chg", resume_after + 1);
    disk.flip_bit(&Path::new("/db").join(&name), 8 * 9).unwrap();
    let db = open(&disk, &feed_options()).unwrap();
    assert!(!change_files(&disk).contains(&name));
    assert_changes_gone(&db, resume_after);
}

#[test]
fn close_wakes_a_waiting_feed() {
    // If closing did not wake the waiting consumer, this test would block for an hour.
    let directory = tempfile::tempdir().unwrap();
    let mut options = feed_options();
    options.memory_limit = 8 << 20;
    let db = Db::open(directory.path().join("db"), options).unwrap();
    let mut feed = db.changes(0).unwrap();
    let waiter = std::thread::spawn(move || feed.wait(Duration::from_secs(3600)).map(drop));
    db.close().unwrap();
    assert!(matches!(waiter.join().unwrap(), Err(Error::Closed)));
}

#[test]
fn read_only_open_of_a_new_checkpoint_locks_out_writers() {
    // A read-only open must take the lock even if the directory has never been opened before.
    let disk = SimDisk::new(1);
    let db = open(&disk, &tiny_options()).unwrap();
    db.put(b"a", b"1").unwrap();
    db.checkpoint("/copy").unwrap();
    let environment = || Environment::manual(Arc::new(disk.clone()));
    let reader = Db::open_read_only_in(environment(), "/copy", tiny_options()).unwrap();
    let writer = Db::open_in(environment(), "/copy", tiny_options());
    assert!(matches!(writer, Err(Error::Locked { .. })));
    drop(reader);
    Db::open_in(environment(), "/copy", tiny_options()).unwrap();
}

#[test]
fn unreadable_change_file_does_not_prevent_open() {
    // The change log is auxiliary: the data does not depend on it.
    let disk = SimDisk::new(1);
    let db = open(&disk, &feed_options()).unwrap();
    db.put(b"a", b"1").unwrap();
    db.flush().unwrap();
    db.close().unwrap();
    assert!(!change_files(&disk).is_empty());
    disk.fail_matching(calls_on(Call::Read, "chg"), libc::EIO, false);
    for options in [feed_options(), tiny_options()] {
        assert!(open(&disk, &options).unwrap().get(b"a").unwrap().is_some());
    }
}

#[test]
fn published_sequence_number_is_never_reused() {
    // The consumer has read the latest commit, which is then lost. If a new commit reused its
    // sequence number, the consumer would silently miss the new commit.
    let disk = SimDisk::new(1);
    let db = open(&disk, &feed_options()).unwrap();
    db.default_keyspace().put_with(b"a", b"1", &WriteOptions::sync()).unwrap();
    let durable_sequence = db.snapshot().sequence();
    db.default_keyspace().put_with(b"n", b"1", &without_wal()).unwrap();
    let last_consumed = read_feed(&db, durable_sequence).unwrap()[0].1;
    db.close().unwrap();
    let db = open(&disk, &feed_options()).unwrap();
    assert!(db.get(b"n").unwrap().is_none());
    db.put(b"other", b"1").unwrap();
    assert_changes_gone(&db, last_consumed);
    assert_eq!(
        read_feed(&db, durable_sequence).unwrap().len(),
        1,
        "a consumer that saw only surviving commits should resume"
    );
}

#[test]
fn resuming_at_a_lost_commit_fails() {
    // The consumer stopped at the lost commit, and later commits survive the crash.
    let disk = SimDisk::new(1);
    let db = open(&disk, &feed_options()).unwrap();
    db.put(b"a", b"1").unwrap();
    db.default_keyspace().put_with(b"phantom", b"1", &without_wal()).unwrap();
    let last_consumed = db.snapshot().sequence();
    db.put(b"c", b"1").unwrap();
    let db = open(&disk.after_kill(), &feed_options()).unwrap();
    assert!(db.get(b"phantom").unwrap().is_none());
    assert_changes_gone(&db, last_consumed);
    assert_eq!(read_feed(&db, last_consumed - 1).unwrap().len(), 1);
}

#[test]
fn resuming_after_reading_past_a_lost_commit_fails() {
    // The consumer read past the lost commit and stopped at one that survives. With 40 more
    // commits, the two are recovered into different memtables.
    for extra_commits in [0, 40] {
        let disk = SimDisk::new(1);
        let mut large_options = feed_options();
        (large_options.write_buffer_bytes, large_options.memory_limit) = (Some(64 << 10), 8 << 20);
        let db = open(&disk, &large_options).unwrap();
        db.put(b"a", b"1").unwrap();
        let start_sequence = db.snapshot().sequence();
        db.default_keyspace().put_with(b"phantom", b"1", &without_wal()).unwrap();
        for n in 0..=extra_commits {
            db.put(&[b'c', n], &[7; 1000]).unwrap();
        }
        let last_consumed = read_feed(&db, start_sequence).unwrap().pop().unwrap().1;
        // Recover with smaller memtables than those that received the writes.
        let db = open(&disk.after_kill(), &feed_options()).unwrap();
        assert!(db.get(b"phantom").unwrap().is_none());
        assert!(db.get(&[b'c', extra_commits]).unwrap().is_some());
        assert_changes_gone(&db, last_consumed);
        assert_eq!(read_feed(&db, start_sequence).unwrap().len(), usize::from(extra_commits) + 1);
        let recovered_sequence = db.snapshot().sequence();
        db.put(b"d", b"1").unwrap();
        assert_eq!(
            read_feed(&db, recovered_sequence).unwrap().len(),
            1,
            "a consumer that starts after recovery should see new commits"
        );
    }
}

#[test]
fn published_sequence_number_is_not_reused_with_change_log_disabled() {
    // The lost commit's sequence number must not be reused while the change log is disabled,
    // whether or not a flush preceded the crash.
    for flushed in [true, false] {
        let disk = SimDisk::new(1);
        let db = open(&disk, &feed_options()).unwrap();
        if flushed {
            db.put(b"a", b"1").unwrap();
            db.flush().unwrap();
        }
        let durable_sequence = db.snapshot().sequence();
        db.default_keyspace().put_with(b"n", b"1", &without_wal()).unwrap();
        let last_consumed = read_feed(&db, durable_sequence).unwrap()[0].1;
        let disk = disk.after_kill();
        let db = open(&disk, &tiny_options()).unwrap();
        for key in [b"b", b"c", b"d"] {
            db.put(key, b"1").unwrap();
        }
        let db = open(&disk.after_kill(), &feed_options()).unwrap();
        assert!(db.get(b"b").unwrap().is_some());
        assert_changes_gone(&db, last_consumed);
        db.put(b"e", b"1").unwrap();
        assert_changes_gone(&db, last_consumed);
    }
}

#[test]
fn reenabled_change_log_survives_a_crash_before_the_first_flush() {
    // Commits made after the change log is enabled again must be in the feed, even if the process
    // crashes before the first flush.
    let disk = SimDisk::new(1);
    let db = open(&disk, &feed_options()).unwrap();
    db.put(b"a", b"1").unwrap();
    db.flush().unwrap();
    db.close().unwrap();
    open(&disk, &tiny_options()).unwrap().put(b"b", b"1").unwrap();
    let disk = disk.after_kill();
    let db = open(&disk, &feed_options()).unwrap();
    let resume_after = db.snapshot().sequence();
    db.put(b"c", b"1").unwrap();
    db.default_keyspace().put_with(b"n", b"1", &without_wal()).unwrap();
    db.put(b"d", b"1").unwrap();
    let db = open(&disk.after_kill(), &feed_options()).unwrap();
    assert_eq!(
        read_feed(&db, resume_after).unwrap(),
        [(resume_after + 1, resume_after + 1), (resume_after + 3, resume_after + 3)]
    );
}

#[test]
fn sequence_number_used_by_expiry_is_not_a_gap() {
    // TTL expiry uses a sequence number without making a commit. An up-to-date consumer must still
    // be able to resume after a restart. So must a consumer that starts from a checkpoint taken
    // right after the expiry.
    let (disk, clock) = (SimDisk::new(1), Arc::new(ManualClock::default()));
    let open = |disk: &SimDisk| {
        let mut options = feed_options();
        options.default_keyspace.ttl = Some(Duration::from_secs(32));
        let environment = Environment::manual(Arc::new(disk.clone()));
        Db::open_in(Environment { clock: clock.clone(), ..environment }, "/db", options).unwrap()
    };
    let mut db = open(&disk);
    for is_killed in [false, true] {
        db.put(b"a", b"1").unwrap();
        let last_commit = db.snapshot().sequence();
        for _ in 0..40 {
            clock.sleep(Duration::from_secs(1));
            while db.step().unwrap() {}
        }
        let checkpoint_sequence = db.checkpoint(format!("/copy-{is_killed}")).unwrap();
        assert_eq!(
            checkpoint_sequence,
            last_commit + 1,
            "the expiry should have used one sequence number"
        );
        db.put(b"b", b"1").unwrap();
        db.put(b"c", b"1").unwrap();
        let last_consumed = read_feed(&db, last_commit).unwrap().pop().unwrap().1;
        assert_eq!(last_consumed, checkpoint_sequence + 2);
        if is_killed {
            db = open(&disk.after_kill());
        } else {
            db.close().unwrap();
            db = open(&disk);
        }
        assert_eq!(read_feed(&db, last_consumed).unwrap(), []);
        assert_eq!(read_feed(&db, checkpoint_sequence).unwrap().len(), 2);
        assert_eq!(read_feed(&db, last_commit).unwrap().len(), 2);
    }
}

#[test]
fn feed_starts_from_a_checkpoint_taken_after_a_crash() {
    // The sequence number that a checkpoint returns is always a valid start position for a feed.
    let disk = SimDisk::new(1);
    let db = open(&disk, &feed_options()).unwrap();
    db.put(b"a", b"1").unwrap();
    db.default_keyspace().put_with(b"phantom", b"1", &without_wal()).unwrap();
    let db = open(&disk.after_kill(), &feed_options()).unwrap();
    let resume_after = db.checkpoint("/copy").unwrap();
    db.put(b"b", b"1").unwrap();
    assert_eq!(read_feed(&db, resume_after).unwrap().len(), 1);
}

#[test]
fn resuming_at_a_failed_sync_commit_fails_after_a_power_cut() {
    // The feed returns a commit once it is visible to readers, which may be before it is durable.
    let disk = SimDisk::new(1);
    let db = open(&disk, &feed_options()).unwrap();
    db.default_keyspace().put_with(b"a", b"1", &WriteOptions::sync()).unwrap();
    let durable_sequence = db.snapshot().sequence();
    let writes_wal = move |call, path: &Path| {
        matches!(call, Call::Write | Call::Sync) && has_extension(path, "wal")
    };
    disk.fail_matching(writes_wal, libc::EIO, false);
    db.default_keyspace().put_with(b"b", b"1", &WriteOptions::sync()).unwrap_err();
    let last_consumed = db.changes(durable_sequence).unwrap().next().unwrap().unwrap().last();
    let db = open(&disk.after_power_cut(1, LossModel::DropAll), &feed_options()).unwrap();
    for key in [b"x", b"y"] {
        db.default_keyspace().put_with(key, b"1", &WriteOptions::sync()).unwrap();
    }
    assert!(db.get(b"b").unwrap().is_none());
    assert_changes_gone(&db, last_consumed);
}

#[test]
fn checkpoint_can_be_retried_after_a_full_disk() {
    // A failed checkpoint removes its files, including the partially written CURRENT.
    let disk = SimDisk::new(1);
    let db = open(&disk, &tiny_options()).unwrap();
    db.put(b"a", b"1").unwrap();
    db.flush().unwrap();
    let is_current_write =
        |call, path: &Path| call == Call::Write && path.to_string_lossy().contains("/copy/CURRENT");
    disk.fail_matching(is_current_write, libc::ENOSPC, true);
    db.checkpoint("/copy").unwrap_err();
    disk.clear_faults();
    db.checkpoint("/copy").unwrap();
}
