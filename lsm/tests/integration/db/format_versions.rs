//! Tests of `Options::format_version` and `Db::raise_format_version`.

use crate::common::{open, tiny_options};
use std::path::Path;
use std::sync::Arc;
use treering_lsm::FormatVersion::{self, V3, V4};
use treering_lsm::io::Disk;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{BackupEngine, Db, Environment, Error, Options, WriteOptions};

fn options(version: Option<FormatVersion>) -> Options {
    let mut options = tiny_options();
    options.format_version = version;
    options
}

fn environment(disk: &SimDisk) -> Environment {
    Environment::manual(Arc::new(disk.clone()))
}

/// Creates a database of version 3 that has one key in a table and one in the WAL.
fn create_v3() -> (SimDisk, Db) {
    let disk = SimDisk::new(1);
    let db = open(&disk, &options(Some(V3))).unwrap();
    db.put(b"flushed", b"1").unwrap();
    db.flush().unwrap();
    db.default_keyspace().put_with(b"logged", b"2", &WriteOptions::sync()).unwrap();
    (disk, db)
}

/// Opens a database that `create_v3` wrote, checks its keys, and returns its version.
fn stored_version(disk: &SimDisk, path: &str) -> FormatVersion {
    let db = Db::open_in(environment(disk), path, options(None)).unwrap();
    assert!(db.get(b"flushed").unwrap().is_some() && db.get(b"logged").unwrap().is_some());
    db.format_version()
}

fn manifest_count(disk: &SimDisk) -> usize {
    disk.list(Path::new("/db")).unwrap().iter().filter(|it| it.starts_with("MANIFEST")).count()
}

#[test]
fn only_the_writable_versions_have_a_number() {
    let newest = treering_lsm::limits::FORMAT_VERSION;
    for number in 0..newest + 2 {
        let text = FormatVersion::from_number(number).map(|version| version.to_string());
        assert_eq!(text, (3..=newest).contains(&number).then(|| number.to_string()));
    }
}

#[test]
fn an_open_raises_only_on_request_and_never_lowers() {
    let version = |disk, requested| open(disk, &options(requested)).unwrap().format_version();
    let (new, old) = (SimDisk::new(1), SimDisk::new(1));
    assert_eq!(version(&new, None), FormatVersion::NEWEST);
    for (requested, expected) in
        [(Some(V3), V3), (None, V3), (Some(V4), V4), (Some(V3), V4), (None, V4)]
    {
        assert_eq!(version(&old, requested), expected, "{requested:?}");
    }
}

#[test]
fn a_raise_is_durable_and_idempotent() {
    let (disk, db) = create_v3();
    db.raise_format_version(V4).unwrap();
    assert_eq!(stored_version(&disk.after_power_cut(1, LossModel::DropAll), "/db"), V4);
    let io_count = disk.io_count();
    [V4, V3].into_iter().for_each(|version| db.raise_format_version(version).unwrap());
    assert_eq!((db.format_version(), disk.io_count(), manifest_count(&disk)), (V4, io_count, 1));
    db.clone().close().unwrap();
    assert!(matches!(db.raise_format_version(V4), Err(Error::Closed)));
}

#[test]
fn a_crash_at_any_point_of_a_raise_leaves_either_version() {
    for is_online in [true, false] {
        let mut versions = Vec::new();
        for io_index in 0.. {
            let (mut disk, db) = create_v3();
            if !is_online {
                disk = disk.after_kill();
            }
            disk.cut_power_at(disk.io_count() + io_index);
            let result = match is_online {
                true => db.raise_format_version(V4).map(|()| db),
                false => open(&disk, &options(Some(V4))),
            };
            let images = LossModel::ALL.map(|model| disk.after_power_cut(io_index, model));
            for image in images.into_iter().chain([disk.after_kill()]) {
                let version = stored_version(&image, "/db");
                assert!(version == V4 || result.is_err(), "I/O call {io_index}");
                assert_eq!(manifest_count(&image), 1);
                versions.push(version);
            }
            if !disk.power_is_cut() {
                assert!(result.is_ok() && io_index > 5);
                break;
            }
        }
        assert!(versions.contains(&V3) && versions.contains(&V4));
    }
}

