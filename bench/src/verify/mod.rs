//! The `verify` benchmark. It verifies all checksums, scans the database and checks its contents.
//!
//! The strength of the check depends on what is known about the benchmark runs that wrote the data.
//! A process knows its own runs, and `--verify_benchmarks` describes those of earlier processes.
//!
//! - If the runs are unknown, keys must be well-formed and ascending, and every value must be a
//!   slice of the value buffer.
//! - If the runs are known, they are replayed. Every key must have the value of its last write, and
//!   no key may be missing or unexpected.
//! - If only the write count of the last run is unknown, because its process was killed or it wrote
//!   in the background, the database must match the state after some prefix of that run's writes.
//!
//! Replay uses 4 bytes of memory per key, for a hash of the value. With concurrent writers it uses
//! 6 bytes per key and thread, because any thread's last write may have won. The prefix check uses
//! another 4 bytes per key.

mod replay;
mod slices;

use crate::benchmarks::FILL_100K_BYTES;
use crate::engine::{Engine, ErrorMessage, ReadOptions, to_message};
use crate::flags::Settings;
use crate::generate::value::{ValueBuffer, ValueSize};
use replay::{ExpectedState, Replay};
use serde_json::{Value, json};
use slices::SliceIndex;

pub(crate) use replay::{Run, plan_runs};

/// The hash value that represents a missing key.
const ABSENT: u32 = 0;
/// The scan also looks up one in every `GET_EVERY` keys with a get.
const GET_EVERY: u64 = 16;
/// Maximum number of mismatches that the error message describes.
const DESCRIPTIONS_MAX: usize = 3;

/// The result of a successful verification.
pub(crate) struct Report {
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// A description of what was checked in addition to the checksums.
    pub(crate) checked: String,
    pub(crate) gets: u64,
}

impl Report {
    /// Returns the fields for the JSON report.
    pub(crate) fn to_json(&self) -> Value {
        json!({
            "keys": self.keys, "bytes": self.bytes, "gets": self.gets, "checked": self.checked
        })
    }
}

/// Returns the hash of a value, which is never [`ABSENT`].
fn hash(value: &[u8]) -> u32 {
    (xxhash_rust::xxh3::xxh3_64(value) as u32).max(1)
}

/// The number of mismatches found, with descriptions of the first few.
#[derive(Default)]
struct Mismatches {
    count: u64,
    descriptions: Vec<String>,
}

impl Mismatches {
    fn add(&mut self, describe: impl FnOnce() -> String) {
        self.count += 1;
        if self.descriptions.len() < DESCRIPTIONS_MAX {
            self.descriptions.push(describe());
        }
    }

    fn into_result(self) -> Result<(), ErrorMessage> {
        if self.count == 0 {
            return Ok(());
        }
        Err(format!("{} mismatches: {}", self.count, self.descriptions.join("; ")))
    }
}

/// Verifies the database against `runs`. If `runs` is `None`, checks only the format of keys and
/// values.
///
/// # Errors
/// Returns a one-line message with the first mismatches, the reason why the runs cannot be
/// replayed, or the engine's error.
pub(crate) fn verify(
    settings: &Settings,
    engine: &Engine,
    runs: Option<&[Run]>,
) -> Result<Report, ErrorMessage> {
    engine.verify_tables()?;
    let Some(runs) = runs else {
        return verify_format(settings, engine);
    };
    let replay = Replay::new(settings, runs)?;
    match replay.unknown_length_run() {
        None => verify_exact_state(settings, engine, &replay.expected()),
        Some(run) => verify_write_prefix(settings, engine, &replay, run),
    }
}

