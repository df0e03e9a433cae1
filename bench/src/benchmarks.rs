//! The catalog of benchmarks, the parser for the `--benchmarks` list, and the parameters that each
//! benchmark derives from the flags.

use crate::flags::Flags;
use crate::suggest::{hint, nearest};

/// The effect of a benchmark on the database.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Effect {
    /// Starts from an empty database and writes to it.
    Fills,
    /// Writes to the existing database.
    Writes,
    /// Does not change any keys or values.
    Reads,
}

/// The threads that a benchmark uses.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Threading {
    /// Uses `--threads` threads.
    Threads,
    /// Uses `--threads` threads plus a background thread, which has id 0.
    ThreadsAndBackground,
    /// Uses one thread regardless of `--threads`.
    One,
    /// Runs on the main thread and prints no throughput line.
    Command,
}

impl Benchmark {
    /// Returns true for CPU-only benchmarks, which do not access the database.
    pub(crate) fn is_compute(&self) -> bool {
        matches!(self.name, "crc32c" | "compress" | "uncompress")
    }
}

/// The definition of a supported benchmark.
#[derive(Debug)]
pub(crate) struct Benchmark {
    pub(crate) name: &'static str,
    pub(crate) effect: Effect,
    pub(crate) threading: Threading,
    pub(crate) help: &'static str,
}

macro_rules! names {
    ($($name:literal $effect:ident $threading:ident $help:literal;)*) => {
        /// All supported benchmarks.
        pub(crate) const BENCHMARKS: &[Benchmark] = &[$(Benchmark {
            name: $name, effect: Effect::$effect, threading: Threading::$threading, help: $help,
        },)*];
    };
}

names! {
    "fillseq" Fills Threads "Write --num keys in sequential order to an empty database";
    "fillrandom" Fills Threads "Write --num random keys to an empty database";
    "filluniquerandom" Fills One "Write each key once, in random order, to an empty database";
    "fillbatch" Fills Threads "Like fillseq, in batches of 1000 keys";
    "fillsync" Fills Threads "Like fillrandom over --num/1000 keys, syncing each write";
    "fill100K" Fills Threads "Like fillrandom over --num/1000 keys, with 100,000-byte values";
    "overwrite" Writes Threads "Write --num random keys to the existing database";
    "readseq" Reads Threads "Read --reads keys in sequential order";
    "readreverse" Reads Threads "Read --reads keys in reverse order";
    "readrandom" Reads Threads "Get --reads random keys";
    "readmissing" Reads Threads "Get --reads random keys that do not exist (one byte longer)";
    "readtocache" Reads One "Read all keys in order with one thread";
    "multireadrandom" Reads Threads "Get random keys in batches of --batch_size";
    "seekrandom" Reads Threads
        "Seek to --reads random keys, each with a new iterator and followed by --seek_nexts steps";
    "newiterator" Reads Threads "Create --reads iterators";
    "deleteseq" Writes Threads "Delete --deletes keys in sequential order";
    "deleterandom" Writes Threads "Delete --deletes random keys";
    "readwhilewriting" Writes ThreadsAndBackground
        "Run readrandom while an extra thread writes random keys";
    "readwhilescanning" Reads ThreadsAndBackground
        "Run readrandom while an extra thread scans the database";
    "seekrandomwhilewriting" Writes ThreadsAndBackground
        "Run seekrandom while an extra thread writes random keys";
    "readrandomwriterandom" Writes Threads
        "Get and put random keys; --readwritepercent sets the percentage of gets";
    "updaterandom" Writes Threads "Read and then overwrite random keys";
    "mixgraph" Writes Threads
        "Mix gets, puts and scans over hot and cold keys; see the Mixgraph flags";
    "compact" Reads Threads "Compact the whole database";
    "flush" Reads Command "Flush the memtables";
    "waitforcompaction" Reads Command "Wait until no compactions are pending";
    "stats" Reads Command "Print the engine's statistics";
    "levelstats" Reads Command "Print the file count and size of each level";
    "memstats" Reads Command "Print memory usage by component";
    "resetstats" Reads Command "Reset the engine's statistics";
    "verify" Reads Command
        "Verify all checksums, and check every key and value against the benchmarks that wrote \
         them";
    "crc32c" Reads Threads "Checksum 5 GB in blocks of --block_size bytes";
    "compress" Reads Threads "Compress 1 GB in blocks of --block_size bytes";
    "uncompress" Reads Threads "Decompress 1 GB in blocks of --block_size bytes";
}

