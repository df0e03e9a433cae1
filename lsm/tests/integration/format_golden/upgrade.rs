//! Upgrades the golden databases of older format versions to version 3, and beyond it on request.

use super::{
    Files, assert_matches_golden_text, decode_database, engine_contents, files_of, golden_files,
};
use crate::common::{open, tiny_options};
use std::path::Path;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::io::{Disk, OpenMode, write_full};
use treering_lsm::{FormatVersion, KeyspaceOptions};

const VERSION_1: [&str; 2] = ["v1", "v1-later"];

/// Returns a disk on which `files` are durable.
fn disk_with(files: &Files) -> SimDisk {
    let (disk, directory) = (SimDisk::new(1), Path::new("/db"));
    disk.create_directory(directory).unwrap();
    for (name, bytes) in files {
        let file = disk.open(&directory.join(name), OpenMode::CREATE).unwrap();
        write_full(&*file, 0, bytes, false).unwrap();
        file.sync_data().unwrap();
    }
    for directory in [directory, Path::new("/")] {
        disk.sync_directory(directory).unwrap();
    }
    disk.after_kill()
}

#[test]
fn an_open_raises_a_released_format_beyond_version_3_only_on_request() {
    for name in ["v1", "v2", "v3"] {
        for (requested, expected) in [(None, 3), (Some(FormatVersion::V4), 4)] {
            let (disk, mut options) = (disk_with(&golden_files(name)), tiny_options());
            options.format_version = requested;
            let _db = open(&disk, &options).unwrap();
            let upgraded = decode_database(&files_of(&disk.after_kill()), true);
            assert_eq!(upgraded.manifest.version, expected, "{name}");
            assert_matches_golden_text(name, &upgraded.contents);
        }
    }
}

#[test]
fn version_1_keyspaces_get_the_default_threshold_and_move_values_to_blob_files() {
    for version in VERSION_1 {
        let original = golden_files(version);
        let disk = disk_with(&original);
        let db = open(&disk, &tiny_options()).unwrap();
        let mut model = engine_contents(&db);
        let upgraded = decode_database(&files_of(&disk.after_kill()), true);
        assert_eq!((upgraded.manifest.version, &upgraded.contents), (3, &model));
        let keeps_old_table = |id| original.contains_key(&format!("{id:06}.sst"));
        assert!(upgraded.manifest.tables.keys().any(keeps_old_table), "the open converts no table");

        for name in db.keyspace_names() {
            let keyspace = db.keyspace(&name).unwrap();
            let mut options = keyspace.options().unwrap();
            assert_eq!(options.blob_min_bytes, KeyspaceOptions::default().blob_min_bytes);
            assert_eq!(options.blob_inline_bytes, 0);
            // These keys overlap every table, so that the compaction rewrites all of them.
            for key in [[0], [0xff]] {
                keyspace.put(&key, &[b'n'; 2000]).unwrap();
                model.insert((name.clone(), key.to_vec()), vec![b'n'; 2000]);
            }
            db.flush().unwrap();
            options.blob_min_bytes = Some(16);
            keyspace.set_options(options).unwrap();
        }
        let blob_values = || {
            let decoded = decode_database(&files_of(&disk.after_kill()), true);
            assert_eq!(decoded.contents, model, "{version}");
            decoded.blobs.values_by_compression.iter().sum::<usize>()
        };
        let flushed_values = blob_values();
        assert!(flushed_values >= 2 * db.keyspace_names().len());
        db.compact().unwrap();
        assert!(blob_values() > flushed_values, "{version}: no old value moved to a blob file");

        db.close().unwrap();
        let db = open(&disk, &tiny_options()).unwrap();
        assert_eq!(engine_contents(&db), model, "{version}");
        db.verify().unwrap();
    }
}

#[test]
#[ignore = "ci"]
fn an_older_version_survives_a_crash_at_any_point_of_its_first_open() {
    for version in VERSION_1.into_iter().chain(["v2"]) {
        let original = disk_with(&golden_files(version));
        for io_index in 0.. {
            let disk = original.after_kill();
            disk.cut_power_at(disk.io_count() + io_index);
            let opened = open(&disk, &tiny_options());
            if !disk.power_is_cut() {
                assert!(opened.is_ok() && io_index > 20, "{version}: {io_index} I/O calls");
                break;
            }
            let images = LossModel::ALL.map(|model| disk.after_power_cut(io_index, model));
            for image in images.into_iter().chain([disk.after_kill()]) {
                let db = open(&image, &tiny_options())
                    .unwrap_or_else(|error| panic!("{version}, I/O call {io_index}: {error}"));
                assert_matches_golden_text(version, &engine_contents(&db));
                db.verify().unwrap();
            }
        }
    }
}
