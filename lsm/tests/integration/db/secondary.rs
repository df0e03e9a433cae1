//! Tests a secondary whose primary does not run during a catch-up. `secondary_races` has the rest.

use crate::common::recording_disk::RecordingDisk;
use crate::common::workload::{History, contents, run_workload};
use crate::common::{Random, open, other_options, tiny_options};
use crate::fixture::{key, value};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use treering_lsm::io::Disk;
use treering_lsm::io::fault::FaultDisk;
use treering_lsm::io::sim::{Call, SimDisk};
use treering_lsm::{
    BackupEngine, Counter, Db, Durability, Environment, Error, IngestOptions, KeyspaceOptions,
    MergeOperator, Options, ReadOptions, Result, SstFileWriter, WriteOptions,
};

fn try_open_secondary(disk: impl Disk + 'static, options: &Options) -> Result<Db> {
    Db::open_secondary_in(Environment::manual(Arc::new(disk)), "/db", options.clone())
}

fn open_pair(options: &Options) -> (SimDisk, Db, Db) {
    let disk = SimDisk::new(1);
    let primary = open(&disk, options).unwrap();
    let secondary = try_open_secondary(disk.clone(), options).unwrap();
    (disk, primary, secondary)
}

fn data_files(disk: &SimDisk) -> Vec<String> {
    let mut names = disk.list(Path::new("/db")).unwrap();
    names.retain(|name| name.ends_with(".sst") || name.ends_with(".blob"));
    names
}

/// Writes 100 values, large enough for blob files, and replaces all files with new ones.
fn overwrite(primary: &Db, round: u64) {
    (0..100).for_each(|number| primary.put(&key(number), &value(round + number, 1000)).unwrap());
    primary.compact().unwrap();
    primary.wait_for_compactions().unwrap();
}

fn has_round(db: &Db, options: &ReadOptions, round: u64) -> Result<bool> {
    let entries: Vec<_> = db.default_keyspace().range(.., options)?.collect::<Result<_>>()?;
    let expected = (0..100).map(|number| value(round + number, 1000));
    Ok(entries.iter().map(|(_, value)| value.to_vec()).eq(expected))
}

#[test]
fn secondary_verifies_and_backs_up_files_that_the_primary_has_deleted() {
    for direct_io in [false, true] {
        let mut options = crate::fixture::options();
        options.direct_io = direct_io;
        let (disk, primary, secondary) = open_pair(&options);
        overwrite(&primary, 1);
        secondary.catch_up().unwrap();
        let old_files = data_files(&disk);
        overwrite(&primary, 2);
        assert!(data_files(&disk).iter().all(|name| !old_files.contains(name)));
        secondary.verify().unwrap();
        let environment = || Environment::manual(Arc::new(disk.clone()));
        let mut backups = BackupEngine::open_in(&environment(), "/backups").unwrap();
        let backup = backups.create(&secondary).unwrap();
        backups.restore(backup.id, "/restored").unwrap();
        let restored = Db::open_in(environment(), "/restored", options).unwrap();
        assert!(has_round(&restored, &ReadOptions::default(), 1).unwrap());
    }
}

#[test]
fn secondary_follows_the_primary_and_only_reads() {
    let (disk, mut random, mut history) = (SimDisk::new(1), Random::new(1), History::default());
    let mut primary = open(&disk, &tiny_options()).unwrap();
    let watched = FaultDisk::new(Arc::new(disk.clone()), 1);
    let is_read = |call| matches!(call, Call::Open | Call::Read | Call::List | Call::Size);
    watched.fail_matching(
        move |call, _| !is_read(call) && call != Call::FreeBytes,
        libc::EROFS,
        false,
    );
    let secondary = try_open_secondary(watched.clone(), &tiny_options()).unwrap();
    primary.create_keyspace("other", other_options()).unwrap();
    for round in 0..30 {
        let before = contents(&secondary);
        run_workload(&primary, &mut random, &mut history, 20).unwrap();
        primary.delete_range(&b"key100"[..]..b"key120").unwrap();
        if round % 7 == 6 {
            drop(primary);
            primary = open(&disk, &tiny_options()).unwrap();
        }
        assert!(contents(&secondary) == before, "round {round}: changed without a catch-up");
        secondary.catch_up().unwrap();
        assert!(contents(&secondary) == contents(&primary), "round {round}");
    }
    secondary.verify().unwrap();
    assert!(matches!(secondary.put(b"a", b"1"), Err(Error::ReadOnly)));
    assert!(matches!(secondary.flush(), Err(Error::ReadOnly)));
    assert!(!secondary.step().unwrap());
    assert!(primary.catch_up().unwrap_err().to_string().contains("Db::open_secondary"));
    secondary.clone().close().unwrap();
    assert!(matches!(secondary.catch_up(), Err(Error::Closed)));
    assert!(watched.io_count() > 0 && watched.fault_count() == 0);
}