/// One entry of a benchmark list, with its modifiers.
#[derive(Clone, Debug)]
pub(crate) struct ListEntry {
    pub(crate) benchmark: &'static Benchmark,
    /// Number of measured runs.
    pub(crate) repeats: u32,
    /// Number of warm-up runs before the measured runs.
    pub(crate) warmups: u32,
    /// Number of keys that each writer thread wrote, if the flags do not determine it. Set only in
    /// `--verify_benchmarks`.
    pub(crate) keys_written: Vec<u64>,
    /// Whether the process ended during this benchmark. Set only in `--verify_benchmarks`.
    pub(crate) is_interrupted: bool,
}

/// The value size of `fill100K`.
pub(crate) const FILL_100K_BYTES: usize = 100_000;
/// Maximum number of repeats, and of warm-up runs.
const RUNS_MAX: u32 = 1000;

/// Parses a list such as `fillseq,readrandom[X5-W2]`.
///
/// # Errors
/// Returns a one-line message if a benchmark or modifier is invalid.
pub(crate) fn parse(list: &str) -> Result<Vec<ListEntry>, String> {
    entries(list).map(|item| parse_entry(item, false)).collect()
}

/// Parses `--verify_benchmarks`, which has one list per earlier process, separated by semicolons.
///
/// These lists allow two more modifiers. `readwhilewriting[N123]` gives the number of keys written,
/// and `fillseq[N?]` means that the process ended during the benchmark.
///
/// # Errors
/// Same as [`parse`].
pub(crate) fn parse_previous_lists(lists: &str) -> Result<Vec<Vec<ListEntry>>, String> {
    let parse = |list| entries(list).map(|item| parse_entry(item, true)).collect();
    lists.split(';').map(parse).collect()
}

fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn parse_entry(item: &str, is_previous_list: bool) -> Result<ListEntry, String> {
    let invalid = |reason: String| format!("benchmark {item:?}: {reason}");
    let (name, modifiers) = match item.split_once('[') {
        Some((name, rest)) => match rest.strip_suffix(']') {
            Some(modifiers) => (name, modifiers),
            None => return Err(invalid("missing ] after the modifiers".to_owned())),
        },
        None => (item, ""),
    };
    let Some(definition) = BENCHMARKS.iter().find(|candidate| candidate.name == name) else {
        let suggestion = nearest(name, BENCHMARKS.iter().map(|name| name.name));
        return Err(invalid(format!("not supported; {}", hint(suggestion, ""))));
    };
    let mut entry = ListEntry {
        benchmark: definition,
        repeats: 1,
        warmups: 0,
        keys_written: Vec::new(),
        is_interrupted: false,
    };
    for modifier in modifiers.split('-').filter(|modifier| !modifier.is_empty()) {
        let (letter, digits) = modifier.split_at(modifier.chars().next().map_or(0, char::len_utf8));
        if is_previous_list && modifier == "N?" {
            entry.is_interrupted = true;
            continue;
        }
        if let ("N", true) = (letter, is_previous_list) {
            let counts: Result<Vec<u64>, _> = digits.split('+').map(str::parse).collect();
            let reason =
                || invalid(format!("modifier {modifier:?} must have the form N12, N12+34 or N?"));
            entry.keys_written = counts.map_err(|_| reason())?;
            continue;
        }
        let count = digits.parse().ok().filter(|count| (1..=RUNS_MAX).contains(count));
        match (letter, count) {
            ("X", Some(count)) => entry.repeats = count,
            ("W", Some(count)) => entry.warmups = count,
            _ => {
                let advice = format!("use X1 to X{RUNS_MAX} or W1 to W{RUNS_MAX}");
                return Err(invalid(format!("modifier {modifier:?} is invalid; {advice}")));
            }
        }
    }
    Ok(entry)
}

/// The effective parameters of one benchmark, derived from the flags and the benchmark's name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BenchmarkParams {
    /// Exclusive upper bound of the key numbers that random fills write.
    pub(crate) num: u64,
    pub(crate) reads: u64,
    pub(crate) writes: u64,
    pub(crate) deletes: u64,
    pub(crate) read_writes: u64,
    pub(crate) entries_per_batch: u64,
    pub(crate) key_size: usize,
    /// If set, overrides `--value_size`.
    pub(crate) value_size: Option<usize>,
    /// Whether every write is synced.
    pub(crate) sync: bool,
    /// Number of threads, including the background thread.
    pub(crate) threads: usize,
}