/// Calls `visit` for every entry in key order. Also checks that keys ascend and that a get of every
/// 16th key returns the scanned value.
fn scan(
    engine: &Engine,
    mismatches: &mut Mismatches,
    mut visit: impl FnMut(&[u8], &[u8], &mut Mismatches),
) -> Result<Report, ErrorMessage> {
    // A full scan must not evict the working set from the block cache.
    let options = ReadOptions {
        snapshot: Some(engine.snapshot()),
        fill_cache: false,
        ..ReadOptions::default()
    };
    let mut cursor = engine.cursor(&options)?;
    let mut is_valid = cursor.seek_to_first().map_err(to_message)?;
    let mut report = Report { keys: 0, bytes: 0, checked: String::new(), gets: 0 };
    let mut previous_key: Option<Vec<u8>> = None;
    while is_valid {
        let (key, value) = (cursor.key(), cursor.value());
        match &mut previous_key {
            Some(previous_key) => {
                if previous_key.as_slice() >= key {
                    mismatches.add(|| format!("key {} is out of order", hexadecimal(key)));
                }
                previous_key.clear();
                previous_key.extend_from_slice(key);
            }
            None => previous_key = Some(key.to_vec()),
        }
        visit(key, value, mismatches);
        if report.keys.is_multiple_of(GET_EVERY) {
            report.gets += 1;
            if engine.get(key)?.as_deref() != Some(value) {
                let key = hexadecimal(key);
                mismatches.add(|| format!("key {key}: get and scan returned different values"));
            }
        }
        report.keys += 1;
        report.bytes += (key.len() + value.len()) as u64;
        is_valid = cursor.next().map_err(to_message)?;
    }
    Ok(report)
}

fn verify_format(settings: &Settings, engine: &Engine) -> Result<Report, ErrorMessage> {
    let flags = &settings.flags;
    let format = settings.key_format(flags.key_size as usize);
    let value_bytes_max = settings.value_size.max().max(FILL_100K_BYTES);
    let buffer = ValueBuffer::new(flags.compression_ratio, value_bytes_max);
    let mut slices = SliceIndex::new(&buffer);
    let is_valid_length = |length: usize| match settings.value_size {
        // `fill100K` has its own value size, and `mixgraph` writes values of many sizes.
        _ if length == FILL_100K_BYTES || flags.mix_put_ratio > 0.0 => true,
        ValueSize::Fixed(size) => length == size,
        ValueSize::Uniform(min, max) | ValueSize::Normal(min, max) => (min..=max).contains(&length),
    };
    let mut mismatches = Mismatches::default();
    let mut report = scan(engine, &mut mismatches, |key, value, mismatches| {
        if format.decode(key).is_none() {
            mismatches.add(|| format!("key {} does not match the flags", hexadecimal(key)));
        } else if !is_valid_length(value.len()) || !slices.contains(value) {
            let (key, length) = (hexadecimal(key), value.len());
            mismatches
                .add(|| format!("key {key}: its {length}-byte value does not match the flags"));
        }
    })?;
    mismatches.into_result()?;
    report.checked = "the format of keys and values matches the flags; \
                      pass --seed and --verify_benchmarks to check each value"
        .to_owned();
    Ok(report)
}

fn verify_exact_state(
    settings: &Settings,
    engine: &Engine,
    expected: &ExpectedState,
) -> Result<Report, ErrorMessage> {
    let flags = &settings.flags;
    let format = settings.key_format(flags.key_size as usize);
    let mut mismatches = Mismatches::default();
    let mut found_bitmap = vec![0u64; (format.num as usize).div_ceil(64)];
    let mut report = scan(engine, &mut mismatches, |key, value, mismatches| {
        let Some(number) = format.decode(key) else {
            return mismatches.add(|| format!("key {} was never written", hexadecimal(key)));
        };
        found_bitmap[number as usize / 64] |= 1 << (number % 64);
        if !expected.allows(number, hash(value)) {
            let key = hexadecimal(key);
            mismatches.add(|| match expected.allows(number, ABSENT) {
                true => format!("key {key} (number {number}) should not exist"),
                false => {
                    format!("key {key} (number {number}) does not have its last written value")
                }
            });
        }
    })?;
    let mut key = format.buffer();
    for number in 0..format.num {
        let is_found = found_bitmap[number as usize / 64] >> (number % 64) & 1 == 1;
        if !is_found && !expected.allows(number, ABSENT) {
            format.write(number, &mut key);
            mismatches.add(|| format!("key {} (number {number}) is missing", hexadecimal(&key)));
        }
    }
    mismatches.into_result()?;
    report.checked = "every key has its last written value and none is missing".to_owned();
    Ok(report)
}

