//! The optimistic transactions of the `model` suite. These operations check what a transaction
//! reads while other writes commit, and that its commit fails if and only if there is a conflict.
//!
//! For each open transaction the suite tracks the time of its snapshot, its own writes in order,
//! and the key spans that it depends on. The commit must conflict exactly when a later commit has
//! changed a key in one of those spans.

use super::harness::{Harness, unexpected_error};
use super::oracle::{Entries, Time, format_bytes};
use super::span::Span;
use crate::runner::TestFailure;
use crate::workload::{Change, ChangeKind, bounds};
use treering_lsm::{Error, Isolation, Transaction, WriteOptions};

/// The maximum number of transactions open at once.
const TRANSACTIONS_MAX: usize = 3;
/// The maximum number of operations that a transaction performs in one step.
const OPERATIONS_MAX: u64 = 6;
/// The maximum number of entries compared in a range read.
const RANGE_ENTRIES_MAX: usize = 40;
/// A merge is skipped if it would make the value longer than this.
const MERGED_BYTES_MAX: usize = 2000;

/// An open transaction and the state needed to predict its results.
#[derive(Debug)]
pub(super) struct TrackedTransaction {
    transaction: Transaction,
    isolation: Isolation,
    snapshot_time: Time,
    /// The transaction's writes, in order. A merge is stored as a put of the merged value.
    writes: Vec<Change>,
    /// The keys merged on top of a stored value, which a crash might still lose.
    merged_keys: Vec<(usize, Vec<u8>)>,
    /// A change to one of `for_update_spans` (keys read with `get_for_update`) always causes a
    /// conflict. A change to one of `read_spans` causes one only if the transaction has writes.
    for_update_spans: Vec<Span>,
    read_spans: Vec<Span>,
}

impl TrackedTransaction {
    /// Returns the transaction's last write that covers `key`.
    fn last_write_to(&self, keyspace_index: usize, key: &[u8]) -> Option<&Change> {
        self.writes.iter().rev().find(|change| change.affects(keyspace_index as u8, key))
    }

    /// Returns true if the transaction's writes determine the value of `key`, regardless of the
    /// stored value.
    fn overwrites(&self, keyspace_index: usize, key: &[u8]) -> bool {
        let is_merged = self.merged_keys.iter().any(|(merged_keyspace, merged_key)| {
            *merged_keyspace == keyspace_index && merged_key == key
        });
        self.last_write_to(keyspace_index, key).is_some() && !is_merged
    }

    /// Returns the spans in which another commit's change causes a conflict.
    fn conflict_spans(&self) -> Vec<Span> {
        let mut spans = self.for_update_spans.clone();
        if !self.writes.is_empty() {
            spans.extend(self.writes.iter().map(Span::of_change));
            spans.extend(self.read_spans.iter().cloned());
        }
        spans
    }
}

impl Harness {
    /// Picks an open or new transaction and runs a few operations in it. Then commits it, rolls it
    /// back or leaves it open.
    pub(super) fn transaction(&mut self) -> Result<(), TestFailure> {
        if self.transactions.is_empty()
            || (self.transactions.len() < TRANSACTIONS_MAX && self.random.one_in(2))
        {
            self.begin_transaction();
        }
        let index = self.random.below(self.transactions.len() as u64) as usize;
        let mut tracked = self.transactions.swap_remove(index);
        for _ in 0..self.random.below(OPERATIONS_MAX + 1) {
            self.operation_count += 1;
            self.run_transaction_operation(&mut tracked)?;
        }
        match self.random.below(24) {
            0..10 => self.commit_transaction(tracked)?,
            10 => tracked.transaction.rollback(),
            _ => self.transactions.push(tracked),
        }
        self.watch_transactions();
        Ok(())
    }

    fn begin_transaction(&mut self) {
        let isolation = *self.random.pick(&[Isolation::Snapshot, Isolation::Serializable]);
        let snapshot_time = self.oracle.now();
        self.oracle.pin(snapshot_time);
        self.transactions.push(TrackedTransaction {
            transaction: self.db().transaction(isolation),
            isolation,
            snapshot_time,
            writes: Vec::new(),
            merged_keys: Vec::new(),
            for_update_spans: Vec::new(),
            read_spans: Vec::new(),
        });
        self.watch_transactions();
    }

