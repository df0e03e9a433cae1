//! Tests specific kinds of bad files: truncated, stale, forged, written by a newer release, or
//! foreign to the database. Exhaustive bit flips and misplaced writes are covered by the
//! `bit-flip` and `misplaced-data` suites of `hunt`, the stress test runner.
//!
//! A corrupt database must either return correct data or fail with an error that names the file. A
//! failed open must leave the existing files unchanged.

use crate::common::{Random, other_options, tiny_options};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use treering_lsm::base::key::{FileNumber, KeyspaceId, SEQUENCE_MAX};
use treering_lsm::base::limits::NUMBER_MAX;
use treering_lsm::file::manifest::{self, ManifestWriter};
use treering_lsm::format::edit::{KeyspaceRecord, VersionEdit, WalPosition};
use treering_lsm::format::log::LSN_MAX;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, OpenMode, read_whole, write_full};
use treering_lsm::{
    Compression, Db, Durability, Error, FilterPolicy, Options, ReadOptions, WriteBatch,
    WriteOptions,
};

type Files = BTreeMap<String, Vec<u8>>;
type Map = BTreeMap<(u8, Vec<u8>), Vec<u8>>;

const DIRECTORY: &str = "/db";
const KEYSPACE_NAMES: [&str; 2] = ["default", "other"];
/// Each commit writes its number to this key, which identifies the prefix of commits in a state.
const COUNTER_KEY: &[u8] = b"~commit";

/// The files of a database directory, and the states that opening it may produce.
struct Image {
    files: Files,
    /// The state after each number of commits, starting with the empty state.
    states: Vec<Map>,
    /// The index of the oldest state in `states` that recovery may produce.
    oldest_valid_state: usize,
}

fn options() -> Options {
    let mut options = tiny_options();
    // Only the second keyspace is compressed, so that the tests cover both kinds of block.
    options.default_keyspace.compression = [Compression::None; 7];
    options.default_keyspace.filter = FilterPolicy::Blocked { bits: 10 };
    options
}

fn open(disk: &SimDisk) -> treering_lsm::Result<Db> {
    crate::common::open(disk, &options())
}

fn files_of(disk: &SimDisk) -> Files {
    let read = |name: String| {
        let bytes = read_whole(disk, &Path::new(DIRECTORY).join(&name), u64::MAX).unwrap();
        (name, bytes)
    };
    disk.list(Path::new(DIRECTORY)).unwrap().into_iter().map(read).collect()
}

fn disk_of(files: &Files) -> SimDisk {
    let disk = SimDisk::new(1);
    disk.create_directory(Path::new(DIRECTORY)).unwrap();
    for (name, bytes) in files {
        let file = disk.open(&Path::new(DIRECTORY).join(name), OpenMode::CREATE).unwrap();
        write_full(&*file, 0, bytes, false).unwrap();
    }
    disk
}

/// Creates a database with tables in several levels and commits in the WAL. Closes it cleanly if
/// `close` is true, and otherwise simulates a process kill.
fn create_image(close: bool) -> Image {
    let mut random = Random::new(7);
    let disk = SimDisk::new(7);
    let db = open(&disk).unwrap();
    db.create_keyspace("other", other_options()).unwrap();
    db.close().unwrap();
    let db = open(&disk).unwrap();
    let keyspaces = KEYSPACE_NAMES.map(|name| db.keyspace(name).unwrap());
    let mut states = vec![Map::new()];
    let mut oldest_valid_state = 0;
    for number in 0..220 {
        let mut state = states[number].clone();
        let mut batch = WriteBatch::new();
        for keyspace_index in 0..2u8 {
            let keyspace = &keyspaces[usize::from(keyspace_index)];
            let text = number.to_string().into_bytes();
            batch.put(keyspace, COUNTER_KEY, &text).unwrap();
            state.insert((keyspace_index, COUNTER_KEY.to_vec()), text);
            let key = format!("key{:02}", random.below(60)).into_bytes();
            if random.one_in(4) {
                batch.delete(keyspace, &key).unwrap();
                state.remove(&(keyspace_index, key));
            } else {
                let value = vec![b'a' + (number % 26) as u8; random.below(90) as usize];
                batch.put(keyspace, &key, &value).unwrap();
                state.insert((keyspace_index, key), value);
            }
        }
        states.push(state);
        let sync = number == 120 || number == 190;
        let durability = Some(if sync { Durability::Sync } else { Durability::Buffered });
        db.write(&batch, &WriteOptions { durability }).unwrap();
        if sync {
            oldest_valid_state = states.len() - 1;
        }
        match number {
            40 | 80 | 150 => db.flush().unwrap(),
            100 => db.compact().unwrap(),
            _ => {}
        }
    }
    drop(keyspaces);
    if close {
        db.close().unwrap();
        let oldest_valid_state = states.len() - 1;
        return Image { files: files_of(&disk), states, oldest_valid_state };
    }
    Image { files: files_of(&disk.after_kill()), states, oldest_valid_state }
}

