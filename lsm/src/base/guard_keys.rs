//! Guard keys: user-chosen keys at which flushes and compactions always start a new table.
//!
//! The range between two guard keys therefore consists of whole tables, and can be moved, dropped
//! or exported without touching the tables of neighbouring ranges. A range typically holds one
//! tenant, one day or one tablet (a cluster's unit of replication). The idea comes from the guards
//! that partition the levels of a fragmented LSM tree (Raju et al., "PebblesDB", SOSP 2017), but
//! here guards only determine table boundaries.

use crate::base::error::{Error, Result};
use crate::base::limits::KEY_BYTES_MAX;

/// Maximum number of guard keys in a keyspace.
pub const GUARD_COUNT_MAX: usize = 1 << 16;
/// Maximum total size in bytes of a keyspace's guard keys.
pub const GUARD_BYTES_MAX: usize = 4 << 20;

/// A sorted set of guard keys. Each key is the inclusive start of a range.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct GuardKeys {
    keys: Vec<Vec<u8>>,
}

impl GuardKeys {
    /// Creates a set from `keys`, which may be unsorted and contain duplicates.
    ///
    /// # Errors
    /// Returns [`Error::InvalidOption`] if the keys exceed [`GUARD_COUNT_MAX`] or
    /// [`GUARD_BYTES_MAX`], and [`Error::KeyTooLarge`] if a key is empty or too long.
    pub fn new<'k>(keys: impl IntoIterator<Item = &'k [u8]>) -> Result<GuardKeys> {
        let mut sorted: Vec<Vec<u8>> = Vec::new();
        let mut total_bytes = 0;
        for key in keys {
            if key.is_empty() || key.len() > KEY_BYTES_MAX {
                return Err(Error::KeyTooLarge { length: key.len(), max: KEY_BYTES_MAX });
            }
            total_bytes += key.len();
            if sorted.len() == GUARD_COUNT_MAX || total_bytes > GUARD_BYTES_MAX {
                let detail = format!(
                    "the limit is {GUARD_COUNT_MAX} keys with a total size of {GUARD_BYTES_MAX} \
                     bytes; use fewer or shorter guard keys"
                );
                return Err(Error::invalid_option("guard_keys", detail));
            }
            sorted.push(key.to_vec());
        }
        tiny_sort::unstable::sort(&mut sorted);
        sorted.dedup();
        Ok(GuardKeys { keys: sorted })
    }

    /// Returns the keys in ascending order.
    pub fn keys(&self) -> &[Vec<u8>] {
        &self.keys
    }

    /// Returns true if a guard key splits the key range `smallest..=largest`.
    pub fn splits(&self, smallest: &[u8], largest: &[u8]) -> bool {
        let next = self.keys.partition_point(|guard| &guard[..] <= smallest);
        self.keys.get(next).is_some_and(|guard| &guard[..] <= largest)
    }

    /// Returns a tracker that detects guard crossings in an ascending sequence of keys.
    pub fn tracker(&self) -> GuardTracker<'_> {
        GuardTracker { remaining_guards: &self.keys }
    }
}

/// Detects when an ascending sequence of keys crosses a guard key.
#[derive(Debug)]
pub struct GuardTracker<'a> {
    remaining_guards: &'a [Vec<u8>],
}

impl GuardTracker<'_> {
    /// Advances to `key`. Returns true if a guard key is greater than the previous key and less
    /// than or equal to `key`.
    #[inline]
    pub fn crosses_guard(&mut self, key: &[u8]) -> bool {
        match self.remaining_guards.first() {
            Some(guard) if &guard[..] <= key => {
                let crossed_count =
                    self.remaining_guards.partition_point(|guard| &guard[..] <= key);
                self.remaining_guards = &self.remaining_guards[crossed_count..];
                true
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_split_just_before_a_guard_key() {
        let guards = GuardKeys::new([&b"m"[..], b"c", b"m"]).unwrap();
        assert_eq!(guards.keys(), [b"c", b"m"]);
        let cases = [("a", "b", false), ("a", "c", true), ("c", "l", false), ("d", "z", true)];
        for (smallest, largest, expected) in cases {
            assert_eq!(guards.splits(smallest.as_bytes(), largest.as_bytes()), expected);
        }
        let mut tracker = guards.tracker();
        let crossed =
            ["a", "b", "c", "d", "z", "zz"].map(|key| tracker.crosses_guard(key.as_bytes()));
        assert_eq!(crossed, [false, false, true, false, true, false]);
    }

    #[test]
    fn invalid_or_excess_guard_keys_are_rejected() {
        assert!(matches!(GuardKeys::new([&b""[..]]), Err(Error::KeyTooLarge { .. })));
        let too_many_keys: Vec<[u8; 4]> =
            (0..=GUARD_COUNT_MAX as u32).map(u32::to_be_bytes).collect();
        let error = GuardKeys::new(too_many_keys.iter().map(|key| &key[..])).unwrap_err();
        assert!(matches!(error, Error::InvalidOption { option: "guard_keys", .. }), "{error}");
        assert!(GuardKeys::new(too_many_keys[1..].iter().map(|key| &key[..])).is_ok());
        let large_keys = vec![vec![1; KEY_BYTES_MAX]; GUARD_BYTES_MAX / KEY_BYTES_MAX + 1];
        assert!(GuardKeys::new(large_keys.iter().map(|key| &key[..])).is_err());
    }
}
