//! WAL tests: concurrency on real files, segment reuse, preallocation and edge cases.

use super::log::{SegmentHeader, WAL_HEADER_BYTES};
use super::*;
use crate::base::clock::{ManualClock, SystemClock};
use crate::file::name;
use crate::io::posix::PosixDisk;
use crate::io::sim::{Call, SimDisk};
use crate::io::{OpenMode, write_full};
use std::collections::BTreeMap;

const START: WalStart = WalStart { epoch: 1, lsn: 0 };

/// Returns a simulated disk, also as a `dyn Disk`, and an empty directory on it.
fn simulated() -> (SimDisk, Arc<dyn Disk>, &'static Path) {
    let (sim, directory) = (SimDisk::new(1), Path::new("db"));
    sim.create_directory(directory).unwrap();
    (sim.clone(), Arc::new(sim), directory)
}

fn options(segment_bytes: u64) -> WalOptions {
    let clock = Arc::new(SystemClock::new());
    WalOptions { segment_bytes, ..WalOptions::for_write_buffer(1 << 20, clock) }
}

fn records(disk: &Arc<dyn Disk>, directory: &Path) -> (BTreeMap<u64, Vec<u8>>, Recovered) {
    let mut records = BTreeMap::new();
    let result = recover(disk, directory, START, 0, &mut |sequence, _, batch| {
        assert!(
            records.insert(sequence, batch.to_vec()).is_none(),
            "record {sequence} was recovered twice"
        );
        Ok(())
    });
    (records, result.unwrap())
}

#[test]
fn concurrent_appends_are_all_recovered() {
    // Appends under a commit lock, with concurrent syncs and drains, must not lose, reorder or
    // corrupt any record.
    const THREADS: u64 = 8;
    const RECORDS: u64 = 300;
    let directory = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(PosixDisk::new());
    let wal = Wal::create(&disk, directory.path(), options(256 << 10), START, &[]).unwrap();
    assert!(wal.stats().shared_ring);
    let commit_lock = Mutex::new(0u64);
    let running = AtomicU64::new(THREADS);
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let (wal, commit_lock, running) = (&wal, &commit_lock, &running);
            scope.spawn(move || {
                for number in 0..RECORDS {
                    let batch = vec![thread as u8; (number * 37 % 3000) as usize];
                    let end = {
                        let mut sequence = commit_lock.lock();
                        *sequence += 1;
                        if number % 50 == thread {
                            wal.rotate().unwrap();
                        }
                        wal.append(*sequence, 1, &[&number.to_le_bytes(), &batch]).unwrap()
                    };
                    if (number + thread) % 3 > 0 {
                        wal.sync(end).unwrap();
                        assert!(wal.durable_lsn() >= end);
                    }
                }
                running.fetch_sub(1, Ordering::SeqCst);
            });
        }
        scope.spawn(|| {
            while running.load(Ordering::SeqCst) > 0 {
                wal.drain().unwrap();
                std::thread::yield_now();
            }
        });
    });
    let (batches, recovered) = records(&disk, directory.path());
    assert_eq!(recovered.end_lsn, wal.appended_lsn());
    assert_eq!(batches.len() as u64, THREADS * RECORDS);
    let mut next = [0; THREADS as usize];
    for batch in batches.values() {
        let (number, rest) = batch.split_first_chunk::<8>().unwrap();
        let number = u64::from_le_bytes(*number);
        assert_eq!(rest.len() as u64, number * 37 % 3000);
        if let Some(&thread) = rest.first() {
            assert!(rest.iter().all(|&byte| byte == thread));
            assert!(next[usize::from(thread)] <= number);
            next[usize::from(thread)] = number + 1;
        }
    }
    assert!(wal.stats().syncs < THREADS * RECORDS, "no syncs were grouped");
    wal.close().unwrap();
    assert!(matches!(wal.append(1, 1, &[]), Err(Error::Closed)));
    wal.close().unwrap();
}

#[test]
#[ignore = "ci"]
fn record_spanning_many_segments_is_recovered() {
    let (_, disk, directory) = simulated();
    let wal = Wal::create(&disk, directory, options(256 << 10), START, &[]).unwrap();
    let value: Vec<u8> = (0..64u32 << 20).map(|n| (n ^ n >> 11) as u8).collect();
    wal.append(1, 1, &[b"before"]).unwrap();
    wal.append(2, 1, &[b"head", &value]).unwrap();
    let end = wal.append(3, 1, &[b"after"]).unwrap();
    wal.sync(end).unwrap();
    let (batches, recovered) = records(&disk, directory);
    assert_eq!(recovered.records, 3);
    assert!(batches[&2][4..] == value && batches[&2][..4] == *b"head");
    assert_eq!((&batches[&1][..], &batches[&3][..]), (&b"before"[..], &b"after"[..]));
}

