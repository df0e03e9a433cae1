//! Checks the on-disk format against its specification, docs/internals/format.md.
//!
//! An independent reader, written only from the specification, decodes every byte of a database and
//! must find the same contents as the engine. The golden databases in `tests/golden` were written
//! by earlier releases, and every later release must be able to read them.
//!
//! The reader's modules follow the sections of the specification. They share nothing with the
//! engine except the third-party crates for checksums, hashing and compression.
#![allow(unreachable_pub, reason = "test code")]

mod blob;
mod bytes;
mod changes;
mod filter;
mod later;
mod manifest;
mod table;
mod upgrade;
mod v2;
mod v3;
mod v4;
mod wal;

use crate::common::{self, Random, other_options, tiny_options};
use blob::{BlobCoverage, POINTER_KIND, Pointer};
use changes::ChangeFileSummary;
use manifest::{KeyspaceInfo, Manifest};
use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::time::Duration;
use table::TableCoverage;
use treering_lsm::base::clock::{Clock, ManualClock};
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, read_whole};
use treering_lsm::{
    Db, Durability, Environment, IngestOptions, IoBackend, KeyspaceOptions, Options, ReadOptions,
    SstFileWriter, WriteBatch, WriteOptions,
};
use wal::WalSummary;

/// The files of a database directory, by name.
pub type Files = BTreeMap<String, Vec<u8>>;
/// The visible contents of a database: a map from (keyspace name, key) to value.
type Contents = BTreeMap<(String, Vec<u8>), Vec<u8>>;

/// A table entry, a WAL operation or a range tombstone.
///
/// `kind` is 0 for a delete, 1 for a put, 2 for a range tombstone and 3 for a merge operand. A
/// range tombstone covers `key..value`, and an empty `value` means no upper bound. A table entry
/// has kind 4 until its blob pointer has been replaced by the value.
#[derive(Debug)]
pub struct Entry {
    pub keyspace: u64,
    pub key: Vec<u8>,
    pub sequence: u64,
    pub kind: u8,
    pub value: Vec<u8>,
}

/// The result of decoding a database with the independent reader.
struct DecodedDatabase {
    contents: Contents,
    tables: TableCoverage,
    blobs: BlobCoverage,
    wal: WalSummary,
    range_tombstones: RangeTombstoneCounts,
    /// The number of values computed from merge operands.
    merged_values: usize,
    manifest: Manifest,
    changes: ChangeFileSummary,
}

/// The versions of one key, newest first. Each is paired with the sequence number up to which range
/// tombstones have already been applied to its table.
type Versions<'e> = BTreeMap<Reverse<u64>, (&'e Entry, u64)>;

/// Counts of the range tombstones in a database, and of the entries that they cover.
#[derive(Debug, Default)]
struct RangeTombstoneCounts {
    in_wal: usize,
    in_manifest: usize,
    /// Entries hidden by a range tombstone.
    hidden: usize,
    /// Entries that a range tombstone covers but does not hide, because it has already been applied
    /// to their table or has been removed from the manifest.
    exempt: usize,
}

impl Entry {
    /// Returns true if this range tombstone is newer than `other` and contains its key.
    fn covers(&self, other: &Entry) -> bool {
        self.sequence > other.sequence && self.contains_key(other)
    }

    /// Returns true if this range contains the key of `other`.
    fn contains_key(&self, other: &Entry) -> bool {
        self.keyspace == other.keyspace
            && self.key <= other.key
            && (self.value.is_empty() || other.key < self.value)
    }
}

