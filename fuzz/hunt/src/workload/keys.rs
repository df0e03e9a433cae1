//! Generates random keys and values that exercise edge cases in ordering, prefixes and lengths.

use crate::runner::Random;
use std::io::Write as _;
use treering_lsm::limits::KEY_BYTES_MAX;

/// The size of the hot set, from which 25% of all keys are drawn.
const HOT_KEY_COUNT: u64 = 40;

/// A generator of random keys, ranges and values.
#[derive(Clone, Debug)]
pub struct KeyGenerator {
    /// The approximate number of distinct keys.
    key_count: u64,
    /// The maximum length of most values.
    value_bytes: u64,
    /// The number of values generated. Each value starts with it, so values of 8 bytes or more are
    /// unique.
    serial: u64,
}

impl KeyGenerator {
    /// Creates a generator for about `key_count` keys, with values that are mostly at most
    /// `value_bytes` long.
    pub fn new(key_count: u64, value_bytes: u64) -> KeyGenerator {
        KeyGenerator { key_count, value_bytes, serial: 0 }
    }

    /// Replaces the contents of `key` with a random key.
    pub fn random_key(&self, random: &mut Random, key: &mut Vec<u8>) {
        key.clear();
        let number = if random.one_in(4) {
            random.below(HOT_KEY_COUNT)
        } else {
            random.below(self.key_count)
        };
        let bits = random.next_u64();
        match number % 8 {
            _ if bits.is_multiple_of(8192) => longest_key(number % 4, key),
            _ if bits % 512 == 1 => long_key(number % 64, key),
            0..=2 => write_text(key, format_args!("user{number:08}")),
            3 => key.extend_from_slice(&number.to_be_bytes()),
            4 => write_text(key, format_args!("{number}")),
            5 => write_text(
                key,
                format_args!("tenant/{:04}/a-rather-long-common-path/{number}", number % 7),
            ),
            6 => key.push(number as u8),
            _ => extreme_bytes_key(number, key),
        }
    }

    /// Replaces the contents of `prefix` with a random key minus its last 1 to 3 bytes. The result
    /// is occasionally empty.
    pub fn random_prefix(&self, random: &mut Random, prefix: &mut Vec<u8>) {
        self.random_key(random, prefix);
        let removed_bytes = 1 + random.below(3) as usize;
        prefix.truncate(prefix.len().saturating_sub(removed_bytes));
    }

    /// Returns a random range as an inclusive start and an exclusive end. An empty end is
    /// unbounded. Most ranges cover a few adjacent keys.
    pub fn random_range(&self, random: &mut Random) -> (Vec<u8>, Vec<u8>) {
        let (mut start, mut end) = (Vec::new(), Vec::new());
        self.random_key(random, &mut start);
        match random.below(64) {
            0 => {}
            1 => std::mem::swap(&mut start, &mut end),
            2 | 3 => {
                self.random_key(random, &mut end);
                if end < start {
                    std::mem::swap(&mut start, &mut end);
                }
            }
            _ => {
                end.clone_from(&start);
                end.truncate(start.len().saturating_sub(random.below(2) as usize).max(1));
                let last = end.last_mut().expect("keys are never empty");
                *last = last.saturating_add(1 + random.below(6) as u8);
            }
        }
        // If the range is empty or inverted, cover just the start key.
        if end <= start && !end.is_empty() {
            end.clone_from(&start);
            end.push(0);
        }
        (start, end)
    }

    /// Returns a random value. Values of 8 bytes or more are unique.
    pub fn random_value(&mut self, random: &mut Random) -> Vec<u8> {
        self.serial += 1;
        let bits = random.next_u64();
        let length = match bits % 4096 {
            0 => 1 + random.below(40_000),
            1..=60 => 0,
            _ => 1 + (bits >> 32) % self.value_bytes,
        };
        let mut value = self.serial.to_le_bytes().to_vec();
        // Make half of the bytes compressible.
        while (value.len() as u64) < length {
            value.extend_from_slice(&bits.rotate_left(value.len() as u32).to_le_bytes());
            value.extend_from_slice(b"ringring");
        }
        value.truncate(length as usize);
        value
    }
}

fn write_text(key: &mut Vec<u8>, text: std::fmt::Arguments<'_>) {
    key.write_fmt(text).expect("writing to a Vec cannot fail");
}

/// Builds a key with many 0x00, 0xfe and 0xff bytes, which are the edge cases for computing the
/// successor of a key or prefix.
fn extreme_bytes_key(number: u64, key: &mut Vec<u8>) {
    for shift in 0..1 + number % 9 {
        key.push([0x00, b'a', 0xfe, 0xff][(number >> (shift * 2)) as usize % 4]);
    }
}

fn long_key(number: u64, key: &mut Vec<u8>) {
    key.resize(100 + number as usize * 60, b'l');
    key.extend_from_slice(&number.to_be_bytes());
}

fn longest_key(number: u64, key: &mut Vec<u8>) {
    key.resize(KEY_BYTES_MAX - 1, b'm');
    key.push(number as u8);
}
