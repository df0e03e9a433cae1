//! Lets the writes of a burst share one request for a sync.
//!
//! Writes take effect in the order in which they are issued. A sync therefore covers all writes
//! that were issued before it, including those whose responses have yet to arrive. It does not
//! cover a bulk load that is still running.

use crate::base::id_table::IdTable;

/// A new sync reserves room for at most this many further waiters.
const RESERVED_COUNT_MAX: u64 = 63;

/// The position of a write among those that an engine has issued.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct WriteNumber(u64);

/// The syncs that an engine has in flight. `T` identifies a waiter.
#[derive(Debug)]
pub(crate) struct SharedSyncs<T> {
    last_write: WriteNumber,
    /// The token of the latest sync, and the last write that it covers.
    latest: (u64, WriteNumber),
    by_token: IdTable<Vec<T>>,
}

impl<T> Default for SharedSyncs<T> {
    fn default() -> Self {
        let last_write = WriteNumber::default();
        SharedSyncs { last_write, latest: (0, last_write), by_token: IdTable::default() }
    }
}

impl<T> SharedSyncs<T> {
    /// Numbers a write. Call it right after issuing the write.
    pub(crate) fn count_write(&mut self) -> WriteNumber {
        self.last_write.0 += 1;
        self.last_write
    }

    /// Makes `waiter` wait for a sync that covers `write`. If none is in flight, calls `issue`,
    /// which must request one and return its token.
    #[inline]
    pub(crate) fn join(&mut self, write: WriteNumber, waiter: T, issue: impl FnOnce() -> u64) {
        if write <= self.latest.1
            && let Some(waiters) = self.by_token.get_mut(&self.latest.0)
        {
            return waiters.push(waiter);
        }
        // The writes that were issued after this one are about to join too.
        let count = (self.last_write.0 - write.0).min(RESERVED_COUNT_MAX) as usize + 1;
        self.latest = (issue(), self.last_write);
        self.by_token.insert_with(self.latest.0, || Vec::with_capacity(count)).push(waiter);
    }

    /// Returns the waiters of the sync `token` in the order in which they joined it, or `None` if
    /// that is another request.
    pub(crate) fn complete(&mut self, token: u64) -> Option<Vec<T>> {
        self.by_token.remove(&token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_joins_only_a_pending_sync_that_was_issued_after_it() {
        let mut syncs = SharedSyncs::default();
        let [first, second, third] = [(); 3].map(|()| syncs.count_write());
        syncs.join(first, "first", || 1);
        syncs.join(second, "second", || unreachable!());
        let later = syncs.count_write();
        syncs.join(later, "later", || 2);
        assert_eq!(syncs.complete(2).unwrap()[..], ["later"]);
        syncs.join(third, "third", || 3);
        assert_eq!(syncs.complete(1).unwrap()[..], ["first", "second"]);
        assert_eq!(syncs.complete(3).unwrap()[..], ["third"]);
        assert!(syncs.complete(3).is_none());
    }
}
