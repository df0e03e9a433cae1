//! Converts parsed flags into the `Settings` of a run. All values are validated before any file is
//! accessed.

use super::blobs::{BlobSettings, blob_settings};
use super::{CommandLine, Flags};
use crate::benchmarks::{self, Effect, ListEntry};
use crate::generate::key::KeyFormat;
use crate::generate::mixgraph::MixOptions;
use crate::generate::shuffle::SHUFFLE_COUNT_MAX;
use crate::generate::value::ValueSize;
use std::path::PathBuf;

/// The part of the default memory limit that is reserved for background jobs, filters and indexes.
const METADATA_AND_JOBS_BYTES: u64 = 64 << 20;
const THREADS_MAX: i32 = 1024;
const KEY_BYTES_MAX: i32 = 64 << 10;
const VALUE_BYTES_MAX: i32 = 64 << 20;

/// The block compression algorithm.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Codec {
    None,
    Lz4,
    Zstd,
}

impl Codec {
    /// Returns the name that RocksDB's `db_bench` prints in its header.
    pub(crate) fn header_name(self) -> &'static str {
        match self {
            Codec::None => "NoCompression",
            Codec::Lz4 => "LZ4",
            Codec::Zstd => "ZSTD",
        }
    }
}

/// The Bloom filter type of tables, with its bits per key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Filter {
    None,
    Blocked(u8),
    Standard(u8),
}

/// The I/O backend.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum IoBackend {
    Auto,
    Uring,
    Posix,
}

/// Storage engine settings. The `engine` module converts them to `treering_lsm::Options`.
#[derive(Clone, Debug)]
pub(crate) struct EngineSettings {
    pub(crate) memory_limit: u64,
    pub(crate) write_buffer_bytes: u64,
    pub(crate) jobs: usize,
    pub(crate) io: IoBackend,
    pub(crate) direct_io: bool,
    pub(crate) open_files: Option<usize>,
    pub(crate) block_bytes: u32,
    pub(crate) codec: Codec,
    pub(crate) first_compressed_level: usize,
    pub(crate) filter: Filter,
    pub(crate) table_bytes: u64,
    pub(crate) level_base_bytes: u64,
    pub(crate) level_fanout: u32,
    pub(crate) level0_tables: u32,
    pub(crate) blobs: BlobSettings,
}

/// The sinusoidal rate limit of `mixgraph`. `curve` holds `[a, b, c, d]`, and the rate after `x`
/// seconds is `a * sin(b * x + c) + d`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SineRate {
    pub(crate) curve: [f64; 4],
    pub(crate) noise: f64,
    pub(crate) interval_ms: u64,
}

/// The validated configuration of a run.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) flags: Flags,
    pub(crate) entries: Vec<ListEntry>,
    /// From `--verify_benchmarks`: the benchmark list of each earlier process that wrote the data.
    pub(crate) previous_lists: Option<Vec<Vec<ListEntry>>>,
    pub(crate) directory: PathBuf,
    pub(crate) seed: u64,
    /// Whether to use an existing database instead of replacing it.
    pub(crate) keep_database: bool,
    /// Whether an existing database may be destroyed. This requires a fill benchmark or an explicit
    /// `--use_existing_db=0`.
    pub(crate) may_destroy: bool,
    pub(crate) create_if_missing: bool,
    pub(crate) value_size: ValueSize,
    pub(crate) engine: EngineSettings,
    pub(crate) sine_rate: Option<SineRate>,
    /// Notices for stderr about flags that were ignored or adjusted.
    pub(crate) notes: Vec<String>,
}

impl Settings {
    /// Validates the command line. `clock_seed` is used if `--seed` is 0.
    ///
    /// # Errors
    /// Returns a one-line message that names the invalid flag or benchmark.
    pub(crate) fn new(command_line: CommandLine, clock_seed: u64) -> Result<Settings, String> {
        let flags = command_line.flags;
        let mut notes = Vec::new();
        if !command_line.ignored.is_empty() {
            let names: Vec<String> =
                command_line.ignored.iter().map(|name| format!("--{name}")).collect();
            notes.push(format!("ignored flags: {}", names.join(" ")));
        }
        let entries = benchmarks::parse(&flags.benchmarks)?;
        let previous_lists = match flags.verify_benchmarks.as_str() {
            "" => None,
            lists => Some(benchmarks::parse_previous_lists(lists)?),
        };
        check_ranges(&flags)?;
        check_benchmarks(
            &flags,
            &entries,
            previous_lists.as_deref().unwrap_or_default(),
            &command_line.explicit,
        )?;
        let blobs = blob_settings(&flags, &command_line.explicit, &mut notes)?;
        let engine_settings = engine_settings(&flags, blobs, &mut notes)?;
        let uses_existing_db = flags.use_existing_db || flags.readonly;
        let is_compute = entries.iter().all(|entry| entry.benchmark.is_compute());
        let has_fill = entries.iter().any(|entry| entry.benchmark.effect == Effect::Fills);
        Ok(Settings {
            keep_database: uses_existing_db || is_compute,
            may_destroy: !uses_existing_db
                && (has_fill || command_line.explicit.contains("use_existing_db")),
            create_if_missing: !uses_existing_db,
            entries,
            previous_lists,
            directory: directory(&flags),
            seed: if flags.seed == 0 { clock_seed } else { flags.seed as u64 },
            value_size: value_size(&flags)?,
            engine: engine_settings,
            sine_rate: parse_sine_rate(&flags)?,
            notes,
            flags,
        })
    }

