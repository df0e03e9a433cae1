//! Builds the files whose bits are flipped. They come from a few small databases that together
//! contain every kind of file and every kind of block.

use crate::runner::TestFailure;
use crate::workload::{
    BlobOptions, Contents, DIRECTORY, Files, Fixture, FixtureSpec, KEYSPACE_NAMES, OpenBaseline,
    Shutdown, create_disk, open, other_keyspace_options, read_files, tiny_options,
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
use treering_lsm::version::set::VersionSet;
use treering_lsm::version::table::TableContext;
use treering_lsm::{Compression, FilterPolicy, KeyspaceOptions};

/// The approximate number of bits that one case flips.
const SHARD_BITS: u64 = 256;

/// The kind of a database file. `Segment` and `Ring` are the WAL's segments and ring buffer file.
/// `Ballast` reserves space that the engine frees when the disk is full.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum TargetKind {
    Current,
    Manifest,
    Segment,
    Ring,
    Table,
    Blob,
    Ballast,
}

impl TargetKind {
    /// Classifies a file by name. Returns `None` for kinds of files that have no content.
    fn from_file_name(name: &str) -> Option<TargetKind> {
        match (name, name::parse(name)?) {
            (name::CURRENT, _) => Some(TargetKind::Current),
            (name::BALLAST, _) => Some(TargetKind::Ballast),
            (_, FileKind::Manifest(_)) => Some(TargetKind::Manifest),
            (_, FileKind::Table(_)) => Some(TargetKind::Table),
            (_, FileKind::Blob(_)) => Some(TargetKind::Blob),
            (_, FileKind::Wal(_)) => Some(TargetKind::Segment),
            (_, FileKind::Ring) => Some(TargetKind::Ring),
            _ => None,
        }
    }

    pub(super) fn label(self) -> &'static str {
        match self {
            TargetKind::Current => "current",
            TargetKind::Manifest => "manifest",
            TargetKind::Segment => "segment",
            TargetKind::Ring => "ring",
            TargetKind::Table => "table",
            TargetKind::Blob => "blob",
            TargetKind::Ballast => "ballast",
        }
    }
}

/// A database whose files are corrupted.
#[derive(Debug)]
pub(super) struct Database {
    name: &'static str,
    pub(super) fixture: Fixture,
    /// The intact files. Each flip is applied to a copy of this disk.
    pub(super) disk: SimDisk,
    pub(super) baseline: Option<OpenBaseline>,
}

/// A file whose bits are flipped.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) database: Arc<Database>,
    pub(super) file: String,
    pub(super) path: PathBuf,
    pub(super) kind: TargetKind,
    /// The keyspaces that corruption of this file can affect.
    pub(super) keyspaces: Vec<u8>,
}

impl Target {
    pub(super) fn name(&self) -> String {
        format!("{} of database {:?}", self.file, self.database.name)
    }

    pub(super) fn bit_count(&self) -> u64 {
        self.database.fixture.files[&self.file].len() as u64 * 8
    }

