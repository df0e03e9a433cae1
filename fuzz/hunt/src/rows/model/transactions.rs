//! The optimistic transactions of the `model` suite. These operations check what a transaction
//! reads while other writes commit, and that its commit fails if and only if there is a conflict.
//!
//! For each open transaction the suite tracks the time of its snapshot, its own writes in order,
//! and the key spans that it depends on. The commit must conflict exactly when a later commit has
//! changed a key in one of those spans.

use super::oracle::{Entries, Time, show};
use super::span::Span;
use super::world::{World, failed};
use crate::drive::Failure;
use crate::world::{Change, What, bounds};
use treering_lsm::{Error, Isolation, Transaction, WriteOptions};

/// The maximum number of transactions open at once.
const SESSIONS_MAX: usize = 3;
/// The maximum number of operations that a transaction performs in one step.
const OPERATIONS_MAX: u64 = 6;
/// The maximum number of entries compared in a range read.
const RANGE_MAX: usize = 40;
/// A merge is skipped if it would make the value longer than this.
const MERGED_BYTES_MAX: usize = 2000;

/// An open transaction and the state needed to predict its results.
#[derive(Debug)]
pub(super) struct Session {
    transaction: Transaction,
    isolation: Isolation,
    since: Time,
    /// The transaction's writes, in order. A merge is stored as a put of the merged value.
    own: Vec<Change>,
    /// The keys merged on top of a stored value, which a crash might still lose.
    merged: Vec<(usize, Vec<u8>)>,
    /// A change to a `guarded` span always causes a conflict. A change to a `read` span causes one
    /// only if the transaction has writes.
    guarded: Vec<Span>,
    read: Vec<Span>,
}

impl Session {
    /// Returns the transaction's last write that covers `key`.
    fn own(&self, at: usize, key: &[u8]) -> Option<&Change> {
        self.own.iter().rev().find(|change| change.holds(at as u8, key))
    }

    /// Returns true if the transaction's writes determine the value of `key`, regardless of the
    /// stored value.
    fn decides(&self, at: usize, key: &[u8]) -> bool {
        let is_merged = self.merged.iter().any(|(of, merged)| *of == at && merged == key);
        self.own(at, key).is_some() && !is_merged
    }

    /// Returns the spans in which another commit's change causes a conflict.
    fn relied(&self) -> Vec<Span> {
        let mut spans = self.guarded.clone();
        if !self.own.is_empty() {
            spans.extend(self.own.iter().map(Span::of));
            spans.extend(self.read.iter().cloned());
        }
        spans
    }
}

impl World {
    /// Picks an open or new transaction and runs a few operations in it. Then commits it, rolls it
    /// back or leaves it open.
    pub(super) fn transaction(&mut self) -> Result<(), Failure> {
        if self.sessions.is_empty() || (self.sessions.len() < SESSIONS_MAX && self.random.one_in(2))
        {
            self.begin();
        }
        let index = self.random.below(self.sessions.len() as u64) as usize;
        let mut session = self.sessions.swap_remove(index);
        for _ in 0..self.random.below(OPERATIONS_MAX + 1) {
            self.operations += 1;
            self.go_on(&mut session)?;
        }
        match self.random.below(24) {
            0..10 => self.commit(session)?,
            10 => session.transaction.rollback(),
            _ => self.sessions.push(session),
        }
        self.watch_sessions();
        Ok(())
    }

    fn begin(&mut self) {
        let isolation = *self.random.pick(&[Isolation::Snapshot, Isolation::Serializable]);
        let since = self.oracle.now();
        self.oracle.pin(since);
        self.sessions.push(Session {
            transaction: self.db().transaction(isolation),
            isolation,
            since,
            own: Vec::new(),
            merged: Vec::new(),
            guarded: Vec::new(),
            read: Vec::new(),
        });
        self.watch_sessions();
    }

