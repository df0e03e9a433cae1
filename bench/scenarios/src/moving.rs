//! Measures the operations that move data between databases: a checkpoint under full write load, a
//! range export, and an ingest of the exported files. Raw disk write throughput is the baseline.
//!
//! ```text
//! cargo run --profile dist -p treering-scenarios --all-features --bin moving -- \
//!     [DIRECTORY] [MEBIBYTES] [VALUE_BYTES] [ROUNDS]
//! ```
//! The run needs about 4 times `MEBIBYTES` of disk space. It also checks the results: the
//! checkpoint must contain a prefix of the writes, and the ingest target must contain as many
//! entries as were exported.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use treering_lsm::io::{AlignedBuffer, OpenMode, Operation, Request, choose};
use treering_lsm::{Db, IngestOptions, IoBackend, Options, ReadOptions};

type AnyResult<T> = Result<T, Box<dyn Error>>;

const KEY_BYTES: usize = 16;
const MIB: f64 = (1 << 20) as f64;

fn key(number: u64) -> [u8; KEY_BYTES] {
    let mut key = [b'0'; KEY_BYTES];
    key[8..].copy_from_slice(&number.to_be_bytes());
    key
}

/// Fills `out` with incompressible bytes derived from `number`.
fn fill_value(number: u64, out: &mut [u8]) {
    let mut state = number.wrapping_add(1);
    for chunk in out.chunks_mut(8) {
        state = state.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (state >> 29);
        chunk.copy_from_slice(&state.to_le_bytes()[..chunk.len()]);
    }
}

/// Writes `bytes` zeros with the I/O pattern that the engine uses for tables: direct I/O, 512 KiB
/// requests, 4 in flight and one final sync. Returns the elapsed seconds.
fn measure_raw_write(directory: &Path, bytes: u64) -> AnyResult<f64> {
    const REQUEST_BYTES: usize = 512 << 10;
    let (disk, _) = choose(IoBackend::Auto)?;
    let path = directory.join("device.bin");
    let file = disk.open(&path, OpenMode::CREATE_DIRECT)?;
    let mut queue = disk.queue(4);
    let mut free_buffers: Vec<_> = (0..4).map(|_| AlignedBuffer::zeroed(REQUEST_BYTES)).collect();
    let start = Instant::now();
    for request_index in 0..bytes.div_ceil(REQUEST_BYTES as u64) {
        let buffer = match free_buffers.pop() {
            Some(buffer) => buffer,
            None => {
                let completion = queue
                    .wait()
                    .ok_or("the I/O queue returned no completion for a pending write")?;
                completion.result?;
                completion.buffer
            }
        };
        let (file, offset) = (std::sync::Arc::clone(&file), request_index * REQUEST_BYTES as u64);
        queue.push(Request { token: offset, file, operation: Operation::Write, offset, buffer });
        queue.submit();
    }
    while let Some(completion) = queue.wait() {
        completion.result?;
    }
    file.sync_data()?;
    let seconds = start.elapsed().as_secs_f64();
    drop(queue);
    disk.remove(&path)?;
    Ok(seconds)
}

/// Takes a checkpoint while one thread writes at full speed, then verifies it. Returns the duration
/// of the checkpoint and the number of tables that it linked.
fn measure_checkpoint(
    db: &Db,
    checkpoint_path: &Path,
    entries: u64,
    value_bytes: usize,
) -> AnyResult<(Duration, u64)> {
    let (written_count, should_stop) = (AtomicU64::new(entries), AtomicBool::new(false));
    let (elapsed, sequence) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| -> treering_lsm::Result<()> {
            let mut value = vec![0; value_bytes];
            while !should_stop.load(Ordering::Relaxed) {
                let number = written_count.load(Ordering::Relaxed);
                fill_value(number, &mut value);
                db.put(&key(number), &value)?;
                written_count.store(number + 1, Ordering::SeqCst);
            }
            Ok(())
        });
        // Let the writer reach a steady state.
        std::thread::sleep(Duration::from_millis(500));
        let acknowledged_count = written_count.load(Ordering::SeqCst);
        let start = Instant::now();
        let sequence = db.checkpoint(checkpoint_path);
        let elapsed = start.elapsed();
        should_stop.store(true, Ordering::Relaxed);
        writer.join().map_err(|_| "the writer thread panicked")??;
        Ok::<_, Box<dyn Error>>((elapsed, (acknowledged_count, sequence?)))
    })?;
    let (acknowledged_count, _sequence) = sequence;
    let checkpoint_db = Db::open(checkpoint_path, options())?;
    checkpoint_db.verify()?;
    let mut count = 0u64;
    let read_options = ReadOptions { fill_cache: false, ..ReadOptions::default() };
    let mut cursor = checkpoint_db.default_keyspace().cursor(&read_options)?;
    let mut is_valid = cursor.seek_to_first()?;
    while is_valid {
        if cursor.key() != key(count) {
            return Err(format!(
                "the checkpoint is missing entry {count} but contains later entries"
            )
            .into());
        }
        count += 1;
        is_valid = cursor.next()?;
    }
    if count < acknowledged_count {
        return Err(format!(
            "the checkpoint has {count} entries, but {acknowledged_count} writes were acknowledged \
             before it"
        )
        .into());
    }
    let table_count = checkpoint_db
        .stats()
        .keyspaces
        .iter()
        .flat_map(|keyspace| &keyspace.levels)
        .map(|level| level.files)
        .sum();
    checkpoint_db.close()?;
    Ok((elapsed, table_count))
}