    /// Returns the number of shards, and therefore cases, for this file. The number is odd so that
    /// each shard covers all 8 bit positions within a byte.
    pub(super) fn shard_count(&self) -> u64 {
        self.bit_count().div_ceil(SHARD_BITS) | 1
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
pub(super) fn targets() -> Result<&'static [Target], TestFailure> {
    static TARGETS: OnceLock<Result<Vec<Target>, TestFailure>> = OnceLock::new();
    TARGETS.get_or_init(build_targets).as_deref().map_err(Clone::clone)
}

fn base_spec() -> FixtureSpec {
    let mut options = tiny_options();
    // Avoid querying the core count on every open.
    options.background_jobs = Some(2);
    options.default_keyspace.compression = [Compression::None; 7];
    BlobOptions::OFF.apply_to(&mut options.default_keyspace);
    FixtureSpec {
        seed: 7,
        options,
        other_keyspace: BlobOptions::OFF.with(other_keyspace_options()),
        commit_count: 150,
        key_count: 40,
        value_bytes_end: 90,
        flush_every: 40,
        sync_one_in: 30,
        earlier_runs: 1,
        shutdown: Shutdown::Closed,
    }
}

fn build_targets() -> Result<Vec<Target>, TestFailure> {
    let is_wal = |kind| matches!(kind, TargetKind::Segment | TargetKind::Ring);
    let is_table = |kind| kind == TargetKind::Table;
    let mut all_targets = Vec::new();
    let mut add =
        |name, fixture, includes_kind: &dyn Fn(TargetKind) -> bool| -> Result<(), TestFailure> {
            all_targets.extend(targets_of(name, fixture, includes_kind)?);
            Ok(())
        };
    add("closed", Fixture::create(&base_spec())?, &|_| true)?;
    let killed = FixtureSpec { shutdown: Shutdown::Killed, ..base_spec() };
    add("killed", Fixture::create(&killed)?, &|_| true)?;
    // Nothing is flushed, and the WAL ring buffer holds the only copy of the latest commits.
    let unflushed = FixtureSpec { flush_every: 0, commit_count: 60, earlier_runs: 0, ..killed };
    add("unflushed", Fixture::create(&unflushed)?, &is_wal)?;
    // Without the ring buffer, the WAL segments hold the only copy of the WAL.
    let mut without_ring = Fixture::create(&base_spec())?;
    without_ring.files.remove(name::RING);
    add("without-ring", without_ring, &is_wal)?;
    let is_data_or_manifest =
        |kind| matches!(kind, TargetKind::Table | TargetKind::Blob | TargetKind::Manifest);
    add("blob-files", Fixture::create(&blob_spec())?, &is_data_or_manifest)?;
    for (name, spec) in table_specs() {
        add(name, Fixture::create(&spec)?, &is_table)?;
    }
    add("partitioned", partitioned_fixture()?, &is_table)?;
    Ok(all_targets)
}

/// Returns the spec of a database with blob files: uncompressed in one keyspace, and compressed and
/// with inline bytes in the other.
fn blob_spec() -> FixtureSpec {
    let mut spec = FixtureSpec {
        shutdown: Shutdown::Flushed,
        commit_count: 70,
        key_count: 16,
        value_bytes_end: 200,
        flush_every: 20,
        earlier_runs: 0,
        ..base_spec()
    };
    BlobOptions::SMALLEST.apply_to(&mut spec.options.default_keyspace);
    BlobOptions { min_bytes: Some(40), inline_bytes: 4, is_uncompressed: false }
        .apply_to(&mut spec.other_keyspace);
    spec
}

/// Returns the specs of databases in which only tables are corrupted. They cover each compression
/// type, each filter type and large values.
fn table_specs() -> Vec<(&'static str, FixtureSpec)> {
    let keyspace_options = |compression, filter| {
        let mut keyspace = BlobOptions::OFF.with(tiny_options().default_keyspace);
        keyspace.compression = [compression; 7];
        keyspace.filter = filter;
        keyspace
    };
    let flushed = |default: KeyspaceOptions, other_keyspace| {
        let mut spec = FixtureSpec { shutdown: Shutdown::Flushed, other_keyspace, ..base_spec() };
        spec.options.default_keyspace = default;
        spec
    };
    let no_compression = Compression::None;
    let blocked = FilterPolicy::Blocked { bits: 10 };
    let standard = FilterPolicy::Standard { bits: 10 };
    let compressed = flushed(
        keyspace_options(Compression::Lz4, blocked),
        keyspace_options(Compression::Zstd, standard),
    );
    let uncompressed = flushed(
        keyspace_options(no_compression, FilterPolicy::None),
        keyspace_options(no_compression, blocked),
    );
    vec![
        (
            "compressed",
            FixtureSpec {
                value_bytes_end: 300,
                commit_count: 60,
                flush_every: 25,
                ..compressed.clone()
            },
        ),
        ("uncompressed", FixtureSpec { commit_count: 60, flush_every: 25, ..uncompressed.clone() }),
        (
            "large-values",
            FixtureSpec {
                value_bytes_end: 4_000,
                key_count: 4,
                commit_count: 12,
                flush_every: 5,
                ..uncompressed
            },
        ),
        (
            "large-compressed",
            FixtureSpec {
                value_bytes_end: 9_000,
                key_count: 6,
                commit_count: 20,
                flush_every: 9,
                ..compressed
            },
        ),
    ]
}

/// Builds a database whose default keyspace is a single table with a partitioned (two-level) index.
/// Normally only large tables have one.
fn partitioned_fixture() -> Result<Fixture, TestFailure> {
    let mut fixture = Fixture::create(&FixtureSpec {
        shutdown: Shutdown::Flushed,
        commit_count: 80,
        ..base_spec()
    })?;
    let disk = create_disk(&fixture.files).map_err(|error| error.to_string())?;
    let final_state = fixture
        .state_after(fixture.commit_count())
        .ok_or("the expected final state of the closed database is missing")?;
    replace_table(&disk, final_state, &fixture.options.default_keyspace)
        .map_err(|error| format!("cannot write the table with a partitioned index: {error}"))?;
    let db = open(&disk, &fixture.options)
        .map_err(|error| format!("cannot open the database with a partitioned index: {error}"))?;
    // The open above deleted the replaced tables.
    db.close()
        .map_err(|error| format!("cannot close the database with a partitioned index: {error}"))?;
    fixture.files = read_files(&disk).map_err(|error| error.to_string())?;
    Ok(fixture)
}

fn replace_table(
    disk: &SimDisk,
    state: &Contents,
    options: &KeyspaceOptions,
) -> treering_lsm::Result<()> {
    /// Small enough that a table of a few blocks needs several index partitions.
    const FLAT_INDEX_BYTES_MAX: usize = 100;
    let directory = PathBuf::from(DIRECTORY);
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let budget = MemoryBudget::new(MEMORY_LIMIT_MIN);
    let context = TableContext::new(Arc::clone(&disk), directory.clone(), budget);
    let Some(mut version_set) = VersionSet::recover(Arc::new(context))? else { return Ok(()) };
    let number = FileNumber(version_set.next_file_number());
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
        writer.add(key, Tag::new(version_set.last_sequence(), TagKind::Put), value)?;
    }
    let mut edit = VersionEdit {
        added_tables: vec![(KeyspaceId(0), 1, writer.finish()?)],
        ..Default::default()
    };
    let keyspace = version_set.keyspace("default").expect("the default keyspace always exists");
    for (level, tables) in keyspace.version.levels().iter().enumerate() {
        let numbers = tables.tables().iter().map(|table| table.number());
        edit.removed_tables.extend(numbers.map(|number| (KeyspaceId(0), level as u8, number)));
    }
    version_set.rewrite(FileNumber(number.0 + 1), &edit)?;
    version_set.close()
}