    fn run_transaction_operation(
        &mut self,
        tracked: &mut TrackedTransaction,
    ) -> Result<(), TestFailure> {
        let keyspace_index = self.random_keyspace();
        let keyspace = self.keyspaces[keyspace_index].clone();
        self.keys.random_key(&mut self.random, &mut self.key);
        let transaction = &mut tracked.transaction;
        match self.random.below(16) {
            0..5 => return self.get_in_transaction(tracked, keyspace_index),
            5 => return self.range_in_transaction(tracked, keyspace_index),
            6..10 => {
                let value = self.keys.random_value(&mut self.random);
                transaction.put(&keyspace, &self.key, &value).map_err(unexpected_error)?;
                tracked.merged_keys.retain(|(merged_keyspace, key)| {
                    *merged_keyspace != keyspace_index || *key != self.key
                });
                tracked.writes.push(Change::put(keyspace_index as u8, &self.key[..], value));
            }
            10..13 => {
                transaction.delete(&keyspace, &self.key).map_err(unexpected_error)?;
                tracked.merged_keys.retain(|(merged_keyspace, key)| {
                    *merged_keyspace != keyspace_index || *key != self.key
                });
                tracked.writes.push(Change::delete(keyspace_index as u8, &self.key[..]));
            }
            13 => {
                let (start, end) = self.keys.random_range(&mut self.random);
                let change = Change::delete_range(keyspace_index as u8, start, end);
                if !Span::of_change(&change).overlaps(&Span::of_range(keyspace_index, b"", b"")) {
                    return Ok(());
                }
                let ChangeKind::DeleteRangeTo(end) = &change.kind else { return Ok(()) };
                transaction
                    .delete_range(&keyspace, bounds(&change.key, end))
                    .map_err(unexpected_error)?;
                tracked
                    .merged_keys
                    .retain(|(merged_keyspace, key)| !change.affects(*merged_keyspace as u8, key));
                tracked.writes.push(change);
            }
            // Skip the merge, because the stored value could expire at any time and make the result
            // unpredictable.
            _ if self.oracle.ttl_model.has_ttl(keyspace_index) => {}
            _ => {
                let operand = format!("~{}", self.random.below(1000)).into_bytes();
                let current_value =
                    self.expected_in_transaction(tracked, keyspace_index, None).unwrap_or_default();
                if current_value.len() + operand.len() > MERGED_BYTES_MAX {
                    return Ok(());
                }
                let is_overwritten = tracked.overwrites(keyspace_index, &self.key);
                tracked
                    .transaction
                    .merge(&keyspace, &self.key, &operand)
                    .map_err(unexpected_error)?;
                if !is_overwritten {
                    tracked.merged_keys.push((keyspace_index, self.key.clone()));
                }
                let value = [current_value, operand].concat();
                tracked.writes.push(Change::put(keyspace_index as u8, &self.key[..], value));
            }
        }
        Ok(())
    }

    /// Returns the value that the transaction should read for `self.key`.
    fn expected_in_transaction(
        &self,
        tracked: &TrackedTransaction,
        keyspace_index: usize,
        actual: Option<&[u8]>,
    ) -> Option<Vec<u8>> {
        match tracked.last_write_to(keyspace_index, &self.key).map(|change| &change.kind) {
            Some(ChangeKind::Put(value)) => Some(value.clone()),
            Some(ChangeKind::Delete | ChangeKind::DeleteRangeTo(_)) => None,
            Some(ChangeKind::Merge(_)) => {
                unreachable!("merges are stored as puts of the merged value")
            }
            None => self
                .oracle
                .expected_value(keyspace_index, &self.key, tracked.snapshot_time, actual)
                .map(<[u8]>::to_vec),
        }
    }

