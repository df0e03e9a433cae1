//! The interface to the node on which the API runs.

use super::archive::Archive;
use futures_util::future::BoxFuture;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::base::token::{Tablets, Token};
use treering_replication::request::{Request, RequestError, Response};

/// A Raft keyspace that holds tables.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Keyspace {
    /// Its id, which changes if it is dropped and restored.
    pub id: KeyspaceId,
    /// Its current division into tablets. The count only grows.
    pub tablets: Tablets,
}

/// A node. Its Raft engines must have [`interpret`](crate::interpret) as their interpreter.
pub trait Host: Send + Sync + 'static {
    /// Returns the Raft keyspace `name`, if this node serves it now.
    fn keyspace(&self, name: &str) -> Option<Keyspace>;

    /// Like [`Host::keyspace`], but returns `None` only if the keyspace does not exist and
    /// `creates` is false. Fails if the keyspace has another engine, or the node is not ready.
    fn open_keyspace<'a>(
        &'a self,
        name: &'a str,
        creates: bool,
    ) -> BoxFuture<'a, Result<Option<Keyspace>, RequestError>>;

    /// Returns the Raft keyspaces that are named `dynamodb` or start with `dynamodb-`.
    fn keyspaces(&self) -> Vec<(String, Keyspace)>;

    /// Admits and executes a request.
    fn submit(&self, keyspace: KeyspaceId, request: Request) -> BoxFuture<'_, Response>;

    /// Returns whether this node does the background work for `token`. Some healthy node must, and
    /// several may.
    fn maintains(&self, keyspace: KeyspaceId, token: Token) -> bool;

    /// Returns the cluster time, in milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;

    /// Returns a random number.
    fn random(&self) -> u64;

    /// Returns the continuous backup, if the node supports one.
    fn archive(&self) -> Option<&dyn Archive> {
        None
    }

    /// Records an error of the maintenance, which retries the work.
    fn report_error(&self, _error: &str) {}

    /// Records a panic of the maintenance, which restarts the work.
    fn report_panic(&self, _cause: &str) {}
}

/// A permission level in a keyspace. Each includes those before it.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Right {
    /// Reads items, streams and table definitions.
    Read,
    /// Writes items.
    Write,
    /// Creates, restores, changes and deletes tables.
    Admin,
}

/// The memory of one request.
pub trait Meter: Sync {
    /// Reserves `bytes` more. Returns false if the node has no room.
    fn charge(&self, bytes: usize) -> bool;

    /// Reserves `bytes` more even if the node has no room, for a response that must be sent.
    fn force_charge(&self, bytes: usize);
}
