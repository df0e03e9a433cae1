//! Database and keyspace options.
//!
//! There are deliberately few options. Other settings are derived from the memory limit, the number
//! of cores and the storage device.

use crate::base::compaction_filter::CompactionFilter;
use crate::base::error::{Error, Result};
use crate::base::format_version::FormatVersion;
use crate::base::limits::LEVEL_COUNT;
use crate::base::merge::MergeOperator;
use crate::base::shared_resources::SharedResources;
use std::sync::Arc;
use std::time::Duration;

/// The durability guarantee of a successful write. See `docs/developing/durability.md` for details.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Durability {
    /// The WAL is synced to disk before the write returns, so the write survives a power failure.
    Sync,
    /// The write is logged to the WAL but not synced, so it survives a process crash (including
    /// `kill -9`) but may be lost in a power failure. After a power failure, the database recovers
    /// to a prefix of the commit order that includes every acknowledged `Sync` write.
    #[default]
    Buffered,
    /// The write bypasses the WAL. It is lost when the process exits or the database is closed,
    /// unless its memtable has been flushed by then.
    None,
}

/// Selects the I/O backend for file access.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum IoBackend {
    /// Use io_uring if the kernel allows it, and fall back to `Posix` otherwise. Setting the
    /// environment variable `TREERING_IO` to `posix` or `uring` overrides this choice.
    #[default]
    Auto,
    /// Use io_uring. Opening the database fails if io_uring is unavailable.
    Uring,
    /// Use blocking system calls and a thread pool.
    Posix,
}

/// The compression algorithm for data blocks. The discriminants are part of the on-disk format.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
#[repr(u8)]
pub enum Compression {
    /// No compression.
    None = 0,
    /// LZ4 block format, which compresses and decompresses quickly. Requires the Cargo feature
    /// `lz4`, which is enabled by default.
    Lz4 = 1,
    /// Zstandard at level 3. Produces about half the size of LZ4 at about a third of the speed.
    /// Requires the Cargo feature `zstd`.
    Zstd = 2,
}

impl Compression {
    /// Returns true if this build supports the algorithm. Opening a keyspace or reading a table
    /// that uses an unsupported algorithm fails with [`Error::InvalidOption`].
    pub fn is_built_in(self) -> bool {
        match self {
            Compression::None => true,
            Compression::Lz4 => cfg!(feature = "lz4"),
            Compression::Zstd => cfg!(feature = "zstd"),
        }
    }

    /// Returns [`Error::InvalidOption`] if this build does not support the algorithm. `subject`
    /// names the keyspace or file that uses it, for the error message.
    pub(crate) fn check_built_in(self, subject: &str) -> Result<()> {
        if self.is_built_in() {
            return Ok(());
        }
        let feature = format!("{self:?}").to_lowercase();
        let detail = format!(
            "{subject} uses {feature} compression, which this build does not support; rebuild with \
             the {feature:?} feature of treering-lsm enabled"
        );
        Err(Error::invalid_option("compression", detail))
    }
}

/// The kind of Bloom filter stored in each table. Filters let point lookups skip tables that do not
/// contain the key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum FilterPolicy {
    /// No filter. A lookup searches a data block in every table whose key range contains the key.
    None,
    /// A blocked Bloom filter, which keeps all probes for a key within one 64-byte cache line. This
    /// is the faster filter. 10 bits per key give a false positive rate of about 1%.
    Blocked {
        /// Bits per key, from 1 to 40.
        bits: u8,
    },
    /// A classic Bloom filter, from the `bloomfilter` crate. It has a slightly lower false positive
    /// rate than `Blocked`, but is several times slower.
    Standard {
        /// Bits per key, from 1 to 40.
        bits: u8,
    },
}

