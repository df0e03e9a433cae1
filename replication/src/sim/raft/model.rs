//! The sequential specification of one partition. It shares no code with the engine.

use super::history::{KeyState, number_of};
use crate::request::{
    Condition, Expectation, KeyChange, Step, Transaction, Verdict, Version, VersionedValue,
};
use crate::storage::{Key, Span};
use std::collections::BTreeMap;

/// Every state of a partition. State `n` is the result of the first `n` writes.
#[derive(Debug, Default)]
pub(super) struct Model {
    /// The values of each key, oldest first, with the first state that has each.
    values: BTreeMap<Key, Vec<(usize, Option<VersionedValue>)>>,
    /// The version of each write.
    versions: Vec<Version>,
}

impl Model {
    pub(super) fn last_state(&self) -> usize {
        self.versions.len()
    }

    /// Returns the version of the last write in `state`.
    pub(super) fn version(&self, state: usize) -> Version {
        state.checked_sub(1).map_or(Version(0), |index| self.versions[index])
    }

    pub(super) fn get(&self, state: usize, key: &Key) -> Option<&VersionedValue> {
        let values = self.values.get(key)?;
        values[..values.partition_point(|(first, _)| *first <= state)].last()?.1.as_ref()
    }

    /// Returns the keys in `span` that have a value, in order.
    pub(super) fn scan(&self, state: usize, span: &Span) -> Vec<KeyState> {
        let keys = self.values.keys().filter(|key| span.contains(key.stored()));
        keys.filter_map(|key| Some((key.clone(), Some(self.get(state, key)?.clone())))).collect()
    }

    /// Returns the changes of the keys in `span`, by version and key.
    pub(super) fn changes(&self, span: &Span) -> Vec<KeyChange> {
        let mut changes = Vec::new();
        for (key, values) in self.values.iter().filter(|(key, _)| span.contains(key.stored())) {
            changes.extend(values.iter().map(|(state, value)| KeyChange {
                key: key.clone(),
                version: self.version(*state),
                value: value.as_ref().map(|it| it.value.clone()),
                expires: value.as_ref().and_then(|it| it.expires),
            }));
        }
        changes.sort_by_key(|change| change.version);
        changes
    }

    /// Returns the verdict that `transaction` gets in `state`, if its writes get `version`.
    pub(super) fn verdict(&self, state: usize, it: &Transaction, version: Version) -> Verdict {
        self.evaluate(state, it, version, &mut BTreeMap::new())
    }

    /// Runs `transaction` on the last state. If it commits, its writes form a new state.
    pub(super) fn apply(&mut self, transaction: &Transaction, version: Version) -> Verdict {
        let mut writes = BTreeMap::new();
        let verdict = self.evaluate(self.last_state(), transaction, version, &mut writes);
        if matches!(verdict, Verdict::Committed(_)) {
            self.versions.push(version);
            for (key, value) in writes {
                self.values.entry(key).or_default().push((self.versions.len(), value));
            }
        }
        verdict
    }

    fn evaluate(
        &self,
        state: usize,
        transaction: &Transaction,
        version: Version,
        writes: &mut BTreeMap<Key, Option<VersionedValue>>,
    ) -> Verdict {
        let holds = |it: &Condition| match (&it.expectation, self.get(state, &it.key)) {
            (Expectation::Range { min, max }, found) => {
                number_of(found).is_some_and(|count| *min <= count && count <= *max)
            }
            (expectation, None) => *expectation == Expectation::Absent,
            (Expectation::Absent, Some(_)) => false,
            (Expectation::Present, Some(_)) => true,
            (Expectation::Version(version), Some(found)) => found.version == *version,
            (Expectation::Value(value), Some(found)) => found.value == value,
        };
        let conditions = transaction.conditions.iter();
        if let Some(index) = conditions.clone().position(|condition| !holds(condition)) {
            let current = conditions.map(|it| self.get(state, &it.key).cloned()).collect();
            return Verdict::ConditionFailed { index: index as u32, current };
        }
        let mut results = Vec::new();
        for (index, step) in (0..).zip(&transaction.steps) {
            let key = step.key();
            let old = writes.get(key).cloned().unwrap_or_else(|| self.get(state, key).cloned());
            let (new, result) = match step {
                Step::Get(_) => {
                    results.push(old);
                    continue;
                }
                Step::Put { value, expires, .. } => (
                    Some(VersionedValue { value: value.clone(), version, expires: *expires }),
                    None,
                ),
                Step::Delete(_) => (None, None),
                Step::Replace { value, expires, .. } => {
                    let expires = old.map_or(*expires, |old| old.expires);
                    (Some(VersionedValue { value: value.clone(), version, expires }), None)
                }
                Step::Touch { expires, .. } => {
                    let new = old.map(|old| VersionedValue { version, expires: *expires, ..old });
                    (new.clone(), new.map(|new| VersionedValue { value: "".into(), ..new }))
                }
                Step::Increment { delta, expires, .. } => {
                    let Some(number) = number_of(old.as_ref()) else {
                        return Verdict::NotACounter(index);
                    };
                    let Some(sum) = number.checked_add(*delta) else {
                        return Verdict::Overflow(index);
                    };
                    let expires = old.map_or(*expires, |old| old.expires);
                    let new = VersionedValue { value: sum.to_string().into(), version, expires };
                    (Some(new.clone()), Some(new))
                }
            };
            writes.insert(key.clone(), new);
            results.push(result);
        }
        Verdict::Committed(results)
    }
}
