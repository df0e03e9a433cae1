//! Fuzzes WAL recovery from the segment files and the ring buffer file.
//!
//! ```text
//! input:  mode u8 │ epoch u8 │ first frame u8 │ durable length u16 (units of 64 bytes) │ archive
//!         odd modes fix the checksums
//! ```
//!
//! Invariant: recovery yields either records in order and an end position, or an error with a
//! file's path. It modifies no file, so a second recovery has the same result. Memory use is
//! bounded by the ring buffer, a window of one segment and the longest record.

use crate::archive::{DIRECTORY, Files, create_disk, pack, read_files, unpack};
use crate::input::Input;
use crate::{Target, fix_checksums, samples};
use std::path::Path;
use std::sync::Arc;
use treering_lsm::base::clock::ManualClock;
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::file::wal::{Recovered, Wal, WalOptions, WalStart, recover};
use treering_lsm::format::batch::BatchReader;
use treering_lsm::format::log::FRAME_BYTES;
use treering_lsm::io::Disk;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Error, Result};

pub(crate) const TARGET: Target = Target {
    name: "wal",
    invariant: "WAL recovery deterministically yields records or an error with a file's path",
    run,
    seeds,
};

fn run(data: &[u8]) {
    let mut input = Input::new(data);
    let mode = input.u8();
    let epoch = u64::from(input.u8());
    let start = WalStart { epoch, lsn: u64::from(input.u8()) * FRAME_BYTES as u64 };
    let durable_lsn = match input.u16() {
        0 => 0,
        number => start.lsn + u64::from(number) * 64,
    };
    let mut files = unpack(&mut input);
    if !mode.is_multiple_of(2) {
        fix_wal_checksums(&mut files, start);
    }
    let disk = create_disk(&files);
    let first = replay(&disk, start, durable_lsn);
    assert_eq!(read_files(&disk), files, "recovery modified the files");
    let second = replay(&disk, start, durable_lsn);
    match (&first, &second) {
        (Ok(first), Ok(second)) => assert_eq!(first, second),
        (Err(first), Err(second)) => assert_eq!(first.to_string(), second.to_string()),
        other => panic!("two recoveries of the same files differ: {other:?}"),
    }
    match first {
        Ok((summary, _)) => {
            assert!(summary.end_lsn >= start.lsn && summary.max_lsn >= summary.end_lsn);
            assert!(summary.max_lsn >= durable_lsn);
        }
        Err(Error::Corruption { path, detail, .. }) => {
            assert!(path.starts_with(DIRECTORY) && !detail.is_empty());
        }
        Err(Error::NewerFormat { path, .. }) => assert!(path.starts_with(DIRECTORY)),
        Err(other) => panic!("expected a corruption error, got: {other}"),
    }
}

fn fix_wal_checksums(files: &mut Files, start: WalStart) {
    for (name, bytes) in files {
        match name::parse(name) {
            Some(FileKind::Wal(slot)) => fix_checksums::segment(bytes, slot),
            Some(FileKind::Ring) => fix_checksums::ring(bytes, start.lsn),
            _ => {}
        }
    }
}

/// A recovered record, as (sequence number, operation count, batch size).
type Record = (u64, u32, usize);

/// Recovers the WAL, and returns the summary and the records.
fn replay(disk: &SimDisk, start: WalStart, durable_lsn: u64) -> Result<(Recovered, Vec<Record>)> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let mut records = Vec::new();
    let apply = &mut |sequence: u64, count: u32, batch: &[u8]| {
        BatchReader::new(batch, count).for_each(drop);
        records.push((sequence, count, batch.len()));
        Ok(())
    };
    let summary = recover(&disk, Path::new(DIRECTORY), start, durable_lsn, apply)?;
    assert_eq!(summary.records, records.len() as u64);
    assert_eq!(summary.bytes, records.iter().map(|record| record.2 as u64).sum::<u64>());
    Ok((summary, records))
}

/// Returns the files of a WAL with records of the given lengths, as left by a kill. The WAL is
/// periodically synced, or drained from the ring buffer to the segments.
fn write_wal(start: WalStart, lengths: &[usize]) -> Files {
    let disk = SimDisk::new(1);
    let handle: Arc<dyn Disk> = Arc::new(disk.clone());
    let directory = Path::new(DIRECTORY);
    let message = "no faults are injected";
    disk.create_directory(directory).expect(message);
    let options = WalOptions {
        ring_bytes: 128 << 10,
        segment_bytes: 64 << 10,
        spare_slots: 1,
        clock: Arc::new(ManualClock::default()),
    };
    let wal = Wal::create(&handle, directory, options, start, &[]).expect(message);
    for (number, &length) in lengths.iter().enumerate() {
        let batch = vec![number as u8; length];
        let end = wal.append(number as u64 + 1, 1, &[&batch]).expect(message);
        match number % 4 {
            1 => wal.sync(end).expect(message),
            3 => wal.drain().expect(message),
            _ => {}
        }
    }
    read_files(&disk.after_kill())
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (frame, lengths) in
        [(0, &[10, 20, 30][..]), (1, &[10, 1000, 20, 40, 900]), (2, &[34_000, 10, 300, 10, 20, 7])]
    {
        let start = WalStart { epoch: 3, lsn: u64::from(frame) * FRAME_BYTES as u64 };
        let mut files = write_wal(start, lengths);
        for mode in [0, 1] {
            seeds.push([&[mode, 3, frame, 0, 0][..], &pack(&files)].concat());
        }
        files.remove(name::RING);
        seeds.push([&[1, 3, frame, 1, 0][..], &pack(&files)].concat());
    }
    let mut files = samples::database(12, false);
    files.retain(|name, _| name == name::RING || name.ends_with(".wal"));
    seeds.push([&[1, 1, 0, 0, 0][..], &pack(&files)].concat());
    seeds
}
