//! The jobs that the local replica runs, and their results.
//!
//! A [`Dot`] is the unique version of a write. The [`Watermark`] of a tablet (a token range) covers
//! the writes that all its replicas have received.

use super::held_format::HeldEntry;
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::time::Timestamp;
use crate::protocol::EngineContext;
use crate::quorum::message::{Message, Records, StoreStatus, Transitions};
use crate::quorum::records::{DecodedRecords, spans_tablets, tablet_of};
use crate::request::{Contexts, RequestError, Write};
use crate::storage::Keys;
use crate::version::{Actor, Dot, Watermark};
use bytes::Bytes;
use std::sync::Arc;

/// An atomic read-modify-write of some records.
#[derive(Debug)]
pub(crate) enum Job {
    /// Assigns dots to a client's write and stores it.
    Coordinate {
        write: Arc<Write>,
        /// Each entry has its own operation id.
        is_group: bool,
        actor: Actor,
        /// Records that the coordinator read from a quorum. They are merged first.
        pre_read: DecodedRecords,
        /// When the write arrived at this node.
        arrived_us: u64,
        /// No dots are assigned after this time: the client may have timed out and retried
        /// elsewhere, or `pre_read` may be stale.
        deadline_us: u64,
    },
    /// Merges the records of another replica.
    Merge(Box<Merge>),
    /// Stores the records as they are if the transitions apply, and merges them otherwise.
    StoreIf { records: Records, transitions: Transitions, is_synced: bool },
    /// Stores the only record as it is if it results from an [`overwrite`](super::overwrite) of the
    /// local one, and merges it otherwise.
    Repeat { records: Records, is_synced: bool },
    /// Merges the entries that a substitute has held, and syncs them.
    HandBack { entries: Vec<(Bytes, HeldEntry)> },
    /// Removes deleted and expired keys that are below the tablet's watermark.
    Purge {
        keys: Vec<Bytes>,
        expired_before_ms: u64,
        /// All former replicas have handed off the tablet, so no unknown dot of a retried write can
        /// still arrive, except below the watermark.
        is_handoff_complete: bool,
    },
}

/// The contents of a [`Job::Merge`].
#[derive(Debug, Default)]
pub(crate) struct Merge {
    pub(crate) records: DecodedRecords,
    /// The same records as they were received, or empty.
    pub(crate) encoded: Records,
    /// The sender's watermark, if it sent one.
    pub(crate) watermark: Watermark,
    pub(crate) is_synced: bool,
}

impl From<Merge> for Job {
    fn from(merge: Merge) -> Job {
        Job::Merge(Box::new(merge))
    }
}

impl Job {
    /// Returns a job that merges `records` without a watermark.
    pub(crate) fn merge(records: DecodedRecords, is_synced: bool) -> Job {
        Merge { records, is_synced, ..Merge::default() }.into()
    }

    /// Returns the job's keys, in any order and possibly with duplicates.
    #[inline(always)]
    pub(super) fn keys(&self) -> impl ExactSizeIterator<Item = &Bytes> {
        let count = match self {
            Job::Coordinate { write, .. } => write.entries.len(),
            Job::Merge(merge) => merge.records.len(),
            Job::StoreIf { records, .. } | Job::Repeat { records, .. } => records.len(),
            Job::HandBack { entries } => entries.len(),
            Job::Purge { keys, .. } => keys.len(),
        };
        (0..count).map(
            #[inline(always)]
            move |index| match self {
                Job::Coordinate { write, .. } => write.entries[index].key.stored(),
                Job::Merge(merge) => &merge.records[index].0,
                Job::StoreIf { records, .. } | Job::Repeat { records, .. } => &records[index].0,
                Job::HandBack { entries } => &entries[index].0,
                Job::Purge { keys, .. } => &keys[index],
            },
        )
    }

    /// Returns the job's keys, sorted and without duplicates.
    #[inline(always)]
    pub(super) fn sorted_keys(&self) -> Keys {
        let mut keys = self.keys();
        if keys.len() == 1
            && let Some(key) = keys.next()
        {
            return Keys::from_buf([key.clone()]);
        }
        let mut keys: Keys = keys.cloned().collect();
        if !keys.is_sorted_by(|previous, next| previous < next) {
            keys.sort_unstable();
            keys.dedup();
        }
        keys
    }

