//! The reserve is large enough for everything that frees space, and nothing else takes it.

use super::full_disk::{assert_accepts_writes, fill_up, scattered};
use crate::common::has_extension;
use crate::fixture::{Fixture, MIB, key, value};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use treering_lsm::io::sim::{Call, SimDisk};
use treering_lsm::io::{Disk, OpenMode};
use treering_lsm::{
    Clock, Counter, Error, IngestOptions, KeyspaceOptions, Options, SstFileWriter, WriteBatch,
    WriteOptions,
};

fn open_on_disk_of(capacity_bytes: u64, options: &Options) -> Fixture {
    let disk = SimDisk::new(1);
    disk.set_free_bytes(Some(capacity_bytes));
    Fixture::open(disk, "/db", options)
}

/// Fills the disk, deletes every third of `count` keys, and asserts that this alone resumes writes.
fn assert_point_deletes_free_space(fixture: &Fixture, count: u64, key: impl Fn(u64) -> [u8; 8]) {
    fill_up(&fixture.db.create_keyspace("filler", Default::default()).unwrap(), 500);
    (0..count).step_by(3).for_each(|number| fixture.db.delete(&key(number)).unwrap());
    assert_accepts_writes(fixture);
    assert_eq!(fixture.disk.fault_count(), 0, "a write met a full disk");
}

#[test]
fn wal_preallocation_stays_within_the_quota() {
    let mut options = Options::default();
    options.disk_quota = Some(16 * MIB);
    let fixture = open_on_disk_of(64 * MIB, &options);
    let put = |number| {
        let keyspace = fixture.db.default_keyspace();
        keyspace.put_with(&key(number), &value(number, 30_000), &WriteOptions::sync())
    };
    assert!((0..).take_while(|&number| put(number).is_ok()).count() > 400);
    let peak_bytes = 64 * MIB - fixture.disk.take_free_bytes_min();
    assert!(peak_bytes <= 16 * MIB, "{peak_bytes}");
}

#[test]
fn point_deletes_free_space_in_large_ingested_tables() {
    let fixture = open_on_disk_of(8 * MIB, &Options::default());
    let (disk, path): (Arc<dyn Disk>, _) = (Arc::new(fixture.disk.clone()), Path::new("/file.sst"));
    // The 2 tables overlap, and the reserve does not grow enough to merge them in one step.
    for first in 0..2 {
        let mut writer = SstFileWriter::create_on(&disk, path, &Default::default()).unwrap();
        for number in (first..6000).step_by(2) {
            writer.put(&key(number), &value(number, 500)).unwrap();
        }
        writer.finish().unwrap();
        fixture.db.default_keyspace().ingest(&[path], &IngestOptions::default()).unwrap();
        disk.remove(path).unwrap();
    }
    assert_point_deletes_free_space(&fixture, 6000, key);
}

#[test]
fn point_deletes_free_space_in_tables_from_when_the_disk_was_larger() {
    let fixture = Fixture::new(&crate::fixture::options());
    (0..8000).for_each(|number| fixture.db.put(&scattered(number), &value(number, 500)).unwrap());
    fixture.db.compact().unwrap();
    fixture.disk.set_free_bytes(Some(3 * MIB));
    assert_point_deletes_free_space(&fixture, 8000, scattered);
}

#[test]
fn point_deletes_free_space_when_every_file_takes_whole_blocks() {
    let disk = SimDisk::new(1);
    disk.set_block_bytes(4096);
    disk.set_free_bytes(Some(8 * MIB));
    // The deletes overlap hundreds of tables.
    let mut options = Options::default();
    options.default_keyspace.table_bytes = 16 << 10;
    let fixture = Fixture::open(disk, "/db", &options);
    (0..11_000).for_each(|number| fixture.db.put(&scattered(number), &value(number, 500)).unwrap());
    fixture.db.compact().unwrap();
    assert_point_deletes_free_space(&fixture, 11_000, scattered);
}

#[test]
fn a_flush_of_a_large_batch_writes_blob_files_that_can_be_collected() {
    let fixture = open_on_disk_of(16 * MIB, &Options::default());
    let mut batch = WriteBatch::new();
    for number in 0..300 {
        batch.put(fixture.db.default_keyspace(), &key(number), &value(number, 10_000)).unwrap();
    }
    fixture.db.write(&batch, &WriteOptions::default()).unwrap();
    fixture.db.flush().unwrap();
    assert!(fixture.stats().blob_files > 10, "{}", fixture.db.stats());
}

