//! The `Engine` adapter for Treering.

use super::executor::run_concurrently;
use super::{
    BACKGROUND_JOBS, BLOCK_BYTES, BenchResult, Engine, SCAN_CHECK_INTERVAL, WRITE_BUFFER_BYTES,
};
use crate::data::Sink;
use crate::workload::{BlobThreshold, Config};
use std::path::Path;
use treering_lsm as lsm;

/// Treering keeps up to 3 memtables, which together are smaller than one memtable of a peer.
const MEMTABLE_BYTES: u64 = 16 << 20;
/// In the large-value suite, the 3 memtables together are as large as RocksDB's 2.
const LARGE_VALUE_MEMTABLE_BYTES: u64 = 2 * WRITE_BUFFER_BYTES / 3;

/// An open Treering database and its default keyspace.
pub(crate) struct Treering {
    db: lsm::Db,
    keyspace: lsm::Keyspace,
    config: Config,
}

fn describe(error: lsm::Error) -> String {
    format!("treering: {error}")
}

impl Treering {
    pub(crate) fn open(path: &Path, config: Config) -> BenchResult<Treering> {
        let mut options = lsm::Options::default();
        options.memory_limit = config.memory_limit();
        options.write_buffer_bytes = Some(MEMTABLE_BYTES);
        options.background_jobs = Some(BACKGROUND_JOBS);
        options.direct_io = config.direct_io();
        options.default_keyspace.block_bytes = BLOCK_BYTES;
        options.default_keyspace.filter = match config.filter_bits() {
            Some(bits) => lsm::FilterPolicy::Blocked { bits },
            None => lsm::FilterPolicy::None,
        };
        if let Config::Large { blob_threshold, .. } = config {
            options.write_buffer_bytes = Some(LARGE_VALUE_MEMTABLE_BYTES);
            match blob_threshold {
                BlobThreshold::Default => {}
                BlobThreshold::Off => options.default_keyspace.blob_min_bytes = None,
                BlobThreshold::Bytes(min) => options.default_keyspace.blob_min_bytes = Some(min),
            }
        }
        let db = lsm::Db::open(path, options).map_err(describe)?;
        let keyspace = db.default_keyspace().clone();
        Ok(Treering { db, keyspace, config })
    }
}

impl Engine for Treering {
    fn put(&self, key: &[u8], value: &[u8], sync: bool) -> BenchResult<()> {
        match sync {
            false => self.keyspace.put(key, value),
            true => self.keyspace.put_with(key, value, &lsm::WriteOptions::sync()),
        }
        .map_err(describe)
    }

    fn delete(&self, key: &[u8]) -> BenchResult<()> {
        self.keyspace.delete(key).map_err(describe)
    }

    fn delete_range(&self, from: &[u8], to: &[u8]) -> BenchResult<()> {
        self.keyspace.delete_range(from..to).map_err(describe)
    }

    fn get(&self, key: &[u8], sink: &mut Sink) -> BenchResult<bool> {
        let value = self.keyspace.get(key).map_err(describe)?;
        Ok(value.inspect(|value| sink.consume(value)).is_some())
    }

    fn multi_get(&self, keys: &[&[u8]], sink: &mut Sink) -> BenchResult<u64> {
        let mut found = 0;
        for value in self.keyspace.multi_get(keys, &lsm::ReadOptions::default()) {
            if let Some(value) = value.map_err(describe)? {
                sink.consume(&value);
                found += 1;
            }
        }
        Ok(found)
    }

    fn seek(&self, key: &[u8], nexts: usize, sink: &mut Sink) -> BenchResult<u64> {
        let mut cursor = self.keyspace.cursor(&lsm::ReadOptions::default()).map_err(describe)?;
        cursor.seek(key).map_err(describe)?;
        let mut count = 0;
        while cursor.valid() && count <= nexts as u64 {
            sink.consume(cursor.key());
            sink.consume(cursor.value());
            count += 1;
            if count <= nexts as u64 {
                cursor.next().map_err(describe)?;
            }
        }
        Ok(count)
    }

    fn scan(
        &self,
        backwards: bool,
        sink: &mut Sink,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> BenchResult<u64> {
        let mut cursor = self.keyspace.cursor(&lsm::ReadOptions::default()).map_err(describe)?;
        match backwards {
            false => cursor.seek_to_first().map_err(describe)?,
            true => cursor.seek_to_last().map_err(describe)?,
        };
        let mut count = 0;
        while cursor.valid() {
            sink.consume(cursor.key());
            sink.consume(cursor.value());
            count += 1;
            if count % SCAN_CHECK_INTERVAL == 0 && !should_continue() {
                break;
            }
            match backwards {
                false => cursor.next().map_err(describe)?,
                true => cursor.prev().map_err(describe)?,
            };
        }
        Ok(count)
    }

    fn read_async(
        &self,
        in_flight: usize,
        next_key: &mut dyn FnMut() -> Option<[u8; 16]>,
        sink: &mut Sink,
    ) -> BenchResult<(u64, u64)> {
        let options = lsm::ReadOptions::default();
        let (mut gets, mut found) = (0, 0);
        let mut status = Ok(());
        run_concurrently(
            in_flight,
            || next_key().map(|key| self.keyspace.get_async(&key, &options)),
            |result| {
                gets += 1;
                match result {
                    Ok(Some(value)) => {
                        sink.consume(&value);
                        found += 1;
                    }
                    Ok(None) => {}
                    Err(error) => status = Err(describe(error)),
                }
            },
        );
        status.map(|()| (gets, found))
    }

    fn flush_and_wait(&self) -> BenchResult<()> {
        self.db.flush().and_then(|()| self.db.wait_for_compactions()).map_err(describe)
    }

    fn written_bytes(&self) -> u64 {
        // An unsynced WAL overwrites recycled pages that are still dirty, which Linux does not
        // count again. The peers' WALs are counted in full, so this one must be too.
        let stats = self.db.stats();
        crate::machine::written_bytes() + if stats.wal_syncs == 0 { stats.wal_bytes } else { 0 }
    }

    fn check_cache_size(&self) -> BenchResult<()> {
        // Treering charges each cached block an extra 12.5% for allocator overhead. The peers do
        // not, so remove it before comparing.
        let cached_bytes = self.db.stats().block_cache_bytes / 9 * 8;
        match cached_bytes <= self.config.cache_bytes() {
            true => Ok(()),
            false => Err(format!(
                "treering: the block cache holds {cached_bytes} bytes, more than the peers may \
                 use; lower Config::memory_limit"
            )),
        }
    }

    fn close(self: Box<Self>) -> BenchResult<()> {
        drop(self.keyspace);
        self.db.close().map_err(describe)
    }
}
