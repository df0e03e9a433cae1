//! The lowest layer of the storage engine: keys, errors, options, encodings and other types that
//! all other layers use. Nothing here does I/O or starts a thread.

pub(crate) mod cache_only;
pub mod checksum;
pub mod clock;
pub mod coding;
pub mod compaction_filter;
pub mod cursor;
pub mod disk_blocks;
pub mod error;
pub(crate) mod format_version;
pub mod guard_keys;
pub mod hash;
pub mod histogram;
pub mod key;
pub mod key_range;
pub mod keyspace_map;
pub mod limits;
pub mod merge;
pub mod options;
pub mod perf;
pub mod planted;
pub(crate) mod prefetch;
pub(crate) mod process;
pub mod range_tombstones;
pub mod shared_resources;
pub mod slice;
pub mod sync;
pub(crate) mod thread_cache;
pub mod yielding;