    fn get_in_transaction(
        &mut self,
        tracked: &mut TrackedTransaction,
        keyspace_index: usize,
    ) -> Result<(), TestFailure> {
        let (keyspace, key) = (&self.keyspaces[keyspace_index], &self.key);
        let is_for_update = self.random.one_in(3);
        let actual = match is_for_update {
            true => tracked.transaction.get_for_update(keyspace, key),
            false => tracked.transaction.get(keyspace, key),
        };
        let actual = actual.map_err(unexpected_error)?;
        let expected = self.expected_in_transaction(tracked, keyspace_index, actual.as_deref());
        if actual.as_deref() != expected.as_deref() {
            let (actual, expected) =
                (actual.as_deref().map(format_bytes), expected.as_deref().map(format_bytes));
            let key = format_bytes(key);
            return Err(format!(
                "key {key} in a transaction: found {actual:?}, expected {expected:?}"
            ));
        }
        if !tracked.overwrites(keyspace_index, key) {
            match (is_for_update, tracked.isolation) {
                (true, _) => tracked.for_update_spans.push(Span::of_key(keyspace_index, key)),
                (false, Isolation::Serializable) => {
                    tracked.read_spans.push(Span::of_key(keyspace_index, key))
                }
                (false, Isolation::Snapshot) => {}
            }
        }
        Ok(())
    }

    fn range_in_transaction(
        &mut self,
        tracked: &mut TrackedTransaction,
        keyspace_index: usize,
    ) -> Result<(), TestFailure> {
        let (start, end) = self.keys.random_range(&mut self.random);
        let range = bounds(&start, &end);
        let actual = tracked
            .transaction
            .range(&self.keyspaces[keyspace_index], range)
            .map_err(unexpected_error)?;
        let backward = self.random.one_in(2);
        let actual: Result<Vec<_>, _> = match backward {
            true => actual.rev().take(RANGE_ENTRIES_MAX).collect(),
            false => actual.take(RANGE_ENTRIES_MAX).collect(),
        };
        let actual = actual.map_err(unexpected_error)?;
        let actual: Vec<_> = actual.into_iter().map(|(key, value)| (key, value.to_vec())).collect();
        let actual_entries: Entries = actual.iter().cloned().collect();
        let mut expected: Entries = self.oracle.expected_entries(
            keyspace_index,
            tracked.snapshot_time,
            range,
            &actual_entries,
        );
        for change in
            tracked.writes.iter().filter(|change| usize::from(change.keyspace) == keyspace_index)
        {
            expected.retain(|key, _| !change.affects(keyspace_index as u8, key));
            let scanned_range = Change::delete_range(keyspace_index as u8, &start[..], &end[..]);
            if let (ChangeKind::Put(value), true) =
                (&change.kind, scanned_range.affects(keyspace_index as u8, &change.key))
            {
                expected.insert(change.key.clone(), value.clone());
            }
        }
        let expected: Vec<_> = match backward {
            true => expected.iter().rev().collect(),
            false => expected.iter().collect(),
        };
        if actual.len() != expected.len().min(RANGE_ENTRIES_MAX) {
            let counts = (actual.len(), expected.len());
            return Err(format!(
                "a range in a transaction has the wrong length; (found, expected) = {counts:?}"
            ));
        }
        for (actual, expected) in actual.into_iter().zip(expected) {
            if (&actual.0, &actual.1) != expected {
                let (key, expected) = (format_bytes(&actual.0), format_bytes(expected.0));
                return Err(format!(
                    "a range in a transaction returned a wrong entry: found key {key}, expected \
                     key {expected}"
                ));
            }
        }
        if tracked.isolation == Isolation::Serializable {
            tracked.read_spans.push(Span::of_range(keyspace_index, &start, &end));
        }
        Ok(())
    }