fn verify_write_prefix(
    settings: &Settings,
    engine: &Engine,
    replay: &Replay<'_>,
    run: &Run,
) -> Result<Report, ErrorMessage> {
    let flags = &settings.flags;
    let format = settings.key_format(flags.key_size as usize);
    let mut mismatches = Mismatches::default();
    let mut actual_hashes = vec![ABSENT; format.num as usize];
    let mut report =
        scan(engine, &mut mismatches, |key, value, mismatches| match format.decode(key) {
            Some(number) => actual_hashes[number as usize] = hash(value),
            None => mismatches.add(|| format!("key {} was never written", hexadecimal(key))),
        })?;
    mismatches.into_result()?;
    let name = run.benchmark.name;
    let (writes, mismatch_count) = replay.nearest_prefix(run, &actual_hashes);
    if mismatch_count > 0 {
        return Err(format!(
            "{mismatch_count} keys differ from the closest expected state, which is after {writes} \
             writes of {name}"
        ));
    }
    report.checked = format!(
        "every key has its last written value and none is missing, after {writes} writes of {name}"
    );
    Ok(report)
}

fn hexadecimal(key: &[u8]) -> String {
    use std::fmt::Write;
    const SHOWN_BYTES_MAX: usize = 40;
    let mut text = String::from("0x");
    for byte in key.iter().take(SHOWN_BYTES_MAX) {
        // Writing to a `String` cannot fail.
        let _ = write!(text, "{byte:02X}");
    }
    if key.len() > SHOWN_BYTES_MAX {
        text.push_str("...");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::WriteOptions;

    fn settings(directory: &std::path::Path, line: &str) -> Settings {
        let line = format!("--db={} --num=3000 --seed=5 {line}", directory.display());
        let line = crate::flags::parse(line.split_whitespace().map(str::to_owned)).unwrap();
        Settings::new(line, 1).unwrap()
    }

    /// Runs the benchmarks in `list`, reopens the database and calls `tamper` on it. Then verifies
    /// it with `history` as `--verify_benchmarks`.
    fn run_and_verify(
        list: &str,
        flags: &str,
        history: &str,
        tamper: impl FnOnce(&Engine),
    ) -> Result<Report, ErrorMessage> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        crate::run::run(&settings(&path, &format!("--benchmarks={list} {flags}")))?;
        let history = if history.is_empty() {
            String::new()
        } else {
            format!("--verify_benchmarks={history}")
        };
        let flags = format!("--benchmarks=verify --use_existing_db=1 {history} {flags}");
        let settings = settings(&path, &flags);
        let engine = Engine::open(&settings)?;
        tamper(&engine);
        let runs: Vec<Run> = settings
            .previous_lists
            .iter()
            .flatten()
            .flat_map(|entries| plan_runs(&settings, entries))
            .collect();
        let has_history = settings.previous_lists.is_some();
        let report = verify(&settings, &engine, has_history.then_some(&runs[..]));
        engine.close()?;
        report
    }

    #[test]
    fn verify_succeeds_after_reopen() {
        for (list, flags) in [
            ("fillrandom,overwrite", ""),
            ("fillrandom,readrandom,overwrite[X2],compact,deleterandom", "--deletes=500"),
            ("filluniquerandom,updaterandom,readrandomwriterandom", ""),
            ("fillbatch,deleteseq,fillrandom[W1-X2]", "--batch_size=7 --threads=3"),
            ("fillseq,mixgraph", "--mix_put_ratio=0.5 --value_size=20"),
            ("fill100K,overwrite", "--writes=40"),
            ("fillrandom,overwrite", "--value_size_distribution_type=uniform --value_size_max=300"),
        ] {
            let report = run_and_verify(list, flags, list, |_| {});
            let report = report.unwrap_or_else(|error| panic!("{list} {flags}: {error}"));
            assert!(report.keys > 0 && report.checked.contains("last written"), "{list}");
        }
    }

    #[test]
    fn detects_missing_changed_and_unexpected_entries() {
        let list = "fillrandom,overwrite";
        let format = crate::generate::key::KeyFormat {
            key_size: 16,
            prefix_size: 0,
            keys_per_prefix: 0,
            num: 3000,
        };
        let error = |tamper: &dyn Fn(&Engine, &WriteOptions, &[u8])| {
            let tamper = |engine: &Engine| {
                let options = ReadOptions::default();
                let mut cursor = engine.cursor(&options).unwrap();
                assert!(cursor.seek_to_first().unwrap());
                tamper(engine, &WriteOptions::new(false, false), cursor.key());
            };
            run_and_verify(list, "", list, tamper).map(|_| ()).unwrap_err()
        };
        let lost = error(&|engine, write_options, key| engine.delete(key, write_options).unwrap());
        assert!(lost.starts_with("1 mismatches: ") && lost.ends_with("is missing"), "{lost}");
        let changed =
            error(&|engine, write_options, key| engine.put(key, b"other", write_options).unwrap());
        assert!(changed.contains("does not have its last written value"), "{changed}");
        let unexpected = error(&|engine, write_options, _| {
            let mut key = format.buffer();
            format.write(3001, &mut key);
            engine.put(&key, b"other", write_options).unwrap();
        });
        assert!(unexpected.contains("was never written"), "{unexpected}");
        let wrong_history = run_and_verify(list, "", "fillrandom", |_| {});
        assert!(wrong_history.is_err());
    }

    #[test]
    fn infers_background_writer_write_count() {
        let list = "fillrandom,readwhilewriting";
        let report = run_and_verify(list, "--reads=20000", list, |_| {}).unwrap();
        assert!(report.checked.contains("writes of readwhilewriting"), "{}", report.checked);
        let unknown =
            run_and_verify(list, "--reads=100", "fillrandom,readwhilewriting,overwrite", |_| {});
        assert!(unknown.is_err_and(|error| error.contains("readwhilewriting[N123]")));
    }

    #[test]
    fn interrupted_run_is_verified_up_to_last_write() {
        // Stopping after 2500 of 3000 writes simulates a killed process.
        for list in ["fillrandom", "fillseq", "fillrandom,overwrite"] {
            let history = format!("{list}[N?]");
            let report = run_and_verify(list, "--writes=2500", &history, |_| {}).unwrap();
            assert!(report.checked.contains("after 2500 writes"), "{list}: {}", report.checked);
        }
    }

    #[test]
    fn prefix_search_fails_at_end_of_run() {
        let tamper = |engine: &Engine| {
            let key = engine.cursor(&ReadOptions::default()).and_then(|mut cursor| {
                cursor.seek_to_first().map_err(to_message)?;
                Ok(cursor.key().to_vec())
            });
            engine.put(&key.unwrap(), b"other", &WriteOptions::new(false, false)).unwrap();
        };
        for list in ["fillseq", "filluniquerandom", "fillrandom"] {
            let error =
                run_and_verify(list, "", &format!("{list}[N?]"), tamper).map(|_| ()).unwrap_err();
            assert!(error.starts_with("1 keys differ"), "{list}: {error}");
        }
        let result_beyond_num = run_and_verify("fillseq", "--writes=4000", "fillseq", |_| {});
        assert!(result_beyond_num.is_err_and(|error| error.contains("exceeded --num")));
    }

    #[test]
    fn format_is_checked_without_history() {
        let report = run_and_verify("fillrandom", "", "", |_| {}).unwrap();
        assert!(report.checked.contains("matches the flags"));
        let tamper = |engine: &Engine| {
            let write_options = WriteOptions::new(false, false);
            engine.put(b"a strange key", b"", &write_options).unwrap();
        };
        let error = run_and_verify("fillrandom", "", "", tamper).map(|_| ()).unwrap_err();
        assert!(error.contains("does not match the flags"), "{error}");
    }

    mod long {
        use super::*;

        /// No prefix matches, so the search goes on to its limit.
        #[test]
        #[ignore = "long"]
        fn detects_a_changed_entry_without_the_write_count() {
            let list = "fillrandom,readwhilewriting";
            let tamper = |engine: &Engine| {
                let mut cursor = engine.cursor(&ReadOptions::default()).unwrap();
                cursor.seek_to_first().unwrap();
                engine.put(cursor.key(), b"other", &WriteOptions::new(false, false)).unwrap();
            };
            let error = run_and_verify(list, "--reads=2000", list, tamper).map(|_| ()).unwrap_err();
            assert!(error.starts_with("1 keys differ from the closest expected state"), "{error}");
        }
    }
}