#[test]
fn few_released_segments_are_kept_and_only_after_a_sync() {
    let (_, disk, directory) = simulated();
    let file_count = || {
        let names = disk.list(directory).unwrap();
        names.iter().filter(|text| text.ends_with(".wal")).count()
    };
    let wal = Wal::create(&disk, directory, options(256 << 10), START, &[]).unwrap();
    for round in 0..50 {
        for _ in 0..20 {
            wal.append(round, 1, &[&[7; 10_000]]).unwrap();
        }
        let start = wal.rotate().unwrap();
        let is_synced = round >= 10;
        if is_synced {
            wal.sync(start).unwrap();
        }
        wal.drain().unwrap();
        wal.release(start);
        assert!((1..=3).contains(&file_count()), "{} files in round {round}", file_count());
    }
    assert_eq!(wal.rotate().unwrap(), wal.rotate().unwrap(), "an empty segment is not rotated");
    assert_eq!(wal.stats().segments, 1);
    // The next epoch reuses some of the existing files and removes the rest.
    for round in 0..100 {
        wal.append(round, 1, &[&[7; 10_000]]).unwrap();
    }
    wal.close().unwrap();
    let recovered = recover(&disk, directory, START, 0, &mut |_, _, _| Ok(()));
    // The start of the WAL was released, so recovery may fail. Only the slot numbers matter here.
    let slots = recovered.map(|recovered| recovered.slots).unwrap_or_else(|_| (1..100).collect());
    let slots: Vec<u64> = slots
        .into_iter()
        .filter(|&slot| disk.open(&name::wal(directory, slot), OpenMode::READ).is_ok())
        .collect();
    assert!(slots.len() > 3);
    let start = WalStart { epoch: 2, lsn: wal.appended_lsn() };
    drop(wal);
    let _next = Wal::create(&disk, directory, options(256 << 10), start, &slots).unwrap();
    assert_eq!(file_count(), 2);
}

#[test]
fn newer_format_version_is_rejected() {
    let (_, disk, directory) = simulated();
    let header = SegmentHeader { epoch: 9, slot: 1, ordinal: 0, base: 0, capacity: 256 << 10 };
    let mut block = header.encode();
    block[8..12].copy_from_slice(&99u32.to_le_bytes());
    block[12..16].fill(0);
    let crc = crate::base::checksum::context_checksum(1, 0, &block);
    block[12..16].copy_from_slice(&crc.to_le_bytes());
    let file = disk.open(&name::wal(directory, 1), OpenMode::CREATE).unwrap();
    write_full(&*file, 0, &block, false).unwrap();
    let result = recover(&disk, directory, START, 0, &mut |_, _, _| Ok(()));
    assert!(matches!(result, Err(Error::NewerFormat { found: 99, .. })), "{result:?}");
}

#[test]
fn space_is_preallocated_only_while_syncs_are_small() {
    let (_, disk, directory) = simulated();
    let wal = Wal::create(&disk, directory, options(64 << 20), START, &[]).unwrap();
    let mut sequences = 1..;
    for (bytes, is_preallocated) in [(100, true), (200_000, false), (100, true)] {
        for sequence in sequences.by_ref().take(40) {
            wal.sync(wal.append(sequence, 1, &[&vec![7; bytes]]).unwrap()).unwrap();
            wal.drain().unwrap();
        }
        let file = disk.open(&name::wal(directory, 1), OpenMode::READ).unwrap();
        assert_eq!(file.size().unwrap() > wal.appended_lsn() + (1 << 20), is_preallocated);
    }
    wal.close().unwrap();
    assert_eq!(records(&disk, directory).0.len(), 120);
}