/// Options that apply to a whole database, passed to [`Db::open`](crate::Db::open).
///
/// The defaults suit most workloads. Start from `Options::default()` and set the fields that you
/// need.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Memory budget in bytes, shared by the memtables, block cache, filters, indexes, WAL ring
    /// buffer and compaction buffers. The block cache gets the part that the others do not need, so
    /// raising the limit enlarges the cache. Memory is allocated as it is used: a database with a
    /// few keys takes about 1 MiB under any limit.
    ///
    /// The limit does not restrict the amount of data. Filters and indexes stay in memory while
    /// they fit in 3/4 of what memtables and compactions leave, or in 1/4 of the limit if that is
    /// more. Those of further tables are read through the block cache in pieces of 4 KiB, on the
    /// calling thread even for asynchronous and cache-only gets.
    ///
    /// Two things cannot be evicted, and can exceed a limit that is too small for them:
    ///
    /// - **Values in use.** Each concurrent read holds 1 copy of its value, or 2 while it
    ///   decompresses the value or reads a blob file with `direct_io`. A flush holds 2 copies and a
    ///   compaction 3, and the memtables up to 2 values that are larger than a memtable. Choose a
    ///   limit of at least 8 times the largest value.
    /// - **File metadata.** Each table and blob file takes about 1 KiB. A table also keeps its
    ///   first and last key, twice once it has been read. Range tombstones stay until they are
    ///   applied.
    ///
    /// The resident set size (RSS) also includes freed memory that the allocator retains, and
    /// memory that callers pin (values, cursors and the memtables they refer to). As a guide, this
    /// is how far the peak RSS rose with glibc's allocator, over writes, compactions, gets and
    /// scans:
    ///
    /// | `memory_limit` | Data | Growth of the RSS |
    /// | --- | --- | --- |
    /// | 16 MiB | 4 million keys of 8 bytes | 17 MiB |
    /// | 32 MiB | 2,000 to 4,000 keys of 64 KiB | 30 to 50 MiB |
    /// | 64 MiB | 32 values of 8 MiB | 27 to 67 MiB |
    /// | 128 MiB | 8 values of 64 MiB | 87 to 360 MiB |
    ///
    /// Without `direct_io`, tables also occupy the page cache. The page cache is not part of RSS.
    /// It counts toward a container's (cgroup's) memory usage, but the kernel reclaims it under
    /// pressure.
    ///
    /// Default: 512 MiB. Minimum: 4 MiB.
    pub memory_limit: u64,
    /// A memory limit and background threads to share with other databases. If this is set,
    /// `memory_limit` and `background_jobs` are ignored, and `max_open_files` applies to all of the
    /// databases together.
    ///
    /// Default: `None`, which gives the database its own.
    pub shared_resources: Option<SharedResources>,
    /// The most disk space in bytes that the database's files may take, at least 16 MiB.
    ///
    /// The database treats the quota like a disk of that size: near the limit it collects garbage
    /// eagerly and slows writers down, and at the limit it rejects the writes that add data with
    /// [`Error::NoSpace`]. About 1/16 of a small quota is a reserve for freeing space. A database
    /// that is opened with a quota below its size may grow by 2 tables while it frees space.
    ///
    /// Default: `None`, which limits the database only by the free space of its file system.
    pub disk_quota: Option<u64>,
    /// Size of one memtable in bytes, from 16 KiB to 1 GiB. Larger memtables mean fewer, larger
    /// flushes. Up to 3 memtables exist at once, and together they must fit in `memory_limit`.
    /// With `shared_resources`, that means their limit divided by their number of databases.
    /// Memtables are flushed before they are full if they would take too much disk space.
    ///
    /// Default: `None`, which uses 1/12 of `memory_limit`, clamped to between 256 KiB and 64 MiB.
    pub write_buffer_bytes: Option<u64>,
    /// Durability of writes that do not specify their own.
    ///
    /// Default: [`Durability::Buffered`].
    pub durability: Durability,
    /// If true, the database is created if it does not exist.
    ///
    /// Default: true.
    pub create_if_missing: bool,
    /// If true, opening fails with [`Error::DatabaseExists`] if the database already exists.
    ///
    /// Default: false.
    pub error_if_exists: bool,
    /// The format version of a new database, and the minimum for an existing one.
    ///
    /// Opening a database of a lower version for writing raises it, which older releases cannot
    /// undo. If a full disk defers the recovery, it defers the raise too. A database of a higher
    /// version keeps it. Read-only opens and secondaries ignore the option.
    ///
    /// Default: `None`. A new database gets [`FormatVersion::NEWEST`], and an existing one keeps
    /// its version, or gets version 3 if it is older.
    pub format_version: Option<FormatVersion>,
    /// Number of background threads for flushes and compactions, from 1 to 64.
    ///
    /// The threads run at low priority. See also
    /// [`throttle_background_cpu`](Options::throttle_background_cpu).
    ///
    /// Default: `None`, which uses the number of cores, clamped to between 2 and 16.
    pub background_jobs: Option<usize>,
    /// If true, flushes and compactions sleep while the process uses more than 80% of its CPU
    /// quota, or of its cores if it has no quota.
    ///
    /// A container that exhausts its quota has all of its threads paused, whatever their priority.
    /// Throttling avoids those pauses, at the cost of some write throughput. Enable it for a quota
    /// that the process cannot see, such as one on the virtual machine that it runs in.
    ///
    /// Default: `None`, which throttles only if, when the database is opened, the process's cgroup
    /// (v1 or v2) or an ancestor has a quota of fewer cores than the process can run on.
    pub throttle_background_cpu: Option<bool>,
    /// The I/O backend for file access.
    ///
    /// Default: [`IoBackend::Auto`].
    pub io: IoBackend,
    /// If true, tables are read and written with `O_DIRECT`, bypassing the page cache.
    ///
    /// With direct I/O, `memory_limit` also bounds the kernel memory used to cache tables, and
    /// compactions do not evict other data from the page cache. Without it, the page cache acts as
    /// a second cache below the block cache.
    ///
    /// Default: false.
    pub direct_io: bool,
    /// Maximum number of tables and blob files to keep open. Must be at least 1.
    ///
    /// A closed table keeps its filter and index in memory, and is reopened by the next read that
    /// misses the block cache. Each reading thread can exceed the limit by one file. Each database
    /// needs about 10 more descriptors for the WAL, the manifest and tables being written. The
    /// io_uring queues of the process together use at most 1/8 of `RLIMIT_NOFILE`.
    ///
    /// Databases with the same [`shared_resources`](Options::shared_resources) share one limit: the
    /// smallest that any of them sets. If one of them sets none, the limit covers the files that it
    /// opens from then on.
    ///
    /// Default: `None`. All databases in the process that have no limit share one, which is half of
    /// the soft `RLIMIT_NOFILE`, or less if their WALs and manifests would not fit in the rest.
    pub max_open_files: Option<usize>,
    /// Custom merge operators, in addition to the built-in [`Counter`](crate::Counter),
    /// [`Append`](crate::Append) and [`SetUnion`](crate::SetUnion). The list must include every
    /// custom operator that a keyspace of the database uses, or opening fails.
    ///
    /// Default: empty.
    pub merge_operators: Vec<Arc<dyn MergeOperator>>,
    /// Compaction filters, each paired with the name of its keyspace. The keyspace does not have to
    /// exist yet, and can have at most one filter. See [`CompactionFilter`].
    ///
    /// Default: empty.
    pub compaction_filters: Vec<(String, Arc<dyn CompactionFilter>)>,
    /// Returns how many bytes at the start of a value in a blob file are worth storing with its
    /// pointer, such as `|value| 1 + usize::from(value[0])` for a header after a length byte. This
    /// keeps the tables small. The function must not panic. It only lowers
    /// [`KeyspaceOptions::blob_inline_bytes`], so it has no effect where that is 0.
    ///
    /// Default: `None`, which always stores `blob_inline_bytes`.
    pub blob_inline_length: Option<fn(&[u8]) -> usize>,
    /// Bytes of committed changes to retain on disk for the change feed
    /// ([`Db::changes`](crate::Db::changes)), in addition to the changes that have not been flushed
    /// yet.
    ///
    /// When the change log is enabled, each commit is copied once more in memory, so memtables
    /// count twice against `memory_limit`, and each flush writes an additional file. Opening the
    /// database even once with a value of 0 discards the retained changes, and consumers must then
    /// resynchronize.
    ///
    /// Default: 0, which disables the change feed.
    pub change_log_bytes: u64,
    /// If true, the database records latency histograms for
    /// [`Db::histograms`](crate::Db::histograms).
    ///
    /// This adds 2 clock reads to each get, write and seek, and uses about 600 KiB outside
    /// `memory_limit`. Disabled histograms cost nothing.
    ///
    /// Default: false.
    pub histograms: bool,
    /// Options for the default keyspace. They are used only when the database is created. To change
    /// them later, call [`Keyspace::set_options`](crate::Keyspace::set_options).
    pub default_keyspace: KeyspaceOptions,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            memory_limit: 512 << 20,
            shared_resources: None,
            disk_quota: None,
            write_buffer_bytes: None,
            durability: Durability::Buffered,
            create_if_missing: true,
            error_if_exists: false,
            format_version: None,
            background_jobs: None,
            throttle_background_cpu: None,
            io: IoBackend::Auto,
            direct_io: false,
            max_open_files: None,
            merge_operators: Vec::new(),
            compaction_filters: Vec::new(),
            blob_inline_length: None,
            change_log_bytes: 0,
            histograms: false,
            default_keyspace: KeyspaceOptions::default(),
        }
    }
}

