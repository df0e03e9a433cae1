//! An embedded, crash-safe key-value store for Linux: a log-structured merge tree on io_uring.
//!
//! ```
//! use treering_lsm::{Db, Options, ReadOptions};
//! # let directory = tempfile::tempdir()?;
//! # let path = directory.path();
//!
//! let db = Db::open(path, Options::default())?;
//! db.put(b"tree/oak", b"600 years")?;
//! db.put(b"tree/yew", b"2000 years")?;
//! assert_eq!(db.get(b"tree/oak")?.as_deref(), Some(&b"600 years"[..]));
//! for entry in db.default_keyspace().prefix(b"tree/", &ReadOptions::default())? {
//!     let (key, value) = entry?;
//!     println!("{} = {}", key.escape_ascii(), value.escape_ascii());
//! }
//! db.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Where to find things
//!
//! | Task | API |
//! | --- | --- |
//! | Open and close a database; create and drop keyspaces (column families) | [`Db`], [`Options`], [`KeyspaceOptions`] |
//! | Put, get, delete, delete a range | [`Db`] for the default keyspace, [`Keyspace`] for any |
//! | Test for a key; read the first or last entry | [`Keyspace::contains_key`], [`Keyspace::first`], [`Keyspace::last`] |
//! | Choose when a write is durable | [`Durability`], [`Db::sync_wal`] |
//! | Store large values; read only their start | [`KeyspaceOptions::blob_min_bytes`], [`Keyspace::inline_only`] |
//! | Write atomically | [`WriteBatch`], [`Db::write`], [`Db::indexed_batch`] |
//! | Update a value without reading it | [`Keyspace::merge`], [`MergeOperator`], [`Counter`] |
//! | Iterate in either direction | [`Cursor`], [`Keyspace::range`], [`Keyspace::prefix`] |
//! | Read many keys at once | [`Keyspace::multi_get`], [`Keyspace::multi_get_async`] |
//! | Read, write and scan on an async runtime | [`Keyspace::get_async`], [`Keyspace::put_async`], [`Keyspace::range_async`] |
//! | Read a consistent view | [`Snapshot`] |
//! | Run an optimistic transaction | [`Db::transaction`] |
//! | Estimate the size of a range | [`Keyspace::estimate`] |
//! | Expire or filter entries | [`KeyspaceOptions::ttl`], [`CompactionFilter`] |
//! | Split table files at chosen keys | [`Keyspace::set_guard_keys`] |
//! | Change the options of an open keyspace | [`Keyspace::options`], [`Keyspace::set_options`] |
//! | Create a hard-linked copy; back up and restore | [`Db::checkpoint`], [`BackupEngine`] |
//! | Read while another process writes | [`Db::open_secondary`], [`Db::catch_up`] |
//! | Upgrade with a way back | [`FormatVersion`], [`Db::raise_format_version`] |
//! | Limit disk usage; write on a full disk | [`Options::disk_quota`], [`WriteBatch::allow_reserve`] |
//! | Subscribe to committed writes | [`Db::changes`], [`Db::changes_from`], [`ChangeFeed`] |
//! | Export and ingest SST files | [`Keyspace::export`], [`Keyspace::ingest`], [`SstFileWriter`] |
//! | Get statistics | [`Db::stats`], [`Keyspace::level_summary`], [`Db::histograms`] |
//! | Profile one operation | [`Db::measure`] |
//! | Monitor health and background work | [`Db::health`], [`EventListener`] |
//! | Share memory and threads among databases | [`SharedResources`] |
//! | Test without files, real time or threads | [`Environment`], [`io`] |
//!
//! # Threads
//!
//! [`Db`], [`Keyspace`] and [`Snapshot`] are `Send + Sync` and cheap to clone. Writers are
//! serialized by one short critical section. A get that is served from a memtable or the block
//! cache takes no lock; a cache miss or the first use of a table does. A [`Cursor`] is used by one
//! thread at a time.
//!
//! The methods whose names end in `_async` work on any executor and need no runtime. They complete
//! on the calling thread if they can, and leave waiting for the disk to threads of the database.
//! See [`GetFuture`], [`WriteFuture`] and [`AsyncRange`].
//!
//! # Memory
//!
//! [`Options::memory_limit`] bounds the memtables, block cache, filters, indexes and compaction
//! buffers together. Memory grows with use, from about 1 MiB, and filters and indexes that do not
//! fit are paged through the block cache. Choose a limit of at least 8 times the largest value. The
//! limit does not include blocks that the caller pins through cursors and [`PinnedSlice`]s, or free
//! memory that the allocator retains.
//!
//! With [`SharedResources`], several databases use one limit, one block cache and one set of
//! background threads.
//!
//! # Features
//!
//! - `lz4` (default) and `zstd`: block compression. Each compiles a C library; without them the
//!   crate has no C code. Opening a database fails, without changing it, if a keyspace is
//!   configured with a compression type that was not compiled in. Reading an older table that uses
//!   such a type fails too.
//! - `sim` (default): a simulated disk and fault injection, in `io::sim` and `io::fault`.
//! - `tracing`: spans with the target `treering` around open, recovery, flush, compaction,
//!   checkpoint and close.
//!
//! # Limits
//!
//! Keys are 1 byte to 64 KiB, values up to 64 MiB, and batches up to 1 GiB. See [`limits`].
//!
//! # Stability
//!
//! The items at the crate root are the stable API. The modules, most of which are hidden here, are
//! public for tools and tests, and may change in any release.

#[doc(hidden)]
pub mod base;
mod compat;
#[doc(hidden)]
pub mod db;
#[doc(hidden)]
pub mod file;
#[doc(hidden)]
pub mod format;
pub mod io;
#[doc(hidden)]
pub mod job;
#[doc(hidden)]
pub mod mem;
#[doc(hidden)]
pub mod version;

pub use base::cache_only::scan_cached;
pub use base::clock::{Clock, ManualClock, SystemClock};
pub use base::compaction_filter::{CompactionFilter, FilterDecision, FilterEntry};
pub use base::error::{Error, Result};
pub use base::format_version::FormatVersion;
pub use base::histogram::Latency;
pub use base::key::KeyspaceId;
pub use base::key_range::KeyRange;
pub use base::limits;
pub use base::merge::{Append, Counter, MergeOperator, SetUnion};
pub use base::options::{
    Compression, Durability, FilterPolicy, IoBackend, KeyspaceOptions, Options,
};
pub use base::perf::PerfContext;
pub use base::shared_resources::SharedResources;
pub use base::slice::PinnedSlice;
#[doc(inline)]
pub use db::*;

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::{
    FilterDecision as FilterVerdict, IoBackend as IoChoice, KeyLocation as Place,
    LevelInfo as ShapeLevel, LevelSummary as LevelShape, PENDING_EVENTS_MAX as WAITING_MAX,
    SstFile as SortedFile, SstFileWriter as SortedFileWriter, WriteThrottle as Pace,
    WriteThrottleChanged as PaceChanged,
};
