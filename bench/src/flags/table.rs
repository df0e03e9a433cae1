//! The flags that `db_bench` implements. Those shared with RocksDB use its names and meanings.
//!
//! One macro invocation generates the `Flags` struct, its defaults, the parser's type information
//! and the `--help` entries, so they always agree.

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Kind {
    Bool,
    Integer,
    Float,
    Text,
}

/// A Rust type that can hold a flag's value.
pub(super) trait FlagValue: Sized {
    const KIND: Kind;
    fn parse(text: &str) -> Result<Self, &'static str>;
    fn show(&self) -> String;
}

impl FlagValue for bool {
    const KIND: Kind = Kind::Bool;
    fn parse(text: &str) -> Result<bool, &'static str> {
        match text.to_ascii_lowercase().as_str() {
            "1" | "t" | "true" | "y" | "yes" => Ok(true),
            "0" | "f" | "false" | "n" | "no" => Ok(false),
            _ => Err("not a boolean; use true or false"),
        }
    }
    fn show(&self) -> String {
        self.to_string()
    }
}

impl FlagValue for f64 {
    const KIND: Kind = Kind::Float;
    fn parse(text: &str) -> Result<f64, &'static str> {
        text.parse().ok().filter(|value: &f64| value.is_finite()).ok_or("not a number")
    }
    fn show(&self) -> String {
        self.to_string()
    }
}

impl FlagValue for String {
    const KIND: Kind = Kind::Text;
    fn parse(text: &str) -> Result<String, &'static str> {
        Ok(text.to_owned())
    }
    fn show(&self) -> String {
        self.clone()
    }
}

/// Parses a decimal or `0x`-prefixed hexadecimal integer, as gflags does.
fn parse_integer(text: &str) -> Option<i128> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    let number = match digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")) {
        Some(hexadecimal) => i128::from_str_radix(hexadecimal, 16).ok()?,
        None if digits.starts_with(|c: char| c.is_ascii_digit()) => digits.parse().ok()?,
        None => return None,
    };
    Some(sign * number)
}

macro_rules! integer_flags {
    ($($type:ty, $range:literal;)*) => {$(
        impl FlagValue for $type {
            const KIND: Kind = Kind::Integer;
            fn parse(text: &str) -> Result<$type, &'static str> {
                let number = parse_integer(text).ok_or("not an integer")?;
                <$type>::try_from(number).map_err(|_| $range)
            }
            fn show(&self) -> String {
                self.to_string()
            }
        }
    )*};
}

integer_flags! {
    i32, "out of range for a 32-bit integer";
    i64, "out of range for a 64-bit integer";
    u64, "out of range for an unsigned 64-bit integer";
}

/// The description of a flag, used by the parser and by `--help`.
pub(crate) struct Flag {
    pub(crate) group: &'static str,
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) help: &'static str,
}

