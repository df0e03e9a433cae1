//! Tracks the expected database contents for workloads that continue after a failed commit.
//!
//! A [`History`](super::History) ends at its first error. Here errors can occur anywhere, and a
//! failed commit may or may not have been applied. Each commit therefore also writes a unique
//! marker key that is never deleted. The markers in a database identify the commits that it
//! contains. The database is correct only if it equals the result of applying exactly those commits
//! to the base state.

use super::change::{ChangeKind, map_view};
use super::history::{Commit, Contents};
use crate::runner::TestFailure;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The durability that a commit is known to have.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CommitOutcome {
    /// The commit must survive a power cut.
    Durable,
    /// The commit must survive a process kill.
    Acknowledged,
    /// The commit was acknowledged, but not synced before a power cut. It may have been lost, but
    /// only together with all later commits.
    Uncertain,
    /// The commit returned an error. It may or may not have been applied.
    Failed,
}

/// The kind of crash, which determines the commits that must survive.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CrashKind {
    /// A process kill: every acknowledged commit must survive.
    Kill,
    /// A power cut: every durable commit must survive.
    PowerCut,
}

#[derive(Clone, Debug)]
struct Entry {
    commit: Arc<Commit>,
    marker_key: Vec<u8>,
    outcome: CommitOutcome,
    /// Whether the commit was visible in the open database, or `None` if that was not checked.
    visible: Option<bool>,
}

impl Entry {
    /// Returns true if the commit is part of the commit order that readers observed.
    fn is_in_commit_order(&self) -> bool {
        self.outcome != CommitOutcome::Failed || self.visible == Some(true)
    }
}

/// The values that a read may return for each keyspace number and key. `None` means not found. Keys
/// that are not in the map must not be found.
pub type AllowedValues = BTreeMap<(u8, Vec<u8>), Vec<Option<Vec<u8>>>>;

/// A model of a database in which commits can fail. It records each commit's outcome and checks
/// database contents against them.
#[derive(Clone, Debug, Default)]
pub struct CommitTracker {
    /// The contents found by the last recovery. They must survive any crash.
    base: Arc<Contents>,
    entries: Vec<Entry>,
    allowed_values: AllowedValues,
    /// Keyspaces that must exist. Those in `failed_keyspaces` may exist, although their creation
    /// failed.
    keyspaces: Vec<String>,
    failed_keyspaces: Vec<String>,
}

/// The prefix of all marker keys. It sorts after all other keys of a workload.
pub const MARKER_PREFIX: &[u8] = b"~";

/// Returns the marker key that commit `number` writes in the default keyspace.
pub fn marker_key(number: usize) -> Vec<u8> {
    format!("~mark{number:06}").into_bytes()
}

impl CommitTracker {
    /// Records a commit and its outcome. `number` identifies the commit's marker key.
    pub fn record(&mut self, number: usize, commit: &Arc<Commit>, outcome: CommitOutcome) {
        let add_candidate = |candidates: &mut Vec<Option<Vec<u8>>>, value: Option<&Vec<u8>>| {
            if outcome != CommitOutcome::Failed {
                candidates.clear();
            }
            candidates.push(value.cloned());
        };
        for change in commit.iter() {
            let full_key = (change.keyspace, change.key.clone());
            let value = match &change.kind {
                ChangeKind::Put(value) => Some(value),
                ChangeKind::Merge(operand) => {
                    let candidates = self.allowed_values.entry(full_key).or_insert(vec![None]);
                    let append = |value: &Option<Vec<u8>>| {
                        Some([value.as_deref().unwrap_or_default(), operand].concat())
                    };
                    let merged: Vec<_> = candidates.iter().map(append).collect();
                    if outcome != CommitOutcome::Failed {
                        candidates.clear();
                    }
                    candidates.extend(merged);
                    continue;
                }
                ChangeKind::Delete => None,
                ChangeKind::DeleteRangeTo(_) => {
                    let following = self.allowed_values.range_mut(full_key..);
                    following
                        .take_while(|((keyspace, key), _)| change.affects(*keyspace, key))
                        .for_each(|(_, candidates)| add_candidate(candidates, None));
                    continue;
                }
            };
            add_candidate(self.allowed_values.entry(full_key).or_insert(vec![None]), value);
        }
        let commit = Arc::clone(commit);
        self.entries.push(Entry { commit, marker_key: marker_key(number), outcome, visible: None });
        if outcome == CommitOutcome::Durable {
            self.record_durable();
        }
    }