/// Minimum value of [`KeyspaceOptions::ttl`].
pub const TTL_MIN: Duration = Duration::from_secs(1);
/// Maximum value of [`KeyspaceOptions::ttl`] (about 100 years).
pub const TTL_MAX: Duration = Duration::from_secs(100 * 366 * 24 * 3600);
/// Maximum value of [`KeyspaceOptions::prefix_bytes`].
pub const PREFIX_BYTES_MAX: u16 = 256;
/// Maximum length of a merge operator's name in bytes.
pub const OPERATOR_NAME_BYTES_MAX: usize = 256;
/// Minimum memtable size in bytes.
pub const WRITE_BUFFER_BYTES_MIN: u64 = 16 << 10;
/// Maximum memtable size in bytes.
pub const WRITE_BUFFER_BYTES_MAX: u64 = 1 << 30;
/// Maximum number of memtables that exist at once. One is active and the others are being flushed.
pub const MEMTABLE_COUNT_MAX: u64 = 3;
/// Minimum value of [`Options::memory_limit`].
pub const MEMORY_LIMIT_MIN: u64 = 4 << 20;
/// Minimum value of [`Options::disk_quota`].
pub const DISK_QUOTA_MIN: u64 = 16 << 20;

impl Options {
    /// Returns the effective memtable size in bytes: the configured value, or else the one derived
    /// from `memory_limit`.
    pub fn write_buffer_bytes(&self) -> u64 {
        self.write_buffer_bytes.unwrap_or((self.own_memory_limit() / 12).clamp(256 << 10, 64 << 20))
    }

