//! Generates a golden database with the core of the on-disk format, as in `v1`.
//!
//! ```text
//! cargo run -p treering-lsm --features zstd --example make_golden -- lsm/tests/golden/NAME
//! ```
//!
//! A golden database is generated once, by the release that introduces its format version. All
//! later releases must be able to read it, which the `format_golden` tests check. Run this program
//! only for a new format version. It fails if the target directory exists.
//!
//! The output is the database directory and, next to it, a text file (such as `v1.txt`) that lists
//! the expected contents. The database is built on the simulated disk with a fixed seed, so a given
//! release always produces the same bytes. The run ends with a simulated process kill. The newest
//! commits are therefore only in the WAL, and the last of them only in the WAL ring buffer (the
//! `RING` file). In addition to the small metadata files, the database contains:
//!
//! - three keyspaces: LZ4 with a blocked filter, Zstandard with a standard filter, and uncompressed
//!   without a filter;
//! - L0 tables, tables in a compacted level (with sequence number 0), tombstones, and several
//!   versions of a key retained by a snapshot;
//! - a WAL segment recycled from an earlier run, a sync mark, a record split into First and Last
//!   fragments, and a batch that spans all keyspaces.
//!
//! A sealed WAL segment and a partitioned index would need hundreds of kilobytes, so they are
//! omitted. The `format_golden` tests generate them at run time.
#![allow(clippy::disallowed_methods, reason = "copies the simulated disk's contents to real files")]

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, read_whole};
use treering_lsm::{
    Compression, Db, Durability, Environment, FilterPolicy, Keyspace, KeyspaceOptions, Options,
    WriteBatch, WriteOptions,
};

const SEED: u64 = 1;
/// The database's path on the simulated disk.
const DIRECTORY: &str = "/db";
/// The longest value that the text file lists in full.
const INLINE_VALUE_BYTES_MAX: usize = 200;

type Model = BTreeMap<(String, Vec<u8>), Vec<u8>>;

fn keyspace_options(compression: Compression, filter: FilterPolicy) -> KeyspaceOptions {
    let mut options = KeyspaceOptions::default();
    options.block_bytes = 1 << 10;
    options.table_bytes = 16 << 10;
    options.level_base_bytes = 16 << 10;
    options.level_fanout = 4;
    options.level0_tables = 8;
    options.compression = [compression; 7];
    options.filter = filter;
    options
}

fn options() -> Options {
    let mut options = Options::default();
    options.memory_limit = 4 << 20;
    options.write_buffer_bytes = Some(48 << 10);
    options.default_keyspace =
        keyspace_options(Compression::Lz4, FilterPolicy::Blocked { bits: 10 });
    options
}

/// An open database and the model of its expected contents.
struct Fixture {
    db: Db,
    keyspaces: Vec<Keyspace>,
    model: Model,
}

impl Fixture {
    fn open(disk: &SimDisk, model: Model) -> treering_lsm::Result<Fixture> {
        let db = Db::open_in(Environment::manual(Arc::new(disk.clone())), DIRECTORY, options())?;
        let mut keyspaces = vec![db.default_keyspace().clone()];
        for (name, compression, filter) in [
            ("dense", Compression::Zstd, FilterPolicy::Standard { bits: 12 }),
            ("plain", Compression::None, FilterPolicy::None),
        ] {
            keyspaces.push(match db.keyspace(name) {
                Ok(keyspace) => keyspace,
                Err(_) => db.create_keyspace(name, keyspace_options(compression, filter))?,
            });
        }
        Ok(Fixture { db, keyspaces, model })
    }

    /// Commits one batch. Each operation is a keyspace index, a key, and a value or `None` to
    /// delete.
    fn write(
        &mut self,
        operations: &[(usize, String, Option<Vec<u8>>)],
        durability: Durability,
    ) -> treering_lsm::Result<()> {
        let mut batch = WriteBatch::new();
        for (keyspace, key, value) in operations {
            let keyspace = &self.keyspaces[*keyspace];
            let model_key = (keyspace.name(), key.clone().into_bytes());
            match value {
                Some(value) => {
                    batch.put(keyspace, key.as_bytes(), value)?;
                    self.model.insert(model_key, value.clone());
                }
                None => {
                    batch.delete(keyspace, key.as_bytes())?;
                    self.model.remove(&model_key);
                }
            }
        }
        self.db.write(&batch, &WriteOptions { durability: Some(durability) })
    }