#[test]
fn a_raise_that_fails_loses_no_later_write() {
    for errno in [libc::EIO, libc::ENOSPC] {
        for io_index in 0.. {
            let (disk, db) = create_v3();
            disk.fail_at(disk.io_count() + io_index, errno, false);
            let is_raised = db.raise_format_version(V4).is_ok();
            assert_eq!(db.format_version() == V4, is_raised);
            if disk.fault_count() == 0 {
                assert!(is_raised && io_index > 5);
                break;
            }
            disk.clear_faults();
            let _may_be_poisoned = db.step();
            let is_created = db.create_keyspace("later", Default::default()).is_ok();
            let db = open(&disk.after_kill(), &options(None)).unwrap();
            assert_eq!(db.keyspace("later").is_ok(), is_created, "I/O call {io_index}");
            assert!(db.format_version() == V4 || !is_raised);
        }
    }
}

#[test]
fn a_raise_on_a_full_disk_uses_the_ballast_or_can_be_repeated() {
    let (disk, db) = create_v3();
    disk.set_free_bytes(Some(0));
    db.raise_format_version(V4).unwrap();

    let (disk, db) = create_v3();
    disk.remove(Path::new("/db/BALLAST")).unwrap();
    disk.set_free_bytes(Some(0));
    assert!(matches!(db.raise_format_version(V4), Err(Error::NoSpace { .. })));
    assert_eq!((db.format_version(), manifest_count(&disk)), (V3, 1));
    disk.set_free_bytes(None);
    assert_eq!(stored_version(&disk.after_kill(), "/db"), V3);
    db.raise_format_version(V4).unwrap();
    assert_eq!(stored_version(&disk.after_kill(), "/db"), V4);
}

#[test]
fn a_deferred_recovery_defers_the_raise() {
    let disk = create_v3().0.after_kill();
    disk.remove(Path::new("/db/BALLAST")).unwrap();
    disk.set_free_bytes(Some(0));
    let db = open(&disk, &options(Some(V4))).unwrap();
    db.raise_format_version(V3).unwrap();
    assert!(matches!(db.raise_format_version(V4), Err(Error::NoSpace { .. })));
    assert_eq!(db.format_version(), V3);
    disk.set_free_bytes(None);
    db.step().unwrap();
    assert_eq!(db.format_version(), V4);
}

#[test]
fn readers_follow_a_raise_but_cannot_make_one() {
    let (disk, db) = create_v3();
    let read_only =
        Db::open_read_only_in(environment(&disk.after_kill()), "/db", options(Some(V4)));
    let secondary = Db::open_secondary_in(environment(&disk), "/db", options(Some(V4))).unwrap();
    db.raise_format_version(V4).unwrap();
    for reader in [&read_only.unwrap(), &secondary] {
        assert!(matches!(reader.raise_format_version(V4), Err(Error::ReadOnly)));
        assert_eq!(reader.format_version(), V3);
    }
    db.put(b"later", b"3").unwrap();
    secondary.catch_up().unwrap();
    assert_eq!(secondary.format_version(), V4);
    assert!(secondary.get(b"logged").unwrap().is_some());
    assert!(secondary.get(b"later").unwrap().is_some());
}

#[test]
fn checkpoints_and_backups_keep_the_version_of_their_time() {
    let (disk, db) = create_v3();
    let mut backups = BackupEngine::open_in(&environment(&disk), "/backups").unwrap();
    let mut copies = Vec::new();
    for version in [V3, V4] {
        db.raise_format_version(version).unwrap();
        let secondary = Db::open_secondary_in(environment(&disk), "/db", options(None)).unwrap();
        copies.extend([&secondary, &db].map(|db| (backups.create(db).unwrap().id, version)));
        db.checkpoint(format!("/checkpoint{version}")).unwrap();
    }
    for (id, version) in copies {
        backups.restore(id, format!("/restored{id}")).unwrap();
        assert_eq!(stored_version(&disk, &format!("/restored{id}")), version);
        assert_eq!(stored_version(&disk, &format!("/checkpoint{version}")), version);
    }
}
