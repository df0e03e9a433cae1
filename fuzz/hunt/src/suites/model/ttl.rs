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
const EXPIRY_DELAY_MIN: Duration = Duration::from_secs(3);

/// The write times of the parts of a value.
#[derive(Clone, Debug, Default)]
pub(super) struct WriteTimes {
    /// The write time of the newest part.
    write_time: Duration,
    /// The write time and end offset of each earlier part, oldest first.
    earlier_parts: Vec<(Duration, usize)>,
}

impl WriteTimes {
    /// Returns the write times after an operand is appended at `now` to a value of `length` bytes.
    pub(super) fn with_operand(mut self, length: usize, now: Duration) -> WriteTimes {
        self.earlier_parts.push((self.write_time, length));
        WriteTimes { write_time: now, earlier_parts: self.earlier_parts }
    }

    /// Returns the write times after the first `length` bytes have expired.
    pub(super) fn without_prefix(mut self, length: usize) -> WriteTimes {
        self.earlier_parts.retain(|(_, end)| *end > length);
        self.earlier_parts.iter_mut().for_each(|(_, end)| *end -= length);
        self
    }

    fn new(write_time: Duration) -> WriteTimes {
        WriteTimes { write_time, earlier_parts: Vec::new() }
    }
}

/// The simulated clock and the TTL of each keyspace.
#[derive(Debug, Default)]
pub(super) struct TtlModel {
    pub(super) clock: Arc<ManualClock>,
    /// The TTLs, by keyspace index.
    ttls: Vec<Option<Duration>>,
    /// No entry is required to expire until the usual expiry delay after this time.
    grace_until: Duration,
}

impl TtlModel {
    pub(super) fn add_keyspace(&mut self, ttl: Option<Duration>) {
        self.ttls.push(ttl);
    }

    /// Changes the TTL of a keyspace. Entries that already exceed the new TTL still get the usual
    /// expiry delay.
    pub(super) fn set_ttl(&mut self, keyspace_index: usize, ttl: Option<Duration>) {
        self.ttls[keyspace_index] = ttl;
        self.grace_until = self.grace_until.max(self.clock.now());
    }

    /// Sets the TTL if that shortens an existing one. Reads may apply it at once.
    pub(super) fn shorten_ttl(&mut self, keyspace_index: usize, ttl: Option<Duration>) {
        if ttl.zip(self.ttls[keyspace_index]).is_some_and(|(new, old)| new < old) {
            self.set_ttl(keyspace_index, ttl);
        }
    }

    /// Removes the last keyspace.
    pub(super) fn drop_keyspace(&mut self) {
        self.ttls.pop();
    }

    /// Returns the write times for a value written now, or `None` if the keyspace has no TTL.
    pub(super) fn write_times(&self, keyspace_index: usize) -> Option<Box<WriteTimes>> {
        self.has_ttl(keyspace_index).then(|| Box::new(WriteTimes::new(self.clock.now())))
    }

    /// Returns true if the keyspace has a TTL.
    pub(super) fn has_ttl(&self, keyspace_index: usize) -> bool {
        self.ttls[keyspace_index].is_some()
    }

    /// Returns true if any keyspace has a TTL.
    pub(super) fn has_any_ttl(&self) -> bool {
        self.ttls.iter().any(Option::is_some)
    }

    /// Records a reopen. After a crash, the engine may treat the latest writes as written now,
    /// which postpones their expiry by up to one TTL.
    pub(super) fn record_reopen(&mut self, after_crash: bool) {
        let longest = self.ttls.iter().flatten().max().filter(|_| after_crash);
        let until = self.clock.now() + longest.copied().unwrap_or_default();
        self.grace_until = self.grace_until.max(until);
    }

    /// Returns the part of `value` that a reader should see, given that it read `actual`.
    /// `is_latest` is true if the reader does not use a snapshot.
    pub(super) fn visible_value<'a>(
        &self,
        keyspace_index: usize,
        value: &'a [u8],
        write_times: Option<&WriteTimes>,
        actual: Option<&[u8]>,
        is_latest: bool,
    ) -> Option<&'a [u8]> {
        let (Some(ttl), Some(write_times)) = (self.ttls[keyspace_index], write_times) else {
            return Some(value);
        };
        let now = self.clock.now();
        let has_elapsed = |write_time: Duration| write_time + ttl <= now;
        let expiry_delay = EXPIRY_DELAY_MIN.max(ttl / 8);
        if is_latest && (write_times.write_time + ttl).max(self.grace_until) + expiry_delay <= now {
            return None;
        }
        let Some(actual) = actual else {
            return Some(value).filter(|_| !has_elapsed(write_times.write_time));
        };
        let mut expired =
            write_times.earlier_parts.iter().take_while(|(write_time, _)| has_elapsed(*write_time));
        let end = expired.find(|(_, end)| &value[*end..] == actual);
        Some(end.map_or(value, |(_, end)| &value[*end..]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observed_value_is_accepted_only_while_expiry_is_optional() {
        let mut model = TtlModel::default();
        model.add_keyspace(Some(Duration::from_secs(10)));
        let seconds = |second| Duration::from_secs(second);
        let write_times = WriteTimes::new(seconds(1)).with_operand(3, seconds(5));
        let visible = |model: &TtlModel, actual: Option<&str>, is_latest| {
            let visible = model.visible_value(
                0,
                b"onetwo",
                Some(&write_times),
                actual.map(str::as_bytes),
                is_latest,
            );
            visible.map(|visible| String::from_utf8(visible.to_vec()).unwrap())
        };
        let full_value = Some("onetwo".to_owned());
        for actual in [None, Some("two"), Some("onetwo"), Some("one")] {
            assert_eq!(visible(&model, actual, true), full_value);
        }
        model.clock.sleep(seconds(12));
        assert_eq!(visible(&model, None, true), full_value);
        assert_eq!(visible(&model, Some("two"), true).as_deref(), Some("two"));
        assert_eq!(visible(&model, Some("one"), true), full_value);
        model.clock.sleep(seconds(4));
        assert_eq!(visible(&model, None, true), None);
        assert_eq!(visible(&model, Some("onetwo"), true), full_value);
        model.clock.sleep(seconds(3));
        assert_eq!(visible(&model, Some("onetwo"), true), None);
        assert_eq!(visible(&model, Some("onetwo"), false), full_value);
    }
}