/// Decodes and checks every byte of every file in a database directory.
///
/// `allow_orphans` permits tables, blob files and change files that the manifest does not
/// reference, which a killed database may leave behind.
fn decode_database(files: &Files, allow_orphans: bool) -> DecodedDatabase {
    let manifest_number = manifest::decode_current(&files["CURRENT"]);
    let manifest_name = format!("MANIFEST-{manifest_number:06}");
    let manifest = manifest::decode(manifest_number, &files[&manifest_name]);
    let mut tables = TableCoverage::default();
    let mut entries = Vec::new();
    let (mut blob_files, mut blobs) = (BTreeMap::new(), BlobCoverage::default());
    for (id, (keyspace, _level, info)) in &manifest.tables {
        assert!(*id < manifest.next_file && info.sequence_max <= manifest.last_sequence);
        let bytes = &files[&format!("{id:06}.sst")];
        let mut table_entries = table::decode(*keyspace, info, bytes, &mut tables);
        for (&number, &(file_bytes, _)) in &info.blob_references {
            let bytes = &files[&format!("{number:06}.blob")];
            assert!(number < manifest.next_file && !manifest.tables.contains_key(&number));
            let file = blob::decode_file(number, bytes, file_bytes as usize);
            blob_files.entry(number).or_insert(file);
        }
        for entry in table_entries.iter_mut().filter(|entry| entry.kind == POINTER_KIND) {
            let value = Pointer::decode(&entry.value).resolve(&mut blob_files, &mut blobs);
            (entry.kind, entry.value) = (1, value);
        }
        entries.extend(table_entries.into_iter().map(|entry| (entry, info.applied_sequence)));
    }
    blobs.garbage_records = blob::count_garbage(&blob_files);
    let wal = wal::decode(files, manifest.wal_epoch, manifest.wal_start, manifest.durable_lsn);
    let mut changes = ChangeFileSummary::default();
    for (name, bytes) in files {
        let number = name.split('.').next().and_then(|stem| stem.parse::<u64>().ok());
        match name.as_str() {
            "LOCK" => assert!(bytes.is_empty()),
            "BALLAST" => assert!(bytes.iter().all(|&byte| byte == 0)),
            "CURRENT" | "RING" => {}
            name if *name == manifest_name || name.ends_with(".wal") => {}
            name if *name == format!("MIRROR-{manifest_number:06}") => {
                assert!(manifest.version >= 4 && files[&manifest_name].starts_with(bytes));
                assert!(allow_orphans || *bytes == files[&manifest_name]);
            }
            name if name.ends_with(".chg") => {
                let first = number.unwrap();
                if first <= manifest.change_files_valid_up_to {
                    changes::decode_change_file(first, bytes, &mut changes);
                } else {
                    assert!(
                        allow_orphans,
                        "{name} is an orphaned change file from an unfinished flush"
                    );
                }
            }
            name if name.ends_with(".blob") => assert!(
                allow_orphans || blob_files.contains_key(&number.unwrap()),
                "{name} is an orphaned blob file"
            ),
            name => assert!(
                name.ends_with(".sst")
                    && (allow_orphans || manifest.tables.contains_key(&number.unwrap())),
                "{name} is an orphaned or unknown file"
            ),
        }
    }

    let (in_wal, operations): (Vec<_>, Vec<_>) = wal.entries.iter().partition(|op| op.kind == 2);
    let mut versions = BTreeMap::<(u64, &[u8]), Versions<'_>>::new();
    let in_tables = entries.iter().map(|(entry, applied_sequence)| (entry, *applied_sequence));
    for (entry, applied_sequence) in in_tables.chain(operations.into_iter().map(|entry| (entry, 0)))
    {
        if !manifest.dropped_keyspaces.contains(&entry.keyspace) {
            let key_versions = versions.entry((entry.keyspace, &entry.key)).or_default();
            key_versions.insert(Reverse(entry.sequence), (entry, applied_sequence));
        }
    }
    let mut range_tombstones = RangeTombstoneCounts {
        in_wal: in_wal.len(),
        in_manifest: manifest.range_tombstones.len(),
        ..RangeTombstoneCounts::default()
    };
    assert!(manifest.range_tombstones.iter().all(|range| range.sequence <= manifest.last_sequence));
    let mut is_hidden = |entry: &Entry, applied_sequence: u64| {
        let is_removed = |&(index, range): &(usize, &Entry)| {
            manifest.removed_range_tombstones.iter().any(|(count, removal)| {
                index < *count && removal.sequence >= range.sequence && removal.contains_key(entry)
            })
        };
        let in_manifest =
            manifest.range_tombstones.iter().enumerate().filter(|(_, range)| range.covers(entry));
        let (removed, in_manifest): (Vec<_>, Vec<_>) = in_manifest.partition(is_removed);
        let covering = in_wal.iter().copied().filter(|range| range.covers(entry));
        let mut covering =
            covering.chain(in_manifest.into_iter().map(|(_, range)| range)).peekable();
        let is_exempt = covering.peek().is_some_and(|range| range.sequence <= applied_sequence);
        range_tombstones.exempt += usize::from(is_exempt || !removed.is_empty());
        let is_hidden = covering.any(|range| range.sequence > applied_sequence);
        range_tombstones.hidden += usize::from(is_hidden);
        is_hidden
    };
    let (mut contents, mut merged_values) = (Contents::new(), 0);
    for ((keyspace, key), key_versions) in versions {
        let (mut operands, mut base) = (Vec::new(), None);
        for (entry, applied_sequence) in key_versions.into_values() {
            if entry.kind == 0 || is_hidden(entry, applied_sequence) {
                break;
            }
            if entry.kind == 1 {
                base = Some(&entry.value[..]);
                break;
            }
            operands.push(&entry.value[..]);
        }
        let KeyspaceInfo { name, operator, .. } = &manifest.keyspaces[&keyspace];
        if operands.is_empty() && base.is_none() {
            continue;
        }
        // These databases use only the "append" operator, which concatenates operands to the value.
        assert!(operands.is_empty() || operator == "append");
        merged_values += usize::from(!operands.is_empty());
        let parts: Vec<&[u8]> = base.into_iter().chain(operands.into_iter().rev()).collect();
        contents.insert((name.clone(), key.to_vec()), parts.concat());
    }
    for keyspace in manifest.keyspaces.values() {
        assert!(keyspace.compression.iter().all(|&kind| kind <= 2) && keyspace.filter[0] <= 2);
        assert!((1 << 10..=1 << 20).contains(&keyspace.block_bytes));
    }
    DecodedDatabase {
        contents,
        tables,
        blobs,
        wal,
        range_tombstones,
        merged_values,
        manifest,
        changes,
    }
}

