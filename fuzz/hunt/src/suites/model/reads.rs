//! The read operations of the `model` suite: point reads, cursors and range scans, with or without
//! a snapshot.

use super::cursor::CheckedCursor;
use super::harness::{CURSORS_MAX, Harness, unexpected_error};
use super::oracle::{NOW, Time, format_bytes};
use crate::runner::TestFailure;
use std::ops::Bound;
use treering_lsm::ReadOptions;

/// The maximum number of keys in a `multi_get`.
const MULTI_GET_KEYS_MAX: u64 = 16;
/// The limit on the entries read from one range.
const RANGE_ENTRIES_MAX: u64 = 40;
/// The limit on the cursor moves in one operation.
const MOVES_MAX: u64 = 24;
/// One in this many gets also calls `locate` to record which memtable or level served it.
const LOCATE_ONE_IN: u64 = 32;

/// The parameters of a read: the keyspace, the oracle time (`NOW` without a snapshot) and the
/// matching read options.
struct ReadParameters {
    keyspace_index: usize,
    time: Time,
    options: ReadOptions,
}

impl Harness {
    fn random_read(&mut self) -> ReadParameters {
        let mut options = ReadOptions {
            fill_cache: self.random.one_in(2),
            read_ahead: self.random.one_in(2),
            ..ReadOptions::default()
        };
        let mut time = NOW;
        if !self.snapshots.is_empty() && self.random.one_in(3) {
            let (snapshot, snapshot_time) = self.random.pick(&self.snapshots);
            time = *snapshot_time;
            options.snapshot = Some(snapshot.clone());
        }
        ReadParameters { keyspace_index: self.random_keyspace(), time, options }
    }

    pub(super) fn get(&mut self) -> Result<(), TestFailure> {
        let ReadParameters { keyspace_index, time, options } = self.random_read();
        self.keys.random_key(&mut self.random, &mut self.key);
        let keyspace = &self.keyspaces[keyspace_index];
        let actual = keyspace.get_with(&self.key, &options).map_err(unexpected_error)?;
        let expected =
            self.oracle.expected_value(keyspace_index, &self.key, time, actual.as_deref());
        if actual.as_deref() != expected {
            return Err(describe_mismatch(
                keyspace_index,
                &self.key,
                time,
                actual.as_deref(),
                expected,
            ));
        }
        if self.random.one_in(LOCATE_ONE_IN) {
            let location = keyspace.locate(&self.key, &options).map_err(unexpected_error)?;
            if location.is_none() && expected.is_some() {
                return Err(format!("get found {}, but locate did not", format_bytes(&self.key)));
            }
            self.coverage.record_read(location);
        }
        self.check_inline_reads(keyspace_index, &options, actual.as_deref())
    }

    pub(super) fn multi_get(&mut self) -> Result<(), TestFailure> {
        let ReadParameters { keyspace_index, time, options } = self.random_read();
        let mut keys = vec![Vec::new(); self.random.below(MULTI_GET_KEYS_MAX + 1) as usize];
        keys.iter_mut().for_each(|key| self.keys.random_key(&mut self.random, key));
        let slices: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        let actual = self.keyspaces[keyspace_index].multi_get(&slices, &options);
        if actual.len() != keys.len() {
            return Err(format!(
                "multi_get returned {} results for {} keys",
                actual.len(),
                keys.len()
            ));
        }
        for (key, actual) in keys.iter().zip(actual) {
            let actual = actual.map_err(unexpected_error)?;
            let expected = self.oracle.expected_value(keyspace_index, key, time, actual.as_deref());
            if actual.as_deref() != expected {
                return Err(describe_mismatch(
                    keyspace_index,
                    key,
                    time,
                    actual.as_deref(),
                    expected,
                ));
            }
        }
        self.operation_count += keys.len() as u64;
        Ok(())
    }

    /// Opens a cursor and moves it randomly. Some cursors are kept for `resume_cursor`.
    pub(super) fn open_cursor(&mut self) -> Result<(), TestFailure> {
        let ReadParameters { keyspace_index, time, mut options } = self.random_read();
        let time = time.min(self.oracle.now());
        let (mut low, mut high) = (Vec::new(), Vec::new());
        self.keys.random_key(&mut self.random, &mut low);
        self.keys.random_key(&mut self.random, &mut high);
        if low > high {
            std::mem::swap(&mut low, &mut high);
        }
        options.lower_bound = self.random.one_in(3).then_some(low);
        options.upper_bound = self.random.one_in(3).then_some(high);
        let mut cursor =
            CheckedCursor::new(&self.keyspaces[keyspace_index], keyspace_index, time, options)
                .map_err(unexpected_error)?;
        let move_count = self.random.below(MOVES_MAX);
        cursor.move_randomly(move_count, &mut self.random, &self.keys, &self.oracle)?;
        self.operation_count += move_count;
        if self.cursors.len() < CURSORS_MAX && self.random.one_in(8) {
            self.oracle.pin(time);
            self.cursors.push(cursor);
        }
        Ok(())
    }