    /// Returns the format of keys that are `key_size` bytes long.
    pub(crate) fn key_format(&self, key_size: usize) -> KeyFormat {
        KeyFormat {
            key_size,
            prefix_size: self.flags.prefix_size as usize,
            keys_per_prefix: self.flags.keys_per_prefix as u64,
            num: self.flags.num as u64,
        }
    }

    /// Returns the parameters of the `mixgraph` benchmark.
    pub(crate) fn mix_options(&self) -> MixOptions {
        let flags = &self.flags;
        MixOptions {
            num: flags.num as u64,
            get_ratio: flags.mix_get_ratio,
            put_ratio: flags.mix_put_ratio,
            seek_ratio: flags.mix_seek_ratio,
            keyrange_dist: [
                flags.keyrange_dist_a,
                flags.keyrange_dist_b,
                flags.keyrange_dist_c,
                flags.keyrange_dist_d,
            ],
            keyrange_num: flags.keyrange_num.max(1) as u64,
            key_dist: [flags.key_dist_a, flags.key_dist_b],
            value_size_pareto: [flags.value_theta, flags.value_k, flags.value_sigma],
            scan_length_pareto: [flags.iter_theta, flags.iter_k, flags.iter_sigma],
            value_bytes_max: flags.mix_max_value_size,
            scan_length_max: flags.mix_max_scan_len,
        }
    }
}

fn check_range<T: PartialOrd + std::fmt::Display>(
    name: &str,
    value: T,
    min: T,
    max: T,
) -> Result<T, String> {
    if value >= min && value <= max {
        Ok(value)
    } else {
        Err(format!("--{name}={value}: must be between {min} and {max}"))
    }
}

fn check_ranges(flags: &Flags) -> Result<(), String> {
    check_range("num", flags.num, 1, i64::MAX / 4096)?;
    check_range("threads", flags.threads, 1, THREADS_MAX)?;
    check_range("duration", flags.duration, 0, i32::MAX)?;
    check_range("ops_between_duration_checks", flags.ops_between_duration_checks, 1, i32::MAX)?;
    check_range("batch_size", flags.batch_size, 1, 10_000_000)?;
    check_range("key_size", flags.key_size, 1, KEY_BYTES_MAX - 1)?;
    check_range("prefix_size", flags.prefix_size, 0, flags.key_size - 1)?;
    check_range("keys_per_prefix", flags.keys_per_prefix, 0, flags.num)?;
    check_range("value_size", flags.value_size, 0, VALUE_BYTES_MAX)?;
    check_range("value_size_max", flags.value_size_max, 0, VALUE_BYTES_MAX)?;
    check_range("value_size_min", flags.value_size_min, 0, VALUE_BYTES_MAX)?;
    check_range("compression_ratio", flags.compression_ratio, 0.0, 1.0)?;
    check_range("read_random_exp_range", flags.read_random_exp_range, 0.0, 1e6)?;
    check_range("multiread_stride", flags.multiread_stride, 0, flags.num)?;
    check_range("readwritepercent", flags.readwritepercent, 0, 100)?;
    check_range("seek_nexts", flags.seek_nexts, 0, i32::MAX)?;
    check_range("max_scan_distance", flags.max_scan_distance, 0, i64::MAX)?;
    check_range("stats_interval", flags.stats_interval, 0, i64::MAX)?;
    check_range("stats_interval_seconds", flags.stats_interval_seconds, 0, 1 << 32)?;
    check_range("report_interval_seconds", flags.report_interval_seconds, 0, 1 << 32)?;
    if flags.multiread_stride > 0
        && flags.multiread_stride.saturating_mul(flags.batch_size) > flags.num
    {
        let stride = flags.multiread_stride;
        return Err(format!(
            "--multiread_stride={stride}: the stride times --batch_size must not exceed --num"
        ));
    }
    if flags.keys_per_prefix > 0 && flags.prefix_size == 0 {
        return Err("--prefix_size=0: must be greater than 0 with --keys_per_prefix".to_owned());
    }
    if flags.seek_missing_prefix && (flags.prefix_size <= 8 || flags.keys_per_prefix == 0) {
        let size = flags.prefix_size;
        return Err(format!(
            "--prefix_size={size}: --seek_missing_prefix requires a prefix size above 8 and a \
             nonzero --keys_per_prefix"
        ));
    }
    for (name, ratio) in [
        ("mix_get_ratio", flags.mix_get_ratio),
        ("mix_put_ratio", flags.mix_put_ratio),
        ("mix_seek_ratio", flags.mix_seek_ratio),
    ] {
        check_range(name, ratio, 0.0, 1e9)?;
    }
    if flags.mix_get_ratio + flags.mix_put_ratio + flags.mix_seek_ratio <= 0.0 {
        return Err(
            "--mix_get_ratio=0: at least one of the get, put and seek ratios must be positive"
                .to_owned(),
        );
    }
    check_range("mix_max_value_size", flags.mix_max_value_size, 11, i64::from(VALUE_BYTES_MAX))?;
    check_range("mix_max_scan_len", flags.mix_max_scan_len, 1, i64::MAX)?;
    check_range("keyrange_num", flags.keyrange_num, 0, flags.num.min(1 << 24))?;
    Ok(())
}