/// Returns the contents as read by the engine, checking that scans and point gets agree.
fn engine_contents(db: &Db) -> Contents {
    let mut contents = Contents::new();
    for name in db.keyspace_names() {
        let keyspace = db.keyspace(&name).unwrap();
        for entry in keyspace.range(.., &ReadOptions::default()).unwrap() {
            let (key, value) = entry.unwrap();
            let get_value = keyspace.get(&key).unwrap();
            assert_eq!(get_value.as_deref(), Some(&value[..]));
            contents.insert((name.clone(), key), value.to_vec());
        }
    }
    contents
}

fn golden_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden")
}

/// Returns the sorted names of the golden databases.
fn versions() -> Vec<String> {
    let names = std::fs::read_dir(golden_directory()).unwrap();
    let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.filter(|name| !name.ends_with(".txt")).collect();
    names.sort();
    names
}

fn golden_files(version: &str) -> Files {
    let entries = std::fs::read_dir(golden_directory().join(version)).unwrap();
    let read = entries.map(|entry| {
        let entry = entry.unwrap();
        (entry.file_name().into_string().unwrap(), std::fs::read(entry.path()).unwrap())
    });
    read.collect()
}

/// Asserts that `contents` matches the `.txt` file that accompanies the golden database.
fn assert_matches_golden_text(version: &str, contents: &Contents) {
    let text = std::fs::read_to_string(golden_directory().join(format!("{version}.txt"))).unwrap();
    let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
    assert_eq!(text_lines(contents), lines);
}

/// Formats `contents` as the lines of a `.txt` file.
fn text_lines(contents: &Contents) -> Vec<String> {
    let lines = contents.iter().map(|((keyspace, key), value)| {
        let value = if value.len() <= 200 {
            value.escape_ascii().to_string()
        } else {
            format!("#{} {:08x}", value.len(), crc32c::crc32c(value))
        };
        format!("{keyspace}\t{}\t{value}", key.escape_ascii())
    });
    lines.collect()
}

/// Saves a new golden database in the directory that the environment variable `variable` names, if
/// it is set. `generator` is the file that built the database.
fn save_golden_if_requested(variable: &str, generator: &str, files: &Files, contents: &Contents) {
    let Some(target) = std::env::var_os(variable).map(PathBuf::from) else { return };
    std::fs::create_dir(&target).expect("golden files are never overwritten");
    for (name, bytes) in files {
        std::fs::write(target.join(name), bytes).unwrap();
    }
    let header =
        format!("# keyspace TAB key TAB value, or #length and CRC-32C; made by {generator}");
    let text = format!("{header}\n{}\n", text_lines(contents).join("\n"));
    std::fs::write(target.with_extension("txt"), text).unwrap();
}

