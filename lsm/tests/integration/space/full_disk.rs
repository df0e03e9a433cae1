//! A full disk or an exhausted quota rejects only the writes that add data, and is never a dead
//! end.

use crate::common::Random;
use crate::fixture::{Fixture, MIB, key, value};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use treering_lsm::Clock;
use treering_lsm::io::Disk;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    Background, Db, Environment, Error, Keyspace, Options, SystemClock, WriteBatch, WriteOptions,
};

/// With the default options, one memtable is larger than this.
const CAPACITY: u64 = 16 * MIB;
/// Values of the first size go to blob files, and those of the second stay in tables.
const VALUE_SIZES: [usize; 2] = [10_000, 500];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Limit {
    Disk,
    Quota,
}

impl Limit {
    fn options(self) -> Options {
        let mut options = Options::default();
        options.disk_quota = (self == Limit::Quota).then_some(CAPACITY);
        options
    }

    fn disk(self) -> SimDisk {
        let disk = SimDisk::new(1);
        disk.set_free_bytes((self == Limit::Disk).then_some(CAPACITY));
        disk
    }

    fn open(self) -> Fixture {
        Fixture::open(self.disk(), "/db", &self.options())
    }
}

/// Returns the key of the `number`th put. The keys are in no order.
pub(super) fn scattered(number: u64) -> [u8; 8] {
    key(number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// Puts new keys until there is no space, and returns their number.
pub(super) fn fill_up(keyspace: &Keyspace, value_bytes: usize) -> u64 {
    let put = |number| keyspace.put(&scattered(number), &value(number, value_bytes));
    let (count, error) = (0..).find_map(|number| Some((number, put(number).err()?))).unwrap();
    assert!(matches!(error, Error::NoSpace { .. }), "{error}");
    count
}

pub(super) fn assert_accepts_writes(fixture: &Fixture) {
    fixture.run_jobs();
    assert!(fixture.db.health().accepts_writes(), "{}", fixture.db.stats());
    assert!(fixture.db.put(b"new", &[0; 10_000]).is_ok(), "{}", fixture.db.stats());
}

#[test]
fn every_way_to_free_space_works_on_a_full_disk() {
    type Remedy = fn(&Db, &Keyspace, u64);
    let remedies: [Remedy; 4] = [
        |_, data, count| (0..count).step_by(5).for_each(|n| data.delete(&scattered(n)).unwrap()),
        |_, data, _| data.delete_range(..[0x30]).unwrap(),
        |db, _, _| db.drop_keyspace("data").unwrap(),
        |db, data, count| {
            let mut batch = WriteBatch::new();
            (0..count).step_by(40).for_each(|n| batch.delete(data, &scattered(n)).unwrap());
            db.write(&batch, &WriteOptions::sync()).unwrap();
            db.compact().unwrap();
            assert!(db.health().accepts_writes(), "{}", db.stats());
        },
    ];
    for (index, remedy) in remedies.into_iter().enumerate() {
        for (variant, value_bytes) in VALUE_SIZES.into_iter().enumerate() {
            let limit = [Limit::Disk, Limit::Quota][(index + variant) % 2];
            let mut fixture = limit.open();
            let count = fill_up(
                &fixture.db.create_keyspace("data", Default::default()).unwrap(),
                value_bytes,
            );
            assert!(count * value_bytes as u64 > CAPACITY * 8 / 10, "{}", fixture.db.stats());
            assert!(!fixture.db.health().accepts_writes() && fixture.disk_bytes() < CAPACITY);
            if index % 2 == 1 {
                fixture = fixture.reopen(&limit.options());
            }
            remedy(&fixture.db, &fixture.db.keyspace("data").unwrap(), count);
            assert_accepts_writes(&fixture);
            assert_eq!(fixture.disk.fault_count(), 0, "a write met a full disk");
        }
    }
}

#[test]
fn the_first_write_after_a_delete_waits_for_its_space() {
    for background in [Background::Manual, Background::Threads] {
        let mut environment = Environment::manual(Arc::new(Limit::Quota.disk()));
        if background == Background::Threads {
            (environment.background, environment.clock) =
                (background, Arc::new(SystemClock::new()));
        }
        let db = Db::open_in(environment, "/db", Limit::Quota.options()).unwrap();
        for remedy in 0..3 {
            let data = db.open_or_create_keyspace("data", Default::default()).unwrap();
            let count = fill_up(&data, 10_000);
            match remedy {
                0 => data.delete_range(..).unwrap(),
                1 => db.drop_keyspace("data").unwrap(),
                _ => (0..count).for_each(|number| data.delete(&scattered(number)).unwrap()),
            }
            let result = db.put(b"new", &[0; 10_000]);
            assert!(result.is_ok(), "{background:?}, remedy {remedy}: {}", db.stats());
        }
    }
}

#[test]
fn marked_batches_have_a_bounded_share_of_the_reserve_and_leave_room_for_deletes() {
    let fixture = Limit::Disk.open();
    let (db, keyspace) = (&fixture.db, fixture.db.default_keyspace());
    let count = fill_up(keyspace, 10_000);
    let mut batch = WriteBatch::new();
    let mut write = |key: &[u8], is_marked: bool| {
        batch.clear();
        batch.put(keyspace, key, &value(key[7].into(), 500)).unwrap();
        if is_marked {
            batch.allow_reserve();
        }
        db.write(&batch, &WriteOptions::sync())
    };
    // Overwrites take no lasting space, so they can go on forever.
    (0..1000).for_each(|_| write(b"metadata", true).unwrap());
    assert!(matches!(write(b"metadata", false), Err(Error::NoSpace { .. })));
    let accepted = (0..).take_while(|&number| write(&key(number), true).is_ok()).count() as u64;
    assert!((50..CAPACITY / 32 / 500).contains(&accepted), "{accepted} marked writes");
    (0..count / 4).for_each(|number| db.delete(&scattered(number)).unwrap());
    assert_accepts_writes(&fixture);
}

#[test]
fn deletes_of_missing_keys_cannot_exhaust_the_reserve() {
    let fixture = Limit::Disk.open();
    fill_up(fixture.db.default_keyspace(), 500);
    for number in 0..CAPACITY / 8 / 200 {
        fixture.db.delete(&value(number, 200)).unwrap();
    }
    assert_eq!(fixture.disk.fault_count(), 0, "a write met a full disk");
}

#[test]
fn deletes_free_space_after_another_program_has_filled_the_disk() {
    let options = crate::fixture::options();
    let fixture = Fixture::new(&options);
    fixture.fill(0..1000, 10_000);
    // The memtable is almost full.
    (1000..1090).for_each(|number| fixture.db.put(&key(number), &value(number, 10_000)).unwrap());
    fixture.clock.sleep(Duration::from_secs(5));
    fixture.run_jobs();
    fixture.disk.set_free_bytes(Some(0));
    fixture.db.delete_range(..key(800)).unwrap();
    for _ in 0..2 {
        fixture.clock.sleep(Duration::from_secs(5));
        while fixture.db.step().unwrap_or(true) {}
    }
    assert!(fixture.disk.free_bytes(Path::new("/db")).unwrap() > 6 * MIB);
    fixture.assert_contains(800..1090, 10_000);
    assert_accepts_writes(&fixture);
}

#[test]
fn a_database_above_its_quota_can_shrink_to_it() {
    let mut options = crate::fixture::options();
    let fixture = Fixture::new(&options);
    (0..2400)
        .for_each(|number| fixture.db.put(&scattered(number), &value(number, 10_000)).unwrap());
    options.disk_quota = Some(CAPACITY);
    let fixture = fixture.reopen(&options);
    assert!(!fixture.db.health().accepts_writes());
    assert!(matches!(fixture.db.put(b"new", b""), Err(Error::NoSpace { .. })));
    (0..1200).for_each(|number| fixture.db.delete(&scattered(number)).unwrap());
    assert_accepts_writes(&fixture);
    assert!(fixture.disk_bytes() < CAPACITY);
}

#[test]
fn a_write_that_can_never_fit_does_not_block_smaller_ones() {
    let fixture = Limit::Quota.open();
    let result = fixture.db.put(b"huge", &vec![1; CAPACITY as usize]);
    assert!(matches!(result, Err(Error::NoSpace { .. })));
    fixture.db.put(b"small", b"").unwrap();
    let mut options = Limit::Quota.options();
    options.disk_quota = Some(CAPACITY - 1);
    assert!(matches!(options.validate(), Err(Error::InvalidOption { option: "disk_quota", .. })));
}

#[test]
fn a_write_that_can_never_fit_fails_while_another_thread_deletes() {
    let mut environment = Environment::manual(Arc::new(Limit::Quota.disk()));
    (environment.background, environment.clock) =
        (Background::Threads, Arc::new(SystemClock::new()));
    let db = Db::open_in(environment, "/db", Limit::Quota.options()).unwrap();
    let (mut puts, mut deletes) = (WriteBatch::new(), WriteBatch::new());
    puts.put(db.default_keyspace(), b"huge", &vec![1; CAPACITY as usize]).unwrap();
    (0..CAPACITY / 2000)
        .for_each(|n| deletes.delete(db.default_keyspace(), &value(n, 1000)).unwrap());
    for batch in [puts, deletes] {
        db.reset_stats();
        std::thread::scope(|scope| {
            let write = scope.spawn(|| db.write(&batch, &WriteOptions::default()));
            while !write.is_finished() && db.stats().flush_count < 20 {
                db.delete(b"key").unwrap();
                std::thread::sleep(Duration::from_millis(1));
            }
            assert!(matches!(write.join().unwrap(), Err(Error::NoSpace { .. })));
        });
        assert!(db.stats().flush_count < 20, "{}", db.stats());
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn a_volume_that_is_70_percent_live_can_be_overwritten() {
        for (value_bytes, limit) in VALUE_SIZES.into_iter().zip([Limit::Disk, Limit::Quota]) {
            // With threads, the writer competes with the compactions for the space.
            for background in [Background::Manual, Background::Threads] {
                let disk = limit.disk();
                let mut environment = Environment::manual(Arc::new(disk.clone()));
                if background == Background::Threads {
                    (environment.background, environment.clock) =
                        (background, Arc::new(SystemClock::new()));
                }
                let db = Db::open_in(environment, "/db", limit.options()).unwrap();
                let (count, mut random) =
                    (CAPACITY * 7 / 10 / (value_bytes as u64 + 8), Random::new(2));
                let mut versions = vec![0; count as usize];
                for version in 0..3 * count {
                    let number = if version < count { version } else { random.below(count) };
                    let result = db.put(&scattered(number), &value(version, value_bytes));
                    result.unwrap_or_else(|error| panic!("{error}\n{}", db.stats()));
                    versions[number as usize] = version;
                    assert!(
                        version % 64 > 0 || db.stats().disk_bytes <= CAPACITY,
                        "{}",
                        db.stats()
                    );
                }
                for (number, version) in versions.into_iter().enumerate() {
                    assert!(
                        db.get(&scattered(number as u64)).unwrap().unwrap()
                            == value(version, value_bytes)
                    );
                }
                let stats = db.stats();
                assert!(stats.compaction_write_bytes < 12 * stats.user_bytes_written, "{stats}");
                assert_eq!(disk.fault_count(), 0, "a write met a full disk");
            }
        }
    }
}