fn closed_image() -> &'static Image {
    static IMAGE: OnceLock<Image> = OnceLock::new();
    IMAGE.get_or_init(|| create_image(true))
}

fn killed_image() -> &'static Image {
    static IMAGE: OnceLock<Image> = OnceLock::new();
    IMAGE.get_or_init(|| create_image(false))
}

/// Scans both keyspaces and returns their contents.
fn read(db: &Db) -> treering_lsm::Result<Map> {
    let mut map = Map::new();
    for (keyspace_index, name) in KEYSPACE_NAMES.iter().enumerate() {
        for entry in db.keyspace(name)?.range(.., &ReadOptions::default())? {
            let (key, value) = entry?;
            map.insert((keyspace_index as u8, key), value.to_vec());
        }
    }
    Ok(map)
}

/// Asserts that opening `files` reports corruption in the file `corrupt_file` and modifies no file.
fn assert_open_reports_corruption(files: &Files, corrupt_file: &str) {
    let disk = disk_of(files);
    match open(&disk) {
        Err(Error::Corruption { path, .. }) => {
            assert_eq!(path, Path::new(DIRECTORY).join(corrupt_file))
        }
        result => panic!("{corrupt_file}: {result:?}"),
    }
    let files_after = files_of(&disk);
    for (name, bytes) in files {
        assert_eq!(files_after.get(name), Some(bytes), "the failed open modified {name}");
    }
}

/// Returns the end offset of each record in a manifest.
fn record_ends(manifest: &[u8]) -> Vec<usize> {
    let mut ends = Vec::new();
    let mut offset = 32;
    while let Some(length) = manifest.get(offset + 4..offset + 8) {
        offset += 17 + u32::from_le_bytes(length.try_into().unwrap()) as usize;
        ends.push(offset);
    }
    ends
}

fn manifest_of(files: &Files) -> String {
    files.keys().find(|name| name.starts_with("MANIFEST")).unwrap().clone()
}