macro_rules! flags {
    ($($group:literal { $($name:ident: $type:ty = $default:expr, $help:literal;)* })*) => {
        /// The values of all implemented flags.
        #[derive(Clone, Debug)]
        pub(crate) struct Flags {
            $($(#[doc = $help] pub(crate) $name: $type,)*)*
        }

        impl Default for Flags {
            fn default() -> Flags {
                Flags { $($($name: $default.into(),)*)* }
            }
        }

        /// All implemented flags, in `--help` order.
        pub(crate) const TABLE: &[Flag] = &[$($(Flag {
            group: $group,
            name: stringify!($name),
            kind: <$type as FlagValue>::KIND,
            help: $help,
        },)*)*];

        impl Flags {
            /// Parses `text` and sets the flag `name`. Returns `None` if there is no such flag.
            pub(super) fn set(
                &mut self,
                name: &str,
                text: &str,
            ) -> Option<Result<(), &'static str>> {
                Some(match name {
                    $($(stringify!($name) => {
                        <$type as FlagValue>::parse(text).map(|value| self.$name = value)
                    })*)*
                    _ => return None,
                })
            }

            /// Returns the value of the flag `name` as text, or `None` if there is no such flag.
            pub(crate) fn text(&self, name: &str) -> Option<String> {
                Some(match name {
                    $($(stringify!($name) => self.$name.show(),)*)*
                    _ => return None,
                })
            }
        }
    };
}

/// The default `--benchmarks` list. It runs each main workload once and then verifies all data.
pub(crate) const DEFAULT_BENCHMARKS: &str = "fillseq,fillrandom,overwrite,readrandom,readmissing,\
    multireadrandom,seekrandom,readseq,readreverse,readrandomwriterandom,compact,stats,verify";

flags! {
    "Workload" {
        benchmarks: String = DEFAULT_BENCHMARKS,
            "Comma-separated benchmarks to run in order. name[X5] runs one 5 times, name[W2] adds \
             2 warm-up runs, and name[X5-W2] does both";
        num: i64 = 1_000_000,
            "Number of keys in the database, and the default for --reads, --writes and --deletes";
        reads: i64 = -1, "Read operations per thread; negative means --num";
        writes: i64 = -1, "Write operations per thread; negative means --num";
        deletes: i64 = -1, "Delete operations per thread; negative means --num";
        threads: i32 = 1, "Number of concurrent threads";
        duration: i32 = 0,
            "Run time in seconds of the random-order benchmarks; 0 uses the operation count \
             instead";
        ops_between_duration_checks: i32 = 1000, "Operations between clock checks for --duration";
        batch_size: i64 = 1, "Keys per write batch or multireadrandom request";
        seed: i64 = 0, "Random seed; 0 uses the current time";
        finish_after_writes: bool = false,
            "Run the background writer for exactly --writes writes instead of stopping it with the \
             readers";
    }
    "Keys and values" {
        key_size: i32 = 16, "Key size in bytes";
        prefix_size: i32 = 0, "Key prefix size in bytes; used with --keys_per_prefix";
        keys_per_prefix: i64 = 0, "Number of keys per prefix; 0 disables prefixes";
        value_size: i32 = 100, "Value size in bytes";
        value_size_distribution_type: String = "fixed",
            "Value size distribution: fixed, uniform or normal";
        value_size_min: i32 = 100, "Minimum value size for the uniform and normal distributions";
        value_size_max: i32 = 102_400,
            "Maximum value size for the uniform and normal distributions";
        compression_ratio: f64 = 0.5,
            "Generate values that compress to this fraction of their size";
    }
    "Reading and seeking" {
        read_random_exp_range: f64 = 0.0,
            "Key skew for readrandom and multireadrandom; 0 is uniform";
        multiread_stride: i64 = 0,
            "Distance between the keys of a batch; 0 picks each key at random";
        readwritepercent: i32 = 90, "Percentage of reads in readrandomwriterandom";
        seek_nexts: i32 = 0, "Iterator steps after each seek";
        reverse_iterator: bool = false, "Iterate backwards after each seek";
        max_scan_distance: i64 = 0,
            "Set an iterator bound this many keys from the seek key; 0 means no bound";
        seek_missing_prefix: bool = false,
            "Seek to prefixes that do not exist; requires --prefix_size above 8";
        benchmark_write_rate_limit: u64 = 0u64,
            "Write rate limit in bytes per second across all threads; 0 means no limit";
        benchmark_read_rate_limit: u64 = 0u64,
            "Read rate limit in operations per second across all threads; 0 means no limit";
    }
    "Mixgraph" {
        mix_get_ratio: f64 = 1.0, "Relative weight of gets";
        mix_put_ratio: f64 = 0.0, "Relative weight of puts";
        mix_seek_ratio: f64 = 0.0, "Relative weight of seeks, each followed by a scan";
        mix_max_scan_len: i64 = 10_000, "Upper bound on the scan length";
        mix_max_value_size: i64 = 1024, "Maximum value size in bytes";
        keyrange_num: i64 = 1, "Number of key ranges";
        keyrange_dist_a: f64 = 0.0, "Key range hotness: a in a*exp(b*x) + c*exp(d*x)";
        keyrange_dist_b: f64 = 0.0, "Key range hotness: b";
        keyrange_dist_c: f64 = 0.0, "Key range hotness: c";
        keyrange_dist_d: f64 = 0.0, "Key range hotness: d";
        key_dist_a: f64 = 0.0, "Key hotness within a range: a in a*x^b";
        key_dist_b: f64 = 0.0, "Key hotness within a range: b";
        value_theta: f64 = 0.0, "Value sizes: theta of the generalized Pareto distribution";
        value_k: f64 = 0.2615, "Value sizes: k";
        value_sigma: f64 = 25.45, "Value sizes: sigma";
        iter_theta: f64 = 0.0, "Scan lengths: theta of the generalized Pareto distribution";
        iter_k: f64 = 2.517, "Scan lengths: k";
        iter_sigma: f64 = 14.236, "Scan lengths: sigma";
        sine_mix_rate: bool = false,
            "Vary the operation rate as a*sin(b*x + c) + d, where x is the elapsed time in seconds";
        sine_mix_rate_interval_milliseconds: u64 = 10_000u64,
            "Interval between updates of the sine rate";
        sine_mix_rate_noise: f64 = 0.0, "Relative noise applied to the sine rate, from 0 to 1";
        sine_a: f64 = 1.0, "See --sine_mix_rate";
        sine_b: f64 = 1.0, "See --sine_mix_rate";
        sine_c: f64 = 0.0, "See --sine_mix_rate";
        sine_d: f64 = 1.0, "See --sine_mix_rate";
    }
    "Database" {
        db: String = "",
            "Database directory; empty means a subdirectory of the system's temporary directory";
        use_existing_db: bool = false, "Use the existing database and skip the fill benchmarks";
        readonly: bool = false, "Use the existing database and reject benchmarks that write";
        sync: bool = false, "Sync every write to disk before it returns";
        disable_wal: bool = false, "Disable the write-ahead log; a crash loses unflushed writes";
        memory_limit: u64 = 0u64,
            "Memory limit in bytes for memtables, cache, filters, indexes and background jobs; 0 \
             means --cache_size + --write_buffer_size * max(3, --max_write_buffer_number) + 64 MiB";
        cache_size: i64 = 8 << 20,
            "Bytes that the default --memory_limit includes for the block cache";
        write_buffer_size: i64 = 64 << 20, "Memtable size in bytes";
        max_write_buffer_number: i32 = 2,
            "Number of memtables; its only effect is that values above 3 raise the default \
             --memory_limit";
        max_background_jobs: i32 = 2, "Maximum number of concurrent flushes and compactions";
        block_size: i32 = 4096,
            "Uncompressed data block size in bytes; also the input size for crc32c, compress and \
             uncompress";
        bloom_bits: i32 = -1,
            "Bloom filter bits per key; 0 disables filters, and negative uses the engine default \
             of 10";
        filter_policy: String = "blocked",
            "Bloom filter type: blocked (one cache line per key) or standard";
        compression_type: String = "lz4", "Block compression: none, lz4 or zstd";
        min_level_to_compress: i32 = -1, "First level to compress; negative compresses all levels";
        target_file_size_base: i64 = 64 << 20, "Target SST file size in bytes";
        max_bytes_for_level_base: u64 = 256u64 << 20,
            "Target size in bytes of the base level, into which L0 is compacted";
        max_bytes_for_level_multiplier: f64 = 10.0, "Size ratio between adjacent levels";
        level0_file_num_compaction_trigger: i32 = 4,
            "Number of L0 files that triggers a compaction";
        open_files: i32 = -1,
            "Maximum number of open SST files; negative means half of RLIMIT_NOFILE";
        use_direct_reads: bool = false, "Use direct I/O to read and write SST files";
        use_direct_io_for_flush_and_compaction: bool = false, "Same as --use_direct_reads";
        io: String = "auto", "I/O backend: auto, uring or posix";
    }
    "Value separation" {
        enable_blob_files: bool = false,
            "Store values of at least --min_blob_size bytes in blob files; false disables blob \
             files. Without this flag and --min_blob_size, the engine's default threshold applies";
        min_blob_size: u64 = 0u64, "Smallest value in bytes to store in a blob file";
        blob_compression_type: String = "",
            "Compression of blob files and of the last level, which share one setting: none, lz4 \
             or zstd; empty means --compression_type";
        blob_file_size: u64 = 0u64,
            "Has no effect, because blob files are split at --target_file_size_base";
        enable_blob_garbage_collection: bool = false,
            "Has no effect, because garbage in blob files is always collected";
        use_blob_cache: bool = false,
            "Required for --blob_cache_size; blobs use the block cache with or without this flag";
        use_shared_block_and_blob_cache: bool = true, "Required for --blob_cache_size";
        blob_cache_size: u64 = 8u64 << 20,
            "Bytes that the default --memory_limit includes for a separate blob cache";
    }
    "Reports" {
        histogram: bool = false, "Print latency histograms";
        json: String = "", "Write all results to this file as one JSON document";
        statistics: bool = false, "Print the engine's counters at the end";
        stats_interval: i64 = 0,
            "Print a status line every N operations of each thread; 0 shows only terminal progress";
        stats_interval_seconds: i64 = 0,
            "Print a status line every N seconds; overrides --stats_interval";
        stats_per_interval: i32 = 0,
            "If positive, print engine statistics with each status line of thread 0";
        report_interval_seconds: i64 = 0,
            "Write the number of completed operations to --report_file every N seconds";
        report_file: String = "report.csv", "CSV output file for --report_interval_seconds";
        report_open_timing: bool = false, "Print the time taken to open the database";
        progress_reports: bool = true, "Show progress on a terminal";
        slow_usecs: u64 = 1_000_000u64,
            "Report operations that take at least this many microseconds (with --histogram)";
        confidence_interval_only: bool = false,
            "Print only the 95% confidence interval between repeated runs";
        verify_benchmarks: String = "",
            "The complete --benchmarks list of the earlier process that wrote the data, for \
             verify. readwhilewriting[N123] states that it wrote 123 keys, and fillseq[N?] that \
             the process ended during that benchmark. Separate the lists of several processes with \
             semicolons";
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_parsing_matches_gflags() {
        assert_eq!(<i64 as FlagValue>::parse("0x10"), Ok(16));
        assert_eq!(<i64 as FlagValue>::parse("-5"), Ok(-5));
        assert!(<u64 as FlagValue>::parse("-5").is_err());
        assert!(<i32 as FlagValue>::parse("2147483648").is_err());
        for invalid in ["", "-", "1k", "1e6", " 1", "--1", "0x", "1.5"] {
            assert!(<i64 as FlagValue>::parse(invalid).is_err(), "{invalid:?}");
        }
        assert!(<f64 as FlagValue>::parse("inf").is_err());
    }

    #[test]
    fn defaults_round_trip_through_parser() {
        let defaults = Flags::default();
        let mut flags = Flags::default();
        for flag in TABLE {
            let text = defaults.text(flag.name).unwrap();
            assert_eq!(flags.set(flag.name, &text), Some(Ok(())), "{}", flag.name);
        }
    }
}
