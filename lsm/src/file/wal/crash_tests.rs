//! Tests the WAL against power loss, process kills, corruption and I/O errors on the simulated
//! disk. All tests are seeded, so failures can be replayed.

use super::log::WAL_HEADER_BYTES;
use super::*;
use crate::base::clock::ManualClock;
use crate::file::name;
use crate::io::sim::{Call, Fault, LossModel, SimDisk};
use treering_random::Random;

const RING_BYTES: u64 = 128 << 10;
const SEGMENT_BYTES: u64 = 160 << 10;

/// The oracle: tracks which records a correct WAL must recover, and which it may.
#[derive(Clone, Debug)]
struct Oracle {
    start: WalStart,
    /// Sequence number of the first record at or after `start`.
    first: u64,
    /// `append` has acknowledged all records below this sequence number.
    appended: u64,
    /// An append was attempted for all records below this sequence number.
    attempted: u64,
    /// `sync` has acknowledged all records below this sequence number.
    synced: u64,
    slots: Vec<u64>,
    /// Number of rejected appends. The next record reuses the rejected sequence number.
    rejected: u64,
}

impl Oracle {
    fn new() -> Oracle {
        let start = WalStart { epoch: 1, lsn: 0 };
        Oracle { start, first: 1, appended: 1, attempted: 1, synced: 1, slots: vec![], rejected: 0 }
    }
}

fn directory() -> &'static Path {
    Path::new("db")
}

fn options() -> WalOptions {
    WalOptions {
        ring_bytes: RING_BYTES,
        segment_bytes: SEGMENT_BYTES,
        spare_slots: 1,
        clock: Arc::new(ManualClock::default()),
    }
}

fn new_disk(seed: u64) -> SimDisk {
    let disk = SimDisk::new(seed);
    disk.create_directory(directory()).unwrap();
    disk
}

