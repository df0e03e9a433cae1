//! The interface to the node on which the archive runs.

use super::record::Record;
use crate::base::entry::Entry;
use crate::base::error::Result;
use crate::base::span::Span;
use crate::format::definition::Definition;
use crate::format::envelope::Key;
use crate::storage::Store;
use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The nodes that serve the reads of a tablet.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Replicas {
    /// Those that seem alive, with the preferred leader first.
    pub live: Vec<u64>,
    /// The number of all.
    pub count: usize,
}

/// A lease on the changes of a tablet.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Hold {
    /// Identifies the lease.
    pub id: u64,
    /// The time until it ends. 0 releases it.
    pub ttl_ms: u32,
    /// The changes up to this position are no longer needed.
    pub released: u64,
}

/// The state of a tablet's changes.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Bounds {
    /// The current position. No change up to the closed version has a later one.
    pub latest: u64,
    /// The size of the changes that the lease retains.
    pub held_bytes: u64,
}

/// Consecutive changes of a tablet.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ChangePage {
    /// The version and the new state of each. A deleted entry has no value.
    pub changes: Vec<(u64, Entry)>,
    /// The page is complete up to this position.
    pub position: u64,
}

/// Consecutive entries of a tablet.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ScanPage {
    /// The entries, which may be none even if a page follows.
    pub entries: Vec<Entry>,
    /// The start of the next page, unless this is the last.
    pub next: Option<Bytes>,
    /// In a raft keyspace, a version after which no write has affected the page. Otherwise 0.
    pub version: u64,
}

/// The Merkle leaves of one replica. They become narrower at some time after a split. The digest of
/// a wide leaf is the wrapping sum of those of its parts.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Digests {
    /// A token, shifted right by this number, gives its leaf.
    pub leaf_shift: u32,
    /// The digest of each leaf. It is 0 for those that are absent, which have no records.
    pub leaves: BTreeMap<u64, u64>,
}

/// A node. Its reads pass admission control, and retry brief failures for a few seconds.
///
/// A request for a tablet that has split fails. Its positions and holds stay valid in both halves.
#[async_trait]
pub trait Host: Send + Sync + 'static {
    /// Returns the ID and the name of the cluster.
    fn cluster(&self) -> (u64, String);

    /// Returns the cluster time, in milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;

    /// Returns this node's copy of the record.
    fn record(&self) -> Arc<Record>;

    /// Commits `next` if its revision follows the current one, and returns whether it did. All the
    /// metadata of this node is then at least as new as that decision.
    async fn replace_record(&self, next: Record) -> Result<bool>;

    /// Hands the leadership of the metadata to another node, if that is possible.
    async fn abdicate(&self);

    /// Returns the `raft` and `quorum` keyspaces by their IDs.
    fn keyspaces(&self) -> BTreeMap<u32, Definition>;

    /// Returns the nodes that seem alive.
    fn live_nodes(&self) -> Vec<u64>;

    /// Returns the least number of parts in which a base is copied, which is a power of 2. Each is
    /// within a tablet, and an interrupted base resumes after the last complete one.
    fn part_count_min(&self) -> u32 {
        64
    }

    /// Returns the replicas of the tablet with `token`.
    fn replicas(&self, keyspace: u32, token: u64) -> Replicas;

    /// Returns the size of one copy of the changes for which the disks have ample room.
    fn backlog_bytes_max(&self) -> u64;

    /// Returns the bytes per second that scans may read, if clients keep the cluster busy.
    fn scan_rate_max(&self) -> Option<u64>;

    /// Returns whether every node that can lead knows of shifted versions.
    fn can_shift(&self) -> bool;

    /// Opens a target with the current credentials and key of this node.
    fn open(&self, target: &str) -> Result<(Arc<dyn Store>, Option<Key>)>;

    /// Runs [`Worker::execute`](crate::Worker::execute) on a node, which may be this one. Dropping
    /// the future cancels it.
    async fn call(&self, node: u64, task: Bytes) -> Result<Bytes>;

    /// Applies `hold` to the raft tablet `span`, and closes the version `close` in it.
    async fn bounds(&self, keyspace: u32, span: &Span, close: u64, hold: Hold) -> Result<Bounds>;

    /// Returns the next changes of a tablet without waiting for new ones, or fails with `Gap`.
    async fn changes(&self, keyspace: u32, span: &Span, after: u64) -> Result<ChangePage>;

    /// Reads the first page of a span within one tablet, linearizably or at a strict `QUORUM`.
    async fn scan(&self, keyspace: u32, span: &Span) -> Result<ScanPage>;

    /// Returns this node's leaves for the tokens from `first` to `last` of one quorum tablet. They
    /// cover every write that it has acknowledged. Fails unless it would count for a quorum read.
    async fn digests(&self, keyspace: u32, first: u64, last: u64) -> Result<Digests>;
}