#[test]
fn a_full_database_with_a_large_manifest_reopens_and_deletes() {
    let mut options = crate::fixture::options();
    options.write_buffer_bytes = Some(16 << 10);
    options.default_keyspace.table_bytes = 16 << 10;
    options.default_keyspace.blob_min_bytes = None;
    let fixture = open_on_disk_of(4 * MIB, &options);
    let count = fill_up(fixture.db.default_keyspace(), 200);
    let fixture = fixture.reopen(&options);
    (0..count).step_by(5).for_each(|number| fixture.db.delete(&scattered(number)).unwrap());
    assert_accepts_writes(&fixture);
    assert_eq!(fixture.disk.fault_count(), 0, "a write met a full disk");
}

#[test]
fn range_deletes_cannot_exhaust_the_reserve() {
    let fixture = open_on_disk_of(2 * MIB, &Options::default());
    fill_up(fixture.db.default_keyspace(), 500);
    for number in 0..1000 {
        let start = value(number, 200);
        fixture.db.delete_range(&start[..]..=&start[..]).unwrap();
    }
    assert_eq!(fixture.disk.fault_count(), 0, "a write met a full disk");
}

#[test]
fn range_deletes_that_a_snapshot_keeps_cannot_exhaust_the_reserve() {
    let fixture = open_on_disk_of(2 * MIB, &Options::default());
    fill_up(fixture.db.default_keyspace(), 500);
    let snapshot = fixture.db.snapshot();
    let delete = |number| {
        let start = value(number, 200);
        fixture.db.delete_range(&start[..]..=&start[..])
    };
    let error = (0..10_000).find_map(|number| delete(number).err());
    assert!(matches!(error, Some(Error::NoSpace { .. })), "{error:?}");
    drop(snapshot);
    fixture.db.delete_range(..[0x80]).unwrap();
    assert_accepts_writes(&fixture);
    assert_eq!(fixture.disk.fault_count(), 0, "a write met a full disk");
}

#[test]
fn a_dropped_keyspace_makes_room_for_a_flush_that_keeps_failing() {
    let fixture = Fixture::new(&crate::fixture::options());
    let old = fixture.db.create_keyspace("old", Default::default()).unwrap();
    (0..500).for_each(|number| old.put(&key(number), &value(number, 10_000)).unwrap());
    fixture.db.flush().unwrap();
    (0..90).for_each(|number| fixture.db.put(&key(number), &value(number, 10_000)).unwrap());
    fixture.disk.set_free_bytes(Some(0));
    assert!(matches!(fixture.db.flush(), Err(Error::NoSpace { .. })));
    fixture.db.drop_keyspace("old").unwrap();
    assert_accepts_writes(&fixture);
}

#[test]
fn a_buffered_write_that_fails_for_lack_of_space_has_no_effect() {
    let fixture = Fixture::new(&crate::fixture::options());
    fixture.db.put(b"first", b"").unwrap();
    // The writer has credit, so it is the drain of the WAL that meets the full disk.
    fixture.disk.set_free_bytes(Some(0));
    let count = fill_up(fixture.db.default_keyspace(), 10_000);
    assert!(fixture.disk.fault_count() > 0);
    assert!(fixture.db.get(&scattered(count)).unwrap().is_none());
}

#[test]
fn a_deferred_recovery_completes_on_a_small_disk() {
    let fixture = open_on_disk_of(2 * MIB, &Options::default());
    fixture.fill(0..120, 10_000);
    let free_bytes = fixture.disk.free_bytes(Path::new("/db")).unwrap();
    (120..123).for_each(|number| fixture.db.put(&key(number), &value(number, 10_000)).unwrap());
    let image = fixture.disk.after_kill();
    image.set_free_bytes(Some(0));
    let fixture = Fixture::open(image, "/db", &Options::default());
    assert!(matches!(fixture.db.put(&key(0), b""), Err(Error::NoSpace { .. })));
    fixture.disk.set_free_bytes(Some(free_bytes));
    fixture.run_jobs();
    fixture.db.delete_range(..key(75)).unwrap();
    assert_accepts_writes(&fixture);
}

