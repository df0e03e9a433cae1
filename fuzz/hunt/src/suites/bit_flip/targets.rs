//! Builds the files whose bits are flipped. They come from a few small databases that together
//! contain every kind of file and every kind of block.

use crate::runner::Failure;
use crate::workload::{
    DIRECTORY, Files, Fixture, FixtureSpec, KEYSPACE_NAMES, Map, OpenBaseline, Shutdown, disk_of,
    files_of, open, other_options, tiny_options,
};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use treering_lsm::base::key::{FileNumber, KeyspaceId, Kind as TagKind, Tag};
use treering_lsm::base::options::MEMORY_LIMIT_MIN;
use treering_lsm::file::manifest;
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::file::table_writer::{TableSpec, TableWriter};
use treering_lsm::format::edit::VersionEdit;
use treering_lsm::io::Disk;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::mem::budget::MemoryBudget;
use treering_lsm::mem::cache::BlockCache;
use treering_lsm::version::set::VersionSet;
use treering_lsm::version::table::TableContext;
use treering_lsm::{Compression, FilterPolicy, KeyspaceOptions};

/// The approximate number of bits that one case flips.
const SHARD_BITS: u64 = 256;

/// The kind of a database file. `Segment` and `Ring` are the WAL's segments and ring buffer file.
/// `Ballast` reserves space that the engine frees when the disk is full.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Kind {
    Current,
    Manifest,
    Segment,
    Ring,
    Table,
    Ballast,
}

impl Kind {
    /// Classifies a file by name. Returns `None` for kinds of files that have no content.
    fn from_file_name(name: &str) -> Option<Kind> {
        match (name, name::parse(name)?) {
            (name::CURRENT, _) => Some(Kind::Current),
            (name::BALLAST, _) => Some(Kind::Ballast),
            (_, FileKind::Manifest(_)) => Some(Kind::Manifest),
            (_, FileKind::Table(_)) => Some(Kind::Table),
            (_, FileKind::Wal(_)) => Some(Kind::Segment),
            (_, FileKind::Ring) => Some(Kind::Ring),
            _ => None,
        }
    }

    pub(super) fn label(self) -> &'static str {
        match self {
            Kind::Current => "current",
            Kind::Manifest => "manifest",
            Kind::Segment => "segment",
            Kind::Ring => "ring",
            Kind::Table => "table",
            Kind::Ballast => "ballast",
        }
    }
}

/// A database whose files are corrupted.
#[derive(Debug)]
pub(super) struct Database {
    name: &'static str,
    pub(super) specimen: Fixture,
    /// The intact files. Each flip is applied to a copy of this disk.
    pub(super) disk: SimDisk,
    pub(super) known: Option<OpenBaseline>,
}

/// A file whose bits are flipped.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) database: Arc<Database>,
    pub(super) file: String,
    pub(super) path: PathBuf,
    pub(super) kind: Kind,
    /// The keyspaces that corruption of this file can affect.
    pub(super) keyspaces: Vec<u8>,
}

impl Target {
    pub(super) fn name(&self) -> String {
        format!("{} of database {:?}", self.file, self.database.name)
    }

    pub(super) fn bits(&self) -> u64 {
        self.database.specimen.files[&self.file].len() as u64 * 8
    }

    /// Returns the number of shards, and therefore cases, for this file. The number is odd so that
    /// each shard covers all 8 bit positions within a byte.
    pub(super) fn shard_count(&self) -> u64 {
        self.bits().div_ceil(SHARD_BITS) | 1
    }
}

/// Returns the target and shard of case `index`, or `None` if `index` is past the last case.
pub(super) fn case_at(targets: &[Target], mut index: u64) -> Option<(&Target, u64)> {
    let mut remaining: Vec<&Target> = targets.iter().collect();
    let mut round = 0;
    loop {
        // A round takes one shard of each remaining target. Skip in one step to the round in which
        // the smallest remaining target runs out of shards.
        let rounds = remaining.iter().map(|target| target.shard_count()).min()? - round;
        let count = remaining.len() as u64;
        if index < rounds * count {
            return Some((remaining[(index % count) as usize], round + index / count));
        }
        index -= rounds * count;
        round += rounds;
        remaining.retain(|target| target.shard_count() > round);
    }
}

/// Returns all targets, building them on first use.
pub(super) fn targets() -> Result<&'static [Target], Failure> {
    static TARGETS: OnceLock<Result<Vec<Target>, Failure>> = OnceLock::new();
    TARGETS.get_or_init(build_targets).as_deref().map_err(Clone::clone)
}