fn check_benchmarks(
    flags: &Flags,
    entries: &[ListEntry],
    previous_lists: &[Vec<ListEntry>],
    explicit: &std::collections::BTreeSet<String>,
) -> Result<(), String> {
    let find_with_effect = |effect| entries.iter().find(|entry| entry.benchmark.effect == effect);
    let previous_lists = previous_lists.iter().flatten();
    let has_name = |name: &str| {
        entries.iter().chain(previous_lists.clone()).any(|entry| entry.benchmark.name == name)
    };
    if flags.readonly
        && let Some(entry) = find_with_effect(Effect::Writes).or(find_with_effect(Effect::Fills))
    {
        let name = entry.benchmark.name;
        return Err(format!(
            "--readonly: benchmark {name} writes to the database; remove the flag or the benchmark"
        ));
    }
    if has_name("filluniquerandom") && flags.num as u64 > SHUFFLE_COUNT_MAX {
        return Err(format!(
            "--num={}: filluniquerandom supports at most {SHUFFLE_COUNT_MAX} keys",
            flags.num
        ));
    }
    if has_name("filluniquerandom") && flags.writes > flags.num {
        return Err(format!(
            "--writes={}: must not exceed --num for filluniquerandom",
            flags.writes
        ));
    }
    if !flags.verify_benchmarks.is_empty() && !explicit.contains("seed") {
        return Err(
            "--verify_benchmarks: requires the --seed that was used to write the data".to_owned()
        );
    }
    Ok(())
}

fn directory(flags: &Flags) -> PathBuf {
    if flags.db.is_empty() {
        // SAFETY: `getuid` cannot fail and accesses no caller memory.
        let user = unsafe { libc::getuid() };
        std::env::temp_dir().join(format!("treering-bench-{user}")).join("dbbench")
    } else {
        PathBuf::from(&flags.db)
    }
}

fn value_size(flags: &Flags) -> Result<ValueSize, String> {
    let (min, max) = (flags.value_size_min as usize, flags.value_size_max as usize);
    let kind = flags.value_size_distribution_type.to_ascii_lowercase();
    if kind != "fixed" && min > max {
        return Err(format!("--value_size_min={min}: must not exceed --value_size_max={max}"));
    }
    match kind.as_str() {
        "fixed" => Ok(ValueSize::Fixed(flags.value_size as usize)),
        "uniform" => Ok(ValueSize::Uniform(min, max)),
        "normal" => Ok(ValueSize::Normal(min, max)),
        _ => Err(format!(
            "--value_size_distribution_type={}: unknown distribution; use fixed, uniform or normal",
            flags.value_size_distribution_type
        )),
    }
}

fn parse_sine_rate(flags: &Flags) -> Result<Option<SineRate>, String> {
    check_range("sine_mix_rate_noise", flags.sine_mix_rate_noise, 0.0, 1.0)?;
    Ok(flags.sine_mix_rate.then_some(SineRate {
        curve: [flags.sine_a, flags.sine_b, flags.sine_c, flags.sine_d],
        noise: flags.sine_mix_rate_noise,
        interval_ms: flags.sine_mix_rate_interval_milliseconds,
    }))
}

