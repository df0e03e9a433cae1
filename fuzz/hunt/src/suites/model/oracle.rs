//! The oracle: a multi-version sorted map per keyspace that predicts the result of every read.
//!
//! Time is logical and counts commits. For each key the oracle keeps the newest version, the
//! versions that an open snapshot or cursor sees, and the versions that a crash may expose again.
//! An unlogged write (`Durability::None`) is lost with its memtable, which uncovers the previous
//! version. Memtables are flushed in commit order, so a crash loses exactly the unlogged writes
//! after some commit.
//!
//! ```text
//!   commits:     1 put a   2 put b (None)   3 delete a (None)   4 put c   5 put b (None)
//!   a crash with commits 1 and 2 flushed leaves:   a@1  b@2  c@4
//! ```
//!
//! In a keyspace with a TTL, the expected result also depends on what the reader actually saw; see
//! `TtlModel`. A change made by a compaction filter is visible to later readers and survives a
//! crash.

use super::compaction_filter::{FilterChange, is_unmarked};
use super::span::Span;
use super::ttl::{TtlModel, WriteTimes};
use crate::runner::TestFailure;
use crate::workload::{Change, ChangeKind, bounds};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::time::Duration;
use treering_lsm::base::clock::Clock as _;

/// A logical time: the number of a commit.
pub(super) type Time = u64;
/// The time of a reader that does not use a snapshot.
pub(super) const NOW: Time = Time::MAX;
/// The keys and values returned by a scan of a keyspace.
pub(super) type Entries = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Clone, Debug)]
struct Version {
    time: Time,
    value: Option<Vec<u8>>,
    /// True if the version survives a process crash. False for `Durability::None`.
    logged: bool,
    /// The write times, if the keyspace has a TTL.
    write_times: Option<Box<WriteTimes>>,
    /// The time at which a compaction filter changed the value, and the new value (`None` if
    /// removed).
    filtered: Option<Box<(Time, Option<Vec<u8>>)>>,
}

impl Version {
    /// Returns the value that a reader at `time` sees.
    fn value_at(&self, time: Time) -> Option<&[u8]> {
        match &self.filtered {
            Some(filtered) if filtered.0 <= time => filtered.1.as_deref(),
            _ => self.value.as_deref(),
        }
    }
}

/// The expected contents of the database, with all versions that a reader can still observe.
#[derive(Debug, Default)]
pub(super) struct Oracle {
    /// One map per keyspace. Each version list is non-empty and ordered oldest first.
    maps: Vec<BTreeMap<Vec<u8>, Vec<Version>>>,
    now: Time,
    /// The times that open snapshots, cursors and transactions read at, with reference counts.
    pinned_times: BTreeMap<Time, usize>,
    /// All commits up to this time are known to be flushed.
    flushed_time: Time,
    /// The keys that have unlogged writes after `flushed_time`.
    unlogged_keys: BTreeSet<(usize, Vec<u8>)>,
    first_unlogged: Option<Time>,
    /// The start times of open transactions. For conflict detection, `changed_spans` holds the key
    /// spans written after the oldest of them, in commit order.
    watched_times: BTreeSet<Time>,
    changed_spans: VecDeque<(Time, Span)>,
    pub(super) ttl_model: TtlModel,
}

impl Oracle {
    /// Adds an empty keyspace.
    pub(super) fn add_keyspace(&mut self, ttl: Option<Duration>) {
        self.maps.push(BTreeMap::new());
        self.ttl_model.add_keyspace(ttl);
    }

    /// Removes the last keyspace.
    pub(super) fn drop_keyspace(&mut self) {
        self.maps.pop();
        self.ttl_model.drop_keyspace();
        let keyspace_count = self.maps.len();
        self.unlogged_keys.retain(|(keyspace_index, _)| *keyspace_index < keyspace_count);
        self.changed_spans.retain(|(_, span)| span.keyspace < keyspace_count);
    }

    /// Returns true if the key has a write that a crash may lose.
    pub(super) fn has_unlogged_write(&self, keyspace_index: usize, key: &[u8]) -> bool {
        self.unlogged_keys.contains(&(keyspace_index, key.to_vec()))
    }

    /// Returns the oldest commit that a crash may lose.
    pub(super) fn first_unlogged(&self) -> Option<Time> {
        self.first_unlogged
    }

