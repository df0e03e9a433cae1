//! Sessions: read-your-writes and monotonic reads at level `ONE` in a raft keyspace.

use super::{Error, Keyspace};
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::Arc;

/// The largest version that a session has seen of each tablet.
#[derive(Debug, Default)]
pub(super) struct Session(Mutex<HashMap<usize, u64>>);

impl Session {
    pub(super) fn token(&self, tablet: usize) -> u64 {
        self.0.lock().get(&tablet).copied().unwrap_or(0)
    }

    pub(super) fn observe(&self, tablet: usize, version: u64) {
        let mut tokens = self.0.lock();
        let token = tokens.entry(tablet).or_default();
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
            session.observe(self.client.0.routes(&self.name).await?.tablet_of(key), version);
        }
        Ok(())
    }

    /// Returns the session token for the partition `key`, or 0 if there is none.
    pub(super) async fn session_token(&self, key: &[u8]) -> Result<u64, Error> {
        let Some(session) = &self.session else { return Ok(0) };
        Ok(session.token(self.client.0.routes(&self.name).await?.tablet_of(key)))
    }
}