fn engine_settings(
    flags: &Flags,
    blobs: BlobSettings,
    notes: &mut Vec<String>,
) -> Result<EngineSettings, String> {
    let cache_bytes = check_range("cache_size", flags.cache_size, 0, 1 << 50)? as u64;
    let write_buffer_bytes =
        check_range("write_buffer_size", flags.write_buffer_size, 16 << 10, 1 << 30)? as u64;
    let write_buffer_count =
        check_range("max_write_buffer_number", flags.max_write_buffer_number, 1, 1 << 20)?;
    let default_memory_limit = cache_bytes
        + blobs.cache_bytes
        + write_buffer_bytes * u64::from(write_buffer_count.max(3) as u32)
        + METADATA_AND_JOBS_BYTES;
    let trigger = check_range(
        "level0_file_num_compaction_trigger",
        flags.level0_file_num_compaction_trigger,
        1,
        i32::MAX,
    )? as u32;
    let mut clamp_to_max = |name: &str, value: u64, max: u64| {
        if value > max {
            notes.push(format!("--{name}={value}: using Treering's maximum of {max}"));
        }
        value.min(max)
    };
    let level0_tables =
        clamp_to_max("level0_file_num_compaction_trigger", trigger.into(), 64) as u32;
    let jobs = check_range("max_background_jobs", flags.max_background_jobs, 1, i32::MAX)?;
    let jobs = clamp_to_max("max_background_jobs", jobs as u64, 64) as usize;
    let codec = codec("compression_type", &flags.compression_type, notes)?;
    Ok(EngineSettings {
        memory_limit: if flags.memory_limit == 0 {
            default_memory_limit
        } else {
            flags.memory_limit
        },
        write_buffer_bytes,
        jobs,
        io: match flags.io.as_str() {
            "auto" => IoBackend::Auto,
            "uring" => IoBackend::Uring,
            "posix" => IoBackend::Posix,
            other => {
                return Err(format!("--io={other}: unknown backend; use auto, uring or posix"));
            }
        },
        direct_io: flags.use_direct_reads || flags.use_direct_io_for_flush_and_compaction,
        open_files: usize::try_from(flags.open_files).ok().map(|count| count.max(1)),
        block_bytes: check_range("block_size", flags.block_size, 1 << 10, 1 << 20)? as u32,
        codec,
        first_compressed_level: flags.min_level_to_compress.max(0) as usize,
        filter: filter(flags)?,
        table_bytes: check_range(
            "target_file_size_base",
            flags.target_file_size_base,
            16 << 10,
            1 << 30,
        )? as u64,
        level_base_bytes: check_range(
            "max_bytes_for_level_base",
            flags.max_bytes_for_level_base,
            16 << 10,
            1 << 50,
        )?,
        level_fanout: check_range(
            "max_bytes_for_level_multiplier",
            flags.max_bytes_for_level_multiplier,
            2.0,
            100.0,
        )?
        .round() as u32,
        level0_tables,
        blobs,
    })
}

/// Parses `name`, the value of the compression flag `flag`.
pub(super) fn codec(flag: &str, name: &str, notes: &mut Vec<String>) -> Result<Codec, String> {
    match name.to_ascii_lowercase().as_str() {
        "none" => Ok(Codec::None),
        "lz4" => Ok(Codec::Lz4),
        "zstd" => Ok(Codec::Zstd),
        "snappy" => {
            notes.push(format!("--{flag}=snappy: not supported; using lz4"));
            Ok(Codec::Lz4)
        }
        _ => Err(format!(
            "--{flag}={name}: unknown type; use none, lz4 or zstd (snappy selects lz4)"
        )),
    }
}