/// CURRENT records the durable length of the manifest after every edit whose loss would lose data.
/// Truncating such an edit must therefore be detected.
#[test]
fn truncated_manifest_never_silently_loses_data() {
    // Case 1: the creation of an empty keyspace, of which the WAL and the tables have no trace.
    let disk = SimDisk::new(1);
    let db = open(&disk).unwrap();
    db.create_keyspace("other", other_options()).unwrap();
    let mut files = files_of(&disk.after_kill());
    let manifest = manifest_of(&files);
    let ends = record_ends(&files[&manifest]);
    files.get_mut(&manifest).unwrap().truncate(ends[1]);
    assert_open_reports_corruption(&files, &manifest);

    // Case 2: a flush that released WAL records which had never been synced.
    let files = &killed_image().files;
    let manifest = manifest_of(files);
    for end in record_ends(&files[&manifest]) {
        let mut truncated = files.clone();
        truncated.get_mut(&manifest).unwrap().truncate(end);
        match open(&disk_of(&truncated)) {
            Ok(db) => assert_eq!(
                read(&db).unwrap(),
                killed_image().states[killed_image().states.len() - 1]
            ),
            Err(Error::Corruption { .. }) => {}
            Err(other) => panic!("manifest truncated at {end}: {other}"),
        }
    }

    // Case 3: a large batch that was written directly to tables, bypassing the memtable and WAL.
    let disk = SimDisk::new(1);
    let db = open(&disk).unwrap();
    let mut batch = WriteBatch::new();
    for number in 0..options().write_buffer_bytes() / 50 {
        batch.put(db.default_keyspace(), &number.to_be_bytes(), &[7; 100]).unwrap();
    }
    db.write(&batch, &WriteOptions::default()).unwrap();
    let files = files_of(&disk.after_kill());
    let manifest = manifest_of(&files);
    for end in record_ends(&files[&manifest]) {
        let mut truncated = files.clone();
        truncated.get_mut(&manifest).unwrap().truncate(end);
        match open(&disk_of(&truncated)) {
            Ok(db) => assert!(
                db.get(&0_u64.to_be_bytes()).unwrap().is_some(),
                "manifest truncated at {end}: the batch is lost"
            ),
            Err(Error::Corruption { .. }) => {}
            Err(other) => panic!("manifest truncated at {end}: {other}"),
        }
    }
}

/// Each open records its WAL epoch durably in the manifest before it writes the WAL. A WAL with a
/// newer epoch therefore proves that the manifest is stale.
#[test]
fn stale_manifest_is_detected_by_a_newer_wal() {
    let disk = disk_of(&closed_image().files);
    let db = open(&disk).unwrap();
    db.put(b"new", b"value").unwrap();
    let mut files = files_of(&disk.after_kill());
    for name in ["CURRENT", &manifest_of(&closed_image().files)] {
        files.insert(name.to_owned(), closed_image().files[name].clone());
    }
    assert_open_reports_corruption(&files, "CURRENT");
}

#[test]
fn zero_padded_current_file_is_corruption() {
    let mut files = closed_image().files.clone();
    files.get_mut("CURRENT").unwrap().resize(5000, 0);
    assert_open_reports_corruption(&files, "CURRENT");
}

#[test]
fn corrupt_wal_segment_header_error_names_the_file() {
    let mut files = closed_image().files.clone();
    files.remove("RING");
    let epoch = |bytes: &[u8]| read_u64(bytes, 16);
    let segments = files.iter().filter(|(name, _)| name.ends_with(".wal"));
    let (name, _) = segments.max_by_key(|(_, bytes)| (epoch(bytes), read_u64(bytes, 40))).unwrap();
    let name = name.clone();
    files.get_mut(&name).unwrap()[20] ^= 1;
    assert_open_reports_corruption(&files, &name);
}

#[test]
fn nonzero_table_padding_is_detected_only_by_verify() {
    let mut files = closed_image().files.clone();
    let padding_offset = |bytes: &Vec<u8>| {
        let tail_offset = read_u64(bytes, bytes.len() - 64 + 48) >> 32;
        (bytes[tail_offset as usize - 1] == 0).then_some(tail_offset as usize - 1)
    };
    let (name, offset) = files
        .iter()
        .filter(|(name, _)| name.ends_with(".sst"))
        .find_map(|(name, bytes)| Some((name.clone(), padding_offset(bytes)?)))
        .unwrap();
    files.get_mut(&name).unwrap()[offset] = 1;
    let db = open(&disk_of(&files)).unwrap();
    assert_eq!(read(&db).unwrap(), closed_image().states[closed_image().oldest_valid_state]);
    let result = db.verify();
    assert!(matches!(&result, Err(Error::Corruption { path, .. }) if path.ends_with(&name)));
}

/// An oversized CURRENT is a permanent condition. It must not be reported as an I/O error, which
/// the caller might retry.
#[test]
fn oversized_current_file_is_corruption_not_an_io_error() {
    let mut files = closed_image().files.clone();
    files.insert("CURRENT".into(), vec![b'M'; 5000]);
    let result = open(&disk_of(&files));
    let expected = Path::new(DIRECTORY).join("CURRENT");
    assert!(
        matches!(&result, Err(Error::Corruption { path, .. }) if *path == expected),
        "{result:?}"
    );
}

