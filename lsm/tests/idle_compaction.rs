//! Tests idle compaction. When writes stop, the database runs compactions that it would otherwise
//! skip, until its size is close to the size of the live data.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod common;

use common::{Random, tiny_options};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use treering_lsm::base::clock::{Clock, ManualClock};
use treering_lsm::io::sim::{Call, SimDisk};
use treering_lsm::{Db, Environment};

const KEYS: u64 = 1000;

struct World {
    disk: SimDisk,
    clock: Arc<ManualClock>,
    db: Db,
    random: Random,
}

impl World {
    /// Creates a database in which keys have been overwritten many times and no compaction is due.
    fn new(seed: u64) -> World {
        let (disk, clock) = (SimDisk::new(seed), Arc::new(ManualClock::default()));
        let mut environment = Environment::manual(Arc::new(disk.clone()));
        environment.clock = Arc::clone(&clock) as Arc<dyn Clock>;
        let mut options = tiny_options();
        options.default_keyspace.level_fanout = 10;
        options.default_keyspace.level_base_bytes = 64 << 10;
        let db = Db::open_in(environment, "/db", options).unwrap();
        let mut world = World { disk, clock, db, random: Random::new(seed) };
        world.write(20 * KEYS);
        world.db.flush().unwrap();
        while world.db.step().unwrap() {}
        world
    }

    fn write(&mut self, count: u64) {
        for number in 0..count {
            let key = self.random.below(KEYS).to_be_bytes();
            let value: Vec<u8> = (0..12).flat_map(|_| self.random.next_u64().to_le_bytes()).collect();
            self.db.put(&key, &value).unwrap();
            if number % 100 == 0 {
                while self.db.step().unwrap() {}
            }
        }
    }

    fn bytes(&self) -> u64 {
        self.db.default_keyspace().shape().bytes()
    }

    /// Runs a full compaction and returns the resulting size, with one version of each key.
    fn smallest(&self) -> u64 {
        self.db.compact().unwrap();
        self.bytes()
    }
}

#[test]
fn ten_seconds_after_the_last_write_old_versions_go() {
    for seed in 0..5 {
        let world = World::new(seed);
        let before = world.bytes();
        assert!(!world.db.step().unwrap(), "no compaction should be due yet");
        world.clock.sleep(Duration::from_secs(9));
        assert!(!world.db.step().unwrap(), "idle compaction started too early");
        world.clock.sleep(Duration::from_secs(2));
        while world.db.step().unwrap() {}
        let after = world.bytes();
        let smallest = world.smallest();
        assert!(before > smallest * 14 / 10, "too little garbage for this test: {before} bytes, {smallest} live");
        assert!(after <= smallest * 12 / 10, "compacted {before} bytes to {after}, but only {smallest} are live");
    }
}

#[test]
fn who_waits_for_compactions_need_not_wait_for_that_time() {
    let world = World::new(7);
    world.db.wait_for_compactions().unwrap();
    let after = world.bytes();
    assert!(after <= world.smallest() * 12 / 10);
}

#[test]
fn a_nearly_full_disk_is_not_filled_by_what_is_not_urgent() {
    let world = World::new(8);
    let before = world.bytes();
    world.disk.set_free_bytes(Some(before / 2));
    world.db.wait_for_compactions().unwrap();
    world.clock.sleep(Duration::from_secs(20));
    assert!(!world.db.step().unwrap());
    assert_eq!(world.bytes(), before);
    world.disk.set_free_bytes(None);
    assert!(world.db.step().unwrap());
}

#[test]
fn what_fails_is_tried_less_and_less_often_and_at_once_for_who_waits() {
    // Without backoff, one unreadable block would make an idle machine write continuously.
    let world = World::new(9);
    let is_table =
        |call, path: &Path| call == Call::Read && path.extension() == Some("sst".as_ref());
    world.disk.fail_matching(is_table, libc::EIO, false);
    let tries = |seconds: u64| {
        let steps = (0..seconds).filter(|_| {
            world.clock.sleep(Duration::from_secs(1));
            world.db.step().is_err()
        });
        steps.count()
    };
    let (early, late) = (tries(100), tries(3600));
    assert!((2..=5).contains(&early) && (2..=6).contains(&late), "{early} attempts in the first 100 s, {late} in the next hour");
    assert!(world.db.wait_for_compactions().is_err());
    world.disk.clear_faults();
    world.db.wait_for_compactions().unwrap();
    let after = world.bytes();
    assert!(after <= world.smallest() * 12 / 10);
}