    /// Returns the time of the latest commit.
    pub(super) fn now(&self) -> Time {
        self.now
    }

    /// Retains the versions visible at `time` until the matching `unpin`.
    pub(super) fn pin(&mut self, time: Time) {
        *self.pinned_times.entry(time).or_default() += 1;
    }

    pub(super) fn unpin(&mut self, time: Time) {
        if let Some(count) = self.pinned_times.get_mut(&time) {
            *count -= 1;
            if *count == 0 {
                self.pinned_times.remove(&time);
            }
        }
    }

    /// Replaces the set of watched times. From now on, changes after the oldest one are retained.
    pub(super) fn watch(&mut self, times: impl IntoIterator<Item = Time>) {
        self.watched_times = times.into_iter().collect();
        let oldest = self.watched_times.first().copied().unwrap_or(Time::MAX);
        let obsolete_count = self.changed_spans.partition_point(|(time, _)| *time <= oldest);
        self.changed_spans.drain(..obsolete_count);
    }

    /// Returns the spans changed after the watched time `since`, oldest first.
    pub(super) fn changed_after(&self, since: Time) -> impl Iterator<Item = &Span> {
        let start_index = self.changed_spans.partition_point(|(time, _)| *time <= since);
        self.changed_spans.range(start_index..).map(|(_, span)| span)
    }

    /// Records that all commits so far are flushed.
    pub(super) fn record_flush(&mut self) {
        self.flushed_time = self.now;
        self.unlogged_keys.clear();
        self.first_unlogged = None;
    }

    /// Applies one commit.
    pub(super) fn write(&mut self, changes: impl IntoIterator<Item = Change>, logged: bool) {
        self.now += 1;
        if !logged {
            self.first_unlogged.get_or_insert(self.now);
        }
        for change in changes {
            if !self.watched_times.is_empty() {
                self.changed_spans.push_back((self.now, Span::of_change(&change)));
            }
            let Change { keyspace, key, kind } = change;
            let keyspace_index = usize::from(keyspace);
            match kind {
                ChangeKind::Put(value) => {
                    self.add_version(keyspace_index, key, Some(value), logged)
                }
                ChangeKind::Merge(operand) => self.append(keyspace_index, key, &operand, logged),
                ChangeKind::Delete => self.add_version(keyspace_index, key, None, logged),
                ChangeKind::DeleteRangeTo(end) => {
                    // Model a range delete as a point delete of every known key in the range.
                    let covered_keys =
                        self.entries(keyspace_index, bounds(&key, &end)).into_iter().flatten();
                    let covered_keys: Vec<_> = covered_keys.map(|(key, _)| key.clone()).collect();
                    covered_keys
                        .into_iter()
                        .for_each(|key| self.add_version(keyspace_index, key, None, logged));
                }
            }
        }
    }

    /// Appends a merge operand to the newest value of a key, as part of the current commit.
    fn append(&mut self, keyspace_index: usize, key: Vec<u8>, operand: &[u8], logged: bool) {
        let previous = self.maps[keyspace_index].get(&key).and_then(|versions| versions.last());
        let value = previous.and_then(|last| last.value_at(NOW));
        let appended = [value.unwrap_or_default(), operand].concat();
        let previous = previous.and_then(|last| Some((value?.len(), last.write_times.clone()?)));
        self.add_version(keyspace_index, key.clone(), Some(appended), logged);
        let last = self.maps[keyspace_index].get_mut(&key).and_then(|versions| versions.last_mut());
        if let (Some(last), Some((length, write_times))) = (last, previous) {
            last.write_times =
                Some(Box::new(write_times.with_operand(length, self.ttl_model.clock.now())));
        }
    }

    /// Applies the changes that a compaction filter made in a keyspace.
    pub(super) fn apply_filter_changes(&mut self, keyspace_index: usize, changes: &[FilterChange]) {
        self.now += 1;
        for FilterChange { key, value, replacement } in changes {
            for version in self.maps[keyspace_index].get_mut(key).into_iter().flatten() {
                // Keep any operands that were appended after the filtered value.
                let rest = version
                    .value_at(NOW)
                    .and_then(|full_value| full_value.strip_prefix(&value[..]));
                if let Some(rest) = rest {
                    let is_removed = replacement.is_none() && rest.is_empty();
                    let full_value = [replacement.as_deref().unwrap_or_default(), rest].concat();
                    version.filtered =
                        Some(Box::new((self.now, (!is_removed).then_some(full_value))));
                }
            }
        }
    }