fn checksum(owner: u64, offset: u64, bytes: &[u8]) -> [u8; 4] {
    let context = [owner.to_le_bytes(), offset.to_le_bytes()].concat();
    crc32c::crc32c_append(crc32c::crc32c(&context), bytes).to_le_bytes()
}

fn read_u64(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().unwrap())
}

/// Returns a copy of a file with the next format version and its checksum recomputed.
fn with_newer_version(name: &str, original: &[u8]) -> Vec<u8> {
    let version = (treering_lsm::limits::FORMAT_VERSION + 1).to_le_bytes();
    let mut bytes = original.to_vec();
    if name.starts_with("MANIFEST") {
        bytes[8..12].copy_from_slice(&version);
        let crc = checksum(read_u64(&bytes, 16), 0, &bytes[..24]);
        bytes[24..28].copy_from_slice(&crc);
    } else if name.ends_with(".sst") {
        let offset = bytes.len() - 64;
        bytes[offset + 8..offset + 12].copy_from_slice(&version);
        let crc =
            checksum(read_u64(&bytes, offset + 16), offset as u64, &bytes[offset..offset + 60]);
        bytes[offset + 60..].copy_from_slice(&crc);
    } else {
        bytes[8..12].copy_from_slice(&version);
        let mut block = bytes[..4096].to_vec();
        block[12..16].fill(0);
        block[512..524].fill(0);
        let owner = if name == "RING" { 0 } else { read_u64(&bytes, 24) };
        bytes[12..16].copy_from_slice(&checksum(owner, 0, &block));
    }
    bytes
}

/// A file from a newer release is distinguished from a corrupt one, and is not modified.
#[test]
fn newer_format_version_is_reported_and_file_is_unmodified() {
    let image = closed_image();
    let mut rejected = 0;
    for (name, original) in &image.files {
        let has_version = name.starts_with("MANIFEST")
            || name.ends_with(".sst")
            || name.ends_with(".wal") && original[..8] == *b"TRWALSEG"
            || name == "RING";
        if !has_version {
            continue;
        }
        let mut files = image.files.clone();
        files.insert(name.clone(), with_newer_version(name, original));
        let disk = disk_of(&files);
        let result = open(&disk).and_then(|db| db.verify());
        let Err(Error::NewerFormat { path, found, supported }) = result else {
            panic!("{name}: {result:?}");
        };
        assert_eq!((path, found), (Path::new(DIRECTORY).join(name), supported + 1));
        assert_eq!(files_of(&disk)[name], files[name]);
        rejected += 1;
    }
    assert!(rejected >= 5, "only {rejected} files have a format version");
}

/// Sets the byte at `position` after the header of the first unfragmented record in the newest
/// WAL segment, and recomputes the checksum. Updates both the segment and the WAL ring buffer.
fn forge_record(files: &mut Files, position: usize, byte: u8) {
    let epoch = read_u64(&files["RING"], 16);
    let capacity = read_u64(&files["RING"], 48);
    let segments = files.iter().filter(|(name, bytes)| {
        name.ends_with(".wal") && bytes[..8] == *b"TRWALSEG" && read_u64(bytes, 16) == epoch
    });
    let (name, bytes) = segments.max_by_key(|(_, bytes)| read_u64(bytes, 40)).unwrap();
    let (name, base) = (name.clone(), read_u64(bytes, 40));
    let mut offset = 4096;
    let length = |offset: usize| {
        usize::from(u16::from_le_bytes(bytes[offset + 4..offset + 6].try_into().unwrap()))
    };
    while bytes[offset + 6] != 1 {
        offset += 7 + length(offset);
    }
    let mut fragment = bytes[offset..offset + 7 + length(offset)].to_vec();
    let lsn = base + offset as u64 - 4096;
    fragment[7 + 12 + position] = byte;
    let crc = checksum(epoch, lsn, &fragment[4..]);
    fragment[..4].copy_from_slice(&crc);
    let ring_offset = 4096 + (lsn % capacity) as usize;
    for (name, position) in [(name.as_str(), offset), ("RING", ring_offset)] {
        let file = files.get_mut(name).unwrap();
        file[position..position + fragment.len()].copy_from_slice(&fragment);
    }
}

