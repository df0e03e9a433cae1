//! The flush thread and a compaction thread take turns at writing the frozen generations.

use crate::common::open_threaded;
use crate::fixture::{Fixture, key, options, value};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{MergeOperator, SharedResources, WriteBatch, WriteOptions};

const ROUND_COUNT: u8 = 4;

/// A merge operator that holds up the flush of each round until that of the next has begun. The
/// last byte of a key is its round.
#[derive(Debug, Default)]
struct Rendezvous {
    /// The latest round whose flush has begun.
    round: Mutex<u8>,
    arrived: Condvar,
    has_timed_out: AtomicBool,
}

impl MergeOperator for Rendezvous {
    fn name(&self) -> &str {
        "rendezvous"
    }

    fn merge(&self, _: &[u8], _: Option<&[u8]>, _: &[&[u8]]) -> Result<Vec<u8>, String> {
        Ok(Vec::new())
    }

    fn combine(&self, key: &[u8], _: &[&[u8]]) -> Option<Vec<u8>> {
        let (round, mut latest) = (key[7], self.round.lock().unwrap());
        *latest = round.max(*latest);
        self.arrived.notify_all();
        let is_alone = |latest: &mut u8| *latest == round && round < ROUND_COUNT - 1;
        let result = self.arrived.wait_timeout_while(latest, Duration::from_secs(60), is_alone);
        self.has_timed_out.fetch_or(result.unwrap().1.timed_out(), Ordering::Relaxed);
        None
    }
}

#[test]
fn generations_are_written_two_at_a_time_and_installed_in_order() {
    for is_shared in [false, true] {
        let (disk, rendezvous) = (SimDisk::new(1), Arc::new(Rendezvous::default()));
        let mut options = options();
        options.merge_operators = vec![Arc::clone(&rendezvous) as _];
        options.default_keyspace.merge_operator = Some("rendezvous".into());
        // No compaction may occupy the second thread.
        options.default_keyspace.level0_tables = 8;
        options.default_keyspace.level_base_bytes = 64 << 20;
        options.shared_resources =
            is_shared.then(|| SharedResources::new(16 << 20, 1, Some(2)).unwrap());
        let db = open_threaded(&disk, &options);
        // A batch that does not fit starts the next generation.
        for round in 0..u64::from(ROUND_COUNT) {
            let (mut batch, keyspace) = (WriteBatch::new(), db.default_keyspace());
            (0..2).for_each(|_| batch.merge(keyspace, &key(1024 + round), b"operand").unwrap());
            batch.delete_range(keyspace, ..key(1024)).unwrap();
            let bytes = 8000 - 1000 * round as usize;
            (0..120).for_each(|n| batch.put(keyspace, &key(n), &value(n, bytes)).unwrap());
            db.write(&batch, &WriteOptions::default()).unwrap();
        }
        db.flush().unwrap();
        assert_eq!(*rendezvous.round.lock().unwrap(), ROUND_COUNT - 1);
        assert!(!rendezvous.has_timed_out.load(Ordering::Relaxed), "the flushes did not overlap");
        db.delete_range(key(1024)..).unwrap();
        db.close().unwrap();
        let fixture = Fixture::open(disk, "/db", &options);
        fixture.assert_contains(0..120, 5000);
        fixture.db.verify().unwrap();
    }
}
