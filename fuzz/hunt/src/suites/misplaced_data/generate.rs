//! Generates the list of corruptions to test on one database.

use super::corruption::{Corruption, Extension};
use super::layout::{blob_records, data_blocks, fragment_offsets, table_boundaries};
use crate::runner::Random;
use crate::workload::Fixture;
use std::collections::BTreeSet;
use std::ops::Range;
use treering_lsm::file::name::{self, DataFile, FileKind};

/// `CURRENT` and manifests up to this size are truncated at every length, because no checksum
/// covers the length of a manifest.
const TRUNCATE_EVERYWHERE_BYTES_MAX: usize = 8192;
/// Other files are truncated at up to this many structural boundaries and at this many random
/// lengths.
const TRUNCATION_COUNT: usize = 40;
/// The number of random pairs of sectors or blocks per file.
const PAIR_COUNT: u64 = 30;
/// The number of sectors reverted per file and earlier state.
const REVERTED_SECTOR_COUNT: u64 = 16;
/// The maximum number of sectors zeroed per file and sector size.
const ZEROED_SECTORS_MAX: usize = 96;
/// The number of random file pairs, of any kinds, in which one file replaces the other.
const MIXED_PAIR_COUNT: u64 = 60;

const SECTOR_SIZES: [usize; 2] = [512, 4096];

/// Returns all corruptions to test on a database, in no particular order.
pub(super) fn corruptions(fixture: &Fixture, random: &mut Random) -> Vec<Corruption> {
    let mut output = Vec::new();
    for (name, bytes) in &fixture.files {
        let file = name.as_str();
        output.push(Corruption::Delete { file: file.to_owned() });
        if bytes.is_empty() {
            continue;
        }
        add_truncations(file, bytes, random, &mut output);
        add_sector_corruptions(file, bytes, random, &mut output);
        add_extensions(file, random, &mut output);
        add_reverts(fixture, file, bytes.len(), random, &mut output);
    }
    add_block_swaps(fixture, random, &mut output);
    add_file_replacements(fixture, random, &mut output);
    output.extend((0..fixture.older_files.len()).map(|older| Corruption::RevertCurrent { older }));
    output
}

fn add_truncations(file: &str, bytes: &[u8], random: &mut Random, output: &mut Vec<Corruption>) {
    let mut lengths: BTreeSet<usize> = BTreeSet::new();
    let is_metadata = matches!(name::parse(file), Some(FileKind::Current | FileKind::Manifest(_)));
    if is_metadata && bytes.len() <= TRUNCATE_EVERYWHERE_BYTES_MAX {
        lengths.extend(0..bytes.len());
    } else {
        let mut boundaries = match name::parse(file) {
            Some(FileKind::Table(_)) => table_boundaries(bytes),
            Some(FileKind::Blob(_)) => {
                blob_records(bytes).iter().map(|record| record.start).collect()
            }
            Some(FileKind::Wal(_)) => fragment_offsets(bytes),
            _ => Vec::new(),
        };
        boundaries.extend((0..bytes.len()).step_by(SECTOR_SIZES[1]));
        let stride = boundaries.len().div_ceil(TRUNCATION_COUNT).max(1);
        // Also truncate one byte before and one byte after each boundary.
        lengths.extend(
            boundaries
                .iter()
                .step_by(stride)
                .flat_map(|&offset| offset.saturating_sub(1)..offset + 2),
        );
        lengths.extend((0..TRUNCATION_COUNT).map(|_| random.below(bytes.len() as u64) as usize));
    }
    let truncate = |length| Corruption::Truncate { file: file.to_owned(), length };
    output.extend(lengths.into_iter().filter(|&length| length < bytes.len()).map(truncate));
}

/// Returns the sectors that contain a nonzero byte.
fn nonzero_sectors(bytes: &[u8], size: usize) -> Vec<Range<usize>> {
    let sectors =
        (0..bytes.len()).step_by(size).map(|offset| offset..(offset + size).min(bytes.len()));
    sectors.filter(|sector| bytes[sector.clone()].iter().any(|&byte| byte != 0)).collect()
}

fn add_sector_corruptions(
    file: &str,
    bytes: &[u8],
    random: &mut Random,
    output: &mut Vec<Corruption>,
) {
    let file = || file.to_owned();
    for size in SECTOR_SIZES {
        let nonzero = nonzero_sectors(bytes, size);
        let stride = nonzero.len().div_ceil(ZEROED_SECTORS_MAX).max(1);
        let zero = |range: &Range<usize>| Corruption::Zero { file: file(), range: range.clone() };
        output.extend(nonzero.iter().step_by(stride).map(zero));
        if nonzero.len() < 2 {
            continue;
        }
        for _ in 0..PAIR_COUNT {
            let (a, b) = (random.pick(&nonzero).clone(), random.pick(&nonzero).clone());
            // The last sector of a file may be short, so only copy towards the start of the file,
            // where the copy always fits.
            if a.start < b.start {
                output.push(Corruption::Swap { file: file(), first: a.clone(), second: b.clone() });
                output.push(Corruption::CopyRange { file: file(), to: a.start, range: b });
            } else if b.start < a.start {
                output.push(Corruption::CopyRange { file: file(), to: b.start, range: a });
            }
        }
    }
}