/// A WAL record that this release cannot decode is corruption, even if its checksum is valid.
#[test]
fn wal_record_with_unknown_kind_or_keyspace_is_corruption() {
    // Byte 0 of an operation is its kind, and byte 1 its keyspace id.
    for (offset, byte) in [(0, 9), (1, 77)] {
        let mut files = killed_image().files.clone();
        forge_record(&mut files, offset, byte);
        let disk = disk_of(&files);
        let result = open(&disk);
        assert!(matches!(result, Err(Error::Corruption { .. })), "{result:?}");
        files.iter().for_each(|(name, bytes)| assert_eq!(files_of(&disk).get(name), Some(bytes)));
    }
}

/// Returns the manifest and CURRENT of a database that has only the default keyspace. The
/// manifest's only record is `edit`.
fn manifest_with(edit: VersionEdit) -> Files {
    let disk = disk_of(&Files::new());
    let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let options = options().default_keyspace;
    let keyspace =
        KeyspaceRecord { id: KeyspaceId(0), name: "default".into(), options, expires_from: 0 };
    let edit = VersionEdit { keyspaces: vec![keyspace], ..edit };
    ManifestWriter::create(&shared_disk, Path::new(DIRECTORY), FileNumber(1), &edit).unwrap();
    files_of(&disk)
}

/// A manifest record with a valid checksum can still describe a table incorrectly. Reads may then
/// miss keys, and only `verify` can detect it.
#[test]
fn verify_detects_incorrect_table_metadata_in_the_manifest() {
    let mut detected = 0;
    for case in 0..4 {
        let mut files = closed_image().files.clone();
        let shared_disk: Arc<dyn Disk> = Arc::new(disk_of(&files));
        let edits = manifest::read(&shared_disk, Path::new(DIRECTORY)).unwrap().unwrap().edits;
        let mut edits: Vec<VersionEdit> = edits;
        let info = &mut edits.iter_mut().flat_map(|edit| &mut edit.added_tables).last().unwrap().2;
        match case {
            0 => info.smallest.push(b'!'),
            1 => info.sequence_max += 1,
            2 => info.entry_count += 1,
            _ => {}
        }
        let disk = SimDisk::new(1);
        disk.create_directory(Path::new(DIRECTORY)).unwrap();
        let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let number = FileNumber(900);
        let mut writer =
            ManifestWriter::create(&shared_disk, Path::new(DIRECTORY), number, &edits[0]).unwrap();
        edits[1..].iter().for_each(|edit| writer.append(edit).unwrap());
        files.retain(|name, _| name != "CURRENT" && !name.starts_with("MANIFEST"));
        files.extend(files_of(&disk));
        let result = open(&disk_of(&files)).and_then(|db| db.verify());
        match result {
            Ok(()) => assert_eq!(case, 3, "verify accepted incorrect table metadata"),
            Err(Error::Corruption { .. }) => detected += 1,
            Err(other) => panic!("{other}"),
        }
    }
    assert_eq!(detected, 3);
}

