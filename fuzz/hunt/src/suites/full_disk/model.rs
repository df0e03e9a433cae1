//! The expected contents of the database.
//!
//! A commit that only deletes cannot carry a commit counter, because that would make it a write
//! that adds data. The model therefore keeps an undo log, and finds the prefix that survived a
//! crash by undoing commits until it matches the database.

use super::config::{EXPIRING, KEYSPACES, TTL};
use crate::runner::TestFailure;
use crate::workload::{Change, ChangeKind, Contents};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A keyspace number and a key.
pub(super) type Key = (u8, Vec<u8>);

struct Entry {
    value: Vec<u8>,
    /// The time from which the entry may have expired.
    expiry_time: Duration,
}

#[derive(Default)]
pub(super) struct Model {
    entries: BTreeMap<Key, Entry>,
    /// The entries that each commit replaced, for the commits that are not known to be durable.
    undo_log: Vec<Vec<(Key, Option<Entry>)>>,
    live_bytes: u64,
}

impl Model {
    /// Returns the size of all keys and values.
    pub(super) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Returns all keys in order, with their values.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&Key, &[u8])> {
        self.entries.iter().map(|(key, entry)| (key, &entry.value[..]))
    }

    /// Applies a commit that starts at `now`.
    pub(super) fn apply(&mut self, commit: &[Change], now: Duration) {
        let mut replaced = Vec::new();
        for change in commit {
            let key = (change.keyspace, change.key.clone());
            let value = match &change.kind {
                ChangeKind::Put(value) => Some(value.clone()),
                ChangeKind::Merge(operand) => {
                    let old = self.entries.get(&key).map_or(&[][..], |entry| &entry.value);
                    Some([old, operand].concat())
                }
                ChangeKind::Delete => None,
                ChangeKind::DeleteRangeTo(_) => {
                    let following = self.entries.range(key..).map(|(key, _)| key.clone());
                    let covered: Vec<Key> =
                        following.take_while(|key| change.affects(key.0, &key.1)).collect();
                    for key in covered {
                        replaced.push((key.clone(), self.replace(key, None)));
                    }
                    continue;
                }
            };
            let expiry_time = if change.keyspace == EXPIRING { now + TTL } else { Duration::MAX };
            let entry = value.map(|value| Entry { value, expiry_time });
            replaced.push((key.clone(), self.replace(key, entry)));
        }
        self.undo_log.push(replaced);
    }

    fn replace(&mut self, key: Key, entry: Option<Entry>) -> Option<Entry> {
        let key_bytes = key.1.len();
        let size = |entry: &Entry| (key_bytes + entry.value.len()) as u64;
        self.live_bytes += entry.as_ref().map_or(0, size);
        let old = match entry {
            Some(entry) => self.entries.insert(key, entry),
            None => self.entries.remove(&key),
        };
        self.live_bytes -= old.as_ref().map_or(0, size);
        old
    }

    /// Returns the keys that the last commit affected. It must not be durable yet.
    pub(super) fn last_keys(&self) -> Vec<Key> {
        self.undo_log.last().into_iter().flatten().map(|(key, _)| key.clone()).collect()
    }

    /// Undoes the last commit, which must not be durable yet.
    pub(super) fn undo(&mut self) {
        for (key, entry) in self.undo_log.pop().into_iter().flatten().rev() {
            self.replace(key, entry);
        }
    }

    /// Records that all commits so far must survive a power cut.
    pub(super) fn record_durable(&mut self) {
        self.undo_log.clear();
    }

    /// Records a dropped keyspace. The drop is durable even if earlier commits are not.
    pub(super) fn drop_keyspace(&mut self, keyspace: u8) {
        let keys: Vec<Key> = self.entries.keys().filter(|key| key.0 == keyspace).cloned().collect();
        for key in keys {
            self.replace(key, None);
        }
        for replaced in &mut self.undo_log {
            replaced.retain(|(key, _)| key.0 != keyspace);
        }
    }

    /// Returns true if a read of `key` that ends at `now` may return `actual`.
    pub(super) fn allows(&self, key: &Key, actual: Option<&[u8]>, now: Duration) -> bool {
        match (self.entries.get(key), actual) {
            (Some(entry), Some(value)) => entry.value == value,
            (Some(entry), None) => now >= entry.expiry_time,
            (None, actual) => actual.is_none(),
        }
    }

    /// Checks the contents of a reopened database, which may lack up to `lost_count_max` of the
    /// last commits that are not durable. Adopts those contents, and returns the number of lost
    /// commits.
    pub(super) fn check_recovered(
        &mut self,
        actual: &Contents,
        lost_count_max: usize,
        now: Duration,
    ) -> Result<u64, TestFailure> {
        let is_wrong =
            |model: &Model, key: &Key| !model.allows(key, actual.get(key).map(Vec::as_slice), now);
        let all_keys = self.entries.keys().chain(actual.keys());
        let mut wrong_keys: BTreeSet<Key> =
            all_keys.filter(|key| is_wrong(self, key)).cloned().collect();
        let mut lost_count = 0;
        while let Some(key) = wrong_keys.first() {
            if lost_count == lost_count_max || self.undo_log.is_empty() {
                return Err(format!(
                    "the contents are no allowed prefix of the commits: without the last \
                     {lost_count}, {} keys differ, first {} in {:?}",
                    wrong_keys.len(),
                    key.1.escape_ascii(),
                    KEYSPACES[usize::from(key.0)]
                ));
            }
            let keys = self.last_keys();
            self.undo();
            lost_count += 1;
            for key in keys {
                match is_wrong(self, &key) {
                    true => wrong_keys.insert(key),
                    false => wrong_keys.remove(&key),
                };
            }
        }
        let expired = self.entries.keys().filter(|key| !actual.contains_key(key));
        for key in expired.cloned().collect::<Vec<Key>>() {
            self.replace(key, None);
        }
        self.record_durable();
        Ok(lost_count as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_prefix_with_every_required_commit_passes() {
        let check = |keys: &[&str], lost_count_max| {
            let mut model = Model::default();
            model.apply(&[Change::put(0, "a", "1"), Change::put(0, "b", "1")], Duration::ZERO);
            model.record_durable();
            model.apply(&[Change::delete_range(0, "b", "")], Duration::ZERO);
            model.apply(&[Change::merge(0, "c", "1")], Duration::ZERO);
            let entries = keys.iter().map(|key| ((0, key.as_bytes().to_vec()), b"1".to_vec()));
            model.check_recovered(&entries.collect(), lost_count_max, Duration::ZERO).ok()
        };
        assert_eq!(check(&["a", "c"], 0), Some(0));
        assert_eq!(check(&["a", "b"], usize::MAX), Some(2));
        assert_eq!(check(&["a", "b"], 1), None, "an acknowledged commit is lost");
        assert_eq!(check(&[], usize::MAX), None, "a durable commit is lost");
        assert_eq!(check(&["a", "b", "c"], usize::MAX), None, "the commits have a gap");
    }
}