#[test]
fn snapshots_and_cursors_outlive_catch_ups_and_deleted_files() {
    let (disk, primary, secondary) = open_pair(&tiny_options());
    overwrite(&primary, 0);
    secondary.catch_up().unwrap();
    let old_files = data_files(&disk);
    let at_snapshot = ReadOptions { snapshot: Some(secondary.snapshot()), ..Default::default() };
    let mut cursor = secondary.default_keyspace().cursor(&ReadOptions::default()).unwrap();
    overwrite(&primary, 1000);
    primary.create_keyspace("new", KeyspaceOptions::default()).unwrap().put(b"a", b"1").unwrap();
    assert!(data_files(&disk).iter().all(|name| !old_files.contains(name)));
    secondary.verify().unwrap();
    secondary.catch_up().unwrap();
    assert!(has_round(&secondary, &ReadOptions::default(), 1000).unwrap());
    assert!(has_round(&secondary, &at_snapshot, 0).unwrap());
    let old_value = secondary.default_keyspace().get_with(&key(7), &at_snapshot).unwrap();
    assert!(old_value.unwrap()[..] == value(7, 1000));
    assert!(secondary.keyspace("new").unwrap().get_with(b"a", &at_snapshot).unwrap().is_none());
    drop(at_snapshot);
    assert!(cursor.seek(&key(99)).unwrap() && cursor.value() == value(99, 1000));
    assert!(cursor.refresh().unwrap() && cursor.value() == value(1099, 1000));
}

#[test]
fn files_beyond_the_limit_fail_clearly_until_the_next_catch_up() {
    let mut options = tiny_options();
    options.max_open_files = Some(4);
    let (disk, primary, secondary) = open_pair(&options);
    overwrite(&primary, 0);
    assert!(data_files(&disk).len() > 4);
    secondary.catch_up().unwrap();
    let uncached = ReadOptions { fill_cache: false, ..ReadOptions::default() };
    assert!(has_round(&secondary, &uncached, 0).unwrap());
    overwrite(&primary, 1000);
    let error = has_round(&secondary, &uncached, 0).unwrap_err();
    assert!(matches!(&error, Error::Io { source, .. } if source.kind() == ErrorKind::NotFound));
    assert!(error.to_string().contains("call Db::catch_up"), "{error}");
    secondary.catch_up().unwrap();
    assert!(has_round(&secondary, &uncached, 1000).unwrap());
}

#[test]
fn catch_up_reads_only_what_is_new() {
    let (disk, options) = (RecordingDisk::new(1), Options::default());
    let mut primary = open(&disk.inner, &options).unwrap();
    overwrite(&primary, 0);
    let other = primary.create_keyspace("other", KeyspaceOptions::default()).unwrap();
    (0..2000).for_each(|number| other.put(&key(number), &[1; 1000]).unwrap());
    let secondary = try_open_secondary(disk.clone(), &options).unwrap();
    assert!(has_round(&secondary, &ReadOptions::default(), 0).unwrap());
    let read_all = || (0..100).for_each(|number| drop(secondary.get(&key(number)).unwrap()));
    read_all();
    assert!(disk.take_trace().bytes_read() > 2_000_000);
    let assert_cheap_catch_up = |bytes_max: usize| {
        secondary.catch_up().unwrap();
        let bytes = disk.take_trace().bytes_read();
        assert!(bytes < bytes_max, "{bytes} bytes");
        read_all();
        assert_eq!(disk.take_trace().bytes_read(), 0);
    };
    assert_cheap_catch_up(100_000);
    other.put(b"a", b"1").unwrap();
    assert_cheap_catch_up(150_000);
    primary.flush().unwrap();
    assert_cheap_catch_up(100_000);

    // Table bounds this long soon cause the manifest to be rewritten.
    let manifest =
        || disk.list(Path::new("/db")).unwrap().into_iter().find(|it| it.starts_with("MAN"));
    let first_manifest = manifest();
    while manifest() == first_manifest {
        other.put(&[b'k'; 60_000], b"1").unwrap();
        other.compact_range(None).unwrap();
    }
    assert_cheap_catch_up(700_000);
    drop((other, primary));
    primary = open(&disk.inner, &options).unwrap();
    assert_cheap_catch_up(700_000);
    assert!(contents(&secondary) == contents(&primary));
}

