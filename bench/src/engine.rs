//! The adapter between `db_bench` and the storage engine.
//!
//! It converts flags to engine options, checks a directory before the database in it is destroyed,
//! and forwards the calls that the workloads measure. Other modules access the database only
//! through this one.

use crate::flags::{Codec, EngineSettings, Filter, IoBackend, Separation, Settings};
use std::path::Path;
use std::time::Duration;
use treering_lsm as lsm;

pub(crate) use lsm::{Cursor, PinnedSlice, ReadOptions, Snapshot, WriteBatch};

/// A one-line error message.
pub(crate) type ErrorMessage = String;

/// The contents of the `--db` directory.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum DirectoryState {
    /// The directory does not exist or contains no database files.
    Empty,
    /// The directory contains a Treering database and no unrelated files.
    Database,
}

/// Classifies the directory `path` without modifying it.
///
/// # Errors
/// Fails if the directory cannot be read or contains a file that does not belong to Treering. A run
/// must not create or destroy a database in such a directory.
pub(crate) fn inspect_directory(path: &Path) -> Result<DirectoryState, ErrorMessage> {
    let read_error = |error: std::io::Error| {
        format!("--db={}: cannot read the directory: {error}", path.display())
    };
    let entries = match std::fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Ok(DirectoryState::Empty);
        }
        Err(error) => return Err(read_error(error)),
    };
    let mut state = DirectoryState::Empty;
    for entry in entries {
        let name = entry.map_err(read_error)?.file_name();
        let name = name.to_string_lossy();
        let kind = lsm::file::name::parse(&name);
        if kind == Some(lsm::file::name::FileKind::InfoLog) || lsm::file::name::is_ignored(&name) {
            continue;
        }
        if kind.is_none() {
            return Err(format!(
                "--db={}: contains {name:?}, which is not a Treering file; use an empty directory",
                path.display()
            ));
        }
        state = DirectoryState::Database;
    }
    Ok(state)
}

