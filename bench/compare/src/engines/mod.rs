//! The `Engine` trait, which gives the workloads one interface to all storage engines.
//!
//! docs/benchmarks/engine.md lists their settings.

mod executor;
mod fjall;
mod rocksdb;
mod treering;

use crate::data::Sink;
use crate::workload::Config;
use std::path::Path;

pub(crate) type BenchResult<T> = Result<T, String>;

/// Engine names. Treering must come first, because the reports treat the rest as its peers.
pub(crate) const NAMES: [&str; 3] = ["treering", "rocksdb", "fjall"];

/// `NAMES`, followed by the peers that run only the large-value suite: RocksDB with BlobDB, and
/// fjall with key-value separation.
pub(crate) const ALL_NAMES: [&str; 5] = ["treering", "rocksdb", "fjall", "blobdb", "fjall_kv"];

/// The value separation threshold of BlobDB and fjall. The usual 1 KiB would make them store
/// 1,000-byte values exactly as the plain engines do.
pub(crate) const PEER_BLOB_MIN_BYTES: u32 = 512;
/// Memtable size of RocksDB and fjall.
pub(crate) const WRITE_BUFFER_BYTES: u64 = 64 << 20;
/// Number of background threads or jobs in every engine.
pub(crate) const BACKGROUND_JOBS: usize = 2;
/// Data block size in every engine.
pub(crate) const BLOCK_BYTES: u32 = 4 << 10;

/// Returns true for an engine that allocates on every operation and is faster with mimalloc than
/// with the system allocator.
pub(crate) fn is_faster_with_mimalloc(name: &str) -> bool {
    matches!(name, "fjall" | "fjall_kv")
}

/// The operations that the workloads use. Each maps to the engine's fastest public call for it.
pub(crate) trait Engine: Send + Sync {
    /// Writes a key. With `sync` the write is on disk when the call returns. Otherwise it only
    /// survives a process crash.
    fn put(&self, key: &[u8], value: &[u8], sync: bool) -> BenchResult<()>;
    fn delete(&self, key: &[u8]) -> BenchResult<()>;
    /// Deletes the keys in `from..to`.
    fn delete_range(&self, from: &[u8], to: &[u8]) -> BenchResult<()>;
    /// Passes the key's value to `sink`. Returns false if the key does not exist.
    fn get(&self, key: &[u8], sink: &mut Sink) -> BenchResult<bool>;
    /// Reads all `keys` and returns the number found.
    fn multi_get(&self, keys: &[&[u8]], sink: &mut Sink) -> BenchResult<u64>;
    /// Creates a cursor, seeks to `key` and advances up to `nexts` times. Returns the number of
    /// entries read.
    fn seek(&self, key: &[u8], nexts: usize, sink: &mut Sink) -> BenchResult<u64>;
    /// Scans the database until it ends or `should_continue` returns false. Returns the number of
    /// entries read.
    fn scan(
        &self,
        backwards: bool,
        sink: &mut Sink,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> BenchResult<u64>;
    /// Keeps `in_flight` gets running on this thread until `next_key` returns `None`. Returns the
    /// number of gets and the number of keys found.
    fn read_async(
        &self,
        in_flight: usize,
        next_key: &mut dyn FnMut() -> Option<[u8; 16]>,
        sink: &mut Sink,
    ) -> BenchResult<(u64, u64)> {
        let _ = (in_flight, next_key, sink);
        Err("this engine does not support asynchronous reads".to_owned())
    }
    /// Flushes the memtables and waits for pending compactions. It does not force a compaction.
    fn flush_and_wait(&self) -> BenchResult<()>;
    /// Returns a counter of the bytes that the engine has written to storage, including its WAL.
    fn written_bytes(&self) -> u64 {
        crate::machine::written_bytes()
    }

    /// Fails if the engine, having no setting for its cache size, caches more than its peers may.
    fn check_cache_size(&self) -> BenchResult<()> {
        Ok(())
    }
    fn close(self: Box<Self>) -> BenchResult<()>;
}

/// Opens the database at `path` with the engine `name`, creating it if necessary.
pub(crate) fn open(name: &str, path: &Path, config: Config) -> BenchResult<Box<dyn Engine>> {
    std::fs::create_dir_all(path).map_err(|error| format!("{}: {error}", path.display()))?;
    match name {
        "treering" => Ok(Box::new(treering::Treering::open(path, config)?)),
        "rocksdb" | "blobdb" => Ok(Box::new(rocksdb::Rocks::open(path, config, name == "blobdb")?)),
        "fjall" | "fjall_kv" => Ok(Box::new(fjall::Fjall::open(path, config, name == "fjall_kv")?)),
        other => Err(format!("unknown engine {other:?}; choose from {}", ALL_NAMES.join(", "))),
    }
}

/// Number of entries that a scan reads between calls to `should_continue`.
pub(crate) const SCAN_CHECK_INTERVAL: u64 = 4096;
