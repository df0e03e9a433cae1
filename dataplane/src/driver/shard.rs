//! One shard of the state machine, with its buffers and the resources that serve it.

use super::alarm::Alarm;
use super::callbacks::Callbacks;
use super::combining_lock::CombiningLock;
use super::job::Job;
use super::results::ResultSink;
use crate::base::semaphore::Permit;
use crate::base::stall::CallTracker;
use std::sync::Arc;
use tokio::runtime::Handle;
use treering_replication::base::ids::Epoch;
use treering_replication::node::Shard;
use treering_replication::protocol::Ticket;

/// A shard behind its lock, and the resources that serve it.
#[repr(align(128))]
pub(super) struct ShardRunner {
    pub(super) lock: CombiningLock<ShardState, Job>,
    pub(super) results: ResultSink,
    /// Runs the shard's timer and its disk reads.
    pub(super) runtime: Handle,
    /// Wakes the shard when its next timer is due.
    pub(super) alarm: Arc<Alarm>,
    /// The shard's calls to the store.
    pub(super) store_calls: CallTracker,
}

/// The state behind a combining lock: a shard and the progress of its batch.
pub(super) struct ShardState {
    pub(super) index: usize,
    pub(super) shard: Shard,
    pub(super) callbacks: Callbacks,
    /// The tickets of the store requests that are being started. The buffer is reused.
    pub(super) store_tickets: Vec<Ticket>,
    /// Requests for a sync that have yet to be passed to the sync thread.
    pub(super) unsynced_tickets: Vec<Ticket>,
    /// An upper bound on the number of writes that wait for those tickets.
    pub(super) unsynced_count: usize,
    /// The number of writes that the last step has applied.
    pub(super) write_count: usize,
    /// Released at the end of the batch.
    pub(super) permits: Vec<Permit>,
    /// Batches leave their outputs in the buffers. See `Driver::process_together`.
    pub(super) holds_outputs: bool,
    /// An epoch that request threads are known to see.
    pub(super) published_epoch: Epoch,
    /// Until when serving threads leave the shard to its worker, because a step was slow.
    pub(super) worker_only_until_us: Option<u64>,
}

impl ShardState {
    pub(super) fn new(index: usize, mut shard: Shard, message_bytes_max: usize) -> ShardState {
        shard.outputs().use_queues(message_bytes_max);
        ShardState {
            index,
            shard,
            callbacks: Callbacks::default(),
            store_tickets: Vec::new(),
            unsynced_tickets: Vec::new(),
            unsynced_count: 0,
            write_count: 0,
            permits: Vec::new(),
            holds_outputs: false,
            published_epoch: Epoch(0),
            worker_only_until_us: None,
        }
    }
}