fn recipe() -> FixtureSpec {
    let mut options = tiny_options();
    // Avoid querying the core count on every open.
    options.background_jobs = Some(2);
    options.default_keyspace.compression = [Compression::None; 7];
    FixtureSpec {
        seed: 7,
        options,
        other: other_options(),
        commits: 150,
        keys: 40,
        value_bytes_end: 90,
        flush_every: 40,
        sync_one_in: 30,
        earlier_runs: 1,
        shutdown: Shutdown::Closed,
    }
}

fn build_targets() -> Result<Vec<Target>, Failure> {
    let is_wal = |kind| matches!(kind, Kind::Segment | Kind::Ring);
    let is_table = |kind| kind == Kind::Table;
    let mut all = Vec::new();
    let mut add = |name, specimen, pick: &dyn Fn(Kind) -> bool| -> Result<(), Failure> {
        all.extend(targets_of(name, specimen, pick)?);
        Ok(())
    };
    add("closed", Fixture::create(&recipe())?, &|_| true)?;
    let killed = FixtureSpec { shutdown: Shutdown::Killed, ..recipe() };
    add("killed", Fixture::create(&killed)?, &|_| true)?;
    // Nothing is flushed, and the WAL ring buffer holds the only copy of the latest commits.
    let unflushed = FixtureSpec { flush_every: 0, commits: 60, earlier_runs: 0, ..killed };
    add("unflushed", Fixture::create(&unflushed)?, &is_wal)?;
    // Without the ring buffer, the WAL segments hold the only copy of the WAL.
    let mut without_ring = Fixture::create(&recipe())?;
    without_ring.files.remove(name::RING);
    add("without-ring", without_ring, &is_wal)?;
    for (name, recipe) in table_recipes() {
        add(name, Fixture::create(&recipe)?, &is_table)?;
    }
    add("partitioned", partitioned()?, &is_table)?;
    Ok(all)
}

/// Returns the specs of databases in which only tables are corrupted. They cover each compression
/// type, each filter type and large values.
fn table_recipes() -> Vec<(&'static str, FixtureSpec)> {
    let with = |compression, filter| {
        let mut keyspace = tiny_options().default_keyspace;
        keyspace.compression = [compression; 7];
        keyspace.filter = filter;
        keyspace
    };
    let flushed = |default: KeyspaceOptions, other| {
        let mut recipe = FixtureSpec { shutdown: Shutdown::Flushed, other, ..recipe() };
        recipe.options.default_keyspace = default;
        recipe
    };
    let none = Compression::None;
    let blocked = FilterPolicy::Blocked { bits: 10 };
    let standard = FilterPolicy::Standard { bits: 10 };
    let compressed = flushed(with(Compression::Lz4, blocked), with(Compression::Zstd, standard));
    let uncompressed = flushed(with(none, FilterPolicy::None), with(none, blocked));
    vec![
        (
            "compressed",
            FixtureSpec {
                value_bytes_end: 300,
                commits: 60,
                flush_every: 25,
                ..compressed.clone()
            },
        ),
        ("uncompressed", FixtureSpec { commits: 60, flush_every: 25, ..uncompressed.clone() }),
        (
            "large-values",
            FixtureSpec {
                value_bytes_end: 4_000,
                keys: 4,
                commits: 12,
                flush_every: 5,
                ..uncompressed
            },
        ),
        (
            "large-compressed",
            FixtureSpec {
                value_bytes_end: 9_000,
                keys: 6,
                commits: 20,
                flush_every: 9,
                ..compressed
            },
        ),
    ]
}

/// Builds a database whose default keyspace is a single table with a partitioned (two-level) index.
/// Normally only large tables have one.
fn partitioned() -> Result<Fixture, Failure> {
    let mut specimen =
        Fixture::create(&FixtureSpec { shutdown: Shutdown::Flushed, commits: 80, ..recipe() })?;
    let disk = disk_of(&specimen.files).map_err(|error| error.to_string())?;
    let all = specimen
        .state(specimen.commits())
        .ok_or("the expected final state of the closed database is missing")?;
    replace_table(&disk, all, &specimen.options.default_keyspace)
        .map_err(|error| format!("cannot write the table with a partitioned index: {error}"))?;
    let db = open(&disk, &specimen.options)
        .map_err(|error| format!("cannot open the database with a partitioned index: {error}"))?;
    // The open above deleted the replaced tables.
    db.close()
        .map_err(|error| format!("cannot close the database with a partitioned index: {error}"))?;
    specimen.files = files_of(&disk).map_err(|error| error.to_string())?;
    Ok(specimen)
}

