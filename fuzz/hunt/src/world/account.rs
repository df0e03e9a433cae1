//! Tracks the expected database contents for workloads that continue after a failed commit.
//!
//! A [`History`](super::History) ends at its first error. Here errors can occur anywhere, and a
//! failed commit may or may not have been applied. Each commit therefore also writes a unique
//! marker key that is never deleted. The markers in a database identify the commits that it
//! contains. The database is correct only if it equals the result of applying exactly those commits
//! to the base state.

use super::change::{What, shown};
use super::history::{Commit, Map};
use crate::drive::Failure;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The durability that a commit is known to have.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// The commit must survive a power cut.
    Durable,
    /// The commit must survive a process kill.
    Acknowledged,
    /// The commit was acknowledged, but not synced before a power cut. It may have been lost, but
    /// only together with all later commits.
    Unsure,
    /// The commit returned an error. It may or may not have been applied.
    Refused,
}

/// The kind of crash, which determines the commits that must survive.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Promise {
    /// A process kill: every acknowledged commit must survive.
    Kill,
    /// A power cut: every durable commit must survive.
    Cut,
}

#[derive(Clone, Debug)]
struct Entry {
    commit: Arc<Commit>,
    mark: Vec<u8>,
    outcome: Outcome,
    /// Whether the commit was visible in the open database, or `None` if that was not checked.
    shown: Option<bool>,
}

impl Entry {
    /// Returns true if the commit is part of the commit order that readers observed.
    fn in_order(&self) -> bool {
        self.outcome != Outcome::Refused || self.shown == Some(true)
    }
}

/// The values that a read may return for each keyspace number and key. `None` means not found. Keys
/// that are not in the map must not be found.
pub type Possible = BTreeMap<(u8, Vec<u8>), Vec<Option<Vec<u8>>>>;

/// A model of a database in which commits can fail. It records each commit's outcome and checks
/// database contents against them.
#[derive(Clone, Debug, Default)]
pub struct Account {
    /// The contents found by the last recovery. They must survive any crash.
    base: Arc<Map>,
    entries: Vec<Entry>,
    possible: Possible,
    /// Keyspaces that must exist. Those in `keyspaces_tried` may exist: their creation failed.
    keyspaces: Vec<String>,
    keyspaces_tried: Vec<String>,
}

/// The prefix of all marker keys. It sorts after all other keys of a workload.
pub const MARKS: &[u8] = b"~";

/// Returns the marker key that commit `number` writes in the default keyspace.
pub fn mark(number: usize) -> Vec<u8> {
    format!("~mark{number:06}").into_bytes()
}

impl Account {
    /// Records a commit and its outcome. `number` identifies the commit's marker key.
    pub fn note(&mut self, number: usize, commit: &Arc<Commit>, outcome: Outcome) {
        let note = |choices: &mut Vec<Option<Vec<u8>>>, value: Option<&Vec<u8>>| {
            if outcome != Outcome::Refused {
                choices.clear();
            }
            choices.push(value.cloned());
        };
        for change in commit.iter() {
            let place = (change.keyspace, change.key.clone());
            let value = match &change.what {
                What::Put(value) => Some(value),
                What::Merge(operand) => {
                    let choices = self.possible.entry(place).or_insert(vec![None]);
                    let longer = |value: &Option<Vec<u8>>| {
                        Some([value.as_deref().unwrap_or_default(), operand].concat())
                    };
                    let merged: Vec<_> = choices.iter().map(longer).collect();
                    if outcome != Outcome::Refused {
                        choices.clear();
                    }
                    choices.extend(merged);
                    continue;
                }
                What::Delete => None,
                What::DeleteTo(_) => {
                    let behind = self.possible.range_mut(place..);
                    behind
                        .take_while(|((at, key), _)| change.holds(*at, key))
                        .for_each(|(_, choices)| note(choices, None));
                    continue;
                }
            };
            note(self.possible.entry(place).or_insert(vec![None]), value);
        }
        let commit = Arc::clone(commit);
        self.entries.push(Entry { commit, mark: mark(number), outcome, shown: None });
        if outcome == Outcome::Durable {
            self.note_durable();
        }
    }

    /// Marks all acknowledged commits as durable.
    pub fn note_durable(&mut self) {
        for entry in self.entries.iter_mut().rev() {
            match entry.outcome {
                Outcome::Acknowledged => entry.outcome = Outcome::Durable,
                Outcome::Durable | Outcome::Unsure | Outcome::Refused => {}
            }
        }
    }

    /// Records an attempt to create a keyspace, and whether it succeeded.
    pub fn note_keyspace(&mut self, name: &str, made: bool) {
        let list = if made { &mut self.keyspaces } else { &mut self.keyspaces_tried };
        list.push(name.to_owned());
    }

    /// Returns the values that reads may currently return.
    pub fn possible(&self) -> &Possible {
        &self.possible
    }

    /// Checks the keyspace names of a newly opened database.
    ///
    /// # Errors
    /// Fails if a keyspace is missing or was never created.
    pub fn check_keyspaces(&self, names: &[String]) -> Result<(), Failure> {
        if let Some(lost) = self.keyspaces.iter().find(|name| !names.contains(name)) {
            return Err(format!("keyspace {lost:?} is missing"));
        }
        let known = |name: &String| {
            name == "default"
                || self.keyspaces.contains(name)
                || self.keyspaces_tried.contains(name)
        };
        match names.iter().find(|name| !known(name)) {
            Some(invented) => Err(format!("keyspace {invented:?} exists but was never created")),
            None => Ok(()),
        }
    }