    /// Returns the limit of the memory budget, which may be shared with other databases.
    pub(crate) fn total_memory_limit(&self) -> u64 {
        self.shared_resources.as_ref().map_or(self.memory_limit, SharedResources::memory_limit)
    }

    /// Returns this database's share of the memory budget, from which its own buffers are sized.
    pub(crate) fn own_memory_limit(&self) -> u64 {
        let databases_max = self.shared_resources.as_ref().map(SharedResources::databases_max);
        self.total_memory_limit() / databases_max.unwrap_or(1) as u64
    }

    /// Returns the maximum total size of all memtables in bytes, including their change log buffers
    /// if the change feed is enabled.
    pub fn memtable_bytes_max(&self) -> u64 {
        let copies = if self.change_log_bytes > 0 { 2 } else { 1 };
        self.write_buffer_bytes() * MEMTABLE_COUNT_MAX * copies
    }

    /// Returns the bytes reserved for `jobs` concurrent flushes and compactions, capped at 25% of
    /// `memory_limit`. Each job needs the key hashes for one table's filter, write buffers, and
    /// read buffers for about 12 inputs.
    pub fn job_bytes_max(&self, jobs: usize) -> u64 {
        let hash_bytes = self.default_keyspace.table_bytes / 8;
        let buffer_bytes = (self.default_keyspace.table_bytes / 4).min(12 << 20);
        ((hash_bytes + buffer_bytes) * jobs as u64).min(self.total_memory_limit() / 4)
    }

