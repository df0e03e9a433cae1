//! Defines the benchmark workloads: the operations, engine configuration and thread count of each.

use crate::data::ValueKind;
use crate::large;
use serde::{Deserialize, Serialize};

/// An engine configuration, which also selects the data set.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Config {
    /// LZ4, Bloom filters with 10 bits per key, and a 1 GiB block cache that holds all the data.
    Tuned,
    /// Like `Tuned`, but with 400-byte values, a 64 MiB cache and direct I/O, so that most reads go
    /// to disk.
    Cold,
    /// The cache and filter defaults of `db_bench`: a 32 MiB block cache and no Bloom filters.
    Defaults,
    /// The large-value suite: LZ4, Bloom filters with 10 bits per key, a 256 MiB cache and 128 MiB
    /// of memtables.
    Large { values: ValueKind, blob_threshold: BlobThreshold },
}

/// Treering's value separation threshold, as given by `--blob-min-bytes`.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum BlobThreshold {
    Default,
    Off,
    Bytes(u32),
}

impl std::str::FromStr for BlobThreshold {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<BlobThreshold, Self::Err> {
        match text {
            "default" => Ok(BlobThreshold::Default),
            "off" => Ok(BlobThreshold::Off),
            _ => text.parse().map(BlobThreshold::Bytes).or(Err("expected bytes, off or default")),
        }
    }
}

impl Config {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Config::Tuned => "tuned",
            Config::Cold => "cold",
            Config::Defaults => "defaults",
            Config::Large { .. } => "large",
        }
    }

    pub(crate) fn values(self) -> ValueKind {
        match self {
            Config::Tuned | Config::Defaults => ValueKind::Synthetic(100),
            Config::Cold => ValueKind::Synthetic(400),
            Config::Large { values, .. } => values,
        }
    }

    pub(crate) fn cache_bytes(self) -> u64 {
        match self {
            Config::Tuned => 1 << 30,
            Config::Cold => 64 << 20,
            Config::Defaults => 32 << 20,
            Config::Large { .. } => 256 << 20,
        }
    }

    /// Returns Treering's memory limit: the block cache plus an allowance for memtables, the WAL
    /// buffer, background jobs and filters. `bench/pages/engine.py` repeats these limits.
    pub(crate) fn memory_limit(self) -> u64 {
        let allowance_mib = match self {
            Config::Defaults => 96,
            Config::Tuned | Config::Cold => 128,
            Config::Large { .. } => 224,
        };
        self.cache_bytes() + (allowance_mib << 20)
    }

    /// Returns the Bloom filter's bits per key, or `None` if filters are disabled.
    pub(crate) fn filter_bits(self) -> Option<u8> {
        (self != Config::Defaults).then_some(10)
    }

    pub(crate) fn direct_io(self) -> bool {
        self == Config::Cold
    }
}

/// How `Kind::SeekFirst` deletes the first half of the keys.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Deletion {
    /// Nothing is deleted.
    None,
    /// One range delete.
    Range,
    /// One point delete per key.
    Point,
    /// One point delete per key, followed by a flush and all pending compactions.
    PointCompacted,
}

/// The operations that a child process runs and measures.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Kind {
    /// Writes as many random keys as the data set has, without a time limit.
    Load,
    /// Fills a new database in random or sequential key order.
    Fill {
        sequential: bool,
    },
    /// Writes random keys to a loaded database.
    Overwrite,
    /// Writes random keys to a loaded database for `--long-secs`. It times every put, and also
    /// measures space amplification.
    OverwriteLong,
    /// Writes random keys to a loaded database at a fixed rate. The load is open-loop: a slow put
    /// does not shift the schedule of later ones.
    OverwriteFixedRate {
        per_sec: u64,
    },
    /// Writes random keys to a new database and syncs every put.
    OverwriteSync,
    ReadRandom,
    ReadMissing,
    MultiRead {
        keys: usize,
    },
    /// Issues asynchronous gets from one thread, `in_flight` at a time.
    ReadAsync {
        in_flight: usize,
    },
    /// Creates a cursor, seeks to a random key and advances `nexts` times.
    Seek {
        nexts: usize,
    },
    Scan {
        backwards: bool,
    },
    /// Creates a cursor and seeks to the first key, after the first half of the keys was deleted.
    SeekFirst {
        deletion: Deletion,
    },
    /// Measures one reader while another thread overwrites keys at full speed.
    ReadWhileWriting,
    /// Baseline without an engine: random 4 KiB direct reads at queue depth `depth`.
    DeviceRead {
        depth: usize,
    },
    /// Baseline without an engine: synced 4 KiB writes, one at a time.
    DeviceSync,
    /// Baseline without an engine: the scheduling delays of a spinning thread while one other
    /// thread computes and another writes.
    DevicePauses,
}

