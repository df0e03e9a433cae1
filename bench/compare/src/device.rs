//! Measures the disk and the scheduler without an engine, as baselines for the other workloads.

use crate::data::Random;
use crate::engines::BenchResult;
use crate::measure::{Latency, Measurement};
use hdrhistogram::Histogram;
use io_uring::{IoUring, opcode, types};
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Size of the file used for random reads.
const FILE_BYTES: u64 = 4 << 30;
const BLOCK_BYTES: usize = 4096;
/// Size of the file used for synced writes.
const SYNC_FILE_BYTES: u64 = 64 << 20;

/// Duration of one uninterrupted step in `pauses`, about that of a put at full speed.
const STEP: Duration = Duration::from_micros(1);
/// Size of each synced background write in `pauses`.
const CHUNK_BYTES: usize = 16 << 20;

#[repr(align(4096))]
#[derive(Clone)]
struct Block([u8; BLOCK_BYTES]);

fn describe(error: std::io::Error) -> String {
    format!("device: {error}")
}

/// Returns the path of a file of `bytes` random bytes, and creates the file if necessary.
fn data_file(directory: &Path, name: &str, bytes: u64) -> BenchResult<std::path::PathBuf> {
    std::fs::create_dir_all(directory).map_err(describe)?;
    let path = directory.join(name);
    if std::fs::metadata(&path).is_ok_and(|metadata| metadata.len() == bytes) {
        return Ok(path);
    }
    let mut file = File::create(&path).map_err(describe)?;
    let mut random = Random::scrambled(7);
    let mut chunk = vec![0; 1 << 20];
    for _ in 0..bytes >> 20 {
        chunk.chunks_exact_mut(8).for_each(|word| {
            word.copy_from_slice(&random.next_u64().to_le_bytes());
        });
        file.write_all(&chunk).map_err(describe)?;
    }
    file.sync_all().map_err(describe)?;
    Ok(path)
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000_000, 3)
        .expect("the histogram bounds and precision are valid")
}

fn to_measurement(ops: u64, started: Instant, latency: &Histogram<u64>) -> Measurement {
    let at = |quantile: f64| latency.value_at_quantile(quantile);
    Measurement {
        ops,
        secs: started.elapsed().as_secs_f64(),
        latency: Latency {
            p50: at(0.5),
            p99: at(0.99),
            p999: at(0.999),
            p9999: at(0.9999),
            max: latency.max(),
            stride: 1,
        },
        ..Measurement::default()
    }
}

/// Measures random 4 KiB direct reads from one thread, with `depth` reads in flight.
pub(crate) fn reads(directory: &Path, depth: usize, secs: f64) -> BenchResult<Measurement> {
    let path = data_file(directory, "read.bin", FILE_BYTES)?;
    let file =
        OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path).map_err(describe)?;
    let mut ring: IoUring =
        IoUring::builder().build((depth as u32).next_power_of_two()).map_err(describe)?;
    let mut blocks = vec![Block([0; BLOCK_BYTES]); depth];
    let mut op_started = vec![Instant::now(); depth];
    let mut random = Random::scrambled(11);
    let mut latency = histogram();
    let started = Instant::now();
    let until = started + Duration::from_secs_f64(secs);
    let (mut ops, mut in_flight) = (0, 0);
    let mut free: Vec<usize> = (0..depth).collect();
    loop {
        let should_continue = Instant::now() < until;
        while should_continue && let Some(slot) = free.pop() {
            let offset = random.below(FILE_BYTES / BLOCK_BYTES as u64) * BLOCK_BYTES as u64;
            let target = blocks[slot].0.as_mut_ptr();
            let read = opcode::Read::new(types::Fd(file.as_raw_fd()), target, BLOCK_BYTES as u32)
                .offset(offset)
                .build()
                .user_data(slot as u64);
            op_started[slot] = Instant::now();
            // SAFETY: the buffer lives until all reads have completed, and its slot is not reused
            // before this read completes.
            unsafe { ring.submission().push(&read) }.map_err(|error| error.to_string())?;
            in_flight += 1;
        }
        if in_flight == 0 {
            return Ok(to_measurement(ops, started, &latency));
        }
        ring.submit_and_wait(1).map_err(describe)?;
        for done in ring.completion() {
            if done.result() != BLOCK_BYTES as i32 {
                return Err(format!(
                    "device: a read returned {} instead of {BLOCK_BYTES}",
                    done.result()
                ));
            }
            let slot = done.user_data() as usize;
            latency.saturating_record(op_started[slot].elapsed().as_nanos() as u64);
            free.push(slot);
            ops += 1;
            in_flight -= 1;
        }
    }
}

