//! Fuzzes the table reader with a whole SST file.
//!
//! ```text
//! input:  mode u8 │ if mode bit 2 is set: file size u32, tail offset u32 │ file contents
//!         the optional fields simulate the table's manifest entry
//!         odd modes fix all checksums, and mode bit 1 selects direct I/O
//! ```
//!
//! Invariant: opening, scanning, searching and verifying a file each return a result or a
//! corruption error with the file's path. If a table passes `verify`, forward scans, backward scans
//! and point lookups agree, in every read-ahead mode. Memory use is bounded by the file, the block
//! cache and the largest block.

use crate::input::Input;
use crate::{Target, fix_checksums, samples};
use std::path::Path;
use std::sync::Arc;
use treering_lsm::base::cursor::EntryCursor;
use treering_lsm::base::hash::key_hash;
use treering_lsm::base::key::{SEQUENCE_MAX, Tag};
use treering_lsm::file::table_cursor::{ReadAhead, TableCursorOptions};
use treering_lsm::file::table_reader::TableReader;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, OpenMode, write_full};
use treering_lsm::mem::budget::MemoryBudget;
use treering_lsm::mem::cache::BlockCache;
use treering_lsm::{Compression, Error, FilterPolicy, Result};

pub(crate) const TARGET: Target = Target {
    name: "table",
    invariant: "every table read returns a result or a corruption error with the file's path",
    run,
    seeds,
};

const PATH: &str = "/000009.sst";
/// Maximum number of entries, and of bytes, that one scan copies. Compressed blocks can expand to
/// far more than the input size.
const ENTRIES_MAX: usize = 2000;
const BYTES_MAX: usize = 1 << 20;
const MEMORY_LIMIT: u64 = 4 << 20;

type Entry = (Vec<u8>, Tag, Vec<u8>);

fn run(data: &[u8]) {
    let mut input = Input::new(data);
    let mode = input.u8();
    let manifest_sizes = (mode & 4 != 0).then(|| (input.u32(), input.u32()));
    let mut bytes = input.rest().to_vec();
    if !mode.is_multiple_of(2) {
        fix_checksums::table(&mut bytes);
    }
    if let Err(error) = read(&bytes, mode & 2 != 0, manifest_sizes) {
        assert_is_corruption(&error);
    }
}

fn assert_is_corruption(error: &Error) {
    match error {
        Error::Corruption { path, detail, .. } => {
            assert!(path == Path::new(PATH) && !detail.is_empty());
        }
        Error::NewerFormat { path, found, supported } => {
            assert!(path == Path::new(PATH) && found > supported);
        }
        other => panic!("expected a corruption error, got: {other}"),
    }
}

fn read(bytes: &[u8], direct: bool, manifest_sizes: Option<(u32, u32)>) -> Result<()> {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let path = Path::new(PATH);
    let file = disk.open(path, OpenMode::CREATE).expect("no faults are injected");
    write_full(&*file, 0, bytes, false).expect("no faults are injected");

    let mut info = TableReader::info_from_file(&disk, path)?;
    if let Some((size, tail_offset)) = manifest_sizes {
        (info.file_bytes, info.tail_offset) = (size.into(), tail_offset.into());
    }
    let budget = MemoryBudget::new(MEMORY_LIMIT);
    let cache = BlockCache::new(Arc::clone(&budget));
    let table = TableReader::open(&disk, path, &info, direct, cache, &budget)?;
    let verified = table.verify();
    if let Err(error) = &verified {
        assert_is_corruption(error);
    }

    let mut forward: Option<Vec<Entry>> = None;
    for read_ahead in [ReadAhead::Off, ReadAhead::Auto, ReadAhead::Full { chunk_bytes: 32 << 10 }] {
        let options = TableCursorOptions { fill_cache: read_ahead != ReadAhead::Off, read_ahead };
        let mut scans = [scan(&table, options, false), scan(&table, options, true)];
        for scanned in &scans {
            if let Err(error) = scanned {
                assert!(
                    verified.is_err(),
                    "the table passed verification, but a scan failed: {error}"
                );
                assert_is_corruption(error);
            }
        }
        if verified.is_err() {
            continue;
        }
        if let [Ok(Some(ascending)), Ok(Some(descending))] = &mut scans {
            descending.reverse();
            assert_eq!(ascending, descending);
            assert!(forward.get_or_insert_with(|| ascending.clone()) == ascending);
        }
    }
    if let (Some(entries), Ok(check)) = (&forward, &verified) {
        assert_eq!(entries.len() as u64, check.entries);
        search(&table, entries)?;
    }
    probe(&table);
    Ok(())
}