impl Kind {
    /// Returns true if the workload runs on the data set created by `Kind::Load`.
    pub(crate) fn needs_data(self) -> bool {
        !matches!(
            self,
            Kind::Load
                | Kind::Fill { .. }
                | Kind::OverwriteLong
                | Kind::OverwriteSync
                | Kind::SeekFirst { .. }
                | Kind::DeviceRead { .. }
                | Kind::DeviceSync
                | Kind::DevicePauses
        )
    }

    /// Returns true if the workload modifies that data set. Such workloads use a separate copy, so
    /// that they do not affect the read-only ones.
    pub(crate) fn modifies_data(self) -> bool {
        matches!(self, Kind::Overwrite | Kind::OverwriteFixedRate { .. } | Kind::ReadWhileWriting)
    }
}

/// A named benchmark.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    pub(crate) config: Config,
    pub(crate) kind: Kind,
    pub(crate) threads: usize,
}

impl Workload {
    /// Returns true for the baselines that measure the machine without an engine.
    pub(crate) fn is_device(&self) -> bool {
        matches!(self.kind, Kind::DeviceRead { .. } | Kind::DeviceSync | Kind::DevicePauses)
    }

    /// Returns false for fixed-rate workloads, in which only latency is meaningful.
    pub(crate) fn measures_throughput(&self) -> bool {
        !matches!(self.kind, Kind::OverwriteFixedRate { .. })
    }

    /// Returns true if `engine` supports this workload. The pseudo-engine "device" runs the
    /// baselines.
    pub(crate) fn can_run(&self, engine: &str) -> bool {
        match engine {
            "device" => self.is_device(),
            _ if self.is_device() => false,
            "treering" => true,
            _ if matches!(self.kind, Kind::ReadAsync { .. }) => false,
            // fjall has no range deletes.
            "fjall" if self.kind == (Kind::SeekFirst { deletion: Deletion::Range }) => false,
            // fjall has no direct I/O.
            "fjall" => self.config != Config::Cold,
            "rocksdb" => true,
            _ => false,
        }
    }
}

const fn workload(name: &'static str, config: Config, kind: Kind, threads: usize) -> Workload {
    Workload { name, config, kind, threads }
}