    fn go_on(&mut self, session: &mut Session) -> Result<(), Failure> {
        let at = self.which();
        let keyspace = self.keyspaces[at].clone();
        self.keys.draw(&mut self.random, &mut self.key);
        let transaction = &mut session.transaction;
        match self.random.below(16) {
            0..5 => return self.read_in(session, at),
            5 => return self.range_in(session, at),
            6..10 => {
                let value = self.keys.value(&mut self.random);
                transaction.put(&keyspace, &self.key, &value).map_err(failed)?;
                session.merged.retain(|(of, key)| *of != at || *key != self.key);
                session.own.push(Change::put(at as u8, &self.key[..], value));
            }
            10..13 => {
                transaction.delete(&keyspace, &self.key).map_err(failed)?;
                session.merged.retain(|(of, key)| *of != at || *key != self.key);
                session.own.push(Change::delete(at as u8, &self.key[..]));
            }
            13 => {
                let (start, end) = self.keys.range(&mut self.random);
                let change = Change::delete_range(at as u8, start, end);
                if !Span::of(&change).meets(&Span::range(at, b"", b"")) {
                    return Ok(());
                }
                let What::DeleteTo(end) = &change.what else { return Ok(()) };
                transaction.delete_range(&keyspace, bounds(&change.key, end)).map_err(failed)?;
                session.merged.retain(|(of, key)| !change.holds(*of as u8, key));
                session.own.push(change);
            }
            // Skip the merge, because the stored value could expire at any time and make the result
            // unpredictable.
            _ if self.oracle.lifetimes.end(at) => {}
            _ => {
                let operand = format!("~{}", self.random.below(1000)).into_bytes();
                let before = self.value_in(session, at, None).unwrap_or_default();
                if before.len() + operand.len() > MERGED_BYTES_MAX {
                    return Ok(());
                }
                let is_decided = session.decides(at, &self.key);
                session.transaction.merge(&keyspace, &self.key, &operand).map_err(failed)?;
                if !is_decided {
                    session.merged.push((at, self.key.clone()));
                }
                let value = [before, operand].concat();
                session.own.push(Change::put(at as u8, &self.key[..], value));
            }
        }
        Ok(())
    }

    /// Returns the value that the transaction should read for `self.key`.
    fn value_in(&self, session: &Session, at: usize, found: Option<&[u8]>) -> Option<Vec<u8>> {
        match session.own(at, &self.key).map(|change| &change.what) {
            Some(What::Put(value)) => Some(value.clone()),
            Some(What::Delete | What::DeleteTo(_)) => None,
            Some(What::Merge(_)) => unreachable!("merges are stored as puts of the merged value"),
            None => self.oracle.answer(at, &self.key, session.since, found).map(<[u8]>::to_vec),
        }
    }

    fn read_in(&mut self, session: &mut Session, at: usize) -> Result<(), Failure> {
        let (keyspace, key) = (&self.keyspaces[at], &self.key);
        let is_guarded = self.random.one_in(3);
        let found = match is_guarded {
            true => session.transaction.get_for_update(keyspace, key),
            false => session.transaction.get(keyspace, key),
        };
        let found = found.map_err(failed)?;
        let expected = self.value_in(session, at, found.as_deref());
        if found.as_deref() != expected.as_deref() {
            let (found, expected) = (found.as_deref().map(show), expected.as_deref().map(show));
            let key = show(key);
            return Err(format!("key {key} in a transaction: found {found:?}, expected {expected:?}"));
        }
        if !session.decides(at, key) {
            match (is_guarded, session.isolation) {
                (true, _) => session.guarded.push(Span::key(at, key)),
                (false, Isolation::Serializable) => session.read.push(Span::key(at, key)),
                (false, Isolation::Snapshot) => {}
            }
        }
        Ok(())
    }

    fn range_in(&mut self, session: &mut Session, at: usize) -> Result<(), Failure> {
        let (start, end) = self.keys.range(&mut self.random);
        let range = bounds(&start, &end);
        let found = session.transaction.range(&self.keyspaces[at], range).map_err(failed)?;
        let backward = self.random.one_in(2);
        let found: Result<Vec<_>, _> = match backward {
            true => found.rev().take(RANGE_MAX).collect(),
            false => found.take(RANGE_MAX).collect(),
        };
        let found = found.map_err(failed)?;
        let found: Vec<_> = found.into_iter().map(|(key, value)| (key, value.to_vec())).collect();
        let seen: Entries = found.iter().cloned().collect();
        let mut expected: Entries = self.oracle.all_in(at, session.since, range, &seen);
        for change in session.own.iter().filter(|change| usize::from(change.keyspace) == at) {
            expected.retain(|key, _| !change.holds(at as u8, key));
            let is_inside = Change::delete_range(at as u8, &start[..], &end[..]);
            if let (What::Put(value), true) = (&change.what, is_inside.holds(at as u8, &change.key))
            {
                expected.insert(change.key.clone(), value.clone());
            }
        }
        let expected: Vec<_> = match backward {
            true => expected.iter().rev().collect(),
            false => expected.iter().collect(),
        };
        if found.len() != expected.len().min(RANGE_MAX) {
            let counts = (found.len(), expected.len());
            return Err(format!("a range in a transaction has the wrong length; (found, expected) = {counts:?}"));
        }
        for (found, expected) in found.into_iter().zip(expected) {
            if (&found.0, &found.1) != expected {
                let (key, expected) = (show(&found.0), show(expected.0));
                return Err(format!("a range in a transaction returned a wrong entry: found key {key}, expected key {expected}"));
            }
        }
        if session.isolation == Isolation::Serializable {
            session.read.push(Span::range(at, &start, &end));
        }
        Ok(())
    }