    /// Checks the result of a full scan, and returns the number of tracked commits in it.
    ///
    /// # Errors
    /// Fails if a required commit is lost, a commit is partially applied or out of order, or the
    /// scan returned data that was never written.
    pub fn check(&self, found: &Map, promise: Promise) -> Result<usize, Failure> {
        let included: Vec<bool> =
            self.entries.iter().map(|entry| found.contains_key(&(0, entry.mark.clone()))).collect();
        let name = |index: usize| self.entries[index].mark.escape_ascii().to_string();
        let all = || self.entries.iter().zip(&included).enumerate();
        let promised = |entry: &Entry| match promise {
            Promise::Kill => {
                matches!(entry.outcome, Outcome::Durable | Outcome::Acknowledged)
            }
            Promise::Cut => entry.outcome == Outcome::Durable,
        };
        if let Some((lost, _)) = all().find(|(_, (entry, there))| promised(entry) && !**there) {
            return Err(format!("commit {} had to survive but is lost", name(lost)));
        }
        let gap = all().find(|(_, (entry, there))| entry.in_order() && !**there);
        let last = all().rfind(|(_, (entry, there))| entry.in_order() && **there);
        if let (Some((gap, _)), Some((last, _))) = (gap, last)
            && gap < last
        {
            return Err(format!("commit {} is present, but the earlier commit {} is missing", name(last), name(gap)));
        }
        // A failed, invisible commit must not reappear once readers have seen later commits without
        // it.
        let overtaken = |index: usize| {
            self.entries[index + 1..].iter().any(|entry| entry.outcome != Outcome::Refused)
        };
        let risen = all().find(|(index, (entry, there))| {
            **there && entry.shown == Some(false) && overtaken(*index)
        });
        if let Some((risen, _)) = risen {
            return Err(format!("commit {} failed and was not visible, but has reappeared", name(risen)));
        }
        self.compare(found, &included)?;
        Ok(included.iter().filter(|there| **there).count())
    }

    /// Compares `found` with the result of applying the included commits to the base state.
    fn compare(&self, found: &Map, included: &[bool]) -> Result<(), Failure> {
        let mut expected = shown(&self.base);
        let there = self.entries.iter().zip(included).filter(|(_, there)| **there);
        let changes = there.flat_map(|(entry, _)| entry.commit.iter());
        changes.for_each(|change| change.apply(&mut expected));
        let found = shown(found);
        if found == expected {
            return Ok(());
        }
        let show = |key: &(u8, &[u8])| format!("{}:{}", key.0, key.1.escape_ascii());
        let wrong = expected.iter().find(|(key, value)| found.get(*key) != Some(*value));
        let extra = found.iter().find(|(key, _)| !expected.contains_key(*key));
        Err(format!(
            "contents do not match the surviving commits: first wrong or missing key {:?}, first extra key {:?}",
            wrong.map(|(key, _)| show(key)),
            extra.map(|(key, _)| show(key)),
        ))
    }

    /// Records which commits are visible in `found`, a scan of the open database.
    pub fn note_shown(&mut self, found: &Map) {
        for entry in &mut self.entries {
            entry.shown = Some(found.contains_key(&(0, entry.mark.clone())));
        }
    }

    /// Returns a copy for use after a power cut: commits that were not durable may be lost.
    pub fn after_cut(&self) -> Account {
        let mut account = self.clone();
        for entry in &mut account.entries {
            if entry.outcome == Outcome::Acknowledged {
                entry.outcome = Outcome::Unsure;
            }
        }
        account
    }

    /// Returns a copy for use after an open in which every read returned a flipped bit.
    ///
    /// Recovery then cannot read the WAL or its durable LSN, so even synced commits may be lost.
    /// This is a documented limit (see `docs/durability.md`). The surviving commits must still form
    /// a prefix.
    pub fn after_unreadable_log(&self) -> Account {
        let mut account = self.after_cut();
        for entry in &mut account.entries {
            if entry.outcome == Outcome::Durable {
                entry.outcome = Outcome::Unsure;
            }
        }
        account
    }

    /// Returns a copy for use when writing continues after an open whose contents could not be
    /// read. Uncertain commits are treated as failed, so they may be missing while later commits
    /// are present.
    pub fn unseen(&self) -> Account {
        let mut account = self.clone();
        for entry in &mut account.entries {
            if entry.outcome == Outcome::Unsure {
                entry.outcome = Outcome::Refused;
            }
        }
        account
    }

    /// Copies the observed visibility of each commit from another copy of this tracker.
    pub fn adopt_shown(&mut self, other: &Account) {
        for (entry, other) in self.entries.iter_mut().zip(&other.entries) {
            entry.shown = other.shown;
        }
    }

    /// Makes `found`, the contents after a recovery, the new base state. Recovery flushes to
    /// tables, so these contents are durable, and all other commits are permanently lost.
    pub fn settle(&mut self, found: Map, keyspaces: Vec<String>) {
        let one = |value: &Vec<u8>| vec![Some(value.clone())];
        self.possible = found.iter().map(|(key, value)| (key.clone(), one(value))).collect();
        self.entries.clear();
        self.base = Arc::new(found);
        self.keyspaces = keyspaces;
        self.keyspaces_tried.clear();
    }
}