/// Every release must be able to read the files written by earlier releases.
#[test]
fn engine_reads_the_golden_databases() {
    assert_eq!(versions(), ["v1", "v1-later", "v2", "v3", "v4", "v4-later"]);
    for version in versions() {
        for io in [IoBackend::Posix, IoBackend::Auto] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("db");
            std::fs::create_dir(&path).unwrap();
            for (name, bytes) in golden_files(&version) {
                std::fs::write(path.join(name), bytes).unwrap();
            }
            let mut options = Options::default();
            options.io = io;
            options.memory_limit = 4 << 20;
            options.create_if_missing = false;
            // The first pass recovers from the WAL, and the second reads only tables.
            for _pass in 0..2 {
                let db = Db::open(&path, options.clone()).unwrap();
                assert_matches_golden_text(&version, &engine_contents(&db));
                assert!(db.get(b"absent").unwrap().is_none());
                db.verify().unwrap();
                db.close().unwrap();
            }
        }
    }
}

/// The format specification must be sufficient to decode a database.
#[test]
fn independent_reader_decodes_golden_v1() {
    let decoded = decode_database(&golden_files("v1"), false);
    assert_matches_golden_text("v1", &decoded.contents);
    let TableCoverage {
        blocks_by_compression,
        filters,
        older_versions,
        tombstones,
        sequence_zero,
        ..
    } = decoded.tables;
    assert!(blocks_by_compression.iter().all(|&count| count > 0), "{blocks_by_compression:?}");
    assert!(filters.iter().all(|&count| count > 0), "{filters:?}");
    assert!(
        older_versions > 0 && tombstones > 0 && sequence_zero > 0,
        "too little coverage: {older_versions} older versions, {tombstones} tombstones"
    );
    let [_, full, first, _, last, mark, ..] = decoded.wal.fragments;
    assert!(full > 0 && first > 0 && last > 0 && mark > 0, "{:?}", decoded.wal.fragments);
    assert!(decoded.wal.durable_lsn > 0 && decoded.wal.durable_lsn < decoded.wal.end);
    assert!(decoded.wal.entries.iter().any(|entry| entry.keyspace == 2));
}

fn assert_every_flip_is_detected(name: &str, bytes: &[u8], read: impl Fn(&[u8])) -> usize {
    read(bytes);
    for offset in 0..bytes.len() {
        let mut corrupted = bytes.to_vec();
        corrupted[offset] ^= 1 << (offset % 8);
        let result = catch_panic_silently(|| read(&corrupted));
        assert!(result.is_err(), "{name}: a bit flip in byte {offset} was not detected");
    }
    bytes.len()
}

/// Runs `body` and catches any panic without printing its message.
fn catch_panic_silently(body: impl FnOnce()) -> std::thread::Result<()> {
    thread_local!(static QUIET: Cell<bool> = const { Cell::new(false) });
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !QUIET.get() {
                previous_hook(info);
            }
        }));
    });
    QUIET.set(true);
    let result = std::panic::catch_unwind(AssertUnwindSafe(body));
    QUIET.set(false);
    result
}

fn files_of(disk: &SimDisk) -> Files {
    let directory = Path::new("/db");
    let read = |name: String| {
        let bytes = read_whole(disk, &directory.join(&name), u64::MAX).unwrap();
        (name, bytes)
    };
    disk.list(directory).unwrap().into_iter().map(read).collect()
}

/// Counts of the other format features that the random databases cover.
#[derive(Debug, Default)]
struct FeatureCoverage {
    expired: usize,
    merged_values: usize,
    dropped: usize,
    ingested: usize,
    blob_values: usize,
    inline_pointers: usize,
    garbage_records: usize,
    /// The number of edits that changed keyspace options.
    option_changes: usize,
    /// The number of manifests with a keyspace whose TTL was set after its creation.
    ttl_added_later: usize,
    /// Change file frame counts, indexed by kind.
    frames: [usize; 5],
}

fn append_options() -> KeyspaceOptions {
    let mut options = other_options();
    options.merge_operator = Some("append".to_owned());
    options
}