    fn commit(&mut self, session: Session) -> Result<(), Failure> {
        self.oracle.unpin(session.since);
        // The result of a merge must not depend on a write that a crash may lose.
        if session.merged.iter().any(|(at, key)| self.oracle.is_unsure(*at, key)) {
            self.flush()?;
        }
        let relied = session.relied();
        let met = |span: &&Span| relied.iter().any(|relied| relied.meets(span));
        let changed = self.oracle.changed_after(session.since).find(met).cloned();
        let (options, logged) = self.durability();
        match (session.transaction.commit(&options), changed) {
            (Ok(()), None) => {
                if !session.own.is_empty() {
                    self.oracle.write(session.own, logged);
                }
                self.coverage.note("transactions", 1);
                Ok(())
            }
            (Err(Error::Conflict { keyspace, key }), changed) => {
                let at = self.keyspaces.iter().position(|known| known.name() == keyspace);
                // An entry that expired since the snapshot counts as changed.
                let expires = at.is_some_and(|at| self.oracle.lifetimes.end(at));
                if changed.is_none() && !expires {
                    return Err(format!("the commit reported a conflict on {}, but no key that it depends on changed", show(&key)));
                }
                let told = Span::key(at.unwrap_or(usize::MAX), &key);
                let mut changed = self.oracle.changed_after(session.since);
                let is_changed = expires || changed.any(|span| span.meets(&told));
                if !met(&&told) || !is_changed {
                    return Err(format!("the commit reported a conflict on {}, which is not a conflicting key", show(&key)));
                }
                self.coverage.note("conflicts", 1);
                Ok(())
            }
            (Ok(()), Some(span)) => {
                Err(format!("a {:?} transaction committed despite a conflicting change to {span:?}", session.isolation))
            }
            (Err(error), _) => Err(format!("a transaction failed to commit: {error}")),
        }
    }

    /// Ends the transactions that used a dropped keyspace, and checks that those which depend on it
    /// fail to commit.
    pub(super) fn refuse_sessions_with(&mut self, at: usize) -> Result<(), Failure> {
        let is_with = |span: &Span| span.keyspace == at;
        let (ended, left): (Vec<_>, Vec<_>) = std::mem::take(&mut self.sessions)
            .into_iter()
            .partition(|session| session.read.iter().chain(&session.relied()).any(is_with));
        self.sessions = left;
        for session in ended {
            self.oracle.unpin(session.since);
            if !session.relied().iter().any(is_with) {
                continue;
            }
            match session.transaction.commit(&WriteOptions::default()) {
                Err(Error::Conflict { .. } | Error::KeyspaceDropped { .. }) => {}
                other => return Err(format!("a commit that depends on a dropped keyspace returned {other:?}")),
            }
        }
        self.watch_sessions();
        Ok(())
    }

    /// Checks that every open transaction fails to commit after the database is closed.
    pub(super) fn refuse_sessions_closed(&mut self) -> Result<(), Failure> {
        for session in std::mem::take(&mut self.sessions) {
            match session.transaction.commit(&WriteOptions::default()) {
                Err(Error::Closed) => {}
                other => return Err(format!("a commit after close returned {other:?}")),
            }
        }
        self.watch_sessions();
        Ok(())
    }

    /// Drops all open transactions without committing them.
    pub(super) fn forget_sessions(&mut self) {
        for session in self.sessions.drain(..) {
            self.oracle.unpin(session.since);
        }
        self.watch_sessions();
    }

    fn watch_sessions(&mut self) {
        self.oracle.watch(self.sessions.iter().map(|session| session.since));
    }
}