impl BenchmarkParams {
    /// Returns the parameters of `benchmark`.
    ///
    /// For `fillsync` and `fill100K`, RocksDB 7.8 divides the key range by 1000 but not the number
    /// of writes. This function does the same, so they perform `--num` (or `--writes`) writes.
    pub(crate) fn new(flags: &Flags, benchmark: &Benchmark) -> BenchmarkParams {
        let num = flags.num as u64;
        let or_num = |count: i64| if count < 0 { num } else { count as u64 };
        let read_writes = match (flags.reads, flags.writes) {
            (..0, ..0) => num,
            (reads, writes) => reads.max(writes) as u64,
        };
        let mut params = BenchmarkParams {
            num,
            reads: or_num(flags.reads),
            writes: or_num(flags.writes),
            deletes: or_num(flags.deletes),
            read_writes,
            entries_per_batch: flags.batch_size as u64,
            key_size: flags.key_size as usize,
            value_size: None,
            sync: flags.sync,
            threads: flags.threads as usize,
        };
        match benchmark.name {
            "fillbatch" => params.entries_per_batch = 1000,
            "fillsync" => {
                params.num /= 1000;
                params.sync = true;
            }
            "fill100K" => {
                params.num /= 1000;
                params.value_size = Some(FILL_100K_BYTES);
            }
            "readmissing" => params.key_size += 1,
            "readtocache" => params.reads = num,
            _ => {}
        }
        match benchmark.threading {
            Threading::Threads | Threading::Command => {}
            Threading::ThreadsAndBackground => params.threads += 1,
            Threading::One => params.threads = 1,
        }
        if params.writes == 0 {
            params.writes = params.num;
        }
        params
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modifiers_parse_in_any_order() {
        let entries =
            parse("fillseq,readrandom[X5], overwrite[W2],seekrandom[X3-W1],flush[W1-X3],").unwrap();
        let runs: Vec<(&str, u32, u32)> = entries
            .iter()
            .map(|entry| (entry.benchmark.name, entry.repeats, entry.warmups))
            .collect();
        assert_eq!(
            runs,
            [
                ("fillseq", 1, 0),
                ("readrandom", 5, 0),
                ("overwrite", 1, 2),
                ("seekrandom", 3, 1),
                ("flush", 3, 1)
            ]
        );
    }

    #[test]
    fn invalid_entry_error_suggests_valid_forms() {
        let error = |list| parse(list).unwrap_err();
        assert_eq!(error("fillsec"), "benchmark \"fillsec\": not supported; did you mean fillseq?");
        assert_eq!(
            error("fillseekseq"),
            "benchmark \"fillseekseq\": not supported; did you mean fillseq?"
        );
        assert!(error("fillseq[X5").contains("missing ]"));
        for list in ["fillseq[Y5]", "fillseq[X0]", "fillseq[X]", "fillseq[é]", "fillseq[X9999]"] {
            assert!(error(list).contains("is invalid; use X1 to X1000"), "{list}");
        }
    }

    #[test]
    fn write_counts_are_accepted_only_in_previous_lists() {
        let lists =
            parse_previous_lists("fillrandom,readwhilewriting[N123];overwrite[N4+5]").unwrap();
        assert_eq!(lists.len(), 2);
        assert_eq!(lists[0][1].keys_written, [123]);
        assert_eq!(lists[1][0].keys_written, [4, 5]);
        assert!(parse("overwrite[N4]").is_err());
        assert!(parse_previous_lists("overwrite[Nx]").unwrap_err().contains("form N12"));
    }

    #[test]
    fn fillsync_divides_key_range_but_not_write_count() {
        let flags = Flags { num: 5000, ..Flags::default() };
        let params = |name: &str| {
            BenchmarkParams::new(
                &flags,
                BENCHMARKS.iter().find(|benchmark| benchmark.name == name).unwrap(),
            )
        };
        assert_eq!((params("fillsync").num, params("fillsync").writes), (5, 5000));
        assert_eq!(params("fill100K").value_size, Some(100_000));
        assert_eq!(params("fillbatch").entries_per_batch, 1000);
        assert_eq!(params("readmissing").key_size, 17);
        assert_eq!(params("readwhilewriting").threads, 2);
    }
}
