//! A quota holds through jobs whose output is larger than their input.

use crate::fixture::{Fixture, MIB, key, value};
use std::sync::Arc;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    CompactionFilter, Compression, Error, FilterDecision, FilterEntry, MergeOperator, Options,
};

const QUOTA: u64 = 16 * MIB;
const DISK_BYTES: u64 = 1 << 30;

/// Replaces every value with 4 KB that do not compress.
#[derive(Debug)]
struct Enlarge;

fn large_value(key: &[u8]) -> Vec<u8> {
    value(key.iter().fold(0, |seed, byte| seed << 8 | u64::from(*byte)), 4000)
}

impl MergeOperator for Enlarge {
    fn name(&self) -> &str {
        "enlarge"
    }

    fn merge(&self, key: &[u8], _: Option<&[u8]>, _: &[&[u8]]) -> Result<Vec<u8>, String> {
        Ok(large_value(key))
    }
}

impl CompactionFilter for Enlarge {
    fn filter(&self, entry: &FilterEntry<'_>) -> FilterDecision {
        FilterDecision::Replace(large_value(entry.key))
    }
}

/// Runs `load` and a manual compaction under the quota, and checks the peak disk usage.
fn assert_within_quota(mut options: Options, load: impl Fn(Fixture, &Options) -> Fixture) {
    options.disk_quota = Some(QUOTA);
    let disk = SimDisk::new(1);
    disk.set_block_bytes(4096);
    disk.set_free_bytes(Some(DISK_BYTES));
    let fixture = load(Fixture::open(disk, "/db", &options), &options);
    let result = fixture.db.compact();
    assert!(matches!(result, Ok(()) | Err(Error::NoSpace { .. })), "{result:?}");
    fixture.idle();
    let peak_bytes = DISK_BYTES - fixture.disk.take_free_bytes_min();
    assert!((QUOTA / 4..=QUOTA).contains(&peak_bytes), "{peak_bytes}: {}", fixture.db.stats());
    fixture.db.delete_range(..).unwrap();
    fixture.idle();
    fixture.db.put(b"new", b"").unwrap();
}

/// Writes until the database is full, or `count` writes have succeeded.
fn write_up_to(count: u64, write: impl Fn(u64) -> Result<(), Error>) {
    let error = (0..count).find_map(|number| write(number).err());
    assert!(matches!(error, None | Some(Error::NoSpace { .. })), "{error:?}");
}

#[test]
fn a_compaction_that_removes_the_compression_stays_within_the_quota() {
    let mut options = Options::default();
    options.default_keyspace.compression.fill(Compression::None);
    assert_within_quota(options, |fixture, options| {
        let mut compressing = options.clone();
        compressing.default_keyspace.compression.fill(Compression::Lz4);
        let fixture = fixture.reopen(&compressing);
        let put = |number: u64| {
            fixture.db.put(&key(number * 7919 % 100_000), &value(number, 25).repeat(20))
        };
        write_up_to(100_000, put);
        fixture.reopen(options)
    });
}

#[test]
fn a_merge_operator_that_enlarges_values_stays_within_the_quota() {
    let mut options = Options::default();
    options.merge_operators.push(Arc::new(Enlarge));
    options.default_keyspace.merge_operator = Some("enlarge".to_owned());
    assert_within_quota(options, |fixture, _| {
        write_up_to(20_000, |number| {
            fixture.db.default_keyspace().merge(&key(number * 7919 % 20_000), &key(number))
        });
        fixture
    });
}

#[test]
fn a_compaction_filter_that_enlarges_values_stays_within_the_quota() {
    let mut options = Options::default();
    options.compaction_filters.push(("default".to_owned(), Arc::new(Enlarge)));
    assert_within_quota(options, |fixture, _| {
        write_up_to(20_000, |number| fixture.db.put(&key(number * 7919 % 20_000), b"small"));
        fixture
    });
}

/// Keeps the value, so that a merge rewrites it at the same size.
#[derive(Debug)]
struct Touch;

impl MergeOperator for Touch {
    fn name(&self) -> &str {
        "touch"
    }

    fn merge(&self, _: &[u8], value: Option<&[u8]>, _: &[&[u8]]) -> Result<Vec<u8>, String> {
        Ok(value.unwrap_or_default().to_vec())
    }
}

#[test]
fn operands_on_large_values_do_not_keep_deletes_from_freeing_space() {
    let mut options = Options::default();
    options.disk_quota = Some(QUOTA);
    options.merge_operators.push(Arc::new(Touch));
    options.default_keyspace.merge_operator = Some("touch".to_owned());
    let fixture = Fixture::new(&options);
    let keyspace = fixture.db.default_keyspace();
    let scattered = |number: u64| key(number * 7919 % 2000);
    fixture.fill((0..1000).map(|number| number * 7919 % 2000), 10_000);
    let snapshot = fixture.db.snapshot();
    write_up_to(1000, |number| keyspace.merge(&scattered(number), b""));
    fixture.db.compact().unwrap();
    write_up_to(1000, |number| keyspace.put(&scattered(1000 + number), &value(number, 10_000)));
    drop(snapshot);
    for number in (0..2000).step_by(100) {
        keyspace.delete_range(key(number)..key(number + 50)).unwrap();
    }
    fixture.idle();
    assert!(fixture.db.put(b"new", b"").is_ok(), "{}", fixture.db.stats());
}