fn options() -> Options {
    let mut options = Options::default();
    options.memory_limit = 512 << 20;
    options.write_buffer_bytes = Some(64 << 20);
    options
}

/// Ingests `files` into a new database, checks its entry count and destroys it. Returns the
/// duration of the ingest in seconds.
fn measure_ingest(
    directory: &Path,
    files: &[PathBuf],
    expected_entries: u64,
    ingest_options: IngestOptions,
) -> AnyResult<f64> {
    let path = directory.join("target");
    let target = Db::open(&path, options())?;
    let start = Instant::now();
    target.default_keyspace().ingest(files, &ingest_options)?;
    let seconds = start.elapsed().as_secs_f64();
    let estimate = target.default_keyspace().estimate(..)?;
    if estimate.entries != expected_entries {
        return Err(format!(
            "the ingest target has {} entries, expected {expected_entries}",
            estimate.entries
        )
        .into());
    }
    target.close()?;
    Db::destroy(&path)?;
    std::fs::remove_dir(&path)?;
    Ok(seconds)
}

fn main() -> AnyResult<()> {
    let mut arguments = std::env::args().skip(1);
    let base_directory = arguments
        .next()
        .map_or_else(|| std::env::temp_dir().join("treering-moving"), PathBuf::from);
    let mut number = |default: u64| arguments.next().map_or(Ok(default), |text| text.parse());
    let (mebibytes, value_bytes, rounds) = (number(1024)?, number(100)? as usize, number(3)?);
    std::fs::create_dir_all(&base_directory)?;
    let directory = tempfile::tempdir_in(&base_directory)?;
    let directory = directory.path();
    let mut entries = (mebibytes << 20) / (KEY_BYTES + value_bytes) as u64;

    eprintln!("writing {entries} incompressible entries of {KEY_BYTES} + {value_bytes} bytes");
    let db = Db::open(directory.join("source"), options())?;
    let mut value = vec![0; value_bytes];
    for number in 0..entries {
        fill_value(number, &mut value);
        db.put(&key(number), &value)?;
    }
    let (elapsed, tables) = measure_checkpoint(&db, &directory.join("copy"), entries, value_bytes)?;
    println!(
        "checkpoint under full write load: {:.3} s, {tables} tables linked, none copied",
        elapsed.as_secs_f64()
    );
    Db::destroy(directory.join("copy"))?;
    db.default_keyspace().delete_range(&key(entries)[..]..)?;
    db.wait_for_compactions()?;

    println!(
        "{:>5} {:>9} {:>12} {:>12} {:>12} {:>12} {:>12}",
        "round", "MiB", "raw write", "export", "link+verify", "link only", "copy+verify"
    );
    for round in 1..=rounds {
        let write_seconds = measure_raw_write(directory, mebibytes << 20)?;
        let start = Instant::now();
        let files =
            db.default_keyspace().export(.., directory.join("files"), &ReadOptions::default())?;
        let export_seconds = start.elapsed().as_secs_f64();
        let paths: Vec<PathBuf> = files.iter().map(|file| file.path.clone()).collect();
        let size_mib = files.iter().map(|file| file.bytes).sum::<u64>() as f64 / MIB;
        entries = files.iter().map(|file| file.entries).sum();
        let mut seconds = Vec::new();
        for (verify, copy) in [(true, false), (false, false), (true, true)] {
            let mut ingest_options = IngestOptions::default();
            (ingest_options.verify, ingest_options.copy) = (verify, copy);
            seconds.push(measure_ingest(directory, &paths, entries, ingest_options)?);
        }
        let format_rate = |seconds: f64, mib: f64| format!("{:.0} MiB/s", mib / seconds);
        println!(
            "{round:>5} {size_mib:>9.0} {:>12} {:>12} {:>12} {:>12} {:>12}",
            format_rate(write_seconds, mebibytes as f64),
            format_rate(export_seconds, size_mib),
            format_rate(seconds[0], size_mib),
            format_rate(seconds[1], size_mib),
            format_rate(seconds[2], size_mib)
        );
        paths.iter().try_for_each(std::fs::remove_file)?;
    }
    Ok(())
}
