//! The `Engine` adapter for RocksDB.
//!
//! RocksDB is compiled as its own Makefile would compile it: for the host CPU and with io_uring.

use super::{
    BACKGROUND_JOBS, BLOCK_BYTES, BenchResult, Engine, PEER_BLOB_MIN_BYTES, SCAN_CHECK_INTERVAL,
    WRITE_BUFFER_BYTES,
};
use crate::data::Sink;
use crate::workload::Config;
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DB, DBCompressionType, DBRawIterator,
    Options, ReadOptions, WaitForCompactOptions, WriteOptions,
};
use std::path::Path;

/// An open RocksDB database.
pub(crate) struct Rocks {
    db: DB,
    config: Config,
    multi_get_options: ReadOptions,
}

fn describe(error: rocksdb::Error) -> String {
    format!("rocksdb: {error}")
}

impl Rocks {
    pub(crate) fn open(path: &Path, config: Config, separate_values: bool) -> BenchResult<Rocks> {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_write_buffer_size(WRITE_BUFFER_BYTES as usize);
        options.set_max_background_jobs(BACKGROUND_JOBS as i32);
        options.set_compression_type(DBCompressionType::Lz4);
        let cache = Cache::new_lru_cache(config.cache_bytes() as usize);
        if separate_values {
            enable_blob_files(&mut options, &cache);
        }
        let mut blocks = BlockBasedOptions::default();
        blocks.set_block_size(BLOCK_BYTES as usize);
        blocks.set_block_cache(&cache);
        if let Some(bits) = config.filter_bits() {
            blocks.set_bloom_filter(f64::from(bits), false);
        }
        options.set_block_based_table_factory(&blocks);
        options.set_use_direct_reads(config.direct_io());
        options.set_use_direct_io_for_flush_and_compaction(config.direct_io());
        // Pass the column family's options explicitly. Otherwise it would be opened with the
        // defaults.
        let family = ColumnFamilyDescriptor::new("default", options.clone());
        let db = DB::open_cf_descriptors(&options, path, [family]).map_err(describe)?;
        check_build(path)?;
        Ok(Rocks { db, config, multi_get_options: read_options(config) })
    }

    fn cursor(&self) -> DBRawIterator<'_> {
        self.db.raw_iterator_opt(read_options(self.config))
    }
}

/// Configures BlobDB. Tables and levels are smaller than usual because they hold only keys and blob
/// references. With the default sizes, compactions would be too rare to collect garbage.
fn enable_blob_files(options: &mut Options, cache: &Cache) {
    options.set_enable_blob_files(true);
    options.set_min_blob_size(u64::from(PEER_BLOB_MIN_BYTES));
    options.set_blob_compression_type(DBCompressionType::Lz4);
    options.set_enable_blob_gc(true);
    options.set_blob_cache(cache);
    options.set_target_file_size_base(4 << 20);
    options.set_max_bytes_for_level_base(32 << 20);
}

fn read_options(config: Config) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_async_io(config.direct_io());
    options
}

/// Rejects a RocksDB built without hardware CRC32C, which would make the comparison unfair.
fn check_build(path: &Path) -> BenchResult<()> {
    let log = path.join("LOG");
    let log = std::fs::read(&log).map_err(|error| format!("{}: {error}", log.display()))?;
    if String::from_utf8_lossy(&log).contains("Fast CRC32 supported: Not") {
        return Err("RocksDB was built without hardware CRC32C, which would slow it down; run \
                    cargo from the repository root so that .cargo/config.toml applies, or set \
                    CXXFLAGS=-march=native"
            .to_owned());
    }
    Ok(())
}

impl Engine for Rocks {
    fn put(&self, key: &[u8], value: &[u8], sync: bool) -> BenchResult<()> {
        match sync {
            false => self.db.put(key, value),
            true => {
                let mut options = WriteOptions::default();
                options.set_sync(true);
                self.db.put_opt(key, value, &options)
            }
        }
        .map_err(describe)
    }

    fn delete(&self, key: &[u8]) -> BenchResult<()> {
        self.db.delete(key).map_err(describe)
    }

    fn delete_range(&self, from: &[u8], to: &[u8]) -> BenchResult<()> {
        let family = self.db.cf_handle("default").ok_or("rocksdb: no default column family")?;
        self.db.delete_range_cf(family, from, to).map_err(describe)
    }

    fn get(&self, key: &[u8], sink: &mut Sink) -> BenchResult<bool> {
        let value = self.db.get_pinned(key).map_err(describe)?;
        Ok(value.inspect(|value| sink.consume(value)).is_some())
    }

    fn multi_get(&self, keys: &[&[u8]], sink: &mut Sink) -> BenchResult<u64> {
        let family = self.db.cf_handle("default").ok_or("rocksdb: no default column family")?;
        let mut found = 0;
        let values = self.db.batched_multi_get_cf_opt(
            family,
            keys.iter().copied(),
            false,
            &self.multi_get_options,
        );
        for value in values {
            if let Some(value) = value.map_err(describe)? {
                sink.consume(&value);
                found += 1;
            }
        }
        Ok(found)
    }

    fn seek(&self, key: &[u8], nexts: usize, sink: &mut Sink) -> BenchResult<u64> {
        let mut cursor = self.cursor();
        cursor.seek(key);
        let mut count = 0;
        while count <= nexts as u64 {
            let Some((key, value)) = cursor.item() else { break };
            sink.consume(key);
            sink.consume(value);
            count += 1;
            if count <= nexts as u64 {
                cursor.next();
            }
        }
        cursor.status().map_err(describe)?;
        Ok(count)
    }

    fn scan(
        &self,
        backwards: bool,
        sink: &mut Sink,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> BenchResult<u64> {
        let mut cursor = self.cursor();
        if backwards {
            cursor.seek_to_last()
        } else {
            cursor.seek_to_first()
        }
        let mut count = 0;
        while let Some((key, value)) = cursor.item() {
            sink.consume(key);
            sink.consume(value);
            count += 1;
            if count % SCAN_CHECK_INTERVAL == 0 && !should_continue() {
                break;
            }
            if backwards { cursor.prev() } else { cursor.next() }
        }
        cursor.status().map_err(describe)?;
        Ok(count)
    }

    fn flush_and_wait(&self) -> BenchResult<()> {
        self.db.flush().map_err(describe)?;
        self.db.wait_for_compact(&WaitForCompactOptions::default()).map_err(describe)
    }

    fn close(self: Box<Self>) -> BenchResult<()> {
        self.db.cancel_all_background_work(true);
        Ok(())
    }
}
