//! Models TTL expiry for the oracle: which entries may have expired, and which must have.
//!
//! `KeyspaceOptions::ttl` guarantees that an entry is readable until its TTL elapses. It expires
//! within another 1/8 of the TTL or 3 seconds, whichever is longer, provided that the database is
//! open and its background work runs. In between, the entry may be present or absent. For a reader
//! at a snapshot, both outcomes stay valid indefinitely.
//!
//! The expected result therefore depends on the actual one. The caller passes in what it read. The
//! model returns that same value if it is allowed, and the correct value otherwise.
//!
//! Merge operands expire individually, oldest first, except that combined operands expire with the
//! newest of them. What remains of an appended value is therefore always a suffix of it.

use std::sync::Arc;
use std::time::Duration;
use treering_lsm::base::clock::{Clock, ManualClock};

/// The lower bound on the time that the engine may take to expire an entry after its TTL elapses.
const LATE_MIN: Duration = Duration::from_secs(3);

/// The write times of the parts of a value.
#[derive(Clone, Debug, Default)]
pub(super) struct Age {
    /// The write time of the newest part.
    written: Duration,
    /// The write time and end offset of each earlier part, oldest first.
    before: Vec<(Duration, usize)>,
}

impl Age {
    /// Returns the write times after an operand is appended at `now` to a value of `length` bytes.
    pub(super) fn merged(mut self, length: usize, now: Duration) -> Age {
        self.before.push((self.written, length));
        Age { written: now, before: self.before }
    }

    /// Returns the write times after the first `length` bytes have expired.
    pub(super) fn without(mut self, length: usize) -> Age {
        self.before.retain(|(_, end)| *end > length);
        self.before.iter_mut().for_each(|(_, end)| *end -= length);
        self
    }

    fn of(written: Duration) -> Age {
        Age { written, before: Vec::new() }
    }
}

/// The simulated clock and the TTL of each keyspace.
#[derive(Debug, Default)]
pub(super) struct Lifetimes {
    pub(super) clock: Arc<ManualClock>,
    /// The TTLs, by keyspace index.
    ttls: Vec<Option<Duration>>,
    /// No entry is required to expire until the usual expiry delay after this time.
    busy_until: Duration,
}

impl Lifetimes {
    pub(super) fn add_keyspace(&mut self, ttl: Option<Duration>) {
        self.ttls.push(ttl);
    }

    /// Changes the TTL of a keyspace. Entries that already exceed the new TTL still get the usual
    /// expiry delay.
    pub(super) fn set_ttl(&mut self, at: usize, ttl: Option<Duration>) {
        self.ttls[at] = ttl;
        self.busy_until = self.busy_until.max(self.clock.now());
    }

    /// Removes the last keyspace.
    pub(super) fn drop_keyspace(&mut self) {
        self.ttls.pop();
    }

    /// Returns the write times for a value written now, or `None` if the keyspace has no TTL.
    pub(super) fn age(&self, at: usize) -> Option<Box<Age>> {
        self.end(at).then(|| Box::new(Age::of(self.clock.now())))
    }

    /// Returns true if the keyspace has a TTL.
    pub(super) fn end(&self, at: usize) -> bool {
        self.ttls[at].is_some()
    }

    /// Returns true if any keyspace has a TTL.
    pub(super) fn end_anywhere(&self) -> bool {
        self.ttls.iter().any(Option::is_some)
    }

    /// Records a reopen. After a crash, the engine may treat the latest writes as written now,
    /// which postpones their expiry by up to one TTL.
    pub(super) fn reopened(&mut self, after_death: bool) {
        let longest = self.ttls.iter().flatten().max().filter(|_| after_death);
        let until = self.clock.now() + longest.copied().unwrap_or_default();
        self.busy_until = self.busy_until.max(until);
    }

    /// Returns the part of `value` that a reader should see, given that it read `found`.
    /// `is_latest` is true if the reader does not use a snapshot.
    pub(super) fn left<'a>(
        &self,
        at: usize,
        value: &'a [u8],
        age: Option<&Age>,
        found: Option<&[u8]>,
        is_now: bool,
    ) -> Option<&'a [u8]> {
        let (Some(ttl), Some(age)) = (self.ttls[at], age) else { return Some(value) };
        let now = self.clock.now();
        let is_over = |written: Duration| written + ttl <= now;
        let late = LATE_MIN.max(ttl / 8);
        if is_now && (age.written + ttl).max(self.busy_until) + late <= now {
            return None;
        }
        let Some(found) = found else { return Some(value).filter(|_| !is_over(age.written)) };
        let mut gone = age.before.iter().take_while(|(written, _)| is_over(*written));
        let end = gone.find(|(_, end)| &value[*end..] == found);
        Some(end.map_or(value, |(_, end)| &value[*end..]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_found_decides_only_where_both_may_be() {
        let mut lifetimes = Lifetimes::default();
        lifetimes.add_keyspace(Some(Duration::from_secs(10)));
        let at = |second| Duration::from_secs(second);
        let age = Age::of(at(1)).merged(3, at(5));
        let left = |lifetimes: &Lifetimes, found: Option<&str>, is_now| {
            let left = lifetimes.left(0, b"onetwo", Some(&age), found.map(str::as_bytes), is_now);
            left.map(|left| String::from_utf8(left.to_vec()).unwrap())
        };
        let whole = Some("onetwo".to_owned());
        for found in [None, Some("two"), Some("onetwo"), Some("one")] {
            assert_eq!(left(&lifetimes, found, true), whole);
        }
        lifetimes.clock.sleep(at(12));
        assert_eq!(left(&lifetimes, None, true), whole);
        assert_eq!(left(&lifetimes, Some("two"), true).as_deref(), Some("two"));
        assert_eq!(left(&lifetimes, Some("one"), true), whole);
        lifetimes.clock.sleep(at(4));
        assert_eq!(left(&lifetimes, None, true), None);
        assert_eq!(left(&lifetimes, Some("onetwo"), true), whole);
        lifetimes.clock.sleep(at(3));
        assert_eq!(left(&lifetimes, Some("onetwo"), true), None);
        assert_eq!(left(&lifetimes, Some("onetwo"), false), whole);
    }
}