/// Returns all entries in scan order, or `None` if they exceed the scan limits.
fn scan(
    table: &Arc<TableReader>,
    options: TableCursorOptions,
    backward: bool,
) -> Result<Option<Vec<Entry>>> {
    let mut cursor = table.cursor(options);
    let mut entries = Vec::new();
    let mut bytes = 0;
    if backward {
        cursor.seek_to_last()?
    } else {
        cursor.seek_to_first()?
    };
    while cursor.valid() {
        bytes += cursor.key().len() + cursor.value().len();
        if entries.len() == ENTRIES_MAX || bytes > BYTES_MAX {
            return Ok(None);
        }
        entries.push((cursor.key().to_vec(), cursor.tag(), cursor.value().to_vec()));
        if backward {
            cursor.prev()?
        } else {
            cursor.next()?
        };
    }
    Ok(Some(entries))
}

/// Checks point lookups and seeks for a sample of the entries of a verified table.
fn search(table: &Arc<TableReader>, entries: &[Entry]) -> Result<()> {
    let mut cursor = table.cursor(TableCursorOptions::default());
    for (index, (key, tag, value)) in entries.iter().enumerate().step_by(entries.len() / 64 + 1) {
        let hash = key_hash(key);
        assert!(table.may_contain(hash));
        let actual = table.get(key, hash, tag.sequence(), true)?;
        let actual = actual.as_ref().map(|(tag, value)| (*tag, &value[..]));
        assert_eq!(actual, Some((*tag, &value[..])));
        cursor.seek(key, *tag)?;
        assert!(cursor.valid() && cursor.key() == key && cursor.tag() == *tag);
        let first_index = entries.partition_point(|entry| entry.0 < *key);
        cursor.seek_before(key)?;
        assert_eq!(cursor.valid(), first_index > 0);
        if first_index > 0 {
            assert!(cursor.key() == entries[first_index - 1].0 && index >= first_index);
        }
    }
    Ok(())
}

/// Runs lookups and seeks on a possibly corrupt table. They may return wrong results, but must
/// terminate and fail only with corruption errors.
fn probe(table: &Arc<TableReader>) {
    let mut cursor = table.cursor(TableCursorOptions::default());
    for key in [&b"a"[..], b"user", b"user00010", b"zz", &[0], &[0xff; 40]] {
        table.prefetch_filter(key_hash(key));
        let moves = [
            table.get(key, key_hash(key), SEQUENCE_MAX, true).map(drop),
            cursor.seek(key, Tag::MAX),
            if cursor.valid() { cursor.prev() } else { Ok(()) },
            if cursor.valid() { cursor.next() } else { Ok(()) },
            cursor.seek_before(key),
            if cursor.valid() { cursor.next() } else { Ok(()) },
        ];
        moves.iter().filter_map(|moved| moved.as_ref().err()).for_each(assert_is_corruption);
    }
    let fraction = table.cached_fraction();
    assert!((0.0..=1.0).contains(&fraction));
    table.evict_blocks();
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (count, compression, filter) in [
        (1, Compression::None, FilterPolicy::None),
        (40, Compression::None, FilterPolicy::Blocked { bits: 10 }),
        (40, Compression::Lz4, FilterPolicy::Standard { bits: 10 }),
        (80, Compression::Zstd, FilterPolicy::Blocked { bits: 4 }),
    ] {
        let table = samples::table(9, count, compression, filter);
        for mode in [0, 1, 3] {
            seeds.push([&[mode], &table[..]].concat());
        }
        let manifest_sizes = [(table.len() as u32).to_le_bytes(), [0; 4]].concat();
        seeds.push([&[4], &manifest_sizes[..], &table].concat());
    }
    seeds
}