#[test]
fn space_is_preallocated_after_the_first_sync() {
    let (_, disk, directory) = simulated();
    let size = |slot| {
        let file = disk.open(&name::wal(directory, slot), OpenMode::READ);
        file.and_then(|file| file.size()).unwrap_or(0)
    };
    let full_size = WAL_HEADER_BYTES as u64 + (256 << 10);
    let wal = Wal::create(&disk, directory, options(256 << 10), START, &[]).unwrap();
    wal.append(1, 1, &[&[7; 100_000]]).unwrap();
    wal.drain().unwrap();
    assert!(size(1) < full_size, "no preallocation before the first sync");
    wal.sync(wal.appended_lsn()).unwrap();
    assert!(wal.needs_drain());
    wal.drain().unwrap();
    assert_eq!((size(1), size(2)), (full_size, 0));
    wal.sync(wal.append(2, 1, &[&[7; 100_000]]).unwrap()).unwrap();
    wal.drain().unwrap();
    assert_eq!(
        (size(1), size(2)),
        (full_size, full_size),
        "a spare is ready before the segment is full"
    );
    assert!(!wal.needs_drain());

    // Closing keeps only the blocks that hold records, and frees the preallocated space.
    wal.close().unwrap();
    let used_size = WAL_HEADER_BYTES as u64 + wal.appended_lsn().next_multiple_of(4096);
    assert_eq!((size(1), size(2)), (used_size, 0));
    assert_eq!(records(&disk, directory).0.len(), 2);
}

#[test]
fn released_segment_is_kept_only_within_the_limit_on_spares() {
    for (bytes_max, is_kept) in [(200_000, true), (50_000, false)] {
        let (_, disk, directory) = simulated();
        let wal = Wal::create(&disk, directory, options(256 << 10), START, &[]).unwrap();
        wal.limit_space(false, bytes_max);
        wal.append(1, 1, &[&[7; 100_000]]).unwrap();
        let start = wal.rotate().unwrap();
        wal.append(2, 1, &[&[7; 100_000]]).unwrap();
        wal.drain().unwrap();
        wal.release(start);
        let exists = |slot| disk.open(&name::wal(directory, slot), OpenMode::READ).is_ok();
        assert_eq!((exists(1), exists(2)), (is_kept, true));
    }
}

#[test]
fn unsynced_wal_uses_buffered_io_and_detects_writeback_errors() {
    for is_synced in [false, true] {
        let (sim, disk, directory) = simulated();
        let wal = Wal::create(&disk, directory, options(256 << 10), START, &[]).unwrap();
        let end = wal.append(1, 1, &[&[7; 100_000]]).unwrap();
        if is_synced {
            wal.sync(end).unwrap();
        }
        wal.drain().unwrap();
        // Writeback fails after the buffered write has returned.
        sim.fail_matching(|call, _| call == Call::CheckWriteback, libc::EIO, true);
        wal.append(2, 1, &[&[7; 100_000]]).unwrap();
        let drained = wal.drain();
        let appended = wal.append(3, 1, &[b"later"]);
        match is_synced {
            true => assert!(drained.is_ok() && appended.is_ok(), "{drained:?} {appended:?}"),
            false => assert!(matches!((drained, appended), (Err(_), Err(Error::Io { .. })))),
        }
    }
}

#[test]
fn invalid_options_are_rejected() {
    let (_, disk, directory) = simulated();
    let valid_options = WalOptions::for_write_buffer(16 << 10, Arc::new(ManualClock::default()));
    for (ring_bytes, segment_bytes) in
        [(64 << 10, 1 << 20), (130 << 10, 1 << 20), (128 << 10, 0), (128 << 10, 40_000)]
    {
        let options = WalOptions { ring_bytes, segment_bytes, ..valid_options.clone() };
        let created = Wal::create(&disk, directory, options, START, &[]);
        assert!(matches!(created, Err(Error::InvalidOption { .. })));
    }
    Wal::create(&disk, directory, valid_options, START, &[]).unwrap();
}

#[test]
fn abandoned_wal_does_no_more_io() {
    // A sync that is still pending at close must not write to files that the next open owns.
    let (disk, shared, directory) = simulated();
    let wal = Wal::create(&shared, directory, options(256 << 10), START, &[]).unwrap();
    let end = wal.append(1, 1, &[b"late"]).unwrap();
    wal.abandon();
    let state_before = (disk.io_count(), disk.fingerprint());
    assert!(matches!(wal.sync(end), Err(Error::Closed)));
    assert!(wal.drain().is_err() && wal.append(2, 1, &[b"later"]).is_err());
    assert_eq!((disk.io_count(), disk.fingerprint()), state_before);
}