/// Destroys the database in `path`, if any. Fails without deleting anything if the directory
/// contains unrelated files.
pub(crate) fn destroy(path: &Path) -> Result<(), ErrorMessage> {
    if inspect_directory(path)? == DirectoryState::Database {
        lsm::Db::destroy(path).map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// An open database.
pub(crate) struct Engine {
    db: lsm::Db,
    keyspace: lsm::Keyspace,
}

impl Engine {
    /// Opens the database, creating it if the settings allow.
    pub(crate) fn open(settings: &Settings) -> Result<Engine, ErrorMessage> {
        // The engine creates only the database directory. Its parents may be missing, as they are
        // on first use of the default path.
        if let Some(parent) = settings.directory.parent() {
            std::fs::create_dir_all(parent)
                .map_err(|error| format!("--db={}: {error}", settings.directory.display()))?;
        }
        let mut options = options(&settings.engine);
        options.create_if_missing = settings.create_if_missing;
        let db = lsm::Db::open(&settings.directory, options).map_err(to_message)?;
        let keyspace = db.default_keyspace().clone();
        Ok(Engine { db, keyspace })
    }

    /// Closes the database. On success, its files contain all acknowledged writes.
    pub(crate) fn close(self) -> Result<(), ErrorMessage> {
        drop(self.keyspace);
        self.db.close().map_err(to_message)
    }

    #[inline]
    pub(crate) fn put(
        &self,
        key: &[u8],
        value: &[u8],
        write_options: &WriteOptions,
    ) -> Result<(), ErrorMessage> {
        self.keyspace.put_with(key, value, &write_options.0).map_err(to_message)
    }

    #[inline]
    pub(crate) fn delete(
        &self,
        key: &[u8],
        write_options: &WriteOptions,
    ) -> Result<(), ErrorMessage> {
        self.keyspace.delete_with(key, &write_options.0).map_err(to_message)
    }

    #[inline]
    pub(crate) fn batch_put(
        &self,
        batch: &mut WriteBatch,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), ErrorMessage> {
        batch.put(&self.keyspace, key, value).map_err(to_message)
    }

    #[inline]
    pub(crate) fn batch_delete(
        &self,
        batch: &mut WriteBatch,
        key: &[u8],
    ) -> Result<(), ErrorMessage> {
        batch.delete(&self.keyspace, key).map_err(to_message)
    }

    #[inline]
    pub(crate) fn write(
        &self,
        batch: &WriteBatch,
        write_options: &WriteOptions,
    ) -> Result<(), ErrorMessage> {
        self.db.write(batch, &write_options.0).map_err(to_message)
    }

    #[inline]
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<PinnedSlice>, ErrorMessage> {
        self.keyspace.get(key).map_err(to_message)
    }

    /// Looks up `keys` in one batch and calls `on_found` with each key that exists and its value.
    #[inline]
    pub(crate) fn multi_get(
        &self,
        keys: &[&[u8]],
        options: &ReadOptions,
        mut on_found: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), ErrorMessage> {
        let values = self.keyspace.multi_get(keys, options);
        for (key, value) in keys.iter().zip(values) {
            if let Some(value) = value.map_err(to_message)? {
                on_found(key, &value);
            }
        }
        Ok(())
    }

    #[inline]
    pub(crate) fn cursor(&self, options: &ReadOptions) -> Result<Cursor, ErrorMessage> {
        self.keyspace.cursor(options).map_err(to_message)
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        self.db.snapshot()
    }

    pub(crate) fn flush(&self) -> Result<(), ErrorMessage> {
        self.db.flush().map_err(to_message)
    }

    pub(crate) fn compact(&self) -> Result<(), ErrorMessage> {
        self.db.compact().map_err(to_message)
    }

    pub(crate) fn wait_for_compactions(&self) -> Result<(), ErrorMessage> {
        self.db.wait_for_compactions().map_err(to_message)
    }

    /// Reads every table from disk and verifies all checksums.
    pub(crate) fn verify_tables(&self) -> Result<(), ErrorMessage> {
        self.db.verify().map_err(to_message)
    }

    pub(crate) fn stats(&self) -> Stats {
        Stats::from(self.db.stats())
    }

    pub(crate) fn reset_stats(&self) {
        self.db.reset_stats();
    }
}

/// The engine statistics that `db_bench` reports. The default value is all zeros and serves as the
/// baseline for the first interval.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stats {
    pub(crate) io_backend: String,
    pub(crate) uptime: Duration,
    pub(crate) keys_written: u64,
    pub(crate) user_bytes_written: u64,
    pub(crate) wal_bytes: u64,
    pub(crate) wal_syncs: u64,
    pub(crate) flush_bytes: u64,
    pub(crate) flush_count: u64,
    pub(crate) compaction_read_bytes: u64,
    pub(crate) compaction_write_bytes: u64,
    pub(crate) compaction_count: u64,
    pub(crate) stall_time: Duration,
    pub(crate) stall_count: u64,
    pub(crate) compaction_debt_bytes: u64,
    pub(crate) block_cache_hits: u64,
    pub(crate) block_cache_misses: u64,
    pub(crate) block_cache_bytes: u64,
    pub(crate) memtable_bytes: u64,
    pub(crate) table_metadata_bytes: u64,
    pub(crate) memory_limit: u64,
    pub(crate) memory_used: u64,
    pub(crate) snapshot_count: u64,
    pub(crate) keyspaces: Vec<KeyspaceStats>,
}

/// Per-level statistics of one keyspace.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyspaceStats {
    pub(crate) name: String,
    pub(crate) levels: Vec<LevelStats>,
    pub(crate) blob_files: u64,
    pub(crate) blob_file_bytes: u64,
    pub(crate) blob_garbage_bytes: u64,
}