fn short_ttl_options() -> KeyspaceOptions {
    let mut options = tiny_options().default_keyspace;
    options.ttl = short_ttl();
    options
}

fn short_ttl() -> Option<Duration> {
    Some(Duration::from_secs(3))
}

/// Ingests an SST file with a few puts and deletes, and applies them to `model`.
fn ingest(db: &Db, disk: &SimDisk, random: &mut Random, model: &mut Contents) {
    let (shared_disk, path) = (Arc::new(disk.clone()) as Arc<dyn Disk>, Path::new("/file"));
    let mut writer = SstFileWriter::create_on(&shared_disk, path, &other_options()).unwrap();
    for number in (random.below(300)..).step_by(7).take(9) {
        let key = format!("key{number:03}").into_bytes();
        let model_key = ("default".to_owned(), key.clone());
        if random.one_in(3) {
            writer.delete(&key).unwrap();
            model.remove(&model_key);
        } else {
            writer.put(&key, b"from outside").unwrap();
            model.insert(model_key, b"from outside".to_vec());
        }
    }
    writer.finish().unwrap();
    db.default_keyspace().ingest(&[path], &IngestOptions::default()).unwrap();
    disk.remove(path).unwrap();
}

/// Decodes random databases, both after a process kill at a random point and after a clean close.
#[test]
#[ignore = "ci"]
fn independent_reader_decodes_random_databases() {
    let mut table_coverage = TableCoverage::default();
    let mut fragments = [0; 8];
    let mut ranges = RangeTombstoneCounts::default();
    let mut features = FeatureCoverage::default();
    for seed in 0..20 {
        let mut random = Random::new(seed);
        let disk = SimDisk::new(seed);
        let clock = Arc::new(ManualClock::default());
        let mut model = Contents::new();
        let mut options = tiny_options();
        options.change_log_bytes = [0, 64 << 10][random.below(2) as usize];
        options.default_keyspace.blob_min_bytes = [None, Some(16), Some(768)][seed as usize % 3];
        options.default_keyspace.blob_inline_bytes = [0, 5][seed as usize % 2];
        for session in 0..3 {
            let environment = Environment::manual(Arc::new(disk.clone()));
            let environment =
                Environment { clock: Arc::clone(&clock) as Arc<dyn Clock>, ..environment };
            let db = Db::open_in(environment, "/db", options.clone()).unwrap();
            if session == 0 {
                db.create_keyspace("other", append_options()).unwrap();
                db.create_keyspace("brief", short_ttl_options()).unwrap();
            }
            let temporary = format!("life {session}");
            let temporary = db.create_keyspace(&temporary, other_options()).unwrap();
            let expiring = db.keyspace("brief").unwrap();
            let keyspaces = [db.default_keyspace().clone(), db.keyspace("other").unwrap()];
            let mut snapshot = None;
            for _ in 0..random.below(700) {
                match random.below(60) {
                    0 => db.flush().unwrap(),
                    1 => snapshot = Some(db.snapshot()),
                    2..=5 => drop(db.step().unwrap()),
                    8 => {
                        clock.sleep(Duration::from_millis(random.below(900)));
                        db.step().unwrap();
                    }
                    9 => {
                        let number = [random.below(400), random.below(400)];
                        expiring.put(&number[0].to_le_bytes(), &[b'b'; 30]).unwrap();
                        temporary.put(&number[1].to_le_bytes(), &[b'p'; 30]).unwrap();
                    }
                    10 => {
                        let key = format!("key{:03}", random.below(400));
                        let operand = format!("+{}", random.below(50)).into_bytes();
                        keyspaces[1].merge(key.as_bytes(), &operand).unwrap();
                        let target = ("other".to_owned(), key.into_bytes());
                        model.entry(target).or_default().extend_from_slice(&operand);
                    }
                    12 => {
                        let keyspace =
                            [&expiring, &temporary, &keyspaces[1]][random.below(3) as usize];
                        let mut options = keyspace.options().unwrap();
                        options.block_bytes = 1 << (10 + random.below(3));
                        options.prefix_bytes = [None, Some(3)][random.below(2) as usize];
                        if keyspace.id() == expiring.id() {
                            options.ttl = [None, short_ttl()][random.below(2) as usize];
                        }
                        keyspace.set_options(options).unwrap();
                    }
                    11 if random.one_in(4) => ingest(&db, &disk, &mut random, &mut model),
                    7 => {
                        let guards = [random.below(400), random.below(400)];
                        let guards = guards.map(|number| format!("key{number:03}"));
                        keyspaces[0].set_guard_keys(&guards[..random.below(3) as usize]).unwrap();
                    }
                    6 => {
                        // A single put of any size is written to the WAL, whereas a large batch
                        // bypasses it.
                        let key = format!("key{:03}", random.below(400)).into_bytes();
                        let value = vec![b'v'; random.below(90_000) as usize];
                        let target = &keyspaces[random.below(2) as usize];
                        target.put(&key, &value).unwrap();
                        model.insert((target.name(), key), value);
                    }
                    _ => {
                        let mut batch = WriteBatch::new();
                        for _ in 0..1 + random.below(4) {
                            let keyspace = &keyspaces[random.below(2) as usize];
                            let key = format!("key{:03}", random.below(400));
                            let large = random.one_in(80);
                            let length = random.below(if large { 90_000 } else { 150 }) as usize;
                            let value: Vec<u8> = (0..length).map(|i| (i / 9) as u8).collect();
                            let target = (keyspace.name(), key.clone().into_bytes());
                            match random.below(40) {
                                0 => {
                                    // Delete up to 10 keys, or occasionally all keys from here on.
                                    let digits = if random.one_in(20) { 0 } else { 5 };
                                    let last = format!("{}~", &key[..digits]);
                                    let range = key.as_bytes()..last.as_bytes();
                                    batch.delete_range(keyspace, range.clone()).unwrap();
                                    model.retain(|(keyspace_name, key), _| {
                                        *keyspace_name != target.0 || !range.contains(&&key[..])
                                    });
                                }
                                1..=8 => {
                                    batch.delete(keyspace, key.as_bytes()).unwrap();
                                    model.remove(&target);
                                }
                                _ => {
                                    batch.put(keyspace, key.as_bytes(), &value).unwrap();
                                    model.insert(target, value);
                                }
                            }
                        }
                        let sync = random.one_in(20);
                        let durability = if sync { Durability::Sync } else { Durability::Buffered };
                        db.write(&batch, &WriteOptions { durability: Some(durability) }).unwrap();
                    }
                }
            }
            if random.one_in(2) {
                db.drop_keyspace(&temporary.name()).unwrap();
            }
            let decoded = decode_database(&files_of(&disk.after_kill()), true);
            assert_eq!(decoded.contents, engine_contents(&db), "seed {seed} session {session}");
            let is_modelled = |(target, _): &(&(String, Vec<u8>), _)| {
                ["default", "other"].contains(&&target.0[..])
            };
            assert!(
                decoded.contents.iter().filter(is_modelled).eq(&model),
                "seed {seed} session {session}"
            );
            let is_expiry = |range: &&Entry| range.keyspace == u64::from(expiring.id().0);
            features.expired += decoded.manifest.range_tombstones.iter().filter(is_expiry).count();
            features.blob_values += decoded.blobs.values_by_compression.iter().sum::<usize>();
            features.inline_pointers += decoded.blobs.inline_pointers;
            features.garbage_records += decoded.blobs.garbage_records;
            features.merged_values += decoded.merged_values;
            features.option_changes += decoded.manifest.option_changes;
            features.ttl_added_later += usize::from(decoded.manifest.ttl_added_later);
            features.dropped += decoded.manifest.dropped_keyspaces.len();
            let tables = decoded.manifest.tables.values();
            features.ingested += tables.filter(|(_, _, info)| info.ingested.is_some()).count();
            (1..5).for_each(|kind| features.frames[kind] += decoded.changes.frames[kind]);
            ranges.in_wal += decoded.range_tombstones.in_wal;
            ranges.in_manifest += decoded.range_tombstones.in_manifest;
            ranges.hidden += decoded.range_tombstones.hidden;
            ranges.exempt += decoded.range_tombstones.exempt;
            table_coverage.partitions += decoded.tables.partitions;
            table_coverage.older_versions += decoded.tables.older_versions;
            table_coverage.prefixes += decoded.tables.prefixes;
            (0..8).for_each(|kind| fragments[kind] += decoded.wal.fragments[kind]);
            drop(snapshot);
            drop((keyspaces, temporary, expiring));
            db.close().unwrap();
            let decoded_after_close = decode_database(&files_of(&disk), false);
            assert_eq!(
                decoded_after_close.contents, decoded.contents,
                "seed {seed} session {session}"
            );
            assert_eq!(
                decoded_after_close.wal.durable_lsn, decoded_after_close.wal.end,
                "the entire WAL should be durable after close"
            );
        }
    }
    assert!(table_coverage.older_versions > 0 && table_coverage.prefixes > 0, "{table_coverage:?}");
    assert!(ranges.in_wal > 0 && ranges.in_manifest > 0, "{ranges:?}");
    assert!(ranges.hidden > 0 && ranges.exempt > 0, "{ranges:?}");
    assert!(fragments[1..7].iter().all(|&count| count > 0), "{fragments:?}");
    assert!(
        features.expired > 0 && features.merged_values > 0 && features.dropped > 0,
        "{features:?}"
    );
    assert!(
        features.blob_values > 0 && features.inline_pointers > 0 && features.garbage_records > 0,
        "{features:?}"
    );
    assert!(features.option_changes > 0 && features.ttl_added_later > 0, "{features:?}");
    assert!(
        features.ingested > 0 && features.frames[1..4].iter().all(|&count| count > 0),
        "{features:?}"
    );
}