    /// Returns the memory that each of `jobs` concurrent compactions may use to build the filter
    /// and index of one table.
    pub(crate) fn table_metadata_bytes_max(&self, jobs: usize) -> u64 {
        (self.total_memory_limit() / 4 / jobs as u64).max(1 << 20)
    }

    /// Returns the memory that each of `merges` concurrent L0 compactions may use for the buffers
    /// of its inputs. One may take 1/8 of the limit, and all together 1/4.
    pub(crate) fn merge_bytes_max(&self, merges: usize) -> u64 {
        let total_bytes = (self.total_memory_limit() / 4).max(4 << 20);
        (total_bytes / merges.max(2) as u64).max(1 << 20)
    }

    /// Checks that every option is in range and that the options are consistent with each other.
    ///
    /// # Errors
    /// Returns [`Error::InvalidOption`] with the name of the invalid field and its allowed values.
    pub fn validate(&self) -> Result<()> {
        let limit = self.own_memory_limit();
        if limit < MEMORY_LIMIT_MIN {
            let detail = format!("got {limit} bytes, but the minimum is {MEMORY_LIMIT_MIN}");
            return Err(Error::invalid_option("memory_limit", detail));
        }
        let buffer = self.write_buffer_bytes();
        if !(WRITE_BUFFER_BYTES_MIN..=WRITE_BUFFER_BYTES_MAX).contains(&buffer) {
            let detail = format!(
                "got {buffer} bytes, but it must be between {WRITE_BUFFER_BYTES_MIN} and \
                 {WRITE_BUFFER_BYTES_MAX}"
            );
            return Err(Error::invalid_option("write_buffer_bytes", detail));
        }
        if self.memtable_bytes_max() > limit {
            let detail = format!(
                "{MEMTABLE_COUNT_MAX} memtables of {buffer} bytes{} do not fit in memory_limit \
                 ({limit} bytes{}); lower write_buffer_bytes or raise memory_limit",
                if self.change_log_bytes > 0 {
                    ", each with a change log buffer of the same size,"
                } else {
                    ""
                },
                if self.shared_resources.is_some() { " per database" } else { "" }
            );
            return Err(Error::invalid_option("write_buffer_bytes", detail));
        }
        if let Some(quota) = self.disk_quota.filter(|&quota| quota < DISK_QUOTA_MIN) {
            let detail = format!("got {quota} bytes, but the minimum is {DISK_QUOTA_MIN}");
            return Err(Error::invalid_option("disk_quota", detail));
        }
        check_background_jobs(self.background_jobs)?;
        if self.max_open_files == Some(0) {
            return Err(Error::invalid_option("max_open_files", "must be at least 1"));
        }
        self.default_keyspace.validate()
    }
}

/// Checks the range of [`Options::background_jobs`].
pub(crate) fn check_background_jobs(jobs: Option<usize>) -> Result<()> {
    if jobs.is_some_and(|jobs| !(1..=64).contains(&jobs)) {
        return Err(Error::invalid_option("background_jobs", "must be between 1 and 64"));
    }
    Ok(())
}