/// The size and compaction counters of one level. `read_bytes_upper` and `read_bytes_lower` are
/// RocksDB's Rn and Rnp1, and `moved_bytes` counts trivial moves.
#[derive(Clone, Debug, Default)]
pub(crate) struct LevelStats {
    pub(crate) level: usize,
    pub(crate) files: u64,
    pub(crate) bytes: u64,
    pub(crate) score: f64,
    pub(crate) compactions: u64,
    pub(crate) read_bytes_upper: u64,
    pub(crate) read_bytes_lower: u64,
    pub(crate) write_bytes: u64,
    pub(crate) moved_bytes: u64,
    pub(crate) time: Duration,
    pub(crate) cpu_time: Duration,
    pub(crate) keys_in: u64,
    pub(crate) keys_dropped: u64,
}

impl From<lsm::Stats> for Stats {
    fn from(stats: lsm::Stats) -> Stats {
        let level = |level: lsm::LevelStats| LevelStats {
            level: level.level,
            files: level.files,
            bytes: level.bytes,
            score: level.score,
            compactions: level.compactions,
            read_bytes_upper: level.read_bytes_upper,
            read_bytes_lower: level.read_bytes_lower,
            write_bytes: level.write_bytes,
            moved_bytes: level.moved_bytes,
            time: level.time,
            cpu_time: level.cpu,
            keys_in: level.keys_in,
            keys_dropped: level.keys_dropped,
        };
        let keyspace = |keyspace: lsm::KeyspaceStats| KeyspaceStats {
            name: keyspace.name,
            levels: keyspace.levels.into_iter().map(level).collect(),
            blob_files: keyspace.blob_files,
            blob_file_bytes: keyspace.blob_file_bytes,
            blob_garbage_bytes: keyspace.blob_garbage_bytes,
        };
        Stats {
            io_backend: stats.io_backend,
            uptime: stats.uptime,
            keys_written: stats.operations_written,
            user_bytes_written: stats.user_bytes_written,
            wal_bytes: stats.wal_bytes,
            wal_syncs: stats.wal_syncs,
            flush_bytes: stats.flush_bytes,
            flush_count: stats.flush_count,
            compaction_read_bytes: stats.compaction_read_bytes,
            compaction_write_bytes: stats.compaction_write_bytes,
            compaction_count: stats.compaction_count,
            stall_time: stats.stall,
            stall_count: stats.stall_count,
            compaction_debt_bytes: stats.debt_bytes,
            block_cache_hits: stats.block_cache_hits,
            block_cache_misses: stats.block_cache_misses,
            block_cache_bytes: stats.block_cache_bytes,
            memtable_bytes: stats.memtable_bytes,
            table_metadata_bytes: stats.table_metadata_bytes,
            memory_limit: stats.memory_limit,
            memory_used: stats.memory_used,
            snapshot_count: stats.snapshot_count as u64,
            keyspaces: stats.keyspaces.into_iter().map(keyspace).collect(),
        }
    }
}

/// Converts an engine error to a one-line message.
#[cold]
pub(crate) fn to_message(error: lsm::Error) -> ErrorMessage {
    error.to_string()
}

/// The write options of a benchmark.
pub(crate) struct WriteOptions(lsm::WriteOptions);

impl WriteOptions {
    /// Selects the durability mode from `--sync` and `--disable_wal`. `disable_wal` takes
    /// precedence.
    pub(crate) fn new(sync: bool, disable_wal: bool) -> WriteOptions {
        let durability = match (sync, disable_wal) {
            (_, true) => lsm::Durability::None,
            (true, false) => lsm::Durability::Sync,
            (false, false) => lsm::Durability::Buffered,
        };
        WriteOptions(lsm::WriteOptions { durability: Some(durability) })
    }
}

/// Validates the engine options without accessing any file.
pub(crate) fn validate_options(settings: &EngineSettings) -> Result<(), ErrorMessage> {
    options(settings).validate().map_err(to_message)
}

