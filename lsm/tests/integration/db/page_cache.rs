//! Tests the reads that must not wait for the disk, but may use the operating system's page cache.

use super::get_async::wait_for;
use crate::common::has_extension;
use std::path::PathBuf;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use tempfile::TempDir;
use treering_lsm::io::posix::PosixDisk;
use treering_lsm::io::{Advice, Disk, OpenMode};
use treering_lsm::{
    Cached, Db, Error, Keyspace, KeyspaceOptions, Options, ReadOptions, scan_cached,
};
use treering_random::Random;

struct Fixture {
    keyspace: Keyspace,
    _db: Db,
    directory: TempDir,
}

fn uncached() -> ReadOptions {
    ReadOptions { fill_cache: false, ..ReadOptions::default() }
}

fn random_values(count: usize, bytes: usize) -> Vec<Vec<u8>> {
    let mut random = Random::new(1);
    (0..count).map(|_| (0..bytes).map(|_| random.next_u64() as u8).collect()).collect()
}

impl Fixture {
    /// Stores `values` under their indexes, in 2 overlapping tables that are open but not in the
    /// block cache. Returns `None` if the file system has no non-blocking reads.
    fn new(values: &[Vec<u8>], has_blobs: bool, direct_io: bool) -> Option<Fixture> {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let probe = PosixDisk::new().open(&directory.path().join("probe"), OpenMode::CREATE);
        if !supports_nowait(&*probe.unwrap()) {
            eprintln!("skipped: the file system does not support RWF_NOWAIT");
            return None;
        }
        let mut options = Options::default();
        options.direct_io = direct_io;
        let db = Db::open(directory.path().join("db"), options).unwrap();
        let mut options = KeyspaceOptions::default();
        options.blob_min_bytes = has_blobs.then_some(500);
        let keyspace = db.create_keyspace("values", options).unwrap();
        for first in 0..2 {
            for (index, value) in values.iter().enumerate().skip(first).step_by(2) {
                keyspace.put(&index.to_be_bytes(), value).unwrap();
            }
            db.flush().unwrap();
        }
        for index in 0..2usize {
            keyspace.get_with(&index.to_be_bytes(), &uncached()).unwrap();
        }
        Some(Fixture { keyspace, _db: db, directory })
    }

    fn scan(&self, count: usize, options: &ReadOptions) -> Result<Option<Vec<Vec<u8>>>, Error> {
        scan_cached(|| {
            let (mut cursor, mut values) = (self.keyspace.cursor(options)?, Vec::new());
            let mut has_entry = cursor.seek_to_first()?;
            while has_entry && values.len() < count {
                values.push(cursor.value().to_vec());
                has_entry = cursor.next()?;
            }
            Ok(values)
        })
    }

    fn poll_get(&self, index: usize) -> Poll<Result<Vec<u8>, Error>> {
        let mut get = pin!(self.keyspace.get_async(&index.to_be_bytes(), &uncached()));
        let mut poll = || get.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        // The first poll may only yield.
        let first = poll();
        if first.is_ready() { first } else { poll() }.map_ok(|value| value.unwrap().to_vec())
    }

    fn files(&self, extension: &str) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.directory.path().join("db")).unwrap();
        let paths = entries.map(|entry| entry.unwrap().path());
        paths.filter(|path| has_extension(path, extension)).collect()
    }

    fn evict(&self, extension: &str) {
        for path in self.files(extension) {
            let file = PosixDisk::new().open(&path, OpenMode::READ).unwrap();
            file.advise(0, 1 << 30, Advice::DontNeed);
        }
    }

    fn is_in_block_cache(&self, index: usize) -> bool {
        let cached = self.keyspace.get_cached(&index.to_be_bytes(), &uncached());
        matches!(cached.unwrap(), Cached::Value(_))
    }
}

/// Calls the kernel directly, so that a bug in the engine cannot skip the tests.
fn supports_nowait(file: &dyn treering_lsm::io::File) -> bool {
    let mut byte = 0u8;
    let vector = libc::iovec { iov_base: (&raw mut byte).cast(), iov_len: 1 };
    // SAFETY: the single iovec describes `byte`, which outlives the call.
    unsafe { libc::preadv2(file.descriptor().unwrap(), &vector, 1, 0, libc::RWF_NOWAIT) >= 0 }
}

#[test]
fn gets_and_short_scans_complete_from_the_page_cache() {
    let values = random_values(200, 1000);
    for has_blobs in [false, true] {
        let Some(fixture) = Fixture::new(&values, has_blobs, false) else { return };
        for (index, value) in values.iter().enumerate() {
            assert!(matches!(fixture.poll_get(index), Poll::Ready(Ok(it)) if it == *value));
        }
        for options in [uncached(), ReadOptions::default()] {
            assert!(!fixture.is_in_block_cache(0));
            assert_eq!(fixture.scan(20, &options).unwrap().unwrap(), values[..20]);
        }
        assert!(fixture.is_in_block_cache(0));
    }
}

#[test]
fn cached_scan_gives_up_at_its_byte_limit() {
    for values in [random_values(600, 1000), vec![vec![7; 1000]; 600]] {
        for has_blobs in [false, true] {
            let Some(fixture) = Fixture::new(&values, has_blobs, false) else { return };
            assert!(fixture.scan(600, &uncached()).unwrap().is_none(), "blobs: {has_blobs}");
            assert!(
                fixture.scan(200, &uncached()).unwrap().is_some(),
                "each scan has its own limit"
            );
        }
    }
}