fn filter(flags: &Flags) -> Result<Filter, String> {
    let bits = match flags.bloom_bits {
        ..0 => 10,
        bits => check_range("bloom_bits", bits, 0, 40)? as u8,
    };
    match (flags.filter_policy.as_str(), bits) {
        ("blocked" | "standard", 0) => Ok(Filter::None),
        ("blocked", bits) => Ok(Filter::Blocked(bits)),
        ("standard", bits) => Ok(Filter::Standard(bits)),
        (other, _) => {
            Err(format!("--filter_policy={other}: unknown policy; use blocked or standard"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(line: &str) -> Result<Settings, String> {
        let line = crate::flags::parse(line.split_whitespace().map(str::to_owned))?;
        Settings::new(line, 77)
    }

    #[test]
    fn default_flags_are_valid() {
        let settings = settings("").unwrap();
        assert_eq!(settings.seed, 77);
        assert_eq!(settings.engine.memory_limit, (8 + 3 * 64 + 64) << 20);
        assert_eq!(settings.value_size, ValueSize::Fixed(100));
        assert!(settings.notes.is_empty());
    }

    #[test]
    fn invalid_values_give_one_line_errors() {
        for (line, expected_prefix) in [
            ("--num=0", "--num=0: must be between 1 and "),
            ("--threads=0", "--threads=0: must be between 1 and 1024"),
            (
                "--compression_type=foo",
                "--compression_type=foo: unknown type; use none, lz4 or zstd (snappy",
            ),
            (
                "--filter_policy=ribbon",
                "--filter_policy=ribbon: unknown policy; use blocked or standard",
            ),
            ("--io=mmap", "--io=mmap: unknown backend; use auto, uring or posix"),
            ("--value_size_distribution_type=zipf", "--value_size_distribution_type=zipf: unknown"),
            (
                "--value_size_distribution_type=normal --value_size_min=9 --value_size_max=8",
                "--value_size_min=9",
            ),
            ("--block_size=100", "--block_size=100: must be between 1024 and 1048576"),
            ("--write_buffer_size=1", "--write_buffer_size=1: "),
            ("--bloom_bits=99", "--bloom_bits=99: must be between 0 and 40"),
            ("--benchmarks=fillseekseq", "benchmark \"fillseekseq\": not supported"),
            ("--readonly", "--readonly: benchmark overwrite writes"),
            ("--keys_per_prefix=5", "--prefix_size=0: "),
            ("--seek_missing_prefix", "--prefix_size=0: "),
            ("--prefix_size=16", "--prefix_size=16: must be between 0 and 15"),
            ("--verify_benchmarks=fillseq", "--verify_benchmarks: requires the --seed"),
            ("--multiread_stride=10 --num=50 --batch_size=10", "--multiread_stride=10: "),
            ("--value_size=-1", "--value_size=-1: must be between 0 and "),
        ] {
            let error = settings(line).map(|_| ()).unwrap_err();
            assert!(error.starts_with(expected_prefix) && !error.contains('\n'), "{line}: {error}");
        }
    }

    #[test]
    fn open_files_is_passed_to_engine() {
        assert_eq!(settings("--open_files=500").unwrap().engine.open_files, Some(500));
    }

    #[test]
    fn accepts_flags_from_rocksdb_benchmark_sh() {
        let settings = settings(
            "--benchmarks=fillseq,stats --use_existing_db=0 --sync=0 \
             --level0_file_num_compaction_trigger=10485760 --level0_slowdown_writes_trigger=20 \
             --level0_stop_writes_trigger=30 --max_background_jobs=16 --max_write_buffer_number=8 \
             --undefok=use_blob_cache,blob_cache_size --db=/tmp/x --wal_dir=/tmp/x --num=100 \
             --key_size=20 --value_size=400 --block_size=8192 --cache_size=17179869184 \
             --cache_numshardbits=6 --compression_max_dict_bytes=0 --compression_ratio=0.5 \
             --compression_type=zstd --bytes_per_sync=1048576 --benchmark_write_rate_limit=0 \
             --write_buffer_size=134217728 --target_file_size_base=134217728 \
             --max_bytes_for_level_base=1073741824 --verify_checksum=1 \
             --delete_obsolete_files_period_micros=62914560 --max_bytes_for_level_multiplier=8 \
             --statistics=0 --stats_per_interval=1 --stats_interval_seconds=60 \
             --report_interval_seconds=1 --histogram=1 --memtablerep=vector --bloom_bits=10 \
             --open_files=-1 --subcompactions=1 --compaction_style=0 --num_levels=8 \
             --min_level_to_compress=-1 --level_compaction_dynamic_level_bytes=true \
             --pin_l0_filter_and_index_blocks_in_cache=1 --allow_concurrent_memtable_write=false \
             --disable_wal=1 --seed=1 --report_file=/tmp/x.csv --merge_operator=\"put\"",
        )
        .unwrap();
        assert_eq!(settings.engine.level0_tables, 64);
        assert_eq!(settings.notes.len(), 2);
        assert_eq!(settings.engine.filter, Filter::Blocked(10));
        assert_eq!(settings.engine.level_fanout, 8);
        assert_eq!(settings.engine.open_files, None);
        assert_eq!(settings.engine.codec, Codec::Zstd);
    }
}