/// Opening continues from the file numbers, sequence numbers and WAL position that it finds. Values
/// near their limits must be rejected. Otherwise the open could write a manifest that it cannot
/// read back, or the first write could panic.
#[test]
fn out_of_range_numbers_are_rejected_before_any_write() {
    let edits = [
        VersionEdit { next_file_number: Some(NUMBER_MAX), ..VersionEdit::default() },
        VersionEdit { last_sequence: Some(SEQUENCE_MAX), ..VersionEdit::default() },
        VersionEdit { last_sequence: Some(SEQUENCE_MAX - 1), ..VersionEdit::default() },
        VersionEdit {
            wal_start: Some(WalPosition { epoch: NUMBER_MAX, lsn: 0 }),
            ..VersionEdit::default()
        },
        VersionEdit {
            wal_start: Some(WalPosition { epoch: 1, lsn: LSN_MAX }),
            ..VersionEdit::default()
        },
    ];
    let mut images: Vec<Files> = edits.into_iter().map(manifest_with).collect();
    for name in ["072057594037927935.sst", "MANIFEST-072057594037927935", "072057594037927935.wal"]
    {
        let mut files = closed_image().files.clone();
        files.insert(name.into(), Vec::new());
        images.push(files);
    }
    for files in images {
        let disk = disk_of(&files);
        let result = open(&disk);
        assert!(matches!(result, Err(Error::Corruption { .. })), "{result:?}");
        let files_after = files_of(&disk);
        files.iter().for_each(|(name, bytes)| assert_eq!(files_after.get(name), Some(bytes)));
    }
    let in_range_edit = VersionEdit { last_sequence: Some(1 << 50), ..VersionEdit::default() };
    let db = open(&disk_of(&manifest_with(in_range_edit))).unwrap();
    db.put(b"key", b"value").unwrap();
}

#[test]
fn foreign_files_are_never_modified() {
    // Without CURRENT, any of these files prevents the creation of a database in the directory.
    for name in ["notes.txt", "12.sst", "MANIFEST-x", "000001.sst", "000001.wal", "RING"] {
        let files = Files::from([(name.to_owned(), b"mine".to_vec())]);
        let disk = disk_of(&files);
        let result = open(&disk);
        assert!(matches!(result, Err(Error::NotADatabase { .. })), "{name}: {result:?}");
        assert_eq!(files_of(&disk), files, "{name}");
    }
    // In an existing database, foreign files are left in place.
    let mut files = closed_image().files.clone();
    for name in ["notes.txt", "12.sst", "MANIFEST-x", "notes.tmp"] {
        files.insert(name.to_owned(), b"mine".to_vec());
    }
    let disk = disk_of(&files);
    let db = open(&disk).unwrap();
    assert_eq!(read(&db).unwrap(), closed_image().states[closed_image().oldest_valid_state]);
    db.close().unwrap();
    for name in ["notes.txt", "12.sst", "MANIFEST-x", "notes.tmp"] {
        assert_eq!(files_of(&disk)[name], b"mine", "{name}");
    }
}

#[test]
fn second_open_fails_until_the_first_is_closed() {
    let disk = disk_of(&closed_image().files);
    let db = open(&disk).unwrap();
    let files_before = files_of(&disk);
    assert!(matches!(open(&disk), Err(Error::Locked { path }) if path == Path::new(DIRECTORY)));
    assert_eq!(files_of(&disk), files_before);
    db.close().unwrap();
    open(&disk).unwrap();

    let directory = tempfile::tempdir().unwrap();
    let first = Db::open(directory.path(), options()).unwrap();
    first.put(b"key", b"value").unwrap();
    assert!(matches!(Db::open(directory.path(), options()), Err(Error::Locked { .. })));
    first.close().unwrap();
    let second = Db::open(directory.path(), options()).unwrap();
    assert_eq!(second.get(b"key").unwrap().as_deref(), Some(&b"value"[..]));
}

/// A directory without write permission causes an I/O error. Root ignores permissions, so the check
/// is skipped for root.
#[test]
fn open_fails_in_a_read_only_directory() {
    use std::os::unix::fs::PermissionsExt;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    Db::open(&path, options()).unwrap().close().unwrap();
    let set_mode = |mode| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode));
    set_mode(0o500).unwrap();
    let is_root = std::fs::write(path.join("probe"), b"").is_ok();
    let result = Db::open(&path, options());
    set_mode(0o700).unwrap();
    if !is_root {
        assert!(matches!(result, Err(Error::Io { .. })), "{result:?}");
    }
}