fn add_extensions(file: &str, random: &mut Random, output: &mut Vec<Corruption>) {
    let mut add = |with| output.push(Corruption::Extend { file: file.to_owned(), with });
    for count in [1, 7, 512, 4096, 40_000] {
        add(Extension::Zeros(count));
        add(Extension::Garbage(random.next_u64(), count));
    }
    add(Extension::Duplicate);
}

fn add_reverts(
    fixture: &Fixture,
    file: &str,
    length: usize,
    random: &mut Random,
    output: &mut Vec<Corruption>,
) {
    for (older, files) in fixture.older_files.iter().enumerate() {
        if files.get(file).is_none_or(|bytes| *bytes == fixture.files[file]) {
            continue;
        }
        let file = || file.to_owned();
        output.push(Corruption::RevertFile { file: file(), older });
        for _ in 0..REVERTED_SECTOR_COUNT {
            let size = *random.pick(&SECTOR_SIZES);
            let start = random.below(length.div_ceil(size) as u64) as usize * size;
            let range = start..(start + size).min(length);
            output.push(Corruption::RevertRange { file: file(), older, range });
        }
    }
}

/// Adds corruptions that move data blocks and blob records within a file and between files.
fn add_block_swaps(fixture: &Fixture, random: &mut Random, output: &mut Vec<Corruption>) {
    let blocks: Vec<(&String, Vec<Range<usize>>)> = fixture
        .files
        .iter()
        .filter_map(|(name, bytes)| match DataFile::parse(name)? {
            DataFile::Table(_) => Some((name, data_blocks(bytes))),
            DataFile::Blob(_) => Some((name, blob_records(bytes))),
        })
        .filter(|(_, blocks)| !blocks.is_empty())
        .collect();
    for (file, blocks) in blocks.iter().filter(|(_, blocks)| blocks.len() > 1) {
        for _ in 0..PAIR_COUNT {
            let first = random.below(blocks.len() as u64 - 1) as usize;
            let second = first + 1 + random.below((blocks.len() - first - 1) as u64) as usize;
            let (first, second) = (blocks[first].clone(), blocks[second].clone());
            output.push(Corruption::Swap { file: (*file).clone(), first, second });
        }
    }
    for _ in 0..PAIR_COUNT * u64::from(blocks.len() > 1) {
        let ((from, source), (file, target)) = (random.pick(&blocks), random.pick(&blocks));
        let (range, to) = (random.pick(source).clone(), random.pick(target).start);
        output.push(Corruption::CopyFromFile {
            from: (*from).clone(),
            range,
            file: (*file).clone(),
            to,
        });
    }
}

fn add_file_replacements(fixture: &Fixture, random: &mut Random, output: &mut Vec<Corruption>) {
    let names: Vec<&String> = fixture.files.keys().collect();
    let same_kind = |a: &str, b: &str| {
        let kind = |name: &str| name::parse(name).map(|kind| std::mem::discriminant(&kind));
        kind(a) == kind(b)
    };
    for from in &names {
        for file in names.iter().filter(|file| *file != from && same_kind(from, file)) {
            let (from, file) = ((*from).clone(), (*file).clone());
            output.push(Corruption::CopyFile { from: from.clone(), file: file.clone() });
            output.push(Corruption::Rename { from: from.clone(), file: file.clone() });
            output.push(Corruption::SwapFiles { first: from, second: file });
        }
        // Also use file names that do not exist: unused file numbers, and a name that the engine
        // does not recognize.
        for unused_name in
            ["000777.sst", "000777.blob", "000777.wal", "MANIFEST-000777", "stranger"]
        {
            output.push(Corruption::Rename { from: (*from).clone(), file: unused_name.to_owned() });
            output
                .push(Corruption::CopyFile { from: (*from).clone(), file: unused_name.to_owned() });
        }
    }
    for _ in 0..MIXED_PAIR_COUNT {
        let (from, file) = (random.pick(&names), random.pick(&names));
        output.push(Corruption::CopyFile { from: (*from).clone(), file: (*file).clone() });
    }
    // Replace each file with deleted files of the same kind. The most important case is an old
    // manifest under the current manifest's name.
    for (older, files) in fixture.older_files.iter().enumerate() {
        for from in files.keys() {
            let is_deleted = !fixture.files.contains_key(from);
            for file in names.iter().filter(|file| is_deleted && same_kind(from, file)) {
                let (from, file) = (from.clone(), (*file).clone());
                output.push(Corruption::ReplaceWithOldFile { from, older, file });
            }
        }
    }
}
