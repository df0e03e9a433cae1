//! Destroys one 4 KiB sector of a database, repairs the database, and counts the lost entries.
//!
//! A sector of a table, a blob file or the WAL may cost its share of the file's entries, and those
//! of the 2 blocks or records that it touches. Any other sector costs nothing.

#![allow(clippy::disallowed_methods, reason = "the tool works on real files")]

use crate::runner::{Counters, Random, TestFailure};
use crate::workload::{DIRECTORY, Files, open, read_files};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use treering_lsm::file::damaged::ReadInterceptor;
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::io::posix::PosixDisk;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, OpenMode};
use treering_lsm::{Db, Environment, Error, KeyspaceOptions, Options, ReadOptions};

const SECTOR_BYTES: usize = 4096;
/// The number of entries in each keyspace, and so the most in any file.
const ENTRY_COUNT: u64 = 1000;
/// The keyspaces: values in blob files with dictionaries, values in a table, and values in the WAL.
const KEYSPACES: [&str; 3] = ["documents", "small", "logged"];

type Entries = BTreeMap<(&'static str, Vec<u8>), Vec<u8>>;

#[derive(Clone, Copy, Debug)]
enum Damage {
    Zeros,
    Noise,
    ReadError,
}

struct Sample {
    files: Files,
    entries: Entries,
    /// Each sector, as a file name and an offset. Those at the ends of the files come first.
    sectors: Vec<(String, usize)>,
}

fn options() -> Options {
    let mut options = Options::default();
    options.memory_limit = 8 << 20;
    options.write_buffer_bytes = Some(256 << 10);
    options.background_jobs = Some(1);
    options
}

fn document(random: &mut Random) -> Vec<u8> {
    let field = |index| {
        format!("\"field {:x}\": {}", Random::scrambled(index).next_u64(), random.below(1000))
    };
    format!("{{{}}}", (0..30).map(field).collect::<Vec<_>>().join(", ")).into_bytes()
}

fn write_sample(disk: &SimDisk) -> Result<Entries, Error> {
    let mut options = options();
    options.write_buffer_bytes = Some(2 << 20);
    let (mut db, mut random) = (open(disk, &options)?, Random::new(1));
    for name in KEYSPACES {
        if name == "logged" {
            db.compact()?;
            // Only the manifest knows of this.
            db.keyspace("small")?.delete_range(..b"0003".as_slice())?;
            db.flush()?;
            db.close()?;
            db = open(disk, &self::options())?;
        }
        let keyspace = db.create_keyspace(name, KeyspaceOptions::default())?;
        for number in 0..ENTRY_COUNT {
            let value = match name {
                "documents" => document(&mut random),
                _ => (0..8).flat_map(|_| random.next_u64().to_le_bytes()).collect(),
            };
            keyspace.put(format!("{number:04}").as_bytes(), &value)?;
        }
    }
    let entries = read_entries(&db)?;
    db.close().map(|()| entries)
}

fn read_entries(db: &Db) -> Result<Entries, Error> {
    let mut entries = Entries::new();
    for name in KEYSPACES {
        for entry in db.keyspace(name)?.range(.., &ReadOptions::default())? {
            let (key, value) = entry?;
            entries.insert((name, key), value.to_vec());
        }
    }
    Ok(entries)
}

fn create_sample() -> Result<Sample, TestFailure> {
    let disk = SimDisk::new(1);
    let entries =
        write_sample(&disk).map_err(|error| format!("cannot write {DIRECTORY}: {error}"))?;
    let mut files = read_files(&disk).map_err(|error| error.to_string())?;
    // Add the tables of a flush that was killed before its manifest edit.
    let flushed = open(&disk, &options()).and_then(|db| db.close());
    flushed.map_err(|error| error.to_string())?;
    for (name, bytes) in read_files(&disk).map_err(|error| error.to_string())? {
        if let Some(FileKind::Table(_)) = name::parse(&name) {
            files.entry(name).or_insert(bytes);
        }
    }
    let offsets = |bytes: usize| (0..bytes).step_by(SECTOR_BYTES);
    let mut sectors: Vec<(String, usize)> = files
        .iter()
        .flat_map(|(name, bytes)| offsets(bytes.len()).map(|offset| (name.clone(), offset)))
        .collect();
    sectors
        .sort_by_key(|(name, offset)| (*offset).min(files[name].len() - 1 - offset) / SECTOR_BYTES);
    Ok(Sample { files, entries, sectors })
}

/// Runs case `index`. Does nothing once every sector has had every kind of damage.
pub(super) fn destroy_and_repair(index: u64, counters: &mut Counters) -> Result<(), TestFailure> {
    static SAMPLE: OnceLock<Result<Sample, TestFailure>> = OnceLock::new();
    let sample = SAMPLE.get_or_init(create_sample).as_ref().map_err(Clone::clone)?;
    let Some((file, offset)) = sample.sectors.get(index as usize / 3) else { return Ok(()) };
    let damage = [Damage::Zeros, Damage::Noise, Damage::ReadError][index as usize % 3];
    let mut bytes = sample.files[file].to_vec();
    let (mut random, file_bytes) = (Random::scrambled(index), bytes.len());
    for byte in bytes[*offset..].iter_mut().take(SECTOR_BYTES) {
        match damage {
            Damage::Zeros => *byte = 0,
            Damage::Noise => *byte = random.next_u64() as u8,
            Damage::ReadError => {}
        }
    }

    let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
    for (name, contents) in &sample.files {
        let contents = if name == file { &bytes } else { &**contents };
        std::fs::write(directory.path().join(name), contents).map_err(|error| error.to_string())?;
    }
    let with_context = |failure| format!("with {damage:?} at offset {offset} of {file}: {failure}");
    let disk = match damage {
        Damage::ReadError => with_read_error(&directory.path().join(file), *offset as u64)?,
        _ => Arc::new(PosixDisk::new()),
    };
    let entries = repair(disk, directory.path()).map_err(with_context)?;
    if let Some(((keyspace, key), _)) =
        entries.iter().find(|(key, value)| sample.entries.get(key) != Some(value))
    {
        return Err(with_context(format!("{} in {keyspace} is wrong", key.escape_ascii())));
    }
    let share = 2 + ENTRY_COUNT * 3 * SECTOR_BYTES as u64 / file_bytes as u64;
    let (kind, count_max) = match name::parse(file) {
        Some(FileKind::Table(_)) => ("table", share),
        Some(FileKind::Blob(_)) => ("blob", share),
        Some(FileKind::Wal(_)) => ("segment", share),
        _ => ("other", 0),
    };
    let count = (sample.entries.len() - entries.len()) as u64;
    counters.record_fault("sector", 1);
    counters.record_max(&format!("max_lost_per_sector_{kind}"), count);
    match count <= count_max {
        true => Ok(()),
        false => Err(with_context(format!("{count} entries are lost, more than {count_max}"))),
    }
}

/// Returns a disk on which the sector at `offset` of the file at `path` cannot be read, whatever
/// the file's later names are.
fn with_read_error(path: &Path, offset: u64) -> Result<Arc<dyn Disk>, TestFailure> {
    let disk = Arc::new(PosixDisk::new());
    let identity = disk.open(path, OpenMode::READ).map_err(|error| error.to_string())?.identity();
    Ok(ReadInterceptor::wrap(disk, move |file, start, buffer| {
        let overlaps = start < offset + SECTOR_BYTES as u64 && offset < start + buffer.len() as u64;
        match overlaps && file.identity() == identity {
            true => Err(std::io::Error::from_raw_os_error(libc::EIO)),
            false => file.read_at(start, buffer),
        }
    }))
}

/// Repairs the database, and returns its entries.
fn repair(disk: Arc<dyn Disk>, directory: &Path) -> Result<Entries, TestFailure> {
    for command in ["repair", "check"] {
        let arguments = ["treering-tool".into(), command.into(), OsString::from(directory)];
        let mut output = Vec::new();
        if treering_tool::main(arguments, Arc::clone(&disk), &mut output) != ExitCode::SUCCESS {
            return Err(format!("{command} failed: {}", String::from_utf8_lossy(&output)));
        }
    }
    let db = Db::open_read_only_in(Environment::manual(disk), directory, options());
    let entries = db.and_then(|db| read_entries(&db));
    entries.map_err(|error| format!("after the repair: {error}"))
}
