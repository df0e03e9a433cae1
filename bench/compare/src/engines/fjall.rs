//! The `Engine` adapter for fjall.

use super::{
    BACKGROUND_JOBS, BLOCK_BYTES, BenchResult, Engine, PEER_BLOB_MIN_BYTES, SCAN_CHECK_INTERVAL,
    WRITE_BUFFER_BYTES,
};
use crate::data::Sink;
use crate::workload::Config;
use fjall::config::{
    BlockSizePolicy, BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry,
};
use fjall::{
    CompressionType, Database, Keyspace, KeyspaceCreateOptions, KvSeparationOptions, PersistMode,
};
use std::path::Path;
use std::time::Duration;

/// Upper bound on the time that `flush_and_wait` polls for compactions.
const COMPACTION_WAIT_MAX: Duration = Duration::from_secs(120);

/// An open fjall database with one keyspace.
pub(crate) struct Fjall {
    db: Database,
    keyspace: Keyspace,
}

fn describe(error: fjall::Error) -> String {
    format!("fjall: {error}")
}

impl Fjall {
    pub(crate) fn open(path: &Path, config: Config, separate_values: bool) -> BenchResult<Fjall> {
        let db = Database::builder(path)
            .cache_size(config.cache_bytes())
            .worker_threads(BACKGROUND_JOBS)
            .open()
            .map_err(describe)?;
        let filters = match config.filter_bits() {
            Some(bits) => FilterPolicy::all(FilterPolicyEntry::Bloom(
                BloomConstructionPolicy::BitsPerKey(f32::from(bits)),
            )),
            None => FilterPolicy::disabled(),
        };
        let separation = separate_values.then(|| {
            KvSeparationOptions::default()
                .separation_threshold(PEER_BLOB_MIN_BYTES)
                .compression(CompressionType::Lz4)
        });
        let options = || {
            KeyspaceCreateOptions::default()
                .max_memtable_size(WRITE_BUFFER_BYTES)
                .data_block_size_policy(BlockSizePolicy::all(BLOCK_BYTES))
                .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
                .filter_policy(filters)
                .with_kv_separation(separation)
        };
        let keyspace = db.keyspace("default", options).map_err(describe)?;
        Ok(Fjall { db, keyspace })
    }
}

impl Engine for Fjall {
    fn put(&self, key: &[u8], value: &[u8], sync: bool) -> BenchResult<()> {
        self.keyspace.insert(key, value).map_err(describe)?;
        match sync {
            false => Ok(()),
            true => self.db.persist(PersistMode::SyncData).map_err(describe),
        }
    }

    fn delete(&self, key: &[u8]) -> BenchResult<()> {
        self.keyspace.remove(key).map_err(describe)
    }

    fn delete_range(&self, _from: &[u8], _to: &[u8]) -> BenchResult<()> {
        Err("fjall does not support range deletes".to_owned())
    }

    fn get(&self, key: &[u8], sink: &mut Sink) -> BenchResult<bool> {
        let value = self.keyspace.get(key).map_err(describe)?;
        Ok(value.inspect(|value| sink.consume(value)).is_some())
    }

    /// Issues one get per key, because fjall has no multi-get.
    fn multi_get(&self, keys: &[&[u8]], sink: &mut Sink) -> BenchResult<u64> {
        keys.iter().try_fold(0, |found, key| Ok(found + u64::from(self.get(key, sink)?)))
    }

    fn seek(&self, key: &[u8], nexts: usize, sink: &mut Sink) -> BenchResult<u64> {
        let mut count = 0;
        for entry in self.keyspace.range(key..).take(nexts + 1) {
            let (key, value) = entry.into_inner().map_err(describe)?;
            sink.consume(&key);
            sink.consume(&value);
            count += 1;
        }
        Ok(count)
    }

    fn scan(
        &self,
        backwards: bool,
        sink: &mut Sink,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> BenchResult<u64> {
        let mut entries = self.keyspace.iter();
        let mut count = 0;
        while let Some(entry) = if backwards { entries.next_back() } else { entries.next() } {
            let (key, value) = entry.into_inner().map_err(describe)?;
            sink.consume(&key);
            sink.consume(&value);
            count += 1;
            if count % SCAN_CHECK_INTERVAL == 0 && !should_continue() {
                break;
            }
        }
        Ok(count)
    }

    fn flush_and_wait(&self) -> BenchResult<()> {
        self.keyspace.rotate_memtable_and_wait().map_err(describe)?;
        // fjall reports running compactions but not pending ones, so wait until it has been idle
        // for 500 ms.
        let mut idle = Duration::ZERO;
        let mut waited = Duration::ZERO;
        let step = Duration::from_millis(50);
        while idle < Duration::from_millis(500) && waited < COMPACTION_WAIT_MAX {
            std::thread::sleep(step);
            waited += step;
            let busy = self.db.active_compactions() > 0 || self.db.outstanding_flushes() > 0;
            idle = if busy { Duration::ZERO } else { idle + step };
        }
        Ok(())
    }

    fn close(self: Box<Self>) -> BenchResult<()> {
        self.db.persist(PersistMode::SyncData).map_err(describe)
    }
}