#[test]
fn tiny_change_files_cannot_exhaust_the_reserve() {
    let disk = SimDisk::new(1);
    disk.set_block_bytes(4096);
    disk.set_free_bytes(Some(2 * MIB));
    let mut options = Options::default();
    options.change_log_bytes = 100_000;
    let fixture = Fixture::open(disk, "/db", &options);
    fill_up(fixture.db.default_keyspace(), 500);
    // Counted by their sizes, all 300 change files would be retained.
    for number in 0..300 {
        fixture.db.delete(&key(number)).unwrap();
        fixture.db.flush().unwrap();
        fixture.run_jobs();
    }
    assert!(fixture.paths(".chg").len() < 100);
    assert_eq!(fixture.disk.fault_count(), 0, "a write met a full disk");
}

#[test]
fn marked_batches_keep_their_share_after_deletes_have_taken_theirs() {
    let fixture = open_on_disk_of(16 * MIB, &Options::default());
    fill_up(fixture.db.default_keyspace(), 500);
    let _snapshot = fixture.db.snapshot();
    assert!((0..MIB / 200).any(|number| fixture.db.delete(&value(number, 200)).is_err()));
    for number in 0..20 {
        let mut batch = WriteBatch::new();
        batch.put(fixture.db.default_keyspace(), &key(number), &value(number, 500)).unwrap();
        batch.allow_reserve();
        fixture.db.write(&batch, &WriteOptions::sync()).unwrap();
    }
    assert_eq!(fixture.disk.fault_count(), 0, "a write met a full disk");
}

#[test]
fn small_marked_batch_of_range_deletes_outlasts_the_marked_share() {
    let fixture = open_on_disk_of(16 * MIB, &Options::default());
    let keyspace = fixture.db.default_keyspace();
    fill_up(keyspace, 500);
    let write = |number, value_bytes, delete_count| {
        let mut batch = WriteBatch::new();
        for _ in 0..delete_count {
            batch.delete_range(keyspace, &b""[..]..&[0xff; 9][..]).unwrap();
        }
        batch.put(keyspace, &key(number), &value(number, value_bytes)).unwrap();
        batch.allow_reserve();
        fixture.db.write(&batch, &WriteOptions::default())
    };
    assert!((0..MIB).any(|number| write(number, 100, 0).is_err()));
    write(0, 50_000, 2).unwrap_err();
    write(0, 200, 1).unwrap_err();
    write(0, 200, 2).unwrap();
    assert_accepts_writes(&fixture);
    assert_eq!(fixture.disk.fault_count(), 0, "a write met a full disk");
}

#[test]
fn rewrites_of_files_that_a_checkpoint_holds_cannot_exhaust_the_reserve() {
    for value_bytes in [10_000, 500] {
        let fixture = open_on_disk_of(16 * MIB, &Options::default());
        let count = fill_up(fixture.db.default_keyspace(), value_bytes);
        fixture.db.checkpoint("/checkpoint").unwrap();
        let delete = |number| fixture.db.delete(&scattered(number));
        (0..count).step_by(20).for_each(|number| delete(number).unwrap());
        fixture.db.flush().unwrap();
        fixture.run_jobs();
        assert!(fixture.disk.free_bytes(Path::new("/db")).unwrap() > MIB / 8);
        for name in fixture.disk.list(Path::new("/checkpoint")).unwrap() {
            fixture.disk.remove(&Path::new("/checkpoint").join(name)).unwrap();
        }
        assert_accepts_writes(&fixture);
        assert_eq!(fixture.disk.fault_count(), 0, "a write met a full disk");
    }
}

#[test]
fn a_linked_ingest_needs_quota_but_no_disk_space() {
    for (disk_quota, copy, fits) in
        [(None, false, true), (None, true, false), (Some(16 * MIB), false, false)]
    {
        let mut options = Options::default();
        options.disk_quota = disk_quota;
        let fixture = open_on_disk_of(28 * MIB, &options);
        let disk: Arc<dyn Disk> = Arc::new(fixture.disk.clone());
        let paths: Vec<_> =
            (0..36).map(|file| Path::new("/").join(format!("{file}.sst"))).collect();
        for (file, path) in (0..).zip(&paths) {
            let mut writer = SstFileWriter::create_on(&disk, path, &Default::default()).unwrap();
            (file * 50..file * 50 + 50)
                .for_each(|n| writer.put(&key(n), &value(n, 10_000)).unwrap());
            writer.finish().unwrap();
        }
        let mut ingest_options = IngestOptions::default();
        ingest_options.copy = copy;
        match fixture.db.default_keyspace().ingest(&paths, &ingest_options) {
            Ok(_) => assert!(fits),
            Err(error) => assert!(!fits && matches!(error, Error::NoSpace { .. }), "{error}"),
        }
        assert_eq!(fixture.paths(".sst").len(), if fits { 36 } else { 0 });
    }
}