    /// Checks that the compaction filter has processed every current value. Call this after a full
    /// compaction with no snapshots open.
    ///
    /// # Errors
    /// Fails if a value remains that the filter would remove or replace.
    pub(super) fn check_filter_applied(&self, keyspace_index: usize) -> Result<(), TestFailure> {
        let newest = |versions: &'_ Vec<Version>| versions.last()?.value_at(NOW).map(is_unmarked);
        match self.maps[keyspace_index].iter().find(|(_, versions)| newest(versions) == Some(false))
        {
            Some((key, _)) => Err(format!(
                "keyspace {keyspace_index}: the compaction filter was not applied to {}",
                format_bytes(key)
            )),
            None => Ok(()),
        }
    }

    /// Adds a new version of a key, as part of the current commit.
    fn add_version(
        &mut self,
        keyspace_index: usize,
        key: Vec<u8>,
        value: Option<Vec<u8>>,
        logged: bool,
    ) {
        if !logged {
            self.unlogged_keys.insert((keyspace_index, key.clone()));
        }
        let write_times = self.ttl_model.write_times(keyspace_index);
        let version = Version { time: self.now, value, logged, write_times, filtered: None };
        let Some(versions) = self.maps[keyspace_index].get_mut(&key) else {
            if version.value.is_some() {
                self.maps[keyspace_index].insert(key, vec![version]);
            }
            return;
        };
        // Within a batch, the last write to a key wins.
        if versions.last().is_some_and(|last| last.time == version.time) {
            versions.pop();
        }
        versions.push(version);
        prune(versions, self.flushed_time, &self.pinned_times);
        if versions.iter().all(|version| version.value.is_none()) {
            self.maps[keyspace_index].remove(&key);
        }
    }

    /// Returns the value of a key at `time`, ignoring TTL expiry.
    pub(super) fn value_at(&self, keyspace_index: usize, key: &[u8], time: Time) -> Option<&[u8]> {
        self.maps[keyspace_index]
            .get(key)
            .and_then(|versions| visible_version(versions, time))?
            .value_at(time)
    }

    /// Returns the value that a reader at `time` should see, given that it read `actual`.
    pub(super) fn expected_value(
        &self,
        keyspace_index: usize,
        key: &[u8],
        time: Time,
        actual: Option<&[u8]>,
    ) -> Option<&[u8]> {
        self.expected_from_versions(
            keyspace_index,
            self.maps[keyspace_index].get(key)?,
            time,
            actual,
        )
    }

