//! A compaction thread writes the second frozen generation while the first is being flushed.

use crate::common::open_threaded;
use crate::fixture::{Fixture, key, options, value};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;
use treering_lsm::MergeOperator;
use treering_lsm::io::sim::SimDisk;

/// A merge operator whose first 2 partial merges wait for each other.
#[derive(Debug, Default)]
struct Rendezvous {
    arrivals: Mutex<u32>,
    arrived: Condvar,
}

impl MergeOperator for Rendezvous {
    fn name(&self) -> &str {
        "rendezvous"
    }

    fn merge(&self, _: &[u8], _: Option<&[u8]>, _: &[&[u8]]) -> Result<Vec<u8>, String> {
        Ok(Vec::new())
    }

    fn combine(&self, _: &[u8], _: &[&[u8]]) -> Option<Vec<u8>> {
        let mut arrivals = self.arrivals.lock().unwrap();
        *arrivals += 1;
        self.arrived.notify_all();
        let limit = Duration::from_secs(120);
        let (mut arrivals, wait) =
            self.arrived.wait_timeout_while(arrivals, limit, |count| *count < 2).unwrap();
        if wait.timed_out() {
            *arrivals = u32::MAX / 2;
        }
        None
    }
}

#[test]
fn two_generations_are_written_at_once_and_installed_in_order() {
    let (disk, rendezvous) = (SimDisk::new(1), Arc::new(Rendezvous::default()));
    let mut options = options();
    options.merge_operators = vec![Arc::clone(&rendezvous) as _];
    options.default_keyspace.merge_operator = Some("rendezvous".into());
    let db = open_threaded(&disk, &options);
    // Each round fills more than one memtable. Its range delete hides the round before.
    for (round, bytes) in [(0, 6000), (1, 5000)] {
        (0..2).for_each(|_| db.merge(&key(1000 + round), b"operand").unwrap());
        db.delete_range(..key(1000)).unwrap();
        (0..220).for_each(|number| db.put(&key(number), &value(number, bytes)).unwrap());
    }
    db.delete_range(key(1000)..).unwrap();
    db.flush().unwrap();
    let arrivals = *rendezvous.arrivals.lock().unwrap();
    assert!((2..100).contains(&arrivals), "the flushes did not overlap");
    db.close().unwrap();
    let fixture = Fixture::open(disk, "/db", &options);
    fixture.assert_contains(0..220, 5000);
    fixture.db.verify().unwrap();
}