#[test]
fn keyspaces_ingests_merges_and_unlogged_writes_appear() {
    let (disk, primary, secondary) = open_pair(&tiny_options());
    let mut options = KeyspaceOptions::default();
    options.merge_operator = Some(Counter::NAME.to_owned());
    let counters = primary.create_keyspace("counters", options.clone()).unwrap();
    let unlogged = WriteOptions { durability: Some(Durability::None) };
    counters.merge_with(b"n", &Counter::add(100), &unlogged).unwrap();
    let add = || (0..40).for_each(|_| counters.merge(b"n", &Counter::add(1)).unwrap());
    let total = || {
        secondary.catch_up().unwrap();
        Counter::value(&secondary.keyspace("counters").unwrap().get(b"n").unwrap().unwrap())
    };
    add();
    assert_eq!(total(), Some(40));
    primary.flush().unwrap();
    add();
    assert_eq!(total(), Some(180));

    let file_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let mut writer =
        SstFileWriter::create_on(&file_disk, Path::new("/file.sst"), &other_options()).unwrap();
    writer.put(b"ingested", b"1").unwrap();
    writer.finish().unwrap();
    primary.default_keyspace().ingest(&["/file.sst"], &IngestOptions::default()).unwrap();
    let old_handle = secondary.keyspace("counters").unwrap();
    primary.drop_keyspace("counters").unwrap();
    primary.create_keyspace("counters", options).unwrap().merge(b"n", &Counter::add(7)).unwrap();
    assert_eq!(total(), Some(7));
    assert!(secondary.get(b"ingested").unwrap().is_some());
    assert!(
        matches!(old_handle.get(b"n"), Err(Error::KeyspaceDropped { name }) if name == "counters")
    );
}

#[test]
fn keys_written_into_a_scanned_run_of_tombstones_appear() {
    let (_disk, primary, secondary) = open_pair(&Options::default());
    (0..200).for_each(|number| primary.delete(&key(number)).unwrap());
    let count = || {
        secondary.catch_up().unwrap();
        secondary.default_keyspace().range(.., &ReadOptions::default()).unwrap().count()
    };
    assert_eq!(count(), 0);
    primary.put(&key(100), b"1").unwrap();
    assert_eq!(count(), 1);
}

#[test]
fn flush_at_any_offset_of_a_wal_frame_applies_no_operand_twice() {
    // A memtable switch in the last bytes of a frame leaves no Seal in the WAL.
    let mut options = tiny_options();
    options.write_buffer_bytes = Some(256 << 10);
    options.default_keyspace.merge_operator = Some("append".to_owned());
    let (_disk, primary, secondary) = open_pair(&options);
    for (number, length) in (32_720..32_750).enumerate() {
        let key = key(number as u64);
        primary.merge(&key, &vec![1; length]).unwrap();
        secondary.catch_up().unwrap();
        primary.flush().unwrap();
        primary.merge(&key, &[2]).unwrap();
        secondary.catch_up().unwrap();
        let mut cursor = secondary.default_keyspace().cursor(&ReadOptions::default()).unwrap();
        assert!(cursor.seek(&key).unwrap() && cursor.value().len() == length + 1);
        primary.flush().unwrap();
    }
}

#[test]
fn real_faults_are_reported_and_leave_the_state_unchanged() {
    let (disk, primary, secondary) = open_pair(&tiny_options());
    overwrite(&primary, 0);
    secondary.catch_up().unwrap();
    overwrite(&primary, 1000);
    let assert_unchanged = || assert!(has_round(&secondary, &ReadOptions::default(), 0).unwrap());

    let table = Path::new("/db").join(&data_files(&disk)[0]);
    disk.rename(&table, Path::new("/hidden")).unwrap();
    assert!(matches!(secondary.catch_up(), Err(Error::Corruption { path, .. }) if path == table));
    assert_unchanged();
    disk.rename(Path::new("/hidden"), &table).unwrap();

    disk.fail_matching(|call, path| call == Call::Read && path.ends_with("RING"), libc::EIO, false);
    assert!(matches!(secondary.catch_up(), Err(Error::Io { .. })) && disk.fault_count() > 0);
    assert_unchanged();
    disk.clear_faults();
    secondary.catch_up().unwrap();
    assert!(has_round(&secondary, &ReadOptions::default(), 1000).unwrap());

    primary.default_keyspace().put_with(b"synced", b"1", &WriteOptions::sync()).unwrap();
    primary.close().unwrap();
    let remove = |is_removed: &dyn Fn(&str) -> bool| {
        let names = disk.list(Path::new("/db")).unwrap().into_iter().filter(|it| is_removed(it));
        names.for_each(|name| disk.remove(&Path::new("/db").join(name)).unwrap());
    };
    remove(&|name| name == "RING" || name.ends_with(".wal"));
    assert!(secondary.catch_up().unwrap_err().to_string().contains("acknowledged as durable"));

    remove(&|_| true);
    assert!(matches!(secondary.catch_up(), Err(Error::NotADatabase { .. })));
    assert!(matches!(
        try_open_secondary(disk.clone(), &tiny_options()),
        Err(Error::NotADatabase { .. })
    ));
    drop(open(&disk, &tiny_options()).unwrap());
    assert!(secondary.catch_up().unwrap_err().to_string().contains("open the secondary again"));
    assert!(has_round(&secondary, &ReadOptions::default(), 1000).unwrap());
}