fn replace_table(
    disk: &SimDisk,
    state: &Map,
    options: &KeyspaceOptions,
) -> treering_lsm::Result<()> {
    /// Small enough that a table of a few blocks needs several index partitions.
    const FLAT_INDEX_BYTES_MAX: usize = 100;
    let directory = PathBuf::from(DIRECTORY);
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let budget = MemoryBudget::new(MEMORY_LIMIT_MIN);
    let context = TableContext {
        disk: Arc::clone(&disk),
        directory: directory.clone(),
        direct: false,
        cache: BlockCache::new(Arc::clone(&budget)),
        budget,
        pending_deletions: Default::default(),
    };
    let Some(mut set) = VersionSet::recover(Arc::new(context))? else { return Ok(()) };
    let number = FileNumber(set.next_file());
    let spec = TableSpec {
        table_id: number.0,
        block_bytes: options.block_bytes,
        compression: options.compression[1],
        filter: options.filter,
        prefix_bytes: options.prefix_bytes,
        keyspace: KeyspaceId(0),
        level: 1,
        direct: false,
        applied: 0,
    };
    let mut writer = TableWriter::create(&disk, &name::table(&directory, number), spec)?;
    writer.set_flat_index_max(FLAT_INDEX_BYTES_MAX);
    for ((_, key), value) in state.range((0, Vec::new())..(1, Vec::new())) {
        writer.add(key, Tag::new(set.last_sequence(), TagKind::Put), value)?;
    }
    let mut edit =
        VersionEdit { added: vec![(KeyspaceId(0), 1, writer.finish()?)], ..Default::default() };
    for (level, tables) in set.keyspaces()[0].version.levels().iter().enumerate() {
        let numbers = tables.tables().iter().map(|table| table.number());
        edit.removed.extend(numbers.map(|number| (KeyspaceId(0), level as u8, number)));
    }
    set.rewrite(FileNumber(number.0 + 1), &edit)?;
    set.close()
}

/// Truncates the preallocated zeros at the end of each WAL segment to less than 2 blocks. Flipping
/// the rest would add many cases and no coverage.
fn trim_segments(files: &mut Files) {
    const BLOCK_BYTES: usize = 4096;
    for (_, bytes) in files.iter_mut().filter(|(name, _)| name.ends_with(".wal")) {
        let used = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1);
        let kept = used.next_multiple_of(BLOCK_BYTES) + BLOCK_BYTES;
        if kept < bytes.len() {
            Arc::make_mut(bytes).truncate(kept);
        }
    }
}

fn targets_of(
    name: &'static str,
    mut specimen: Fixture,
    pick: &dyn Fn(Kind) -> bool,
) -> Result<Vec<Target>, Failure> {
    trim_segments(&mut specimen.files);
    let disk = disk_of(&specimen.files).map_err(|error| error.to_string())?;
    let fresh = disk.after_kill();
    let db = open(&fresh, &specimen.options).map_err(|error| format!("{name}: {error}"))?;
    let known = Some(OpenBaseline { trace: fresh.trace(), commits: specimen.commits() });
    drop(db);
    let keyspaces = keyspaces_of_tables(&disk).map_err(|error| format!("{name}: {error}"))?;
    let database = Arc::new(Database { name, specimen, disk, known });
    let mut targets = Vec::new();
    for file in database.specimen.files.keys() {
        let Some(kind) = Kind::from_file_name(file).filter(|kind| pick(*kind)) else { continue };
        let all = (0..KEYSPACE_NAMES.len() as u8).collect();
        let keyspaces = match kind {
            Kind::Table => {
                keyspaces.iter().filter(|(table, _)| table == file).map(|(_, k)| *k).collect()
            }
            _ => all,
        };
        let path = Path::new(DIRECTORY).join(file);
        let database = Arc::clone(&database);
        targets.push(Target { database, file: file.clone(), path, kind, keyspaces });
    }
    Ok(targets)
}

/// Returns the file name and keyspace of every table that the manifest has added.
fn keyspaces_of_tables(disk: &SimDisk) -> treering_lsm::Result<Vec<(String, u8)>> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let contents = manifest::read(&disk, Path::new(DIRECTORY))?;
    let edits = contents.map(|contents| contents.edits).unwrap_or_default();
    let added = edits.iter().flat_map(|edit| &edit.added);
    Ok(added.map(|(id, _, info)| (format!("{:06}.sst", info.table_id), id.0 as u8)).collect())
}