fn as_dyn_disk(disk: &SimDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

/// Returns the batch of a record, derived deterministically from its sequence number and length.
fn batch_contents(sequence: u64, length: usize) -> Vec<u8> {
    let mut word = Random::new(sequence ^ (length as u64) << 32).next_u64();
    let mut bytes = vec![0; length];
    for chunk in bytes.chunks_mut(8) {
        word = word.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(sequence | 1);
        chunk.copy_from_slice(&word.to_le_bytes()[..chunk.len()]);
    }
    bytes
}

/// Returns a random batch length, from 0 to several times the ring buffer size.
fn random_length(random: &mut Random) -> usize {
    match random.below(40) {
        0 => (130 + random.below(300)) as usize * 1000,
        1..6 => (20 + random.below(50)) as usize * 1000,
        6..12 => (1 + random.below(12)) as usize * 1000,
        12 => 0,
        _ => random.below(300) as usize,
    }
}

/// Runs up to `steps` random WAL operations. Stops at the first error other than a full disk.
fn run_workload(
    disk: &SimDisk,
    oracle: &mut Oracle,
    random: &mut Random,
    steps: u32,
) -> Result<()> {
    let mut last_rotation = (oracle.start.lsn, oracle.first);
    let wal = Wal::create(&as_dyn_disk(disk), directory(), options(), oracle.start, &oracle.slots)?;
    let mut end = oracle.start.lsn;
    let ignore_no_space = |result: Result<()>| match result {
        Err(error) if !error.is_retry_safe() => Err(error),
        _ => Ok(()),
    };
    for _ in 0..steps {
        match random.below(100) {
            0..70 => {
                let sequence = oracle.appended;
                let bytes = batch_contents(sequence, random_length(random));
                let middle = random.below(bytes.len() as u64 + 1) as usize;
                oracle.attempted = sequence + 1;
                let parts = [&bytes[..middle], &bytes[middle..]];
                match wal.append(sequence, bytes.len() as u32, &parts) {
                    Ok(lsn) => {
                        assert!(lsn > end);
                        (end, oracle.appended) = (lsn, sequence + 1);
                    }
                    Err(error) if error.is_retry_safe() => oracle.rejected += 1,
                    Err(error) => return Err(error),
                }
            }
            70..80 => {
                let result = wal.sync(end);
                if result.is_ok() {
                    oracle.synced = oracle.appended;
                }
                ignore_no_space(result)?;
            }
            80..92 => ignore_no_space(wal.drain())?,
            92..96 => match wal.rotate() {
                Ok(lsn) => last_rotation = (lsn, oracle.appended),
                Err(error) => ignore_no_space(Err(error))?,
            },
            _ => {
                // Simulate a durable manifest edit: everything before the last rotation is now in
                // tables.
                (oracle.start.lsn, oracle.first) = last_rotation;
                oracle.synced = oracle.synced.max(last_rotation.1);
                wal.release(last_rotation.0);
            }
        }
    }
    Ok(())
}

/// Recovers the WAL and compares it with the oracle. The records must have the expected contents
/// and be consecutive from `first`, including all those below `required_end`. Also returns the
/// sequence number after the last recovered record.
fn check_recovery(disk: &SimDisk, oracle: &Oracle, required_end: u64) -> Result<(u64, Recovered)> {
    let mut next_sequence = oracle.first;
    let recovered = recover(
        &as_dyn_disk(disk),
        directory(),
        oracle.start,
        0,
        &mut |sequence, count, batch| {
            assert_eq!(sequence, next_sequence, "a record is missing or duplicated");
            assert_eq!(count as usize, batch.len());
            assert!(
                batch == batch_contents(sequence, batch.len()),
                "wrong contents in record {sequence}"
            );
            next_sequence += 1;
            Ok(())
        },
    )?;
    assert!(
        next_sequence >= required_end,
        "acknowledged records {next_sequence}..{required_end} were lost: {oracle:?}"
    );
    assert!(
        next_sequence <= oracle.attempted.max(oracle.first),
        "record {next_sequence} was never written"
    );
    assert!(recovered.end_lsn <= recovered.max_lsn);
    Ok((next_sequence, recovered))
}

/// Returns the oracle after a recovery: the recovered records are in tables, and a new epoch
/// starts.
fn after_recovery(oracle: &Oracle, next_sequence: u64, recovered: &Recovered) -> Oracle {
    Oracle {
        start: WalStart { epoch: oracle.start.epoch + 1, lsn: recovered.max_lsn },
        first: next_sequence,
        appended: next_sequence,
        attempted: next_sequence,
        synced: next_sequence,
        slots: recovered.slots.clone(),
        rejected: 0,
    }
}

#[test]
#[ignore = "ci"]
fn full_disk_neither_poisons_nor_loses_records() {
    // `NoSpace` never poisons the WAL, never loses an acknowledged record, and leaves no trace of a
    // rejected one.
    let (mut rejected, mut fault_count) = (0, 0);
    for seed in 0..150 {
        let mut random = Random::new(seed);
        let disk = new_disk(seed);
        let mut oracle = Oracle::new();
        if random.one_in(3) {
            forbid_maps(&disk, seed % 2 == 0);
        }
        disk.set_free_bytes(Some(RING_BYTES + random.below(900_000)));
        let result = run_workload(&disk, &mut oracle, &mut random, 120);
        result.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        rejected += oracle.rejected;
        fault_count += disk.fault_count();
        check_recovery(&disk.after_kill(), &oracle, oracle.appended).unwrap();
        for model in LossModel::ALL {
            let image = disk.after_power_cut(random.next_u64(), model);
            check_recovery(&image, &oracle, oracle.synced).unwrap();
        }
    }
    assert!(
        rejected > 100 && fault_count > 100,
        "{rejected} appends rejected, {fault_count} faults fired"
    );
}

#[test]
fn writing_resumes_when_space_returns() {
    let disk = new_disk(3);
    let mut oracle = Oracle::new();
    let wal = Wal::create(&as_dyn_disk(&disk), directory(), options(), oracle.start, &[]).unwrap();
    disk.set_free_bytes(Some(10_000));
    let put = |oracle: &mut Oracle, length| {
        let bytes = batch_contents(oracle.appended, length);
        oracle.attempted = oracle.appended + 1;
        let end = wal.append(oracle.appended, bytes.len() as u32, &[&bytes])?;
        oracle.appended += 1;
        Ok::<Lsn, Error>(end)
    };
    while put(&mut oracle, 5000).is_ok() {}
    assert!(oracle.appended > 15, "the ring buffer should accept appends while the disk is full");
    assert!(matches!(put(&mut oracle, 300_000), Err(Error::NoSpace { .. })));
    assert!(matches!(wal.sync(wal.appended_lsn()), Err(Error::NoSpace { .. })));
    assert!(matches!(wal.drain(), Err(Error::NoSpace { .. })));
    disk.set_free_bytes(None);
    let end = put(&mut oracle, 300_000).unwrap();
    wal.sync(end).unwrap();
    let image = disk.after_power_cut(1, LossModel::DropAll);
    check_recovery(&image, &oracle, oracle.appended).unwrap();
}

#[test]
#[ignore = "ci"]
fn io_errors_never_lose_acknowledged_records() {
    // Injects errors at calls throughout a run. Every acknowledged record must still be recovered.
    let faults = [
        Fault::Error(libc::EIO),
        Fault::Error(libc::ENOSPC),
        Fault::Error(libc::EINTR),
        Fault::Short,
    ];
    let (mut runs, mut faulted_runs, mut failed_runs) = (0, 0, 0);
    for seed in 0..3 {
        let calls = {
            let disk = new_disk(seed);
            run_workload(&disk, &mut Oracle::new(), &mut Random::new(seed), 100).unwrap();
            disk.io_count()
        };
        for index in (1..calls).step_by(4) {
            for (fault, once) in faults.iter().flat_map(|&fault| [(fault, true), (fault, false)]) {
                let disk = new_disk(seed);
                disk.fail_at(index, fault, once);
                let mut oracle = Oracle::new();
                let result = run_workload(&disk, &mut oracle, &mut Random::new(seed), 100);
                runs += 1;
                faulted_runs += u32::from(disk.fault_count() > 0);
                failed_runs += u32::from(result.is_err());
                check_recovery(&disk.after_kill(), &oracle, oracle.appended)
                    .unwrap_or_else(|error| panic!("seed {seed} call {index} {fault:?}: {error}"));
                for model in [LossModel::DropAll, LossModel::Random] {
                    let image = disk.after_power_cut(index, model);
                    check_recovery(&image, &oracle, oracle.synced).unwrap_or_else(|error| {
                        panic!("seed {seed} call {index} {fault:?} {model:?}: {error}")
                    });
                }
            }
        }
    }
    println!("{runs} runs, {faulted_runs} fired, {failed_runs} reported");
    assert!(runs > 400 && faulted_runs > runs * 9 / 10 && failed_runs > runs / 8);
}

#[test]
fn poisoned_wal_repeats_its_error_and_never_syncs_again() {
    let disk = new_disk(9);
    let start = WalStart { epoch: 1, lsn: 0 };
    let wal = Wal::create(&as_dyn_disk(&disk), directory(), options(), start, &[]).unwrap();
    // ENOSPC from a sync is not retryable, because the kernel may have dropped the dirty pages.
    disk.fail_matching(|call, _| call == Call::Sync, libc::ENOSPC, true);
    let end = wal.append(1, 1, &[b"x"]).unwrap();
    let first_error = wal.sync(end).unwrap_err();
    assert!(!first_error.is_retry_safe());
    let calls = disk.io_count();
    let later_errors = [
        wal.sync(end).unwrap_err(),
        wal.append(2, 1, &[b"y"]).unwrap_err(),
        wal.rotate().unwrap_err(),
        wal.drain().unwrap_err(),
        wal.close().unwrap_err(),
    ];
    for error in later_errors {
        assert_eq!(error.to_string(), first_error.to_string());
    }
    assert_eq!(disk.io_count(), calls, "no I/O should follow a failure");
    assert_eq!(disk.fault_count(), 1);
}

/// Builds a disk with records of about 2 KB and no ring buffer file. Records below `synced` are
/// durable, and a few more are only drained. Also returns the durable LSN and the end LSN.
fn disk_without_ring_buffer(seed: u64) -> (SimDisk, Oracle, Lsn, Lsn) {
    let disk = new_disk(seed);
    let mut oracle = Oracle::new();
    let wal = Wal::create(&as_dyn_disk(&disk), directory(), options(), oracle.start, &[]).unwrap();
    let put = |oracle: &mut Oracle| {
        let bytes = batch_contents(oracle.appended, 2000 + oracle.appended as usize % 2000);
        oracle.appended += 1;
        oracle.attempted = oracle.appended;
        wal.append(oracle.appended - 1, bytes.len() as u32, &[&bytes]).unwrap()
    };
    for _ in 0..100 {
        let end = put(&mut oracle);
        if oracle.appended.is_multiple_of(7) {
            wal.sync(end).unwrap();
        }
    }
    let durable = put(&mut oracle);
    wal.sync(durable).unwrap();
    oracle.synced = oracle.appended;
    for _ in 0..8 {
        put(&mut oracle);
    }
    wal.drain().unwrap();
    let end = wal.appended_lsn();
    drop(wal);
    disk.remove(&directory().join(name::RING)).unwrap();
    (disk.after_kill(), oracle, durable, end)
}

/// Returns the file and offset of an LSN, assuming that all earlier segments are full.
fn file_position(lsn: Lsn) -> (PathBuf, u64) {
    let slot = 1 + lsn / SEGMENT_BYTES;
    (name::wal(directory(), slot), WAL_HEADER_BYTES as u64 + lsn % SEGMENT_BYTES)
}

#[test]
#[ignore = "ci"]
fn bit_flip_is_corruption_below_durable_lsn_and_torn_tail_above() {
    let (disk, oracle, durable, end) = disk_without_ring_buffer(11);
    let mut random = Random::new(12);
    let (mut errors, mut torn_tails, mut padding_flips) = (0, 0, 0);
    for round in 0..1500 {
        let image = disk.after_kill();
        let lsn = if round % 3 == 0 {
            durable + random.below(end / 4096 * 4096 - durable)
        } else {
            random.below(durable)
        };
        let (path, offset) = file_position(lsn);
        image.flip_bit(&path, offset * 8 + random.below(8)).unwrap();
        match check_recovery(&image, &oracle, oracle.synced) {
            Ok(_) if lsn >= durable => torn_tails += 1,
            // The flipped bit was in the padding at the end of a frame.
            Ok((next_sequence, _)) => {
                assert!(
                    next_sequence >= oracle.appended - 2,
                    "corruption at {lsn} was treated as a torn tail"
                );
                padding_flips += 1;
            }
            Err(Error::Corruption { path: reported_path, offset: reported_offset, .. }) => {
                assert!(
                    lsn < durable,
                    "a torn tail at {lsn} (durable LSN {durable}) was reported as corruption"
                );
                assert_eq!(reported_path, path);
                assert!(
                    reported_offset <= offset && offset - reported_offset < 8192,
                    "reported offset {reported_offset}, actual offset {offset}"
                );
                errors += 1;
            }
            Err(error) => panic!("{error}"),
        }
    }
    println!("{errors} errors, {torn_tails} tails, {padding_flips} in padding");
    assert!(errors > 900 && torn_tails > 300 && padding_flips < 10);
}

#[test]
fn lost_header_or_segment_below_durable_lsn_is_an_error() {
    let (disk, oracle, durable, _) = disk_without_ring_buffer(21);
    let recover_from = |image: &SimDisk| {
        recover(&as_dyn_disk(image), directory(), oracle.start, durable, &mut |_, _, _| Ok(()))
    };
    for slot in 1..=1 + durable / SEGMENT_BYTES {
        let path = name::wal(directory(), slot);
        for bit in (0..72 * 8).step_by(5) {
            let image = disk.after_kill();
            image.flip_bit(&path, bit).unwrap();
            let recovered = recover_from(&image);
            assert!(
                matches!(recovered, Err(Error::Corruption { .. } | Error::NewerFormat { .. })),
                "slot {slot} bit {bit}: {recovered:?}"
            );
        }
        let image = disk.after_kill();
        image.remove(&path).unwrap();
        let recovered = recover_from(&image);
        assert!(matches!(recovered, Err(Error::Corruption { .. })), "slot {slot}: {recovered:?}");
    }
}

#[test]
fn recovery_uses_intact_copy_from_ring_buffer_or_segment() {
    let disk = new_disk(31);
    let mut oracle = Oracle::new();
    let wal = Wal::create(&as_dyn_disk(&disk), directory(), options(), oracle.start, &[]).unwrap();
    for sequence in 1..=40 {
        let bytes = batch_contents(sequence, 2000);
        wal.append(sequence, 2000, &[&bytes]).unwrap();
    }
    (oracle.appended, oracle.attempted) = (41, 41);
    wal.sync(wal.appended_lsn()).unwrap();
    let end = wal.appended_lsn();
    let mut random = Random::new(32);
    for _ in 0..200 {
        let image = disk.after_kill();
        let lsn = random.below(end);
        let (path, offset) = file_position(lsn);
        image.flip_bit(&path, offset * 8).unwrap();
        check_recovery(&image, &oracle, 41).unwrap();
        let image = disk.after_kill();
        let ring = directory().join(name::RING);
        image.flip_bit(&ring, (WAL_HEADER_BYTES as u64 + lsn) * 8).unwrap();
        check_recovery(&image, &oracle, 41).unwrap();
    }
}

/// Makes the next WAL use an unmapped ring buffer, which is mirrored to the ring buffer file or
/// written through to the segments.
fn forbid_maps(disk: &SimDisk, has_mirror: bool) {
    let is_forbidden = move |call: Call, path: &Path| {
        call == Call::Map || !has_mirror && call == Call::Write && path.ends_with("RING")
    };
    disk.fail_matching(is_forbidden, libc::EOPNOTSUPP, false);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn random_workloads_survive_power_loss_and_kills() {
        // A synced record survives power loss, an appended record survives kill -9, and the
        // survivors are a prefix of the appends.
        let (mut images, mut lost, mut torn, mut power_cuts) = (0, 0, 0, 0);
        for seed in 0..140 {
            let mut random = Random::new(seed);
            let mut disk = new_disk(seed);
            let mut oracle = Oracle::new();
            for restart in 0..3 {
                if random.one_in(4) {
                    forbid_maps(&disk, seed % 2 == 0);
                }
                let cuts_power = random.one_in(2);
                if cuts_power {
                    disk.cut_power_at(disk.io_count() + random.below(60));
                }
                let steps = 20 + random.below(60) as u32;
                let result = run_workload(&disk, &mut oracle, &mut random, steps);
                // `run` can succeed despite power loss, if that hits a final call whose result is
                // ignored (an unlink).
                assert!(result.is_ok() || disk.power_is_cut(), "seed {seed}: {result:?}");
                power_cuts += u32::from(disk.power_is_cut());
                let mut survivor = None;
                for model in LossModel::ALL {
                    for _ in 0..2 {
                        let image = disk.after_power_cut(random.next_u64(), model);
                        let checked =
                            check_recovery(&image, &oracle, oracle.synced.max(oracle.first));
                        let (next_sequence, recovered) = checked.unwrap_or_else(|error| {
                            panic!("seed {seed} restart {restart} {model:?}: {error}")
                        });
                        let second_recovery =
                            check_recovery(&image, &oracle, next_sequence).unwrap();
                        assert_eq!(
                            second_recovery,
                            (next_sequence, recovered.clone()),
                            "a second recovery gave a different result"
                        );
                        images += 1;
                        lost += u32::from(next_sequence < oracle.appended);
                        torn += u32::from(recovered.torn_tail);
                        if survivor.is_none() || random.one_in(4) {
                            survivor = Some((image, next_sequence, recovered));
                        }
                    }
                }
                if !cuts_power {
                    let image = disk.after_kill();
                    let (next_sequence, recovered) =
                        check_recovery(&image, &oracle, oracle.appended).unwrap();
                    images += 1;
                    if random.one_in(2) {
                        survivor = Some((image, next_sequence, recovered));
                    }
                }
                let (image, next_sequence, recovered) = survivor.unwrap();
                oracle = after_recovery(&oracle, next_sequence, &recovered);
                disk = image;
            }
        }
        println!(
            "{images} images, {lost} lost unsynced records, {torn} torn tails, {power_cuts} power \
             losses"
        );
        assert!(
            images > 5000 && lost > 500 && torn > 100 && power_cuts > 50,
            "too few faults were exercised"
        );
    }
}