    fn expected_from_versions<'a>(
        &self,
        keyspace_index: usize,
        versions: &'a [Version],
        time: Time,
        actual: Option<&[u8]>,
    ) -> Option<&'a [u8]> {
        let version = visible_version(versions, time)?;
        let value = version.value_at(time)?;
        self.ttl_model.visible_value(
            keyspace_index,
            value,
            version.write_times.as_deref(),
            actual,
            time == NOW,
        )
    }

    /// Returns the expected entries within `bounds` at `time`, given that the reader saw `actual`.
    pub(super) fn expected_entries(
        &self,
        keyspace_index: usize,
        time: Time,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
        actual: &Entries,
    ) -> Entries {
        let entries = self.entries(keyspace_index, bounds).into_iter().flatten();
        let visible = |(key, versions): (&Vec<u8>, &Vec<Version>)| {
            let actual = actual.get(key).map(Vec::as_slice);
            Some((
                key.clone(),
                self.expected_from_versions(keyspace_index, versions, time, actual)?.to_vec(),
            ))
        };
        entries.filter_map(visible).collect()
    }

    /// Returns the first expected entry within `bounds` at `time`, given that the reader saw
    /// `actual`.
    pub(super) fn first_expected(
        &self,
        keyspace_index: usize,
        time: Time,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
        actual: Option<(&[u8], &[u8])>,
    ) -> Option<(&[u8], &[u8])> {
        let mut entries = self.entries(keyspace_index, bounds)?;
        entries.find_map(|entry| self.expected_entry(keyspace_index, entry, time, actual))
    }

    /// Returns the last expected entry within `bounds` at `time`, given that the reader saw
    /// `actual`.
    pub(super) fn last_expected(
        &self,
        keyspace_index: usize,
        time: Time,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
        actual: Option<(&[u8], &[u8])>,
    ) -> Option<(&[u8], &[u8])> {
        let entries = self.entries(keyspace_index, bounds)?;
        entries.rev().find_map(|entry| self.expected_entry(keyspace_index, entry, time, actual))
    }

    fn expected_entry<'a>(
        &self,
        keyspace_index: usize,
        (key, versions): (&'a Vec<u8>, &'a Vec<Version>),
        time: Time,
        actual: Option<(&[u8], &[u8])>,
    ) -> Option<(&'a [u8], &'a [u8])> {
        let actual = actual.filter(|(actual, _)| actual == key).map(|(_, value)| value);
        Some((&key[..], self.expected_from_versions(keyspace_index, versions, time, actual)?))
    }

    /// Returns the keys within `bounds` and their versions, or `None` if the bounds are inverted or
    /// empty in a way that makes `BTreeMap::range` panic.
    fn entries(
        &self,
        keyspace_index: usize,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> Option<impl DoubleEndedIterator<Item = (&Vec<u8>, &Vec<Version>)>> {
        use Bound::{Excluded, Included, Unbounded};
        let is_empty = match bounds {
            (Excluded(low), Excluded(high)) => low >= high,
            (Included(low) | Excluded(low), Included(high) | Excluded(high)) => low > high,
            (Unbounded, _) | (_, Unbounded) => false,
        };
        (!is_empty).then(|| self.maps[keyspace_index].range::<[u8], _>(bounds))
    }

    /// Checks the scans of all keyspaces after a crash or a close, and makes the recovered state
    /// the only version of each key.
    ///
    /// # Errors
    /// Fails unless the scans equal the state in which exactly the unlogged writes after some
    /// commit are lost.
    pub(super) fn check_recovery(&mut self, actual: &[Entries]) -> Result<(), TestFailure> {
        let last_flushed = self.infer_flushed_time(actual)?;
        for (keyspace_index, key) in std::mem::take(&mut self.unlogged_keys) {
            if let Some(versions) = self.maps[keyspace_index].get_mut(&key) {
                versions.retain(|version| version.logged || version.time <= last_flushed);
            }
        }
        self.pinned_times.clear();
        self.flushed_time = self.now;
        self.first_unlogged = None;
        for map in &mut self.maps {
            map.retain(|_, versions| {
                versions.drain(..versions.len().saturating_sub(1));
                let Some(newest) = versions.last_mut() else { return false };
                if let Some(filtered) = newest.filtered.take() {
                    newest.value = filtered.1;
                }
                newest.value.is_some()
            });
        }
        actual
            .iter()
            .enumerate()
            .try_for_each(|(keyspace_index, actual)| self.check(keyspace_index, actual, NOW))
    }

    /// Changes the TTL of a keyspace and adopts `actual` as its contents. The caller must ensure
    /// that no snapshot is open and that no write can be lost in a crash.
    ///
    /// # Errors
    /// Fails if `actual` is not valid under the shorter of the two TTLs.
    pub(super) fn set_ttl(
        &mut self,
        keyspace_index: usize,
        ttl: Option<Duration>,
        actual: &Entries,
    ) -> Result<(), TestFailure> {
        self.ttl_model.shorten_ttl(keyspace_index, ttl);
        self.check(keyspace_index, actual, NOW)?;
        let had_ttl = self.ttl_model.has_ttl(keyspace_index);
        self.ttl_model.set_ttl(keyspace_index, ttl);
        let written_now = self.ttl_model.write_times(keyspace_index);
        self.maps[keyspace_index].retain(|key, versions| {
            versions.drain(..versions.len().saturating_sub(1));
            let (Some(newest), Some(actual)) = (versions.last_mut(), actual.get(key)) else {
                return false;
            };
            let expired_bytes = newest.value_at(NOW).map_or(0, <[u8]>::len) - actual.len();
            (newest.value, newest.filtered) = (Some(actual.clone()), None);
            newest.write_times =
                match newest.write_times.take().filter(|_| had_ttl && ttl.is_some()) {
                    Some(write_times) => Some(Box::new(write_times.without_prefix(expired_bytes))),
                    None => written_now.clone(),
                };
            true
        });
        Ok(())
    }

    /// Returns the latest time such that `actual` is consistent with all unlogged writes up to that
    /// time surviving, and all later ones being lost.
    fn infer_flushed_time(&self, actual: &[Entries]) -> Result<Time, TestFailure> {
        if self.unlogged_keys.is_empty() {
            return Ok(self.now);
        }
        // A difference array: the prefix sum at a time is the number of keys consistent with it.
        let mut match_deltas = vec![0i64; (self.now - self.flushed_time) as usize + 2];
        let index_of = |time: Time| time.saturating_sub(self.flushed_time) as usize;
        for (keyspace_index, key) in &self.unlogged_keys {
            let versions = self.maps[*keyspace_index].get(key).map_or(&[][..], Vec::as_slice);
            let value = actual[*keyspace_index].get(key).map(Vec::as_slice);
            let is_consistent = |state: Option<&Version>| {
                let state = state
                    .and_then(|state| Some((state.value_at(NOW)?, state.write_times.as_deref())));
                let visible = |(visible, write_times)| {
                    self.ttl_model.visible_value(
                        *keyspace_index,
                        visible,
                        write_times,
                        value,
                        false,
                    )
                };
                state.and_then(visible) == value
            };
            let (durable, at_risk) = versions.split_at(durable_count(versions, self.flushed_time));
            let mut start_time = self.flushed_time;
            let mut state = durable.last();
            for version in at_risk {
                if is_consistent(state) {
                    match_deltas[index_of(start_time)] += 1;
                    match_deltas[index_of(version.time)] -= 1;
                }
                (start_time, state) = (version.time, Some(version));
            }
            if is_consistent(state) {
                match_deltas[index_of(start_time)] += 1;
            }
        }
        let (mut match_count, mut latest, mut best_match_count) = (0, None, 0);
        for (index, delta) in match_deltas[..match_deltas.len() - 1].iter().enumerate() {
            match_count += delta;
            best_match_count = best_match_count.max(match_count);
            if match_count == self.unlogged_keys.len() as i64 {
                latest = Some(self.flushed_time + index as u64);
            }
        }
        latest.ok_or_else(|| {
            let key_count = self.unlogged_keys.len();
            format!(
                "{key_count} keys had unlogged writes, but no flush point is consistent with more \
                 than {best_match_count} of them"
            )
        })
    }

    /// Compares a scan of a keyspace with its expected contents at `time`.
    ///
    /// # Errors
    /// Returns a description of the first difference.
    pub(super) fn check(
        &self,
        keyspace_index: usize,
        actual: &Entries,
        time: Time,
    ) -> Result<(), TestFailure> {
        let expected = self.maps[keyspace_index].iter().filter_map(|(key, versions)| {
            let actual = actual.get(key).map(Vec::as_slice);
            Some((key, self.expected_from_versions(keyspace_index, versions, time, actual)?))
        });
        compare(expected, actual).map_err(|failure| format!("keyspace {keyspace_index}: {failure}"))
    }
}