#[test]
fn the_change_files_of_deletes_cannot_exhaust_the_reserve() {
    let mut options = Options::default();
    options.change_log_bytes = 64 * MIB;
    let fixture = open_on_disk_of(4 * MIB, &options);
    fill_up(fixture.db.default_keyspace(), 500);
    let error = (0..MIB / 200).find_map(|number| fixture.db.delete(&value(number, 200)).err());
    assert!(matches!(error, Some(Error::NoSpace { .. })), "{error:?}");
    assert_eq!(fixture.disk.fault_count(), 0, "a write met a full disk");
}

#[test]
fn long_keys_in_the_manifest_cannot_exhaust_the_reserve() {
    let mut options = Options::default();
    // Each table then moves through several levels.
    options.default_keyspace.table_bytes = 16 << 10;
    options.default_keyspace.level_base_bytes = 16 << 10;
    options.default_keyspace.level_fanout = 2;
    options.default_keyspace.level0_tables = 1;
    for capacity_mib in [2, 3, 5, 16] {
        let fixture = open_on_disk_of(capacity_mib * MIB, &options);
        let long_key = |number| [&key(number)[..], &value(number, 60 << 10)].concat();
        let count = (0..).take_while(|&it| fixture.db.put(&long_key(it), b"").is_ok()).count();
        fixture.run_jobs();
        assert!(count > 0 && fixture.disk.fault_count() == 0, "{}", fixture.db.stats());
        if capacity_mib == 16 {
            fill_up(&fixture.db.create_keyspace("filler", Default::default()).unwrap(), 500);
            fixture.db.delete(&long_key(0)).unwrap();
        }
    }
}

#[test]
fn applied_range_deletes_leave_the_manifest() {
    let fixture = open_on_disk_of(4 * MIB, &Options::default());
    let long_key = |number| [&key(number)[..], &[b'k'; 500]].concat();
    (0..400).for_each(|number| fixture.db.put(&long_key(number), b"").unwrap());
    fixture.db.flush().unwrap();
    let snapshot = fixture.db.snapshot();
    for number in (0..400).step_by(2) {
        fixture.db.delete_range(long_key(number)..long_key(number + 1)).unwrap();
    }
    fixture.db.flush().unwrap();
    let manifest_bytes = || {
        let names = fixture.disk.list(Path::new("/db")).unwrap().into_iter();
        let paths =
            names.filter(|it| it.starts_with("MANIFEST")).map(|it| Path::new("/db").join(it));
        paths.map(|it| fixture.disk.open(&it, OpenMode::READ).unwrap().size().unwrap()).sum::<u64>()
    };
    assert!(manifest_bytes() > 200_000);
    drop(snapshot);
    fixture.db.compact().unwrap();
    assert!(manifest_bytes() < 20_000, "{} bytes", manifest_bytes());
}

#[test]
fn tombstones_of_long_keys_cannot_exhaust_the_reserve() {
    let options = Options::default();
    let fixture = open_on_disk_of(16 * MIB, &options);
    let create = |index| fixture.db.create_keyspace(&format!("{index}"), Default::default());
    let keyspaces: Vec<_> = (0..30).map(|index| create(index).unwrap()).collect();
    fill_up(fixture.db.default_keyspace(), 10_000);
    for (number, keyspace) in (0..).zip(&keyspaces) {
        let result = keyspace.delete(&value(number, 1 << 16));
        assert!(matches!(result, Ok(()) | Err(Error::NoSpace { .. })), "{result:?}");
        fixture.idle();
    }
    assert!(fixture.db.delete(&[7; 16 << 10]).is_ok(), "{}", fixture.db.stats());
}