    /// Writes every `step`th key of a keyspace, in one commit per key.
    fn fill(&mut self, keyspace: usize, step: usize, round: usize) -> treering_lsm::Result<()> {
        for number in (0..80).step_by(step) {
            let value = format!("round {round} ").repeat(1 + number % 4).into_bytes();
            // Bypass the WAL, because the next flush would pad its segment to 32 KiB.
            self.write(&[(keyspace, key(number), Some(value))], Durability::None)?;
        }
        Ok(())
    }
}

fn key(number: usize) -> String {
    // Mix short keys with long shared prefixes to exercise prefix compression in blocks and the
    // shortening of index separators.
    match number % 3 {
        0 => format!("k{number}"),
        1 => format!("tree/ring/{:08}", number * 37),
        _ => format!("tree/ring/inner/{number:04}"),
    }
}

fn build_database(disk: &SimDisk) -> treering_lsm::Result<(SimDisk, Model)> {
    let mut fixture = Fixture::open(disk, Model::new())?;
    for keyspace in 0..3 {
        fixture.fill(keyspace, 1, 1)?;
        // Create two overlapping tables so that compaction rewrites them. A single table would only
        // be moved.
        fixture.db.flush()?;
        fixture.fill(keyspace, 7, 1)?;
    }
    fixture.db.compact()?;
    fixture.write(&[(0, "first run".into(), Some(b"1".to_vec()))], Durability::Sync)?;
    let model = fixture.model;
    drop(fixture.keyspaces);
    fixture.db.close()?;

    let mut fixture = Fixture::open(disk, model)?;
    fixture.fill(0, 4, 2)?;
    fixture.fill(2, 10, 2)?;
    let snapshot = fixture.db.snapshot();
    fixture.fill(0, 8, 3)?;
    fixture.fill(1, 5, 3)?;
    fixture.write(&[(0, key(16), None), (1, key(10), None)], Durability::None)?;
    fixture.db.flush()?;

    let synced_value: Vec<u8> = (0..4_500u32).map(|i| (i / 50) as u8).collect();
    fixture.write(&[(0, "synced".into(), Some(synced_value))], Durability::Sync)?;
    // After a sync, the WAL zero-fills 256 KiB ahead of its end. Simulating a full disk keeps those
    // zeros out of the golden files.
    disk.set_free_bytes(Some(0));
    fixture.write(&[(1, "after the mark".into(), Some(Vec::new()))], Durability::Buffered)?;
    disk.set_free_bytes(None);
    let long_value: Vec<u8> = (0..28_300u32).map(|i| (i / 200) as u8).collect();
    fixture.write(&[(2, "long".into(), Some(long_value))], Durability::Buffered)?;
    let operations = (0..3).map(|keyspace| (keyspace, "batch".to_owned(), Some(b"all".to_vec())));
    let mut operations: Vec<_> = operations.collect();
    operations.push((0, key(3), None));
    fixture.write(&operations, Durability::Buffered)?;
    let image = disk.after_kill();
    drop(snapshot);
    Ok((image, fixture.model))
}

fn describe(model: &Model) -> String {
    let mut text =
        String::from("# keyspace TAB key TAB value, or #length and CRC-32C of a long one\n");
    for ((keyspace, key), value) in model {
        let rendered = if value.len() <= INLINE_VALUE_BYTES_MAX {
            value.escape_ascii().to_string()
        } else {
            format!("#{} {:08x}", value.len(), crc32c::crc32c(value))
        };
        let _result = writeln!(text, "{keyspace}\t{}\t{rendered}", key.escape_ascii());
    }
    text
}

fn main() -> Result<(), Box<dyn Error>> {
    let target = std::env::args().nth(1).ok_or("usage: make_golden DIRECTORY")?;
    let target = PathBuf::from(target);
    if target.exists() {
        return Err(format!(
            "{} already exists; golden files must not be rewritten, so choose a new directory",
            target.display()
        )
        .into());
    }
    let (image, model) = build_database(&SimDisk::new(SEED))?;
    std::fs::create_dir_all(&target)?;
    let mut total_bytes = 0;
    for name in image.list(Path::new(DIRECTORY))? {
        let bytes = read_whole(&image, &Path::new(DIRECTORY).join(&name), u64::MAX)?;
        println!("{:>8}  {name}", bytes.len());
        total_bytes += bytes.len();
        std::fs::write(target.join(&name), bytes)?;
    }
    println!("{total_bytes:>8}  bytes, {} keys", model.len());
    std::fs::write(target.with_extension("txt"), describe(&model))?;
    Ok(())
}
