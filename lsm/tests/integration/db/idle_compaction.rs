//! Tests idle compaction. When writes stop, the database runs compactions that it would otherwise
//! skip, until its size is close to the size of the live data.

use crate::common::{Random, calls_on, tiny_options};
use std::sync::Arc;
use std::time::Duration;
use treering_lsm::base::clock::{Clock, ManualClock};
use treering_lsm::io::sim::{Call, SimDisk};
use treering_lsm::{Db, Environment};

const KEY_COUNT: u64 = 1000;

struct Fixture {
    disk: SimDisk,
    clock: Arc<ManualClock>,
    db: Db,
    random: Random,
}

impl Fixture {
    /// Creates a database in which keys have been overwritten many times and no compaction is due.
    fn new(seed: u64) -> Fixture {
        let (disk, clock) = (SimDisk::new(seed), Arc::new(ManualClock::default()));
        let mut environment = Environment::manual(Arc::new(disk.clone()));
        environment.clock = Arc::clone(&clock) as Arc<dyn Clock>;
        let mut options = tiny_options();
        options.default_keyspace.level_fanout = 10;
        options.default_keyspace.level_base_bytes = 64 << 10;
        let db = Db::open_in(environment, "/db", options).unwrap();
        let mut fixture = Fixture { disk, clock, db, random: Random::new(seed) };
        fixture.write(20 * KEY_COUNT);
        fixture.db.flush().unwrap();
        while fixture.db.step().unwrap() {}
        fixture
    }

    fn write(&mut self, count: u64) {
        for number in 0..count {
            let key = self.random.below(KEY_COUNT).to_be_bytes();
            let value: Vec<u8> =
                (0..12).flat_map(|_| self.random.next_u64().to_le_bytes()).collect();
            self.db.put(&key, &value).unwrap();
            if number % 100 == 0 {
                while self.db.step().unwrap() {}
            }
        }
    }

    fn table_bytes(&self) -> u64 {
        self.db.default_keyspace().level_summary().bytes()
    }

    /// Runs a full compaction and returns the resulting size, with one version of each key.
    fn fully_compacted_bytes(&self) -> u64 {
        self.db.compact().unwrap();
        self.table_bytes()
    }
}

#[test]
fn old_versions_are_removed_after_ten_idle_seconds() {
    for seed in 0..5 {
        let fixture = Fixture::new(seed);
        let bytes_before = fixture.table_bytes();
        assert!(!fixture.db.step().unwrap(), "no compaction should be due yet");
        fixture.clock.sleep(Duration::from_secs(9));
        assert!(!fixture.db.step().unwrap(), "idle compaction started too early");
        fixture.clock.sleep(Duration::from_secs(2));
        while fixture.db.step().unwrap() {}
        let bytes_after = fixture.table_bytes();
        let live_bytes = fixture.fully_compacted_bytes();
        assert!(
            bytes_before > live_bytes * 14 / 10,
            "too little garbage for this test: {bytes_before} bytes, {live_bytes} live"
        );
        assert!(
            bytes_after <= live_bytes * 12 / 10,
            "compacted {bytes_before} bytes to {bytes_after}, but only {live_bytes} are live"
        );
    }
}

#[test]
fn wait_for_compactions_skips_the_idle_delay() {
    let fixture = Fixture::new(7);
    fixture.db.wait_for_compactions().unwrap();
    let bytes_after = fixture.table_bytes();
    assert!(bytes_after <= fixture.fully_compacted_bytes() * 12 / 10);
}

#[test]
fn old_versions_are_removed_without_room_for_a_second_copy() {
    let fixture = Fixture::new(8);
    fixture.disk.set_free_bytes(Some(fixture.table_bytes() / 2));
    fixture.db.wait_for_compactions().unwrap();
    assert_eq!(fixture.disk.fault_count(), 0, "a compaction ran out of space");
    let bytes_after = fixture.table_bytes();
    assert!(bytes_after <= fixture.fully_compacted_bytes() * 12 / 10);
}

#[test]
fn failed_compaction_backs_off_unless_a_caller_waits() {
    // Without backoff, one unreadable block would make an idle machine write continuously.
    let fixture = Fixture::new(9);
    fixture.disk.fail_matching(calls_on(Call::Read, "sst"), libc::EIO, false);
    let count_attempts = |seconds: u64| {
        let steps = (0..seconds).filter(|_| {
            fixture.clock.sleep(Duration::from_secs(1));
            fixture.db.step().is_err()
        });
        steps.count()
    };
    let (early_attempts, late_attempts) = (count_attempts(100), count_attempts(3600));
    assert!(
        (2..=5).contains(&early_attempts) && (2..=6).contains(&late_attempts),
        "{early_attempts} attempts in the first 100 s, {late_attempts} in the next hour"
    );
    assert!(fixture.db.wait_for_compactions().is_err());
    fixture.disk.clear_faults();
    fixture.db.wait_for_compactions().unwrap();
    let bytes_after = fixture.table_bytes();
    assert!(bytes_after <= fixture.fully_compacted_bytes() * 12 / 10);
}

#[test]
fn partly_deleted_tables_shrink_on_request() {
    let fixture = Fixture::new(1);
    let (db, keyspace) = (&fixture.db, fixture.db.default_keyspace());
    db.compact().unwrap();
    let full_bytes = fixture.table_bytes();
    let delete_stripes = |offset: u64| {
        for start in (offset..KEY_COUNT).step_by(8) {
            db.delete_range(start.to_be_bytes()..(start + 3).to_be_bytes()).unwrap();
        }
        db.flush().unwrap();
        db.wait_for_compactions().unwrap();
    };
    delete_stripes(0);
    assert_eq!(fixture.table_bytes(), full_bytes);
    keyspace.reclaim_deleted_ranges().unwrap();
    db.wait_for_compactions().unwrap();
    let reduced_bytes = fixture.table_bytes();
    assert!(reduced_bytes < full_bytes * 3 / 4, "{reduced_bytes} of {full_bytes}");
    for key in 0..KEY_COUNT {
        assert_eq!(db.get(&key.to_be_bytes()).unwrap().is_some(), key % 8 >= 3, "{key}");
    }
    delete_stripes(4);
    assert_eq!(fixture.table_bytes(), reduced_bytes, "later deletes need a new request");
}