/// Returns the version that a reader at `time` sees.
fn visible_version(versions: &[Version], time: Time) -> Option<&Version> {
    versions.iter().rev().find(|version| version.time <= time)
}

/// Returns the number of versions up to and including the newest one that survives a crash.
fn durable_count(versions: &[Version], flushed_time: Time) -> usize {
    let durable =
        versions.iter().rposition(|version| version.logged || version.time <= flushed_time);
    durable.map_or(0, |index| index + 1)
}

/// Removes the versions that no reader can see and no crash can expose.
fn prune(versions: &mut Vec<Version>, flushed_time: Time, pinned_times: &BTreeMap<Time, usize>) {
    let durable = durable_count(versions, flushed_time).saturating_sub(1);
    let mut retained_count = 0;
    for index in 0..versions.len() {
        let is_needed = index >= durable || {
            let span = versions[index].time..versions[index + 1].time;
            pinned_times.range(span).next().is_some()
        };
        if is_needed {
            versions.swap(retained_count, index);
            retained_count += 1;
        }
    }
    versions.truncate(retained_count);
}

/// Compares the expected entries with the actual ones and reports the first difference.
fn compare<'a>(
    expected: impl Iterator<Item = (&'a Vec<u8>, &'a [u8])>,
    actual: &Entries,
) -> Result<(), TestFailure> {
    let mut actual = actual.iter();
    for (key, value) in expected {
        match actual.next() {
            Some((actual_key, _)) if actual_key < key => {
                return Err(format!("found unexpected key {}", format_bytes(actual_key)));
            }
            Some((actual_key, actual_value)) if actual_key == key && actual_value == value => {}
            Some((actual_key, actual_value)) if actual_key == key => {
                return Err(format!(
                    "key {} has the value {}, expected {}",
                    format_bytes(key),
                    format_bytes(actual_value),
                    format_bytes(value)
                ));
            }
            _ => return Err(format!("key {} is missing", format_bytes(key))),
        }
    }
    match actual.next() {
        Some((key, _)) => Err(format!("found unexpected key {}", format_bytes(key))),
        None => Ok(()),
    }
}