    /// Marks all acknowledged commits as durable.
    pub fn record_durable(&mut self) {
        for entry in self.entries.iter_mut().rev() {
            match entry.outcome {
                CommitOutcome::Acknowledged => entry.outcome = CommitOutcome::Durable,
                CommitOutcome::Durable | CommitOutcome::Uncertain | CommitOutcome::Failed => {}
            }
        }
    }

    /// Records an attempt to create a keyspace, and whether it succeeded.
    pub fn record_keyspace(&mut self, name: &str, created: bool) {
        let list = if created { &mut self.keyspaces } else { &mut self.failed_keyspaces };
        list.push(name.to_owned());
    }

    /// Returns the values that reads may currently return.
    pub fn allowed_values(&self) -> &AllowedValues {
        &self.allowed_values
    }

    /// Checks the keyspace names of a newly opened database.
    ///
    /// # Errors
    /// Fails if a keyspace is missing or was never created.
    pub fn check_keyspaces(&self, names: &[String]) -> Result<(), TestFailure> {
        if let Some(lost) = self.keyspaces.iter().find(|name| !names.contains(name)) {
            return Err(format!("keyspace {lost:?} is missing"));
        }
        let is_known = |name: &String| {
            name == "default"
                || self.keyspaces.contains(name)
                || self.failed_keyspaces.contains(name)
        };
        match names.iter().find(|name| !is_known(name)) {
            Some(unexpected) => {
                Err(format!("keyspace {unexpected:?} exists but was never created"))
            }
            None => Ok(()),
        }
    }

    /// Checks the result of a full scan, and returns the number of tracked commits in it.
    ///
    /// # Errors
    /// Fails if a required commit is lost, a commit is partially applied or out of order, or the
    /// scan returned data that was never written.
    pub fn check(&self, actual: &Contents, crash: CrashKind) -> Result<usize, TestFailure> {
        let included: Vec<bool> = self
            .entries
            .iter()
            .map(|entry| actual.contains_key(&(0, entry.marker_key.clone())))
            .collect();
        let marker_name = |index: usize| self.entries[index].marker_key.escape_ascii().to_string();
        let indexed_entries = || self.entries.iter().zip(&included).enumerate();
        let must_survive = |entry: &Entry| match crash {
            CrashKind::Kill => {
                matches!(entry.outcome, CommitOutcome::Durable | CommitOutcome::Acknowledged)
            }
            CrashKind::PowerCut => entry.outcome == CommitOutcome::Durable,
        };
        if let Some((lost, _)) =
            indexed_entries().find(|(_, (entry, present))| must_survive(entry) && !**present)
        {
            return Err(format!("commit {} had to survive but is lost", marker_name(lost)));
        }
        let gap = indexed_entries()
            .find(|(_, (entry, present))| entry.is_in_commit_order() && !**present);
        let last = indexed_entries()
            .rfind(|(_, (entry, present))| entry.is_in_commit_order() && **present);
        if let (Some((gap, _)), Some((last, _))) = (gap, last)
            && gap < last
        {
            return Err(format!(
                "commit {} is present, but the earlier commit {} is missing",
                marker_name(last),
                marker_name(gap)
            ));
        }
        // A failed, invisible commit must not reappear once readers have seen later commits without
        // it.
        let has_later_success = |index: usize| {
            self.entries[index + 1..].iter().any(|entry| entry.outcome != CommitOutcome::Failed)
        };
        let reappeared = indexed_entries().find(|(index, (entry, present))| {
            **present && entry.visible == Some(false) && has_later_success(*index)
        });
        if let Some((reappeared, _)) = reappeared {
            return Err(format!(
                "commit {} failed and was not visible, but has reappeared",
                marker_name(reappeared)
            ));
        }
        self.compare(actual, &included)?;
        Ok(included.iter().filter(|present| **present).count())
    }

