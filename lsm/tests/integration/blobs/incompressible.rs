//! After many incompressible values, a keyspace tries to compress only a few.

use crate::fixture::{Fixture, MIB, key, options, value};
use treering_lsm::{Keyspace, KeyspaceOptions};

const VALUE_BYTES: usize = 1000;

/// Flushes `count` values, and returns how many uncompressed ones would take the same space.
fn flush(fixture: &Fixture, keyspace: &Keyspace, count: u64, is_random: fn(u64) -> bool) -> u64 {
    let bytes_before = fixture.db.stats().flush_bytes;
    for number in 0..count {
        let value = match is_random(number) {
            true => value(number, VALUE_BYTES),
            false => vec![number as u8; VALUE_BYTES],
        };
        keyspace.put(&key(number), &value).unwrap();
    }
    fixture.db.flush().unwrap();
    (fixture.db.stats().flush_bytes - bytes_before) / VALUE_BYTES as u64
}

#[test]
fn run_continues_in_the_next_file_of_its_keyspace_and_ends_when_values_compress() {
    let mut options = options();
    options.write_buffer_bytes = Some(2 * MIB);
    let fixture = Fixture::new(&options);
    let [data, other] = ["data", "other"]
        .map(|name| fixture.db.create_keyspace(name, KeyspaceOptions::default()).unwrap());
    let flush_random = || assert!(flush(&fixture, &data, 1000, |_| true) >= 1000);
    // The random values last until the first trial of a dictionary has ended.
    let flush_mixed = |keyspace| flush(&fixture, keyspace, 200, |number| number < 20);
    let usual_count = flush_mixed(&data);
    assert!(usual_count < 40, "{usual_count}");

    flush_random();
    assert!(flush_mixed(&other).abs_diff(usual_count) <= 1);
    let skipped_count = flush_mixed(&data) - usual_count;
    assert!((10..=60).contains(&skipped_count), "{skipped_count}");
    assert!(flush_mixed(&data).abs_diff(usual_count) <= 1);

    // A trial tries every value.
    flush_random();
    assert!(flush(&fixture, &data, 200, |number| number == 0) < 20);
}
