//! Valid data for the seed inputs, generated with the engine itself: tables, and databases that
//! were closed or killed.

use crate::archive::{DIRECTORY, Files, read_files};
use std::path::Path;
use std::sync::Arc;
use treering_lsm::base::key::{KeyspaceId, Kind, Tag};
use treering_lsm::file::table_writer::{TableSpec, TableWriter};
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, read_whole};
use treering_lsm::{
    Compression, Db, Durability, Environment, FilterPolicy, KeyspaceOptions, Options, Result,
    WriteBatch, WriteOptions,
};
use treering_random::Random;

/// Names of the keyspaces in a sample database.
pub(crate) const KEYSPACE_NAMES: [&str; 2] = ["default", "other"];

/// Returns options with limits so small that a few writes fill several levels.
pub(crate) fn tiny_options() -> Options {
    let mut keyspace = KeyspaceOptions::default();
    keyspace.block_bytes = 1 << 10;
    keyspace.table_bytes = 16 << 10;
    keyspace.level_base_bytes = 16 << 10;
    keyspace.level_fanout = 2;
    keyspace.level0_tables = 2;
    let mut options = Options::default();
    options.memory_limit = 4 << 20;
    options.write_buffer_bytes = Some(16 << 10);
    options.default_keyspace = keyspace;
    options
}

/// Returns the options of the second keyspace, which has a different compression, filter and block
/// size.
pub(crate) fn other_options() -> KeyspaceOptions {
    let mut keyspace = tiny_options().default_keyspace;
    keyspace.compression = [Compression::Zstd; 7];
    keyspace.filter = FilterPolicy::Standard { bits: 10 };
    keyspace.block_bytes = 4 << 10;
    keyspace
}

/// Opens the database on `disk`, with a simulated clock and no background threads.
pub(crate) fn open(disk: &SimDisk) -> Result<Db> {
    let disk: Arc<SimDisk> = Arc::new(disk.clone());
    Db::open_in(Environment::manual(disk), DIRECTORY, tiny_options())
}

/// Returns up to `count` sorted, realistic keys, with shared prefixes and varying lengths.
pub(crate) fn keys(count: usize) -> Vec<Vec<u8>> {
    let mut keys: Vec<Vec<u8>> = (0..count)
        .map(|i| match i % 3 {
            0 => format!("user{i:05}").into_bytes(),
            1 => format!("u{i}").into_bytes(),
            _ => format!("user{:05}/name", i / 2).into_bytes(),
        })
        .collect();
    keys.sort();
    keys.dedup();
    keys
}

/// Returns entries in table order, including tombstones and keys with several versions.
pub(crate) fn entries(count: usize) -> Vec<(Vec<u8>, Tag, Vec<u8>)> {
    let mut random = Random::new(count as u64);
    let mut entries = Vec::new();
    for key in keys(count) {
        for version in (0..=random.below(3)).rev() {
            let kind = if random.one_in(5) { Kind::Delete } else { Kind::Put };
            let length = if kind == Kind::Put { random.below(40) as usize } else { 0 };
            let tag = Tag::new(100 + version * 7, kind);
            entries.push((key.clone(), tag, vec![b'a' + version as u8; length]));
        }
    }
    entries
}

/// Returns the bytes of a table file.
pub(crate) fn table(
    table_id: u64,
    count: usize,
    compression: Compression,
    filter: FilterPolicy,
) -> Vec<u8> {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let path = Path::new("/table");
    let spec = TableSpec {
        table_id,
        block_bytes: 512,
        compression,
        filter,
        prefix_bytes: None,
        keyspace: KeyspaceId(0),
        level: 1,
        direct: false,
        applied: 0,
    };
    let mut writer = TableWriter::create(&disk, path, spec).expect("no faults are injected");
    for (key, tag, value) in entries(count) {
        writer.add(&key, tag, &value).expect("no faults are injected");
    }
    writer.finish().expect("no faults are injected");
    read_whole(&*disk, path, u64::MAX).expect("the file was just written")
}

/// Returns the files of a database after `commits` commits with periodic flushes and compactions.
/// The database is closed cleanly if `close` is set, and killed otherwise.
pub(crate) fn database(commits: u64, close: bool) -> Files {
    let disk = SimDisk::new(commits);
    build(&disk, commits, close, false).expect("no faults are injected");
    read_files(&if close { disk } else { disk.after_kill() })
}

/// Like [`database`], but the database is closed and keeps most of its values in blob files.
pub(crate) fn database_with_blob_files(commits: u64) -> Files {
    let disk = SimDisk::new(commits);
    build(&disk, commits, true, true).expect("no faults are injected");
    let files = read_files(&disk);
    assert!(files.keys().any(|name| name.ends_with(".blob")), "too few commits for a blob file");
    files
}

fn build(disk: &SimDisk, commits: u64, close: bool, has_blob_files: bool) -> Result<()> {
    let db = open(disk)?;
    let other = db.create_keyspace(KEYSPACE_NAMES[1], other_options())?;
    if has_blob_files {
        for (keyspace, inline_bytes) in [(db.default_keyspace(), 0), (&other, 4)] {
            let mut options = keyspace.options()?;
            (options.blob_min_bytes, options.blob_inline_bytes) = (Some(16), inline_bytes);
            keyspace.set_options(options)?;
        }
    }
    let mut random = Random::new(commits);
    for number in 0..commits {
        let mut batch = WriteBatch::new();
        for keyspace in [db.default_keyspace(), &other] {
            let key = format!("key{:02}", random.below(20));
            if random.one_in(12) {
                let end = format!("{key}~");
                batch.delete_range(keyspace, key.as_bytes()..end.as_bytes())?;
            } else if random.one_in(4) {
                batch.delete(keyspace, key.as_bytes())?;
            } else {
                let value = vec![b'a' + (number % 26) as u8; random.below(60) as usize];
                batch.put(keyspace, key.as_bytes(), &value)?;
            }
        }
        let durability =
            Some(if random.one_in(8) { Durability::Sync } else { Durability::Buffered });
        db.write(&batch, &WriteOptions { durability })?;
        match number % 16 {
            7 => db.flush()?,
            13 => db.compact()?,
            _ => {}
        }
    }
    if close { db.close() } else { Ok(()) }
}