/// An index larger than 1 MiB is partitioned. Long keys reach that size with few entries.
#[test]
fn independent_reader_decodes_a_partitioned_index() {
    let disk = SimDisk::new(1);
    let mut options = tiny_options();
    options.memory_limit = 128 << 20;
    options.write_buffer_bytes = Some(32 << 20);
    options.default_keyspace.blob_min_bytes = None;
    options.default_keyspace.table_bytes = 64 << 20;
    let db = common::open(&disk, &options).unwrap();
    for number in 0..40u32 {
        let mut key = vec![b'x'; 60_000];
        key.extend_from_slice(&number.to_be_bytes());
        // A block ends only once it is several times larger than its separator.
        db.put(&key, &number.to_le_bytes().repeat(60_000)).unwrap();
    }
    db.flush().unwrap();
    let decoded = decode_database(&files_of(&disk.after_kill()), false);
    assert!(decoded.tables.partitions > 10, "only {} index partitions", decoded.tables.partitions);
    assert_eq!(decoded.contents, engine_contents(&db));
    assert_eq!(decoded.contents.len(), 40);
}

mod long {
    use super::*;

    /// The independent reader ignores no byte: it rejects a bit flip in any byte of a table, a blob
    /// file, the manifest or a change file.
    #[test]
    #[ignore = "long"]
    fn independent_reader_checks_every_byte() {
        for version in versions() {
            let files = golden_files(&version);
            let number = manifest::decode_current(&files["CURRENT"]);
            let bytes = &files[&format!("MANIFEST-{number:06}")];
            let read = |bytes: &[u8]| drop(manifest::decode(number, bytes));
            let decoded_manifest = manifest::decode(number, bytes);
            let mut flips = assert_every_flip_is_detected("MANIFEST", bytes, read);
            for (id, (keyspace, _, info)) in &decoded_manifest.tables {
                let read = |bytes: &[u8]| {
                    drop(table::decode(*keyspace, info, bytes, &mut TableCoverage::default()))
                };
                let name = format!("{id:06}.sst");
                flips += assert_every_flip_is_detected(&name, &files[&name], read);
            }
            for (name, bytes) in files.iter().filter(|(name, _)| name.ends_with(".chg")) {
                let first = name.trim_end_matches(".chg").parse().unwrap();
                let read = |bytes: &[u8]| {
                    changes::decode_change_file(first, bytes, &mut ChangeFileSummary::default())
                };
                flips += assert_every_flip_is_detected(name, bytes, read);
            }
            for (name, bytes) in files.iter().filter(|(name, _)| name.ends_with(".blob")) {
                let number = name.trim_end_matches(".blob").parse().unwrap();
                let file_bytes = blob::size_without_parity(bytes);
                let read = |bytes: &[u8]| drop(blob::decode_file(number, bytes, file_bytes));
                flips += assert_every_flip_is_detected(name, bytes, read);
            }
            assert!(flips > 4000, "only {flips} bytes of {version} were flipped");
        }
    }
}