#[test]
fn tombstones_that_a_snapshot_took_to_the_last_level_cannot_exhaust_the_reserve() {
    let fixture = open_on_disk_of(16 * MIB, &Options::default());
    let keyspace = fixture.db.create_keyspace("tombstones", Default::default()).unwrap();
    fill_up(fixture.db.default_keyspace(), 10_000);
    let snapshot = fixture.db.snapshot();
    let delete_absent_key = |number| keyspace.delete(&value(number, 1000));
    let count = (0..5000).take_while(|number| delete_absent_key(*number).is_ok()).count() as u64;
    assert!((10..5000).contains(&count), "{count}");
    keyspace.compact_range(None).unwrap();
    drop(snapshot);
    fixture.idle();
    (count..3 * count).for_each(|number| delete_absent_key(number).unwrap());
}

#[test]
fn tombstones_under_operands_that_fail_to_merge_are_not_rewritten_for_ever() {
    let fixture = super::progress::open(&Options::default(), 1000);
    fixture.disk.set_free_bytes(Some(16 * MIB));
    let mut options = KeyspaceOptions::default();
    options.merge_operator = Some(Counter::NAME.to_owned());
    let keyspace = fixture.db.create_keyspace("counters", options).unwrap();
    keyspace.delete(b"key").unwrap();
    keyspace.merge(b"key", b"not a number").unwrap();
    fixture.db.compact().unwrap();
    fill_up(fixture.db.default_keyspace(), 10_000);
    let _snapshot = fixture.db.snapshot();
    fixture.db.reset_stats();
    assert!((0..5000).any(|number| fixture.db.delete(&value(number, 1000)).is_err()));
    assert!(fixture.db.stats().compaction_count < 100, "{}", fixture.db.stats());
}

/// Fills a disk, leaves at most `free_bytes` of it, and deletes `count` keys after each of
/// `restart_count` restarts. Returns the least free space, in percent of the reserve.
fn delete_between_restarts(free_bytes: u64, restart_count: u64, count: u64) -> Result<u64, Error> {
    let mut fixture = open_on_disk_of(8 * MIB, &Options::default());
    fill_up(fixture.db.default_keyspace(), 500);
    let reserve_bytes = fixture.db.stats().disk_reserve_bytes;
    let free_bytes = free_bytes.min(fixture.disk.free_bytes(Path::new("/db")).unwrap());
    fixture.disk.set_free_bytes(Some(free_bytes));
    fixture.disk.take_free_bytes_min();
    // Each open begins a new share, and the deletes take less than one.
    for first in (0..restart_count).map(|round| round * count) {
        fixture = fixture.reopen(&Options::default());
        (first..first + count).try_for_each(|number| fixture.db.delete(&value(number, 500)))?;
    }
    Ok(fixture.disk.take_free_bytes_min() * 100 / reserve_bytes)
}

#[test]
fn deletes_between_restarts_cannot_exhaust_the_reserve() {
    let free_percent = delete_between_restarts(u64::MAX, 60, 20).unwrap();
    assert!(free_percent >= 25, "{free_percent}");
}

#[test]
fn deletes_leave_compactions_what_another_program_has_left_of_the_reserve() {
    let result = delete_between_restarts(300 << 10, 12, 90);
    assert!(result.is_ok(), "{result:?}");
}

#[test]
fn a_delete_waits_for_few_compactions_if_the_reserve_stays_short() {
    let fixture = open_on_disk_of(16 * MIB, &Options::default());
    let count = fill_up(fixture.db.default_keyspace(), 500);
    // Every table has a little garbage.
    (0..count).step_by(300).for_each(|number| fixture.db.delete(&scattered(number)).unwrap());
    let fixture = fixture.reopen(&Options::default());
    fixture.disk.set_free_bytes(Some(fixture.db.stats().disk_reserve_bytes / 3));
    let clock = Arc::clone(&fixture.clock);
    let syncs_tables_slowly = move |call, path: &Path| {
        if call == Call::Sync && has_extension(path, "sst") {
            clock.sleep(Duration::from_millis(100));
        }
        false
    };
    fixture.disk.fail_matching(syncs_tables_slowly, libc::EIO, false);
    (1..20).for_each(|number| fixture.db.delete(&scattered(number)).unwrap());
    let stats = fixture.db.stats();
    assert!((1..=5).contains(&stats.compaction_count), "{stats}");
}