    fn commit_transaction(&mut self, tracked: TrackedTransaction) -> Result<(), TestFailure> {
        self.oracle.unpin(tracked.snapshot_time);
        // The result of a merge must not depend on a write that a crash may lose.
        if tracked
            .merged_keys
            .iter()
            .any(|(keyspace_index, key)| self.oracle.has_unlogged_write(*keyspace_index, key))
        {
            self.flush()?;
        }
        let dependencies = tracked.conflict_spans();
        let is_dependency =
            |span: &&Span| dependencies.iter().any(|dependency| dependency.overlaps(span));
        let changed_span =
            self.oracle.changed_after(tracked.snapshot_time).find(is_dependency).cloned();
        let (options, logged) = self.random_durability();
        match (tracked.transaction.commit(&options), changed_span) {
            (Ok(()), None) => {
                if !tracked.writes.is_empty() {
                    self.oracle.write(tracked.writes, logged);
                }
                self.coverage.record("transactions", 1);
                Ok(())
            }
            (Err(Error::Conflict { keyspace, key }), changed_span) => {
                let keyspace_index =
                    self.keyspaces.iter().position(|candidate| candidate.name() == keyspace);
                // An entry that expired since the snapshot counts as changed.
                let has_ttl = keyspace_index
                    .is_some_and(|keyspace_index| self.oracle.ttl_model.has_ttl(keyspace_index));
                if changed_span.is_none() && !has_ttl {
                    return Err(format!(
                        "the commit reported a conflict on {}, but no key that it depends on \
                         changed",
                        format_bytes(&key)
                    ));
                }
                let reported = Span::of_key(keyspace_index.unwrap_or(usize::MAX), &key);
                let mut changed_span = self.oracle.changed_after(tracked.snapshot_time);
                let is_changed = has_ttl || changed_span.any(|span| span.overlaps(&reported));
                if !is_dependency(&&reported) || !is_changed {
                    return Err(format!(
                        "the commit reported a conflict on {}, which is not a conflicting key",
                        format_bytes(&key)
                    ));
                }
                self.coverage.record("conflicts", 1);
                Ok(())
            }
            (Ok(()), Some(span)) => Err(format!(
                "a {:?} transaction committed despite a conflicting change to {span:?}",
                tracked.isolation
            )),
            (Err(error), _) => Err(format!("a transaction failed to commit: {error}")),
        }
    }

    /// Ends the transactions that used a dropped keyspace, and checks that those which depend on it
    /// fail to commit.
    pub(super) fn check_transactions_after_drop(
        &mut self,
        keyspace_index: usize,
    ) -> Result<(), TestFailure> {
        let is_in_keyspace = |span: &Span| span.keyspace == keyspace_index;
        let (affected, remaining): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.transactions).into_iter().partition(|tracked| {
                tracked.read_spans.iter().chain(&tracked.conflict_spans()).any(is_in_keyspace)
            });
        self.transactions = remaining;
        for tracked in affected {
            self.oracle.unpin(tracked.snapshot_time);
            if !tracked.conflict_spans().iter().any(is_in_keyspace) {
                continue;
            }
            match tracked.transaction.commit(&WriteOptions::default()) {
                Err(Error::Conflict { .. } | Error::KeyspaceDropped { .. }) => {}
                other => {
                    return Err(format!(
                        "a commit that depends on a dropped keyspace returned {other:?}"
                    ));
                }
            }
        }
        self.watch_transactions();
        Ok(())
    }

    /// Checks that every open transaction fails to commit after the database is closed.
    pub(super) fn check_transactions_after_close(&mut self) -> Result<(), TestFailure> {
        for tracked in std::mem::take(&mut self.transactions) {
            match tracked.transaction.commit(&WriteOptions::default()) {
                Err(Error::Closed) => {}
                other => return Err(format!("a commit after close returned {other:?}")),
            }
        }
        self.watch_transactions();
        Ok(())
    }

    /// Drops all open transactions without committing them.
    pub(super) fn drop_transactions(&mut self) {
        for tracked in self.transactions.drain(..) {
            self.oracle.unpin(tracked.snapshot_time);
        }
        self.watch_transactions();
    }

    fn watch_transactions(&mut self) {
        self.oracle.watch(self.transactions.iter().map(|tracked| tracked.snapshot_time));
    }
}
