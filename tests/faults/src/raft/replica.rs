//! A copy of the Raft keyspace that is built only from its change stream, and checks that stream.

#[cfg(test)]
mod tests;

use super::history::{KeySet, Operation, Version};
use super::wire::{FullKey, full_key};
use crate::check::{Check, Verdict};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use treering_client::proto::changes_response::Change;
use treering_client::proto::{Value, scan_response};

/// A change that the replica has received.
struct Arrival {
    version: Version,
    /// The index of the first consistent point that includes it.
    point: usize,
    /// The new value if that is a number, and otherwise 0.
    balance: i64,
}

#[derive(Default)]
pub(super) struct Replica {
    values: BTreeMap<FullKey, Value>,
    arrivals: BTreeMap<FullKey, Vec<Arrival>>,
    /// For each consistent point, the start of its call.
    points: Vec<Duration>,
    violation: Option<(Check, String)>,
    is_finished: bool,
}

impl Replica {
    /// Records a violation, unless there is an earlier one.
    pub(super) fn fail(&mut self, check: Check, description: String) {
        self.violation.get_or_insert((check, description));
    }

    /// Applies a change, which must be newer than the key's last one and have its value as the old.
    pub(super) fn apply(&mut self, change: Change) {
        let (key, version) = ((change.key, change.sort), change.version);
        let last = self.arrivals_of(&key).last().map_or(0, |it| it.version);
        if version <= last {
            self.fail(
                Check::ChangeOutOfOrder,
                format!("{key:?} got version {version} after {last}"),
            );
        } else if !change.is_old_value_known
            || change.value.as_ref().is_some_and(|it| it.version != version)
        {
            let problem = "lacks its old value, or its value has another version";
            self.fail(Check::BadResponse, format!("change {version} of {key:?} {problem}"));
        } else if change.old_value.as_ref() != self.values.get(&key) {
            let description =
                format!("the old value in change {version} of {key:?} is not that of {last}");
            self.fail(Check::ChangeMissing, description);
        }
        let number =
            change.value.as_ref().and_then(|it| str::from_utf8(&it.value).ok()?.parse().ok());
        let arrival = Arrival { version, point: self.points.len(), balance: number.unwrap_or(0) };
        self.arrivals.entry(key.clone()).or_default().push(arrival);
        match change.value {
            Some(value) => self.values.insert(key, value),
            None => self.values.remove(&key),
        };
    }

    /// Records the consistent point of the call that began at `called_at`.
    pub(super) fn mark_consistent(&mut self, called_at: Duration) {
        self.points.push(called_at);
    }

    /// Compares the replica with a scan of the keyspace, after the last change.
    pub(super) fn finish(&mut self, scan: &[scan_response::Entry]) {
        self.is_finished = true;
        let entries = scan
            .iter()
            .filter_map(|it| Some(((it.key.clone(), it.sort.clone()), it.values.first()?.clone())));
        let scanned: BTreeMap<_, _> = entries.collect();
        let mut keys = scanned.keys().chain(self.values.keys());
        if let Some(key) = keys.find(|key| scanned.get(key) != self.values.get(key)) {
            let [own, other] = [&self.values, &scanned].map(|it| it.get(key).map(|it| it.version));
            let description =
                format!("{key:?} at version {own:?} differs from {other:?} in the scan");
            self.fail(Check::ReplicaDiffers, description);
        }
    }

    /// Returns the number of changes, and of the distinct consistent points between them.
    pub(super) fn counts(&self) -> (usize, usize) {
        let arrivals = || self.arrivals.values().flatten();
        let points: BTreeSet<_> = arrivals().map(|it| it.point).collect();
        (arrivals().count(), points.len().saturating_sub(1))
    }

    /// Checks the stream so far. Before [`Replica::finish`], the verdict is never `Valid`.
    pub(super) fn check(&self, history: &BTreeMap<KeySet, Vec<Operation>>) -> Verdict {
        let mut violations = history.iter().filter_map(|(&set, operations)| {
            let mut writes = operations.iter().enumerate().filter_map(|(id, operation)| {
                let (check, problem) = self.find_misplaced(set, operation)?;
                Some((check, format!("write {id} of {set} {problem}")))
            });
            self.find_wrong_total(set).or_else(|| writes.next())
        });
        match self.violation.clone().or_else(|| violations.next()) {
            Some((check, description)) => Verdict::Violated(check, description),
            None if self.is_finished => Verdict::Valid,
            None => Verdict::Undecided,
        }
    }

    fn arrivals_of(&self, key: &FullKey) -> &[Arrival] {
        self.arrivals.get(key).map_or(&[], Vec::as_slice)
    }

    fn find_wrong_total(&self, set: KeySet) -> Option<(Check, String)> {
        let keys = set.workload.is_bank().then(|| set.workload.keys())?;
        let accounts: Vec<_> = keys.map(|key| self.arrivals_of(&full_key(set, key))).collect();
        self.points.iter().enumerate().find_map(|(point, called_at)| {
            let latest = accounts.iter().filter_map(|it| it.iter().rfind(|it| it.point <= point));
            let total: i128 = latest.map(|it| i128::from(it.balance)).sum();
            let describe =
                || format!("{set} had a total of {total} for the call at {called_at:.4?}");
            (total != 0).then(|| (Check::WrongTotal, describe()))
        })
    }

    /// Describes how the changes of an acknowledged write are missing, late or divided.
    fn find_misplaced(&self, set: KeySet, write: &Operation) -> Option<(Check, String)> {
        let version = write.version().filter(|_| write.is_committed())?;
        let entries: BTreeMap<_, _> =
            write.entries().into_iter().filter(|it| write.request.writes(it.0)).collect();
        let mut points = BTreeSet::new();
        for (key, entry) in entries {
            let arrival =
                self.arrivals_of(&full_key(set, key)).iter().find(|it| it.version == version);
            points.insert(match arrival {
                Some(arrival) => arrival.point,
                // The key may have been absent. Otherwise its next old value or the scan differs.
                None if entry.is_none() => continue,
                None if self.is_finished => {
                    return Some((Check::ChangeMissing, format!("has no change of {key:?}")));
                }
                None => self.points.len(),
            });
        }
        let called_at = self.points[..*points.last()?].last()?;
        let problem = match points.len() {
            1 if *called_at <= write.end => return None,
            1 => "is not in",
            _ => "is only partly in",
        };
        Some((
            Check::InconsistentPoint,
            format!("{problem} the point of the call at {called_at:.4?}"),
        ))
    }
}