/// Formats bytes for a message, escaped and truncated to 40 bytes.
pub(super) fn format_bytes(bytes: &[u8]) -> String {
    let rest =
        if bytes.len() > 40 { format!("... ({} bytes)", bytes.len()) } else { String::new() };
    format!("{}{rest}", bytes[..bytes.len().min(40)].escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, value: &str) -> Change {
        Change::put(0, key, value)
    }

    fn scan_result(entries: &[(&str, &str)]) -> [Entries; 1] {
        [entries.iter().map(|(key, value)| (key.as_bytes().to_vec(), (*value).into())).collect()]
    }

    /// Returns an oracle with the commits of the example in the module documentation.
    fn example() -> Oracle {
        let mut oracle = Oracle::default();
        oracle.add_keyspace(None);
        oracle.write([put("a", "1")], true);
        oracle.write([put("b", "2")], false);
        oracle.write([Change::delete(0, "a")], false);
        oracle.write([put("c", "4")], true);
        oracle.write([put("b", "5")], false);
        oracle
    }

    #[test]
    fn crash_loses_only_a_suffix_of_the_unlogged_writes() {
        for valid_state in [
            &[("a", "1"), ("c", "4")][..],
            &[("a", "1"), ("b", "2"), ("c", "4")],
            &[("b", "2"), ("c", "4")],
            &[("b", "5"), ("c", "4")],
        ] {
            example().check_recovery(&scan_result(valid_state)).unwrap();
        }
        for invalid_state in [
            &[("b", "5")][..],
            &[("c", "4")],
            &[("a", "1"), ("b", "5"), ("c", "4")],
            &[("a", "1"), ("c", "4"), ("d", "6")],
            &[("a", "1"), ("c", "5")],
        ] {
            example().check_recovery(&scan_result(invalid_state)).unwrap_err();
        }
        let mut flushed = example();
        flushed.record_flush();
        flushed.check_recovery(&scan_result(&[("a", "1"), ("c", "4")])).unwrap_err();
    }

    #[test]
    fn unlogged_range_delete_is_lost_like_other_unlogged_writes() {
        let with_range_delete = || {
            let mut oracle = example();
            oracle.write([Change::delete_range(0, "b", "")], false);
            oracle
        };
        assert_eq!(with_range_delete().value_at(0, b"c", 6), None);
        with_range_delete().check_recovery(&scan_result(&[])).unwrap();
        with_range_delete().check_recovery(&scan_result(&[("b", "5"), ("c", "4")])).unwrap();
        with_range_delete().check_recovery(&scan_result(&[("b", "5")])).unwrap_err();
    }

    #[test]
    fn pinned_versions_are_kept_until_unpinned() {
        let mut oracle = Oracle::default();
        oracle.add_keyspace(None);
        oracle.write([put("a", "1")], true);
        oracle.pin(1);
        for value in ["2", "3", "4"] {
            oracle.write([put("a", value)], true);
        }
        oracle.write([Change::delete(0, "a")], true);
        let unbounded = (Bound::Unbounded, Bound::Unbounded);
        assert_eq!(oracle.value_at(0, b"a", 1), Some(&b"1"[..]));
        assert_eq!(oracle.first_expected(0, 1, unbounded, None), Some((&b"a"[..], &b"1"[..])));
        assert_eq!(oracle.last_expected(0, oracle.now(), unbounded, None), None);
        oracle.unpin(1);
        oracle.write([Change::delete(0, "a")], true);
        assert!(oracle.maps[0].is_empty());
    }
}