/// Options for one keyspace. They are stored in the manifest, and can be changed with
/// [`Keyspace::set_options`](crate::Keyspace::set_options).
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct KeyspaceOptions {
    /// Approximate uncompressed size of a data block in bytes, from 1 KiB to 1 MiB. Larger blocks
    /// compress better and speed up scans, but make point lookups more expensive.
    ///
    /// Default: 4 KiB.
    pub block_bytes: u32,
    /// Compression algorithm for each level, starting with L0.
    ///
    /// Default: LZ4 for every level, or no compression if the `lz4` feature is disabled.
    pub compression: [Compression; LEVEL_COUNT],
    /// Bloom filter for newly written tables.
    ///
    /// Default: [`FilterPolicy::Blocked`] with 10 bits per key.
    pub filter: FilterPolicy,
    /// Target size of a table (SST file) in bytes, from 16 KiB to 1 GiB. A compaction starts a new
    /// output table when it reaches this size, or earlier if building the table's filter and index
    /// would take more than its share of [`Options::memory_limit`].
    ///
    /// Default: 64 MiB.
    pub table_bytes: u64,
    /// Target size in bytes of the base level, which is the level that L0 is compacted into. Must
    /// be at least 16 KiB. Level sizes are dynamic: the base level starts as the last level and
    /// moves up as the data grows, and each deeper level is up to `level_fanout` times larger.
    ///
    /// Default: 256 MiB.
    pub level_base_bytes: u64,
    /// Size ratio between adjacent levels, from 2 to 100.
    ///
    /// Default: 10.
    pub level_fanout: u32,
    /// Number of L0 tables that triggers a compaction, from 1 to 64.
    ///
    /// Under a write-only workload the trigger is 4 times higher, unless the keyspace has a
    /// compaction filter. A compaction also starts when L0 reaches `level_base_bytes`, or has more
    /// tables than can be merged within 1/8 of [`Options::memory_limit`]. If more than two
    /// keyspaces can be compacted at once, they share 1/4 of the limit.
    ///
    /// Default: 4.
    pub level0_tables: u32,
    /// Name of the [`MergeOperator`] that [`Keyspace::merge`](crate::Keyspace::merge) uses. It
    /// cannot be changed after the keyspace is created.
    ///
    /// Default: `None`, which rejects merges.
    pub merge_operator: Option<String>,
    /// Time to live of each entry, from 1 second to 100 years, with millisecond resolution.
    ///
    /// An entry is kept for at least this long after it is written. It then expires within another
    /// 1/8 of the TTL (or 3 seconds, if that is longer), however the database is opened and whether
    /// or not background work runs.
    ///
    /// - Expired entries also disappear from snapshots. An existing cursor keeps its view until it
    ///   is refreshed.
    /// - Space is reclaimed as for a range delete: tables that contain only expired entries are
    ///   dropped without being rewritten.
    /// - Merge operands that a flush or compaction has combined expire with the newest of them.
    /// - Expiry uses the wall clock. If the clock jumps forward, entries expire earlier by that
    ///   amount. If it is set back, entries keep aging, also while the database is closed. A
    ///   downtime that is about as long as that step, or longer, is shortened by the step, because
    ///   it cannot be distinguished from a correction of the clock.
    /// - Each read of the keyspace, and each write to its database, reads the clock.
    ///
    /// Default: `None`, which means that entries never expire.
    pub ttl: Option<Duration>,
    /// Length in bytes of the key prefixes to add to the filters of new tables, from 1 to 256.
    /// Requires a `filter` other than [`FilterPolicy::None`].
    ///
    /// If all keys within a scan's bounds share a prefix of this length, the scan skips the tables
    /// that do not contain that prefix without reading a data block. This applies, for example, to
    /// [`Keyspace::prefix`](crate::Keyspace::prefix) with a prefix at least this long. Each
    /// distinct prefix in a table adds one filter entry, so the option pays off when many keys
    /// share a prefix and scans often find nothing.
    ///
    /// Default: `None`, which disables prefix filtering.
    pub prefix_bytes: Option<u16>,
    /// Values of at least this many bytes are stored in blob files, and tables hold only pointers
    /// to them (value separation). Must be at least 16. `None` stores all values in tables.
    ///
    /// Compactions then rewrite the pointers instead of the values, which makes writes of large
    /// values several times cheaper. In exchange, an uncached get reads two blocks, a scan reads
    /// from many files, and each value is compressed separately, with the last level's algorithm.
    /// Values of up to 32 KiB that resemble each other share a dictionary.
    ///
    /// Blob files are split at `table_bytes` and garbage collected in the background: when 67% of a
    /// file is overwritten or deleted, at 20% if the keyspace receives few writes, and earlier if
    /// disk space is short. A change of this option applies to the values that flushes and
    /// compactions write from then on.
    ///
    /// Default: 768.
    pub blob_min_bytes: Option<u32>,
    /// Number of bytes at the start of each value in a blob file that are also stored with its
    /// pointer, up to 1,024. [`Keyspace::inline_only`](crate::Keyspace::inline_only) reads them
    /// without touching the blob file. [`Options::blob_inline_length`] can lower it for each value.
    ///
    /// Default: 0.
    pub blob_inline_bytes: u16,
}