/// Returns all workloads in execution order.
pub(crate) fn all() -> Vec<Workload> {
    use Config::{Cold, Defaults, Tuned};
    use Kind::*;
    vec![
        workload("device_sync", Cold, DeviceSync, 1),
        workload("device_pauses", Cold, DevicePauses, 1),
        workload("device_qd1", Cold, DeviceRead { depth: 1 }, 1),
        workload("device_qd32", Cold, DeviceRead { depth: 32 }, 1),
        workload("device_qd64", Cold, DeviceRead { depth: 64 }, 1),
        workload("fillrandom", Tuned, Fill { sequential: false }, 1),
        workload("fillrandom_2_threads", Tuned, Fill { sequential: false }, 2),
        workload("fillseq", Tuned, Fill { sequential: true }, 1),
        workload("overwrite", Tuned, Overwrite, 1),
        workload("readrandom", Tuned, ReadRandom, 1),
        workload("readmissing", Tuned, ReadMissing, 1),
        workload("multireadrandom_32", Tuned, MultiRead { keys: 32 }, 1),
        workload("seekrandom_10", Tuned, Seek { nexts: 10 }, 1),
        workload("readseq", Tuned, Scan { backwards: false }, 1),
        workload("readreverse", Tuned, Scan { backwards: true }, 1),
        workload("seekfirst", Tuned, SeekFirst { deletion: Deletion::None }, 1),
        workload("seekfirst_range_deleted", Tuned, SeekFirst { deletion: Deletion::Range }, 1),
        workload("seekfirst_deleted", Tuned, SeekFirst { deletion: Deletion::Point }, 1),
        workload("seekfirst_settled", Tuned, SeekFirst { deletion: Deletion::PointCompacted }, 1),
        workload("overwrite_100k_per_s", Tuned, OverwriteFixedRate { per_sec: 100_000 }, 1),
        workload("readwhilewriting", Tuned, ReadWhileWriting, 1),
        workload("overwrite_sync", Tuned, OverwriteSync, 1),
        workload("overwrite_sync_32_threads", Tuned, OverwriteSync, 32),
        workload("cold_readrandom", Cold, ReadRandom, 1),
        workload("cold_multireadrandom_64", Cold, MultiRead { keys: 64 }, 1),
        workload("cold_get_async_64", Cold, ReadAsync { in_flight: 64 }, 1),
        workload("cold_seekrandom_100", Cold, Seek { nexts: 100 }, 1),
        workload("default_fillseq", Defaults, Fill { sequential: true }, 1),
        workload("default_fillrandom", Defaults, Fill { sequential: false }, 1),
        workload("default_overwrite", Defaults, Overwrite, 1),
        workload("default_readrandom", Defaults, ReadRandom, 1),
        workload("default_readmissing", Defaults, ReadMissing, 1),
        workload("default_multireadrandom_32", Defaults, MultiRead { keys: 32 }, 1),
        workload("default_seekrandom_10", Defaults, Seek { nexts: 10 }, 1),
        workload("default_readseq", Defaults, Scan { backwards: false }, 1),
        workload("default_readreverse", Defaults, Scan { backwards: true }, 1),
        workload("default_readwhilewriting", Defaults, ReadWhileWriting, 1),
        workload("overwrite_long", Tuned, OverwriteLong, 1),
    ]
}

/// The measurements that `--workloads` selects.
#[derive(Debug)]
pub(crate) struct Selection {
    pub(crate) workloads: Vec<Workload>,
    pub(crate) large_values: bool,
    pub(crate) json_values: bool,
}

/// Returns the workloads that match any of `names`, or all of them if `names` is empty. `=NAME`
/// matches exactly, and any other pattern matches as a substring.
///
/// # Errors
/// Fails if a pattern matches no workload.
pub(crate) fn select(patterns: &[String]) -> Result<Selection, String> {
    let matches = |name: &str, pattern: &String| match pattern.strip_prefix('=') {
        Some(exact) => name == exact,
        None => name.contains(pattern.as_str()),
    };
    let known: Vec<&str> =
        all().iter().map(|it| it.name).chain([large::NAME, large::JSON_NAME]).collect();
    for pattern in patterns {
        if !known.iter().any(|name| matches(name, pattern)) {
            return Err(format!(
                "--workloads: no workload matches {pattern:?}; choose from {}",
                known.join(", ")
            ));
        }
    }
    let is_selected =
        |name: &str| patterns.is_empty() || patterns.iter().any(|pattern| matches(name, pattern));
    Ok(Selection {
        workloads: all().into_iter().filter(|workload| is_selected(workload.name)).collect(),
        large_values: is_selected(large::NAME),
        json_values: is_selected(large::JSON_NAME),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workloads_are_selected_by_substring_or_exact_name() {
        let names = |list: &[&str]| {
            let list: Vec<String> = list.iter().map(|name| (*name).to_owned()).collect();
            select(&list).map(|selection| {
                selection.workloads.iter().map(|workload| workload.name).collect::<Vec<_>>()
            })
        };
        assert_eq!(names(&["=fillseq"]).unwrap(), ["fillseq"]);
        assert_eq!(names(&["fillseq"]).unwrap(), ["fillseq", "default_fillseq"]);
        assert_eq!(names(&[]).unwrap().len(), all().len());
        assert!(names(&["fillsec"]).unwrap_err().contains("fillsec"));
        assert!(select(&["large".to_owned()]).unwrap().large_values);
        assert!(select(&["json".to_owned()]).is_ok_and(|it| it.json_values && !it.large_values));
        assert!(!select(&["fill".to_owned()]).unwrap().large_values);
    }
}
