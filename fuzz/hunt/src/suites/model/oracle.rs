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

use super::compaction_filter::{Filtered, is_unmarked};
use super::span::Span;
use super::ttl::{TtlModel, WriteTimes};
use crate::runner::Failure;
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
    pinned: BTreeMap<Time, usize>,
    /// All commits up to this time are known to be flushed.
    flushed: Time,
    /// The keys that have unlogged writes after `flushed_time`.
    unlogged: BTreeSet<(usize, Vec<u8>)>,
    first_unlogged: Option<Time>,
    /// The start times of open transactions. For conflict detection, `changed_spans` holds the key
    /// spans written after the oldest of them, in commit order.
    watched: BTreeSet<Time>,
    changed: VecDeque<(Time, Span)>,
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
        let left = self.maps.len();
        self.unlogged.retain(|(keyspace_index, _)| *keyspace_index < left);
        self.changed.retain(|(_, span)| span.keyspace < left);
    }

    /// Returns true if the key has a write that a crash may lose.
    pub(super) fn has_unlogged_write(&self, keyspace_index: usize, key: &[u8]) -> bool {
        self.unlogged.contains(&(keyspace_index, key.to_vec()))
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
        *self.pinned.entry(time).or_default() += 1;
    }

    pub(super) fn unpin(&mut self, time: Time) {
        if let Some(count) = self.pinned.get_mut(&time) {
            *count -= 1;
            if *count == 0 {
                self.pinned.remove(&time);
            }
        }
    }

    /// Replaces the set of watched times. From now on, changes after the oldest one are retained.
    pub(super) fn watch(&mut self, times: impl IntoIterator<Item = Time>) {
        self.watched = times.into_iter().collect();
        let oldest = self.watched.first().copied().unwrap_or(Time::MAX);
        let obsolete = self.changed.partition_point(|(time, _)| *time <= oldest);
        self.changed.drain(..obsolete);
    }

    /// Returns the spans changed after the watched time `since`, oldest first.
    pub(super) fn changed_after(&self, since: Time) -> impl Iterator<Item = &Span> {
        let from = self.changed.partition_point(|(time, _)| *time <= since);
        self.changed.range(from..).map(|(_, span)| span)
    }

    /// Records that all commits so far are flushed.
    pub(super) fn flush(&mut self) {
        self.flushed = self.now;
        self.unlogged.clear();
        self.first_unlogged = None;
    }

    /// Applies one commit.
    pub(super) fn write(&mut self, changes: impl IntoIterator<Item = Change>, logged: bool) {
        self.now += 1;
        if !logged {
            self.first_unlogged.get_or_insert(self.now);
        }
        for change in changes {
            if !self.watched.is_empty() {
                self.changed.push_back((self.now, Span::of(&change)));
            }
            let Change { keyspace, key, kind } = change;
            let keyspace_index = usize::from(keyspace);
            match kind {
                ChangeKind::Put(value) => self.set(keyspace_index, key, Some(value), logged),
                ChangeKind::Merge(operand) => self.append(keyspace_index, key, &operand, logged),
                ChangeKind::Delete => self.set(keyspace_index, key, None, logged),
                ChangeKind::DeleteRangeTo(end) => {
                    // Model a range delete as a point delete of every known key in the range.
                    let inside =
                        self.entries(keyspace_index, bounds(&key, &end)).into_iter().flatten();
                    let inside: Vec<_> = inside.map(|(key, _)| key.clone()).collect();
                    inside.into_iter().for_each(|key| self.set(keyspace_index, key, None, logged));
                }
            }
        }
    }

    /// Appends a merge operand to the newest value of a key, as part of the current commit.
    fn append(&mut self, keyspace_index: usize, key: Vec<u8>, operand: &[u8], logged: bool) {
        let before = self.maps[keyspace_index].get(&key).and_then(|versions| versions.last());
        let value = before.and_then(|last| last.value_at(NOW));
        let appended = [value.unwrap_or_default(), operand].concat();
        let before = before.and_then(|last| Some((value?.len(), last.write_times.clone()?)));
        self.set(keyspace_index, key.clone(), Some(appended), logged);
        let last = self.maps[keyspace_index].get_mut(&key).and_then(|versions| versions.last_mut());
        if let (Some(last), Some((length, age))) = (last, before) {
            last.write_times = Some(Box::new(age.merged(length, self.ttl_model.clock.now())));
        }
    }

    /// Applies the changes that a compaction filter made in a keyspace.
    pub(super) fn filter(&mut self, keyspace_index: usize, changes: &[Filtered]) {
        self.now += 1;
        for Filtered { key, value, replacement } in changes {
            for version in self.maps[keyspace_index].get_mut(key).into_iter().flatten() {
                // Keep any operands that were appended after the filtered value.
                let rest = version.value_at(NOW).and_then(|whole| whole.strip_prefix(&value[..]));
                if let Some(rest) = rest {
                    let is_removed = replacement.is_none() && rest.is_empty();
                    let whole = [replacement.as_deref().unwrap_or_default(), rest].concat();
                    version.filtered = Some(Box::new((self.now, (!is_removed).then_some(whole))));
                }
            }
        }
    }

    /// Checks that the compaction filter has processed every current value. Call this after a full
    /// compaction with no snapshots open.
    ///
    /// # Errors
    /// Fails if a value remains that the filter would remove or replace.
    pub(super) fn check_filter_applied(&self, keyspace_index: usize) -> Result<(), Failure> {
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
    fn set(&mut self, keyspace_index: usize, key: Vec<u8>, value: Option<Vec<u8>>, logged: bool) {
        if !logged {
            self.unlogged.insert((keyspace_index, key.clone()));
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
        prune(versions, self.flushed, &self.pinned);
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
        found: Option<&[u8]>,
    ) -> Option<&[u8]> {
        self.expected_from_versions(
            keyspace_index,
            self.maps[keyspace_index].get(key)?,
            time,
            found,
        )
    }

    fn expected_from_versions<'a>(
        &self,
        keyspace_index: usize,
        versions: &'a [Version],
        time: Time,
        found: Option<&[u8]>,
    ) -> Option<&'a [u8]> {
        let version = visible_version(versions, time)?;
        let value = version.value_at(time)?;
        self.ttl_model.visible_value(
            keyspace_index,
            value,
            version.write_times.as_deref(),
            found,
            time == NOW,
        )
    }

    /// Returns the expected entries within `bounds` at `time`, given that the reader saw `actual`.
    pub(super) fn all_in(
        &self,
        keyspace_index: usize,
        time: Time,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
        found: &Entries,
    ) -> Entries {
        let entries = self.entries(keyspace_index, bounds).into_iter().flatten();
        let visible = |(key, versions): (&Vec<u8>, &Vec<Version>)| {
            let found = found.get(key).map(Vec::as_slice);
            Some((
                key.clone(),
                self.expected_from_versions(keyspace_index, versions, time, found)?.to_vec(),
            ))
        };
        entries.filter_map(visible).collect()
    }

    /// Returns the first expected entry within `bounds` at `time`, given that the reader saw
    /// `actual`.
    pub(super) fn first_in(
        &self,
        keyspace_index: usize,
        time: Time,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
        found: Option<(&[u8], &[u8])>,
    ) -> Option<(&[u8], &[u8])> {
        let mut entries = self.entries(keyspace_index, bounds)?;
        entries.find_map(|entry| self.entry(keyspace_index, entry, time, found))
    }

    /// Returns the last expected entry within `bounds` at `time`, given that the reader saw
    /// `actual`.
    pub(super) fn last_in(
        &self,
        keyspace_index: usize,
        time: Time,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
        found: Option<(&[u8], &[u8])>,
    ) -> Option<(&[u8], &[u8])> {
        let entries = self.entries(keyspace_index, bounds)?;
        entries.rev().find_map(|entry| self.entry(keyspace_index, entry, time, found))
    }

    fn entry<'a>(
        &self,
        keyspace_index: usize,
        (key, versions): (&'a Vec<u8>, &'a Vec<Version>),
        time: Time,
        found: Option<(&[u8], &[u8])>,
    ) -> Option<(&'a [u8], &'a [u8])> {
        let found = found.filter(|(found, _)| found == key).map(|(_, value)| value);
        Some((&key[..], self.expected_from_versions(keyspace_index, versions, time, found)?))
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
    pub(super) fn check_recovery(&mut self, found: &[Entries]) -> Result<(), Failure> {
        let last_flushed = self.last_flushed(found)?;
        for (keyspace_index, key) in std::mem::take(&mut self.unlogged) {
            if let Some(versions) = self.maps[keyspace_index].get_mut(&key) {
                versions.retain(|version| version.logged || version.time <= last_flushed);
            }
        }
        self.pinned.clear();
        self.flushed = self.now;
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
        found
            .iter()
            .enumerate()
            .try_for_each(|(keyspace_index, found)| self.check(keyspace_index, found, NOW))
    }

    /// Changes the TTL of a keyspace and adopts `actual` as its contents. The caller must ensure
    /// that no snapshot is open and that no write can be lost in a crash.
    ///
    /// # Errors
    /// Fails if `actual` is not valid under the old TTL.
    pub(super) fn set_ttl(
        &mut self,
        keyspace_index: usize,
        ttl: Option<Duration>,
        found: &Entries,
    ) -> Result<(), Failure> {
        self.check(keyspace_index, found, NOW)?;
        let had_ttl = self.ttl_model.has_ttl(keyspace_index);
        self.ttl_model.set_ttl(keyspace_index, ttl);
        let written_now = self.ttl_model.write_times(keyspace_index);
        self.maps[keyspace_index].retain(|key, versions| {
            versions.drain(..versions.len().saturating_sub(1));
            let (Some(newest), Some(found)) = (versions.last_mut(), found.get(key)) else {
                return false;
            };
            let expired_bytes = newest.value_at(NOW).map_or(0, <[u8]>::len) - found.len();
            (newest.value, newest.filtered) = (Some(found.clone()), None);
            newest.write_times =
                match newest.write_times.take().filter(|_| had_ttl && ttl.is_some()) {
                    Some(age) => Some(Box::new(age.without_prefix(expired_bytes))),
                    None => written_now.clone(),
                };
            true
        });
        Ok(())
    }

    /// Returns the latest time such that `actual` is consistent with all unlogged writes up to that
    /// time surviving, and all later ones being lost.
    fn last_flushed(&self, found: &[Entries]) -> Result<Time, Failure> {
        if self.unlogged.is_empty() {
            return Ok(self.now);
        }
        // A difference array: the prefix sum at a time is the number of keys consistent with it.
        let mut allowed = vec![0i64; (self.now - self.flushed) as usize + 2];
        let index_of = |time: Time| time.saturating_sub(self.flushed) as usize;
        for (keyspace_index, key) in &self.unlogged {
            let versions = self.maps[*keyspace_index].get(key).map_or(&[][..], Vec::as_slice);
            let value = found[*keyspace_index].get(key).map(Vec::as_slice);
            let fits = |state: Option<&Version>| {
                let state = state
                    .and_then(|state| Some((state.value_at(NOW)?, state.write_times.as_deref())));
                let visible = |(visible, age)| {
                    self.ttl_model.visible_value(*keyspace_index, visible, age, value, false)
                };
                state.and_then(visible) == value
            };
            let (durable, at_risk) = versions.split_at(durable_count(versions, self.flushed));
            let mut from = self.flushed;
            let mut state = durable.last();
            for version in at_risk {
                if fits(state) {
                    allowed[index_of(from)] += 1;
                    allowed[index_of(version.time)] -= 1;
                }
                (from, state) = (version.time, Some(version));
            }
            if fits(state) {
                allowed[index_of(from)] += 1;
            }
        }
        let (mut sum, mut latest, mut most) = (0, None, 0);
        for (index, change) in allowed[..allowed.len() - 1].iter().enumerate() {
            sum += change;
            most = most.max(sum);
            if sum == self.unlogged.len() as i64 {
                latest = Some(self.flushed + index as u64);
            }
        }
        latest.ok_or_else(|| {
            let keys = self.unlogged.len();
            format!(
                "{keys} keys had unlogged writes, but no flush point is consistent with more than \
                 {most} of them"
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
        found: &Entries,
        time: Time,
    ) -> Result<(), Failure> {
        let expected = self.maps[keyspace_index].iter().filter_map(|(key, versions)| {
            let found = found.get(key).map(Vec::as_slice);
            Some((key, self.expected_from_versions(keyspace_index, versions, time, found)?))
        });
        compare(expected, found).map_err(|failure| format!("keyspace {keyspace_index}: {failure}"))
    }
}

/// Returns the version that a reader at `time` sees.
fn visible_version(versions: &[Version], time: Time) -> Option<&Version> {
    versions.iter().rev().find(|version| version.time <= time)
}

/// Returns the number of versions up to and including the newest one that survives a crash.
fn durable_count(versions: &[Version], flushed: Time) -> usize {
    let durable = versions.iter().rposition(|version| version.logged || version.time <= flushed);
    durable.map_or(0, |index| index + 1)
}

/// Removes the versions that no reader can see and no crash can expose.
fn prune(versions: &mut Vec<Version>, flushed: Time, pinned: &BTreeMap<Time, usize>) {
    let durable = durable_count(versions, flushed).saturating_sub(1);
    let mut kept = 0;
    for index in 0..versions.len() {
        let is_needed = index >= durable || {
            let span = versions[index].time..versions[index + 1].time;
            pinned.range(span).next().is_some()
        };
        if is_needed {
            versions.swap(kept, index);
            kept += 1;
        }
    }
    versions.truncate(kept);
}

/// Compares the expected entries with the actual ones and reports the first difference.
fn compare<'a>(
    expected: impl Iterator<Item = (&'a Vec<u8>, &'a [u8])>,
    found: &Entries,
) -> Result<(), Failure> {
    let mut found = found.iter();
    for (key, value) in expected {
        match found.next() {
            Some((other, _)) if other < key => {
                return Err(format!("found unexpected key {}", format_bytes(other)));
            }
            Some((other, actual)) if other == key && actual == value => {}
            Some((other, actual)) if other == key => {
                return Err(format!(
                    "key {} has the value {}, expected {}",
                    format_bytes(key),
                    format_bytes(actual),
                    format_bytes(value)
                ));
            }
            _ => return Err(format!("key {} is missing", format_bytes(key))),
        }
    }
    match found.next() {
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

    fn found(entries: &[(&str, &str)]) -> [Entries; 1] {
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
        for good in [
            &[("a", "1"), ("c", "4")][..],
            &[("a", "1"), ("b", "2"), ("c", "4")],
            &[("b", "2"), ("c", "4")],
            &[("b", "5"), ("c", "4")],
        ] {
            example().check_recovery(&found(good)).unwrap();
        }
        for bad in [
            &[("b", "5")][..],
            &[("c", "4")],
            &[("a", "1"), ("b", "5"), ("c", "4")],
            &[("a", "1"), ("c", "4"), ("d", "6")],
            &[("a", "1"), ("c", "5")],
        ] {
            example().check_recovery(&found(bad)).unwrap_err();
        }
        let mut flushed = example();
        flushed.flush();
        flushed.check_recovery(&found(&[("a", "1"), ("c", "4")])).unwrap_err();
    }

    #[test]
    fn unlogged_range_delete_is_lost_like_other_unlogged_writes() {
        let ranged = || {
            let mut oracle = example();
            oracle.write([Change::delete_range(0, "b", "")], false);
            oracle
        };
        assert_eq!(ranged().value_at(0, b"c", 6), None);
        ranged().check_recovery(&found(&[])).unwrap();
        ranged().check_recovery(&found(&[("b", "5"), ("c", "4")])).unwrap();
        ranged().check_recovery(&found(&[("b", "5")])).unwrap_err();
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
        let all = (Bound::Unbounded, Bound::Unbounded);
        assert_eq!(oracle.value_at(0, b"a", 1), Some(&b"1"[..]));
        assert_eq!(oracle.first_in(0, 1, all, None), Some((&b"a"[..], &b"1"[..])));
        assert_eq!(oracle.last_in(0, oracle.now(), all, None), None);
        oracle.unpin(1);
        oracle.write([Change::delete(0, "a")], true);
        assert!(oracle.maps[0].is_empty());
    }
}