impl Default for KeyspaceOptions {
    fn default() -> Self {
        let compression = if cfg!(feature = "lz4") { Compression::Lz4 } else { Compression::None };
        KeyspaceOptions {
            block_bytes: 4 << 10,
            compression: [compression; LEVEL_COUNT],
            filter: FilterPolicy::Blocked { bits: 10 },
            table_bytes: 64 << 20,
            level_base_bytes: 256 << 20,
            level_fanout: 10,
            level0_tables: 4,
            merge_operator: None,
            ttl: None,
            prefix_bytes: None,
            blob_min_bytes: Some(768),
            blob_inline_bytes: 0,
        }
    }
}

impl KeyspaceOptions {
    /// Checks that every option is in range and that this build supports the chosen compression
    /// algorithms.
    ///
    /// # Errors
    /// Returns [`Error::InvalidOption`] with the name of the invalid field and its allowed values.
    pub fn validate(&self) -> Result<()> {
        self.check_built_in("a level of the keyspace")?;
        self.check_ranges()
    }

    /// Returns [`Error::InvalidOption`] if a level uses a compression algorithm that this build
    /// does not support. `subject` names the owner of the options, for the error message.
    pub(crate) fn check_built_in(&self, subject: &str) -> Result<()> {
        self.compression.iter().try_for_each(|compression| compression.check_built_in(subject))
    }

    /// Performs the checks that do not depend on Cargo features. Stored options that fail them are
    /// corrupt.
    ///
    /// # Errors
    /// Same as [`validate`](Self::validate).
    pub(crate) fn check_ranges(&self) -> Result<()> {
        let check = |is_valid: bool, option: &'static str, detail: &str| {
            if is_valid { Ok(()) } else { Err(Error::invalid_option(option, detail)) }
        };
        check(
            (1 << 10..=1 << 20).contains(&self.block_bytes),
            "block_bytes",
            "must be between 1 KiB and 1 MiB",
        )?;
        check(
            (16 << 10..=1 << 30).contains(&self.table_bytes),
            "table_bytes",
            "must be between 16 KiB and 1 GiB",
        )?;
        check(self.level_base_bytes >= 16 << 10, "level_base_bytes", "must be at least 16 KiB")?;
        check((2..=100).contains(&self.level_fanout), "level_fanout", "must be between 2 and 100")?;
        check((1..=64).contains(&self.level0_tables), "level0_tables", "must be between 1 and 64")?;
        let name_bytes = self.merge_operator.as_ref().map_or(1, String::len);
        check(
            (1..=OPERATOR_NAME_BYTES_MAX).contains(&name_bytes),
            "merge_operator",
            "the name must be 1 to 256 bytes long",
        )?;
        check(
            self.ttl.is_none_or(|ttl| (TTL_MIN..=TTL_MAX).contains(&ttl)),
            "ttl",
            "must be between 1 second and 100 years",
        )?;
        check(
            self.blob_min_bytes.is_none_or(|bytes| bytes >= 16),
            "blob_min_bytes",
            "must be at least 16, or None to disable blob files",
        )?;
        check(self.blob_inline_bytes <= 1024, "blob_inline_bytes", "must be at most 1024")?;
        let prefix_is_valid = |bytes: u16| {
            (1..=PREFIX_BYTES_MAX).contains(&bytes) && self.filter != FilterPolicy::None
        };
        check(
            self.prefix_bytes.is_none_or(prefix_is_valid),
            "prefix_bytes",
            "must be between 1 and 256, and requires a filter",
        )?;
        match self.filter {
            FilterPolicy::None => Ok(()),
            FilterPolicy::Blocked { bits } | FilterPolicy::Standard { bits } => {
                check((1..=40).contains(&bits), "filter", "bits per key must be between 1 and 40")
            }
        }
    }
}