#[derive(Debug)]
struct KeepLast;

impl MergeOperator for KeepLast {
    fn name(&self) -> &str {
        "keep-last"
    }

    fn merge(
        &self,
        _: &[u8],
        _: Option<&[u8]>,
        operands: &[&[u8]],
    ) -> std::result::Result<Vec<u8>, String> {
        Ok(operands[operands.len() - 1].to_vec())
    }
}

#[test]
fn insufficient_options_fail_the_catch_up_while_they_matter() {
    let disk = SimDisk::new(1);
    let mut options = Options::default();
    options.merge_operators.push(Arc::new(KeepLast));
    let primary = open(&disk, &options).unwrap();
    let secondary = try_open_secondary(disk.clone(), &tiny_options()).unwrap();
    let failing_option = || match secondary.catch_up() {
        Err(Error::InvalidOption { option, .. }) => Some(option),
        result => result.map(|()| None).unwrap(),
    };
    (0..50).for_each(|number| primary.put(&key(number), &[1; 100_000]).unwrap());
    assert_eq!(failing_option(), Some("memory_limit"));
    primary.flush().unwrap();
    assert_eq!(failing_option(), None);

    options.default_keyspace.merge_operator = Some("keep-last".to_owned());
    primary.create_keyspace("custom", options.default_keyspace).unwrap();
    assert!(failing_option().is_some_and(|option| option.starts_with("merge_operator")));
    assert_eq!(secondary.keyspace_names(), ["default"]);
    primary.drop_keyspace("custom").unwrap();
    assert_eq!(failing_option(), None);
}

#[test]
fn catch_up_fails_after_the_database_is_destroyed_and_created_again() {
    let directory = tempfile::tempdir().unwrap();
    let create = |value: &[u8], flush_count| {
        let db = Db::open(directory.path(), tiny_options()).unwrap();
        db.put(b"key", value).unwrap();
        (0..flush_count).for_each(|_| db.put(b"more", b"").and_then(|()| db.flush()).unwrap());
        db
    };
    for (old_flush_count, new_flush_count) in [(0, 0), (1, 1), (0, 2), (2, 0)] {
        let primary = create(b"old", old_flush_count);
        let secondary = Db::open_secondary(directory.path(), tiny_options()).unwrap();
        primary.close().and_then(|()| Db::destroy(directory.path())).unwrap();
        assert!(matches!(secondary.catch_up(), Err(Error::NotADatabase { .. })));
        let primary = create(b"new", new_flush_count);
        for _ in 0..2 {
            assert!(secondary.catch_up().unwrap_err().to_string().contains("was replaced"));
            assert!(secondary.get(b"key").unwrap().unwrap() == b"old");
        }
        primary.close().and_then(|()| Db::destroy(directory.path())).unwrap();
    }
}

#[test]
fn secondary_with_more_files_than_descriptors_is_backed_up() {
    crate::edge_cases::process::run_isolated(&["prlimit", "--nofile=128"], || {
        let directory = tempfile::tempdir().unwrap();
        let (path, mut options) = (|name| directory.path().join(name), tiny_options());
        options.default_keyspace.blob_min_bytes = None;
        let primary = Db::open(path("db"), options.clone()).unwrap();
        primary.default_keyspace().set_guard_keys(Vec::from_iter((0..100).map(key))).unwrap();
        overwrite(&primary, 1);
        assert!(primary.stats().keyspaces[0].levels.iter().any(|level| level.files > 64));
        let secondary = Db::open_secondary(path("db"), options.clone()).unwrap();
        let mut backups = BackupEngine::open(path("backups")).unwrap();
        for (round, name) in [(1, "first"), (2, "second")] {
            let id = backups.create(&secondary).unwrap().id;
            backups.restore(id, path(name)).unwrap();
            let restored = Db::open(path(name), options.clone()).unwrap();
            assert!(has_round(&restored, &ReadOptions::default(), round).unwrap());
            overwrite(&primary, 2);
            backups.delete(id).unwrap();
        }
    });
}
