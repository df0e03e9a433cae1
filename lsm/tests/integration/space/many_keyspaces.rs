//! Many keyspaces neither waste a small volume nor make it a dead end.

use super::full_disk::assert_accepts_writes;
use crate::fixture::{Fixture, MIB, key, value};
use std::path::Path;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, OpenMode};
use treering_lsm::{Error, Keyspace, Options};

/// Writes 1 KB values to the keyspaces in turn until the volume is full, and reopens the database.
/// Returns the keyspaces and the number of values.
fn fill_in_turn(capacity_bytes: u64, keyspace_count: u64) -> (Fixture, Vec<Keyspace>, u64) {
    let (disk, options) = (SimDisk::new(1), Options::default());
    disk.set_block_bytes(4096);
    disk.set_free_bytes(Some(capacity_bytes));
    let open_all = |fixture: &Fixture| -> Vec<Keyspace> {
        (0..keyspace_count)
            .map(|index| {
                fixture
                    .db
                    .open_or_create_keyspace(&index.to_string(), options.default_keyspace.clone())
                    .unwrap()
            })
            .collect()
    };
    let fixture = Fixture::open(disk, "/db", &options);
    let keyspaces = open_all(&fixture);
    let put = |number: u64| {
        keyspaces[(number % keyspace_count) as usize].put(&key(number), &value(number, 1000))
    };
    let (count, error) = (0..).find_map(|number| Some((number, put(number).err()?))).unwrap();
    assert!(matches!(error, Error::NoSpace { .. }), "{error}");
    let used_bytes = capacity_bytes - fixture.disk.free_bytes(Path::new("/db")).unwrap();
    let reported_bytes = fixture.db.stats().disk_bytes;
    assert!(
        reported_bytes.abs_diff(used_bytes) < used_bytes / 10,
        "{reported_bytes} of {used_bytes}"
    );
    let fixture = fixture.reopen(&options);
    let keyspaces = open_all(&fixture);
    (fixture, keyspaces, count)
}

fn assert_usable(capacity_bytes: u64, keyspace_count: u64) {
    let (fixture, keyspaces, count) = fill_in_turn(capacity_bytes, keyspace_count);
    let file_count = fixture.paths("").len() as u64;
    assert!(count * 1000 > capacity_bytes / 2, "{count} values in {file_count} files");
    assert!(file_count < 10 * keyspace_count, "{count} values in {file_count} files");
    keyspaces[0].delete(&key(0)).unwrap();
    fixture.db.compact().unwrap();
    for (index, keyspace) in keyspaces.iter().enumerate().take(keyspaces.len() / 2) {
        match index % 2 {
            0 => keyspace.delete_range(..).unwrap(),
            _ => fixture.db.drop_keyspace(&index.to_string()).unwrap(),
        }
    }
    assert_accepts_writes(&fixture);
}

#[test]
fn a_full_volume_with_100_keyspaces_is_half_data_and_can_be_emptied() {
    assert_usable(16 * MIB, 100);
}

fn open_with_large_manifest(options: &Options) -> Fixture {
    let fixture = Fixture::new(options);
    for index in 0..500 {
        let name = format!("{index:0200}");
        fixture.db.create_keyspace(&name, options.default_keyspace.clone()).unwrap();
    }
    fixture.reopen(options)
}

fn file_bytes(fixture: &Fixture, prefix: &str) -> u64 {
    let paths = fixture.paths("");
    let path = paths.iter().find(|it| it.to_string_lossy().contains(prefix)).unwrap();
    fixture.disk.open(path, OpenMode::READ).unwrap().size().unwrap()
}

#[test]
fn the_mirror_of_a_new_manifest_takes_the_space_of_the_old_one() {
    let options = crate::fixture::options();
    let fixture = open_with_large_manifest(&options);
    fixture.disk.set_free_bytes(Some(64 * MIB));
    fixture.disk.take_free_bytes_min();
    let fixture = fixture.reopen(&options);
    let peak_bytes = 64 * MIB - fixture.disk.take_free_bytes_min();
    assert_eq!(file_bytes(&fixture, "MIRROR"), file_bytes(&fixture, "MANIFEST"));
    assert!(peak_bytes < file_bytes(&fixture, "MANIFEST") * 3 / 2, "{peak_bytes}");
}

#[test]
fn a_manifest_that_is_larger_than_the_free_space_is_rewritten() {
    let fixture = open_with_large_manifest(&crate::fixture::options());
    let snapshot_bytes = file_bytes(&fixture, "MANIFEST");
    let long_key = |number| [&key(number)[..], &[b'k'; 2000]].concat();
    for number in 0..40 {
        // Another program takes whatever the database frees.
        fixture.disk.set_free_bytes(Some(snapshot_bytes));
        fixture.db.delete_range(long_key(number)..long_key(number + 1)).unwrap();
        fixture.db.flush().unwrap();
        let bytes = file_bytes(&fixture, "MANIFEST");
        assert!(bytes < 2 * snapshot_bytes, "{bytes} bytes after {number} edits");
    }
    fixture.disk.set_free_bytes(None);
    fixture.db.delete_range(long_key(40)..long_key(41)).unwrap();
    fixture.db.flush().unwrap();
    assert_eq!(file_bytes(&fixture, "MIRROR"), file_bytes(&fixture, "MANIFEST"));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn a_full_volume_with_500_keyspaces_is_half_data_and_can_be_emptied() {
        assert_usable(64 * MIB, 500);
    }
}
