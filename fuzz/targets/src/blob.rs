//! Fuzzes blob pointers, and the reader and verifier of blob files.
//!
//! ```text
//! input:  mode u8 │ pointer length u8 │ pointer │ file contents
//!         odd modes fix all checksums, and mode bit 1 selects direct I/O
//! ```
//!
//! Invariant: a pointer is rejected or round-trips. Verifying the file and reading the pointer's
//! value each return a result or a corruption error with the file's path. A value has the length
//! that its pointer records. If the file passes verification, so does the frame of each record.
//! Memory use is bounded by the file, the largest value and the largest dictionary.

use crate::input::Input;
use crate::{Target, fix_checksums};
use std::path::Path;
use std::sync::Arc;
use treering_lsm::FormatVersion;
use treering_lsm::file::blob::{BlobReader, BlobWriter, verify};
use treering_lsm::format::blob::BlobPointer;
use treering_lsm::format::blob::dictionary::{StoredValue, frame_type_with_dictionary};
use treering_lsm::format::block::frame::TRAILER_BYTES;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, OpenMode, read_whole, write_full};
use treering_lsm::mem::budget::MemoryBudget;
use treering_lsm::mem::cache::BlockCache;
use treering_lsm::{Compression, Error};
use treering_random::Random;

pub(crate) const TARGET: Target = Target {
    name: "blob",
    invariant: "a blob pointer yields a value of its length, or a corruption error with the path",
    run,
    seeds,
};

const NUMBER: u64 = 9;
const PATH: &str = "/000009.blob";
const MEMORY_LIMIT: u64 = 4 << 20;
const NO_FAULTS: &str = "no faults are injected";

fn run(data: &[u8]) {
    let mut input = Input::new(data);
    let (mode, pointer_bytes) = (input.u8(), input.u8());
    let encoded = input.take(pointer_bytes.into());
    let mut bytes = input.rest().to_vec();
    if !mode.is_multiple_of(2) {
        fix_checksums::blob_file(&mut bytes, NUMBER);
    }
    let (disk, path): (Arc<dyn Disk>, _) = (Arc::new(SimDisk::new(1)), Path::new(PATH));
    let file = disk.open(path, OpenMode::CREATE).expect(NO_FAULTS);
    write_full(&*file, 0, &bytes, false).expect(NO_FAULTS);
    match verify(&disk, path, NUMBER) {
        Ok(check) => {
            let frames = fix_checksums::blob_frames(&bytes);
            assert_eq!((check.values, check.bytes), (frames.len() as u64, bytes.len() as u64));
            for range in frames {
                assert!(StoredValue::open(NUMBER, range.start as u64, &bytes[range]).is_ok());
            }
        }
        Err(error) => assert_is_corruption(&error),
    }

    let Some((pointer, inline)) = BlobPointer::decode(encoded) else { return };
    let mut again = Vec::new();
    pointer.encode(inline, &mut again);
    assert_eq!(BlobPointer::decode(&again), Some((pointer, inline)));
    // The engine rejects a pointer beyond the size that the manifest records for its file.
    if pointer.frame.end() > 2 * bytes.len() as u64 {
        return;
    }
    let cache = BlockCache::new(MemoryBudget::new(MEMORY_LIMIT));
    let reader = BlobReader::open(&disk, path, NUMBER, mode & 2 != 0, cache).expect(NO_FAULTS);
    let read =
        |fill_cache| reader.get(b"key", pointer, fill_cache).inspect_err(assert_is_corruption);
    let [uncached, loaded, cached] = [false, true, true].map(|fill_cache| read(fill_cache).ok());
    assert!(uncached.as_deref() == loaded.as_deref() && loaded.as_deref() == cached.as_deref());
    assert!(uncached.is_none_or(|value| value.len() == pointer.value_bytes as usize));
}

fn assert_is_corruption(error: &Error) {
    let (Error::Corruption { path, .. } | Error::NewerFormat { path, .. }) = error else {
        panic!("expected a corruption error, got: {error}");
    };
    assert_eq!(path, Path::new(PATH));
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for compression in [Compression::None, Compression::Lz4, Compression::Zstd] {
        let values = [4, 50, 20].map(|count| b"ring".repeat(count));
        seeds.extend(seeds_for(compression, &values));
    }
    // The first value is large enough to become a dictionary, and the others pass its trial.
    let mut random = Random::new(1);
    let noise: Vec<u8> = (0..100).map(|_| random.next_u64() as u8).collect();
    for compression in [Compression::Lz4, Compression::Zstd] {
        let values = [1100, 1, 5, 10, 20].map(|n| [&b"ring".repeat(n), &noise[..]].concat());
        let file_seeds = seeds_for(compression, &values);
        let last_frame_type = file_seeds[0][file_seeds[0].len() - TRAILER_BYTES];
        assert_eq!(last_frame_type, frame_type_with_dictionary(compression));
        seeds.extend(file_seeds);
    }
    seeds
}

/// Returns an input for each value of a file.
fn seeds_for(compression: Compression, values: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    let (disk, path): (Arc<dyn Disk>, _) = (Arc::new(SimDisk::new(1)), Path::new(PATH));
    let budget = MemoryBudget::new(MEMORY_LIMIT);
    let mut writer = BlobWriter::create(
        &disk,
        path,
        NUMBER,
        (FormatVersion::NEWEST, compression),
        false,
        &budget,
    )
    .expect(NO_FAULTS);
    let pointers: Vec<_> = values.iter().map(|value| writer.add(value).expect(NO_FAULTS)).collect();
    writer.finish().expect(NO_FAULTS);
    let file = read_whole(&*disk, path, u64::MAX).expect(NO_FAULTS);
    for (mode, pointer) in [0, 1, 3].into_iter().cycle().zip(pointers) {
        let mut encoded = Vec::new();
        pointer.encode(&b"ring"[..usize::from(mode)], &mut encoded);
        seeds.push([&[mode, encoded.len() as u8], &encoded[..], &file].concat());
    }
    seeds
}