/// Measures synced 4 KiB writes, one at a time, to a fully allocated file.
pub(crate) fn syncs(directory: &Path, secs: f64) -> BenchResult<Measurement> {
    let path = data_file(directory, "sync.bin", SYNC_FILE_BYTES)?;
    let file = OpenOptions::new()
        .write(true)
        .custom_flags(libc::O_DIRECT | libc::O_DSYNC)
        .open(path)
        .map_err(describe)?;
    let block = Block([7; BLOCK_BYTES]);
    let mut latency = histogram();
    let started = Instant::now();
    let until = started + Duration::from_secs_f64(secs);
    let mut ops = 0;
    while Instant::now() < until {
        let op_started = Instant::now();
        let offset = ops * BLOCK_BYTES as u64 % SYNC_FILE_BYTES;
        file.write_all_at(&block.0, offset).map_err(describe)?;
        latency.saturating_record(op_started.elapsed().as_nanos() as u64);
        ops += 1;
    }
    Ok(to_measurement(ops, started, &latency))
}

/// Measures the pauses that the machine imposes on any thread.
///
/// The measured thread spins on the clock in steps of `STEP`. Two low-priority threads imitate an
/// engine's background jobs: one computes, and the other writes and syncs. A long step means that
/// the kernel or the hypervisor descheduled the measured thread.
pub(crate) fn pauses(directory: &Path, secs: f64) -> BenchResult<Measurement> {
    let path = data_file(directory, "sync.bin", SYNC_FILE_BYTES)?;
    let file = OpenOptions::new().write(true).open(path).map_err(describe)?;
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let computing = scope.spawn(|| compute(&stop));
        let writing = scope.spawn(|| write(&file, &stop));
        let mut latency = histogram();
        let started = Instant::now();
        let until = started + Duration::from_secs_f64(secs);
        let (mut ops, mut op_started) = (0, started);
        while op_started < until {
            let mut now = Instant::now();
            while now - op_started < STEP {
                now = Instant::now();
            }
            latency.saturating_record((now - op_started).as_nanos() as u64);
            ops += 1;
            op_started = now;
        }
        let result = to_measurement(ops, started, &latency);
        stop.store(true, Ordering::Relaxed);
        let panicked = |_| "device: a thread panicked".to_owned();
        computing.join().map_err(panicked)?;
        writing.join().map_err(panicked)??;
        Ok(result)
    })
}

/// Lowers the scheduling priority of the calling thread.
fn lower_priority() {
    // SAFETY: the call takes no pointers. On Linux, ID 0 affects only the calling thread.
    let _best_effort = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, 8) };
}

fn compute(stop: &AtomicBool) {
    lower_priority();
    let mut random = Random::scrambled(13);
    while !stop.load(Ordering::Relaxed) {
        std::hint::black_box(random.next_u64());
    }
}

fn write(file: &File, stop: &AtomicBool) -> BenchResult<()> {
    lower_priority();
    let chunk = vec![7; CHUNK_BYTES];
    let mut offset = 0;
    while !stop.load(Ordering::Relaxed) {
        file.write_all_at(&chunk, offset).map_err(describe)?;
        file.sync_data().map_err(describe)?;
        offset = (offset + CHUNK_BYTES as u64) % SYNC_FILE_BYTES;
    }
    Ok(())
}
