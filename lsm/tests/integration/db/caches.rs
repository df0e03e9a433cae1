//! Tests the effect of compactions on the OS page cache, and of multi-gets on the block cache.

use crate::common::Random;
use crate::common::recording_disk::RecordingDisk;
use std::sync::Arc;
use treering_lsm::io::Advice;
use treering_lsm::{Db, Environment, Options, ReadOptions};

const KEY_COUNT: u32 = 6000;

/// Creates a database with 6 MB of data in overlapping L0 tables that have never been read.
fn create_filled_db(direct_io: bool) -> (RecordingDisk, Db) {
    let (disk, mut random) = (RecordingDisk::new(1), Random::new(1));
    let mut options = Options::default();
    options.direct_io = direct_io;
    options.memory_limit = 16 << 20;
    options.default_keyspace.blob_min_bytes = None;
    options.write_buffer_bytes = Some(4 << 20);
    let db = Db::open_in(Environment::manual(Arc::new(disk.clone())), "/db", options).unwrap();
    for first in 0..2 {
        for number in (first..KEY_COUNT).step_by(2) {
            let value: Vec<u8> = (0..125).flat_map(|_| random.next_u64().to_le_bytes()).collect();
            db.put(&number.to_be_bytes(), &value).unwrap();
        }
        db.flush().unwrap();
    }
    (disk, db)
}

#[test]
fn compaction_evicts_page_cache_only_for_unread_buffered_tables() {
    for (direct_io, is_read, expects_eviction) in
        [(false, false, true), (false, true, false), (true, false, false)]
    {
        let (disk, db) = create_filled_db(direct_io);
        if is_read {
            db.get(&2_u32.to_be_bytes()).unwrap().unwrap();
        }
        db.compact().unwrap();
        assert_eq!(disk.take_trace().advice.contains(&Advice::DontNeed), expects_eviction);
    }
}

#[test]
fn multi_get_reservations_do_not_shrink_the_block_cache() {
    let (_, db) = create_filled_db(true);
    let (mut random, mut peak_bytes) = (Random::new(2), 0);
    for _ in 0..200 {
        let keys: Vec<_> =
            (0..64).map(|_| (random.next_u64() as u32 % KEY_COUNT).to_be_bytes()).collect();
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let results = db.default_keyspace().multi_get(&keys, &ReadOptions::default());
        assert!(results.into_iter().all(|value| value.unwrap().is_some()));
        let bytes = db.stats().block_cache_bytes;
        peak_bytes = bytes.max(peak_bytes);
        assert!(
            bytes >= peak_bytes / 10 * 9,
            "the block cache shrank to {bytes} bytes from a peak of {peak_bytes}"
        );
    }
    assert!(
        (1_000_000..6_000_000).contains(&peak_bytes),
        "the cache should hold some but not all blocks, but peaked at {peak_bytes} bytes"
    );
}