fn options(settings: &EngineSettings) -> lsm::Options {
    let mut keyspace_options = lsm::KeyspaceOptions::default();
    keyspace_options.block_bytes = settings.block_bytes;
    let compression_of = |codec| match codec {
        Codec::None => lsm::Compression::None,
        Codec::Lz4 => lsm::Compression::Lz4,
        Codec::Zstd => lsm::Compression::Zstd,
    };
    for (level, compression) in keyspace_options.compression.iter_mut().enumerate() {
        let is_compressed = level >= settings.first_compressed_level;
        *compression =
            if is_compressed { compression_of(settings.codec) } else { lsm::Compression::None };
    }
    if let (Some(codec), [.., last_level]) =
        (settings.blobs.codec, &mut keyspace_options.compression)
    {
        *last_level = compression_of(codec);
    }
    match settings.blobs.separation {
        Separation::Default => {}
        Separation::Off => keyspace_options.blob_min_bytes = None,
        Separation::From(bytes) => keyspace_options.blob_min_bytes = Some(bytes),
    }
    keyspace_options.filter = match settings.filter {
        Filter::None => lsm::FilterPolicy::None,
        Filter::Blocked(bits) => lsm::FilterPolicy::Blocked { bits },
        Filter::Standard(bits) => lsm::FilterPolicy::Standard { bits },
    };
    keyspace_options.table_bytes = settings.table_bytes;
    keyspace_options.level_base_bytes = settings.level_base_bytes;
    keyspace_options.level_fanout = settings.level_fanout;
    keyspace_options.level0_tables = settings.level0_tables;
    let mut options = lsm::Options::default();
    options.memory_limit = settings.memory_limit;
    options.write_buffer_bytes = Some(settings.write_buffer_bytes);
    options.background_jobs = Some(settings.jobs);
    options.io = match settings.io {
        IoBackend::Auto => lsm::IoBackend::Auto,
        IoBackend::Uring => lsm::IoBackend::Uring,
        IoBackend::Posix => lsm::IoBackend::Posix,
    };
    options.direct_io = settings.direct_io;
    options.max_open_files = settings.open_files;
    options.default_keyspace = keyspace_options;
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blob_flags_decide_which_files_a_run_writes() {
        let blob_bytes = |flags: &str| {
            let directory = tempfile::tempdir().unwrap();
            let flags = flags.split_whitespace().map(str::to_owned);
            let flags = flags.chain([format!("--db={}", directory.path().display())]);
            let settings = Settings::new(crate::flags::parse(flags).unwrap(), 1).unwrap();
            let engine = Engine::open(&settings).unwrap();
            engine.put(b"key", &[0; 8000], &WriteOptions::new(false, false)).unwrap();
            engine.db.flush().unwrap();
            Stats::from(engine.db.stats()).keyspaces[0].blob_file_bytes
        };
        assert!((1..1000).contains(&blob_bytes("")));
        assert!((1..1000).contains(&blob_bytes("--enable_blob_files")));
        assert!(blob_bytes("--enable_blob_files --blob_compression_type=none") > 8000);
        assert_eq!(blob_bytes("--enable_blob_files=false"), 0);
        assert_eq!(blob_bytes("--enable_blob_files --min_blob_size=8001"), 0);
    }

    #[test]
    fn destroy_rejects_directory_with_unrelated_files() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        assert_eq!(inspect_directory(&path.join("missing")), Ok(DirectoryState::Empty));
        assert_eq!(inspect_directory(path), Ok(DirectoryState::Empty));
        std::fs::write(path.join("CURRENT"), "").unwrap();
        assert_eq!(inspect_directory(path), Ok(DirectoryState::Database));
        std::fs::write(path.join("thesis.tex"), "years of work").unwrap();
        assert!(
            inspect_directory(path)
                .unwrap_err()
                .contains("\"thesis.tex\", which is not a Treering file")
        );
        assert!(destroy(path).is_err());
        assert!(path.join("thesis.tex").exists());
    }
}