/// Truncates the preallocated zeros at the end of each WAL segment to less than 2 blocks. Flipping
/// the rest would add many cases and no coverage.
fn trim_segments(files: &mut Files) {
    const BLOCK_BYTES: usize = 4096;
    for (_, bytes) in files.iter_mut().filter(|(name, _)| name.ends_with(".wal")) {
        let used_bytes = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1);
        let trimmed_bytes = used_bytes.next_multiple_of(BLOCK_BYTES) + BLOCK_BYTES;
        if trimmed_bytes < bytes.len() {
            Arc::make_mut(bytes).truncate(trimmed_bytes);
        }
    }
}

fn targets_of(
    name: &'static str,
    mut fixture: Fixture,
    includes_kind: &dyn Fn(TargetKind) -> bool,
) -> Result<Vec<Target>, TestFailure> {
    trim_segments(&mut fixture.files);
    let disk = create_disk(&fixture.files).map_err(|error| error.to_string())?;
    let disk_copy = disk.after_kill();
    let db = open(&disk_copy, &fixture.options).map_err(|error| format!("{name}: {error}"))?;
    let baseline = Some(OpenBaseline { trace: disk_copy.trace(), commits: fixture.commit_count() });
    drop(db);
    let keyspaces = keyspaces_of_tables(&disk).map_err(|error| format!("{name}: {error}"))?;
    let database = Arc::new(Database { name, fixture, disk, baseline });
    let mut targets = Vec::new();
    for file in database.fixture.files.keys() {
        let Some(kind) = TargetKind::from_file_name(file).filter(|kind| includes_kind(*kind))
        else {
            continue;
        };
        let all_keyspaces = (0..KEYSPACE_NAMES.len() as u8).collect();
        let keyspaces = match kind {
            TargetKind::Table => keyspaces
                .iter()
                .filter(|(table, _)| table == file)
                .map(|(_, keyspace)| *keyspace)
                .collect(),
            _ => all_keyspaces,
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
    let added = edits.iter().flat_map(|edit| &edit.added_tables);
    Ok(added.map(|(id, _, info)| (format!("{:06}.sst", info.table_id), id.0 as u8)).collect())
}