#[test]
fn evicted_values_are_left_to_other_threads() {
    let values = random_values(200, 1000);
    let Some(fixture) = Fixture::new(&values, true, false) else { return };
    let mut miss_count = 0;
    for (index, value) in values.iter().enumerate() {
        // The tables stay cached, so a get reads its first block inline.
        fixture.evict("blob");
        let get = fixture.keyspace.get_async(&index.to_be_bytes(), &uncached());
        assert_eq!(wait_for(get).unwrap().as_deref(), Some(&value[..]));
        // A fast disk can finish the read that the attempt starts, so not every scan must miss.
        miss_count += usize::from(fixture.scan(20, &uncached()).unwrap().is_none());
    }
    assert!(miss_count > 0);
}

#[test]
fn cached_scan_makes_no_direct_reads() {
    let Some(fixture) = Fixture::new(&random_values(20, 1000), false, true) else { return };
    assert_eq!(fixture.scan(1, &uncached()).unwrap(), None);
}

#[test]
fn large_values_are_not_decompressed_by_the_caller() {
    for has_blobs in [false, true] {
        let Some(fixture) = Fixture::new(&vec![vec![7; 1 << 20]; 2], has_blobs, false) else {
            return;
        };
        assert!(fixture.scan(1, &uncached()).unwrap().is_none());
        // The read of a large value starts only when its future is polled.
        let _get = fixture.keyspace.get_async(&0usize.to_be_bytes(), &ReadOptions::default());
        assert!(!fixture.is_in_block_cache(0));
    }
}

#[test]
fn corruption_in_the_page_cache_is_reported() {
    use std::os::unix::fs::FileExt;

    for (has_blobs, extension) in [(false, "sst"), (true, "blob")] {
        let Some(fixture) = Fixture::new(&random_values(20, 1000), has_blobs, false) else {
            return;
        };
        for path in fixture.files(extension) {
            let file = std::fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(b"corrupt", 500).unwrap();
        }
        assert!(matches!(fixture.poll_get(0), Poll::Ready(Err(Error::Corruption { .. }))));
        assert!(matches!(fixture.scan(1, &uncached()), Err(Error::Corruption { .. })));
    }
}

/// Returns the bytes that the calling thread has fetched from a device.
fn device_read_bytes() -> u64 {
    let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
    let bytes = counters.lines().find_map(|line| line.strip_prefix("read_bytes: "));
    bytes.map_or(0, |bytes| bytes.parse().unwrap())
}

#[test]
fn cold_scans_of_large_values_fetch_little_more_than_they_return() {
    let values = random_values(2000, 10_000);
    let Some(fixture) = Fixture::new(&values, true, false) else { return };
    for count in [5, 60, 400] {
        fixture.evict("blob");
        let (bytes_before, mut returned_bytes) = (device_read_bytes(), 0);
        for start in (0..1600usize).step_by(2 * count) {
            let entries = fixture.keyspace.range(start.to_be_bytes().., &uncached()).unwrap();
            returned_bytes +=
                entries.take(count).map(|entry| entry.unwrap().1.len() as u64).sum::<u64>();
        }
        let read_bytes = device_read_bytes() - bytes_before;
        if read_bytes == 0 {
            return eprintln!("skipped: the file system has no device, or the kernel no counter");
        }
        assert!(
            read_bytes * 10 <= returned_bytes * 13,
            "{count}: {read_bytes} of {returned_bytes}"
        );
    }
}

#[test]
fn prefetch_fetches_the_values_of_a_cold_scan_and_little_else() {
    let values = random_values(400, 10_000);
    let Some(fixture) = Fixture::new(&values, true, false) else { return };
    // Each pair of limits covers 30 entries.
    let limits = [(30, usize::MAX), (usize::MAX, 300_000)];
    for (is_reverse, (count, bytes)) in [false, true].into_iter().zip(limits) {
        fixture.evict("blob");
        let mut cursor = fixture.keyspace.cursor(&uncached()).unwrap();
        // This value stays in the block cache.
        fixture.keyspace.get(&0usize.to_be_bytes()).unwrap();
        assert!(cursor.seek_to_first().unwrap());
        assert!(!cursor.prefetch_next(count, bytes));
        assert!(cursor.seek(&200usize.to_be_bytes()).unwrap());
        let bytes_before = device_read_bytes();
        assert!(match is_reverse {
            true => cursor.prefetch_prev(count, bytes),
            false => cursor.prefetch_next(count, bytes),
        });
        let prefetched_bytes = device_read_bytes() - bytes_before;
        for distance in 1..=30 {
            assert!(if is_reverse { cursor.prev() } else { cursor.next() }.unwrap());
            let index = if is_reverse { 200 - distance } else { 200 + distance };
            assert_eq!(cursor.value(), values[index]);
        }
        let read_bytes = device_read_bytes() - bytes_before;
        if read_bytes == 0 {
            return eprintln!("skipped: the file system has no device, or the kernel no counter");
        }
        assert_eq!(read_bytes, prefetched_bytes, "the moves had to wait for further reads");
        assert!((290_000..320_000).contains(&read_bytes), "{read_bytes}");
    }
}