    /// Moves one of the retained cursors, and sometimes releases it.
    pub(super) fn resume_cursor(&mut self) -> Result<(), TestFailure> {
        if self.cursors.is_empty() {
            return Ok(());
        }
        let index = self.random.below(self.cursors.len() as u64) as usize;
        let move_count = self.random.below(MOVES_MAX);
        self.cursors[index].move_randomly(
            move_count,
            &mut self.random,
            &self.keys,
            &self.oracle,
        )?;
        self.operation_count += move_count;
        self.coverage.record("cursors_held", 1);
        if self.random.one_in(8) {
            let cursor = self.cursors.swap_remove(index);
            self.oracle.unpin(cursor.time());
        }
        Ok(())
    }

    /// Reads a range or a prefix from both ends.
    pub(super) fn range(&mut self) -> Result<(), TestFailure> {
        let ReadParameters { keyspace_index, time, options } = self.random_read();
        let (mut low, mut high) = (Vec::new(), Vec::new());
        self.keys.random_key(&mut self.random, &mut low);
        self.keys.random_key(&mut self.random, &mut high);
        if low > high {
            std::mem::swap(&mut low, &mut high);
        }
        let by_prefix = self.random.one_in(3);
        let (mut lower, mut upper) = (self.random_bound(low), self.random_bound(high));
        let keyspace = &self.keyspaces[keyspace_index];
        let mut range = if by_prefix {
            let mut prefix = Vec::new();
            self.keys.random_prefix(&mut self.random, &mut prefix);
            let range = keyspace.prefix(&prefix, &options).map_err(unexpected_error)?;
            let end = (0..prefix.len()).rev().find(|&index| prefix[index] < 0xff);
            upper = end.map_or(Bound::Unbounded, |index| {
                let mut end = prefix[..=index].to_vec();
                end[index] += 1;
                Bound::Excluded(end)
            });
            lower = Bound::Included(prefix);
            range
        } else {
            let bounds = (as_slice(&lower), as_slice(&upper));
            keyspace.range(bounds, &options).map_err(unexpected_error)?
        };
        let only_front = self.random.one_in(3);
        for _ in 0..self.random.below(RANGE_ENTRIES_MAX) {
            self.operation_count += 1;
            let bounds = (as_slice(&lower), as_slice(&upper));
            let at_front = only_front || self.random.one_in(2);
            let actual = if at_front { range.next() } else { range.next_back() };
            let actual = actual.transpose().map_err(unexpected_error)?;
            let entry = actual.as_ref().map(|(key, value)| (&key[..], &value[..]));
            let expected = match at_front {
                true => self.oracle.first_expected(keyspace_index, time, bounds, entry),
                false => self.oracle.last_expected(keyspace_index, time, bounds, entry),
            };
            if entry != expected {
                let side = if at_front { "front" } else { "back" };
                return Err(format!(
                    "the {side} of a range at time {}: found {:?}, expected {:?}",
                    format_time(time),
                    entry.map(|(key, value)| (format_bytes(key), format_bytes(value))),
                    expected.map(|(key, value)| (format_bytes(key), format_bytes(value)))
                ));
            }
            match actual {
                Some((key, _)) if at_front => lower = Bound::Excluded(key),
                Some((key, _)) => upper = Bound::Excluded(key),
                None => break,
            }
        }
        Ok(())
    }

    fn random_bound(&mut self, key: Vec<u8>) -> Bound<Vec<u8>> {
        match self.random.below(3) {
            0 => Bound::Included(key),
            1 => Bound::Excluded(key),
            _ => Bound::Unbounded,
        }
    }
}

fn as_slice(bound: &Bound<Vec<u8>>) -> Bound<&[u8]> {
    match bound {
        Bound::Included(key) => Bound::Included(key),
        Bound::Excluded(key) => Bound::Excluded(key),
        Bound::Unbounded => Bound::Unbounded,
    }
}

fn describe_mismatch(
    keyspace_index: usize,
    key: &[u8],
    time: Time,
    actual: Option<&[u8]>,
    expected: Option<&[u8]>,
) -> TestFailure {
    format!(
        "keyspace {keyspace_index}, key {} at time {}: found {:?}, expected {:?}",
        format_bytes(key),
        format_time(time),
        actual.map(format_bytes),
        expected.map(format_bytes)
    )
}

fn format_time(time: Time) -> String {
    if time == NOW { "now".to_owned() } else { time.to_string() }
}
