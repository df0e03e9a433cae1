//! Sessions: read-your-writes and monotonic reads at level `ONE` in a raft keyspace.

use super::{Error, Keyspace};
use crate::route::{tablet_of, token_of};
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::Arc;

/// The largest version that a session has seen of each tablet.
///
/// Its methods take the hash of a partition key, and the tablet count of a routing table.
#[derive(Debug, Default)]
pub(super) struct Session(Mutex<Tokens>);

#[derive(Debug, Default)]
struct Tokens {
    /// The largest count so far. A response in flight or a lagging node can have an earlier one.
    tablet_count: usize,
    by_tablet: HashMap<usize, u64>,
}

impl Tokens {
    /// Returns the index for `hash`. After a split, it first copies each token to the new tablets.
    fn index(&mut self, hash: u64, tablet_count: usize) -> usize {
        if tablet_count > self.tablet_count {
            let factor = tablet_count / self.tablet_count.max(1);
            let copy = |(tablet, token): (usize, u64)| {
                (0..factor).map(move |it| (tablet * factor + it, token))
            };
            self.by_tablet = self.by_tablet.drain().flat_map(copy).collect();
            self.tablet_count = tablet_count;
        }
        tablet_of(hash, self.tablet_count)
    }
}

impl Session {
    pub(super) fn token(&self, hash: u64, tablet_count: usize) -> u64 {
        let mut tokens = self.0.lock();
        let index = tokens.index(hash, tablet_count);
        tokens.by_tablet.get(&index).copied().unwrap_or(0)
    }

    pub(super) fn observe(&self, hash: u64, tablet_count: usize, version: u64) {
        let mut tokens = self.0.lock();
        let index = tokens.index(hash, tablet_count);
        let token = tokens.by_tablet.entry(index).or_default();
        *token = version.max(*token);
    }
}

impl Keyspace {
    /// Returns a handle with a new session, which its clones and derived handles share.
    ///
    /// In a raft keyspace, any replica may serve a read at [`Level::One`](crate::Level::One). In a
    /// session, such a read sees the session's earlier writes, and is never older than the
    /// session's earlier reads. Scans of a whole keyspace are not covered, and neither is the
    /// absence of an entry in a transaction across partitions that wrote nothing. In other
    /// keyspaces, a session has no effect.
    pub fn session(&self) -> Keyspace {
        Keyspace { session: Some(Arc::default()), ..self.clone() }
    }

    /// Extends this handle's session with a `version` that another client has received for the
    /// partition `key`. Later reads of that partition are at least as recent. Without a session,
    /// this does nothing.
    ///
    /// # Errors
    /// Fails if the routing table of the keyspace cannot be fetched.
    pub async fn observe(&self, key: &[u8], version: u64) -> Result<(), Error> {
        if let Some(session) = &self.session {
            let routes = self.client.0.routes(&self.name).await?;
            session.observe(token_of(key), routes.tablet_count(), version);
        }
        Ok(())
    }

    /// Returns the session token for the partition `key`, or 0 if there is none.
    pub(super) async fn session_token(&self, key: &[u8]) -> Result<u64, Error> {
        let Some(session) = &self.session else { return Ok(0) };
        Ok(session.token(token_of(key), self.client.0.routes(&self.name).await?.tablet_count()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_survive_splits_and_older_routing_tables() {
        let session = Session::default();
        let tokens = |count| Vec::from_iter((0..8).map(|it| session.token(it << 61, count)));
        session.observe(5 << 61, 2, 10);
        assert_eq!(tokens(8), [0, 0, 0, 0, 10, 10, 10, 10]);
        session.observe(6 << 61, 2, 20);
        session.observe(1 << 61, 8, 30);
        for count in [2, 8, 16] {
            assert_eq!(tokens(count), [0, 30, 0, 0, 10, 10, 20, 10]);
        }
    }
}