    /// Adapts a running job and its `owner` to the new tablets.
    pub(super) fn on_split(&mut self, cx: &EngineContext<'_>, owner: &mut JobOwner) {
        match owner {
            JobOwner::Peer(sender) => {
                sender.tablet = self.keys().next().map(|it| tablet_of(cx, it))
            }
            JobOwner::Purge(_) => *owner = JobOwner::Abandoned,
            _ => {}
        }
        // The coordinator rejects such a group, so it must not get dots any more.
        if spans_tablets(cx, self.keys())
            && let Job::Coordinate { deadline_us, .. } = self
        {
            *deadline_us = 0;
        }
    }

    pub(super) fn is_synced(&self) -> bool {
        match self {
            Job::Coordinate { write, .. } => write.is_synced,
            Job::Merge(merge) => merge.is_synced,
            Job::StoreIf { is_synced, .. } | Job::Repeat { is_synced, .. } => *is_synced,
            Job::HandBack { .. } => true,
            Job::Purge { .. } => false,
        }
    }
}

/// The activity that receives the result of a job. Numbers are the ids of those activities.
#[derive(Clone, Copy, Debug)]
pub(crate) enum JobOwner {
    /// A write that this node coordinates.
    Write(u64),
    /// A probe of the local disk.
    DiskProbe(u64),
    /// A peer that sent the records.
    Peer(Sender),
    /// A read that repairs this replica.
    ReadRepair(u64),
    /// A Merkle tree exchange, which identifies its step by the job's id.
    Exchange,
    /// The tombstone purge of a tablet.
    Purge(TabletId),
    /// A page of an incoming tablet copy.
    CopyPage(u64),
    /// The final sync of an incoming tablet copy.
    CopySync(u64),
    /// The final sync of a repair round.
    RoundSync(u64),
    /// A coordinator that sent records to this node as a substitute, in its request `id`.
    Hold { peer: NodeId, id: u64, is_blind: bool },
    /// A substitute that handed records back, in its request `id`.
    HandBack { peer: NodeId, id: u64 },
    /// A handback of this node to its own replica.
    LocalHandBack(u64),
    /// The deletion of a page that a handback has delivered.
    Release(u64),
    /// An activity that a split has ended. The result is ignored.
    Abandoned,
}

/// A peer that waits for a `Replicated` response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sender {
    pub(super) node: NodeId,
    pub(super) request_id: u64,
    /// The tablet of the records, if there are any.
    pub(super) tablet: Option<TabletId>,
    /// The records come from a blind write, so the response lists their siblings.
    pub(super) is_blind: bool,
    /// The tablet was being rebuilt when the records arrived, so the siblings are unknown.
    pub(super) was_rebuilding: bool,
}

/// The part of a message that is for the tablets of other shards. Only a delivery of hints spans
/// tablets. It passes from shard to shard, and the last one acknowledges it.
#[derive(Debug)]
pub(super) struct Remainder {
    pub(super) tablet: TabletId,
    pub(super) epoch: Epoch,
    pub(super) message: Message,
}

/// A coordinated write that has its dots and was submitted to the store.
#[derive(Debug, Default)]
pub(crate) struct PreparedWrite {
    /// The new records, to send to the other replicas.
    pub(crate) records: Records,
    /// Empty unless the other replicas may use the fast path.
    pub(crate) transitions: Transitions,
    /// The causal context to return to the client for each entry.
    pub(crate) contexts: Contexts,
    /// The latest timestamp in the records.
    pub(crate) time: Timestamp,
    /// The first dot assigned, or `None` if an earlier attempt had assigned them all.
    pub(crate) first_dot: Option<Dot>,
}

#[derive(Debug)]
pub(crate) enum JobResult {
    /// A coordinated write was rejected and changed nothing.
    Rejected(RequestError),
    /// The job reached the store. `records` holds the new records, except after the fast path.
    /// The values of an unchanged record may be empty, unless the owner is an exchange.
    Executed { status: StoreStatus, records: DecodedRecords },
}

#[derive(Debug)]
pub(crate) struct FinishedJob {
    pub(crate) id: u64,
    pub(crate) owner: JobOwner,
    pub(crate) result: JobResult,
}

/// The outcomes of one store reply. A coordinated write, given with its id, is prepared first and
/// finishes later, or does both at once if it changes nothing.
pub(crate) type Progress = (Option<(u64, PreparedWrite)>, Option<FinishedJob>);

/// A job was not started because its tablet is being dropped for a rebuild.
#[derive(Debug)]
pub(crate) struct TabletClosed;
