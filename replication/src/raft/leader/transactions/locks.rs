//! The lock table of a leader. Readers share a lock, and a request gets all its locks at once.
//!
//! A request waits only behind holders and older requests, and its owner aborts the holders that
//! are younger. Nothing deadlocks or starves that way (wound-wait: Rosenkrantz, Stearns and Lewis,
//! TODS 1978).

use crate::base::planted::{Bug, planted};
use crate::raft::state::commit::{Access, AttemptId};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The attempts that hold or await one key, each with whether it writes.
#[derive(Debug, Default)]
struct Lock {
    holders: Vec<(AttemptId, bool)>,
    waiters: BTreeMap<AttemptId, bool>,
}

fn conflicts(access: &Access, other_writes: bool) -> bool {
    other_writes || access.writes && !planted(Bug::TxnReadsNotLocked)
}

/// `T` is the continuation of a waiting request.
#[derive(Debug)]
pub(super) struct Locks<T> {
    locks: BTreeMap<Bytes, Lock>,
    waiting: BTreeMap<AttemptId, (Vec<Access>, T)>,
    /// The keys whose first waiters may no longer be blocked.
    freed: Vec<Bytes>,
}

impl<T> Locks<T> {
    pub(super) fn new() -> Locks<T> {
        Locks { locks: BTreeMap::new(), waiting: BTreeMap::new(), freed: Vec::new() }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.locks.is_empty()
    }

    /// Returns whether any attempt holds or awaits `key`.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.locks.contains_key(key)
    }

    pub(super) fn is_waiting(&self, id: AttemptId) -> bool {
        self.waiting.contains_key(&id)
    }

    /// Returns the holders that conflict with `keys`, with repetitions.
    pub(super) fn holders(&self, keys: &[Access]) -> impl Iterator<Item = AttemptId> {
        keys.iter().flat_map(|access| {
            let holders = self.locks.get(&access.key).into_iter().flat_map(|lock| &lock.holders);
            holders.filter(|(_, writes)| conflicts(access, *writes)).map(|(id, _)| *id)
        })
    }

    pub(super) fn is_blocked(&self, id: AttemptId, keys: &[Access]) -> bool {
        let has_older_waiter = |access: &Access| {
            let lock = self.locks.get(&access.key);
            lock.is_some_and(|it| it.waiters.range(..id).any(|older| conflicts(access, *older.1)))
        };
        self.holders(keys).next().is_some() || keys.iter().any(has_older_waiter)
    }

    pub(super) fn hold(&mut self, id: AttemptId, keys: &[Access]) {
        for Access { key, writes, .. } in keys {
            self.locks.entry(key.clone()).or_default().holders.push((id, *writes));
        }
    }

    pub(super) fn wait(&mut self, id: AttemptId, keys: Vec<Access>, continuation: T) {
        for Access { key, writes, .. } in &keys {
            self.locks.entry(key.clone()).or_default().waiters.insert(id, *writes);
        }
        self.waiting.insert(id, (keys, continuation));
    }

    pub(super) fn release(&mut self, id: AttemptId, keys: &[Access]) {
        for Access { key, .. } in keys {
            let Some(lock) = self.locks.get_mut(key) else { continue };
            lock.holders.retain(|(holder, _)| *holder != id);
            lock.waiters.remove(&id);
            if !lock.waiters.is_empty() {
                self.freed.push(key.clone());
            } else if lock.holders.is_empty() {
                self.locks.remove(key);
            }
        }
    }

    /// Removes a request if it is waiting.
    pub(super) fn cancel(&mut self, id: AttemptId) -> Option<(Vec<Access>, T)> {
        self.waiting.remove(&id).inspect(|(keys, _)| self.release(id, keys))
    }

    /// Removes and returns the waiting requests for which `matches` holds.
    pub(super) fn cancel_if(&mut self, matches: impl Fn(&T) -> bool) -> Vec<(AttemptId, T)> {
        let matching = self.waiting.iter().filter(|(_, request)| matches(&request.1));
        let ids: Vec<AttemptId> = matching.map(|(id, _)| *id).collect();
        ids.into_iter().filter_map(|id| Some((id, self.cancel(id)?.1))).collect()
    }

    /// Removes and returns a request that is no longer blocked. It holds no lock yet.
    pub(super) fn next_granted(&mut self) -> Option<(AttemptId, (Vec<Access>, T))> {
        while let Some(key) = self.freed.pop() {
            let Some(Lock { waiters, .. }) = self.locks.get(&key) else { continue };
            let reader_count = waiters.values().take_while(|writes| !**writes).count();
            let mut first = waiters.keys().take(reader_count.max(1)).copied();
            if let Some(id) = first.find(|id| !self.is_blocked(*id, &self.waiting[id].0)) {
                return Some((id, self.cancel(id)?));
            }
        }
        None
    }

    pub(super) fn into_waiting(self) -> impl Iterator<Item = T> {
        self.waiting.into_values().map(|(_, continuation)| continuation)
    }
}