    /// Compares `actual` with the result of applying the included commits to the base state.
    fn compare(&self, actual: &Contents, included: &[bool]) -> Result<(), TestFailure> {
        let mut expected = map_view(&self.base);
        let present = self.entries.iter().zip(included).filter(|(_, present)| **present);
        let changes = present.flat_map(|(entry, _)| entry.commit.iter());
        changes.for_each(|change| change.apply(&mut expected));
        let actual = map_view(actual);
        if actual == expected {
            return Ok(());
        }
        let format_key = |key: &(u8, &[u8])| format!("{}:{}", key.0, key.1.escape_ascii());
        let wrong = expected.iter().find(|(key, value)| actual.get(*key) != Some(*value));
        let extra = actual.iter().find(|(key, _)| !expected.contains_key(*key));
        Err(format!(
            "contents do not match the surviving commits: first wrong or missing key {:?}, first \
             extra key {:?}",
            wrong.map(|(key, _)| format_key(key)),
            extra.map(|(key, _)| format_key(key)),
        ))
    }

    /// Records which commits are visible in `actual`, a scan of the open database.
    pub fn record_visible(&mut self, actual: &Contents) {
        for entry in &mut self.entries {
            entry.visible = Some(actual.contains_key(&(0, entry.marker_key.clone())));
        }
    }

    /// Returns a copy for use after a power cut: commits that were not durable may be lost.
    pub fn after_power_cut(&self) -> CommitTracker {
        let mut tracker = self.clone();
        for entry in &mut tracker.entries {
            if entry.outcome == CommitOutcome::Acknowledged {
                entry.outcome = CommitOutcome::Uncertain;
            }
        }
        tracker
    }

    /// Returns a copy for use after an open in which every read returned a flipped bit.
    ///
    /// Recovery then cannot read the WAL or its durable LSN, so even synced commits may be lost.
    /// This is a documented limit (see `docs/developing/durability.md`). The surviving commits must
    /// still form a prefix.
    pub fn after_unreadable_wal(&self) -> CommitTracker {
        let mut tracker = self.after_power_cut();
        for entry in &mut tracker.entries {
            if entry.outcome == CommitOutcome::Durable {
                entry.outcome = CommitOutcome::Uncertain;
            }
        }
        tracker
    }

    /// Returns a copy for use when writing continues after an open whose contents could not be
    /// read. Uncertain commits are treated as failed, so they may be missing while later commits
    /// are present.
    pub fn after_unverified_open(&self) -> CommitTracker {
        let mut tracker = self.clone();
        for entry in &mut tracker.entries {
            if entry.outcome == CommitOutcome::Uncertain {
                entry.outcome = CommitOutcome::Failed;
            }
        }
        tracker
    }

    /// Copies the observed visibility of each commit from another copy of this tracker.
    pub fn copy_visibility_from(&mut self, other: &CommitTracker) {
        for (entry, other) in self.entries.iter_mut().zip(&other.entries) {
            entry.visible = other.visible;
        }
    }

    /// Makes `actual`, the contents after a recovery, the new base state. Recovery flushes to
    /// tables, so these contents are durable, and all other commits are permanently lost.
    pub fn reset_after_recovery(&mut self, actual: Contents, keyspaces: Vec<String>) {
        let single_candidate = |value: &Vec<u8>| vec![Some(value.clone())];
        self.allowed_values =
            actual.iter().map(|(key, value)| (key.clone(), single_candidate(value))).collect();
        self.entries.clear();
        self.base = Arc::new(actual);
        self.keyspaces = keyspaces;
        self.failed_keyspaces.clear();
    }
}
