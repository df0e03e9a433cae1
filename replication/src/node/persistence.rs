//! Saves the cluster state, deletes the data of dropped keyspaces, and reports the saved epoch.

use super::io::{DETACHED_TOKEN, Io, SAVE_TOKEN};
use super::journal::Journal;
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::cluster::{Cluster, Command, Phase};
use crate::membership::HEARTBEAT_US;
use crate::protocol::Output;
use crate::storage::{Change, ColumnFamily, Span, StoreError, StoreRequest, StoreResult};
use bytes::Bytes;

/// The cluster state that a node has received, and how much of it is in effect.
#[derive(Clone, Copy, Debug)]
pub(super) struct Adoption<'a> {
    pub(super) node: NodeId,
    pub(super) cluster: &'a Cluster,
    /// The newest epoch that every shard has adopted.
    pub(super) adopted_epoch: Epoch,
}

/// A write of the cluster state that is in flight.
#[derive(Clone, Copy, Debug)]
struct PendingSave {
    epoch: Epoch,
    is_synced: bool,
    /// The number of dropped keyspaces whose data this write deletes.
    dropped_count: usize,
}

#[derive(Debug, Default)]
pub(super) struct Persistence {
    journal: Journal,
    /// Dropped keyspaces whose data has not been deleted from the store yet.
    dropped_keyspaces: Vec<KeyspaceId>,
    /// The epoch in which this node last found a keyspace dropped.
    drop_epoch: Epoch,
    pending_save: Option<PendingSave>,
    /// Whether the cluster state must be saved again after that write.
    is_unsaved: bool,
    /// The newest epoch that has been written to the store.
    pub(super) saved_epoch: Epoch,
    /// The newest epoch that this node may report as adopted. It was synced to disk, or its sync
    /// failed because the disk was full.
    pub(super) synced_epoch: Epoch,
}

/// Returns the range deletes that cover all data of a keyspace.
fn delete_keyspace(id: KeyspaceId) -> impl Iterator<Item = Change> {
    let delete = |family| Change::DeleteSpan(family, Span { start: Bytes::new(), end: None });
    let system_spans = crate::quorum::saved_spans(id).into_iter();
    let system = system_spans.map(|span| Change::DeleteSpan(ColumnFamily::System, span));
    ColumnFamily::all_of(id).map(delete).into_iter().chain(system)
}

impl Persistence {
    /// See [`Journal::load`].
    pub(super) fn load(&mut self, entries: &[(Bytes, Bytes)]) -> Option<Cluster> {
        self.journal.load(entries)
    }

    /// Schedules the deletion of the keyspaces that `next` no longer has.
    pub(super) fn record_drops(&mut self, previous: &Cluster, next: &Cluster) {
        for (id, _) in previous.keyspaces().filter(|(id, _)| next.keyspace(*id).is_err()) {
            self.dropped_keyspaces.push(id);
            self.drop_epoch = next.epoch();
        }
    }

    /// Saves the cluster state and deletes the data of dropped keyspaces in one atomic write. After
    /// a crash before that write, the node loads the old state and repeats the deletion.
    pub(super) fn save(&mut self, io: &mut Io, state: Adoption<'_>) {
        // A shard that has not stopped its engine could write after the deletion.
        self.is_unsaved = self.pending_save.is_some() || state.adopted_epoch < self.drop_epoch;
        if self.is_unsaved {
            return;
        }
        let mut changes = self.journal.save(state.cluster);
        changes.extend(self.dropped_keyspaces.iter().copied().flat_map(delete_keyspace));
        changes.push(Change::AllowReserve);
        let (epoch, is_synced) = (state.cluster.epoch(), state.cluster.is_moving());
        self.pending_save =
            Some(PendingSave { epoch, is_synced, dropped_count: self.dropped_keyspaces.len() });
        io.request_store(SAVE_TOKEN, StoreRequest::write(changes, is_synced));
    }

    pub(super) fn save_if_needed(&mut self, io: &mut Io, state: Adoption<'_>) {
        if self.is_unsaved {
            self.save(io, state);
        }
    }

    pub(super) fn on_stored(&mut self, io: &mut Io, state: Adoption<'_>, result: &StoreResult) {
        let Some(PendingSave { epoch, is_synced, dropped_count }) = self.pending_save.take() else {
            return;
        };
        // Do not wait for a full disk: it gains space only when tablets migrate away, which needs
        // this report.
        if is_synced && matches!(result, Ok(_) | Err(StoreError::NoSpace)) {
            self.synced_epoch = epoch;
            self.report_epoch(io, state);
        }
        if *result == Err(StoreError::NoSpace) && dropped_count > 0 {
            // The reserve for the state is used up, but range deletes have one of their own.
            let dropped = self.dropped_keyspaces[..dropped_count].iter().copied();
            let changes = dropped.flat_map(delete_keyspace).collect();
            io.request_store(DETACHED_TOKEN, StoreRequest::write(changes, false));
        }
        if result.is_err() {
            self.journal.write_failed();
            self.is_unsaved = true;
            return io.wake_after(HEARTBEAT_US, SAVE_TOKEN);
        }
        self.saved_epoch = epoch;
        self.dropped_keyspaces.drain(..dropped_count);
        self.save_if_needed(io, state);
    }

    /// Continues the work that has waited for the tablet shards to adopt an epoch.
    pub(super) fn on_epoch_adopted(&mut self, io: &mut Io, state: Adoption<'_>) {
        if !self.dropped_keyspaces.is_empty() {
            self.save_if_needed(io, state);
        }
        self.report_epoch(io, state);
    }

    /// Reports the adopted epoch if this node is an old replica of a tablet that has switched,
    /// because that migration waits for it.
    ///
    /// The epoch must be synced first, and every shard must have adopted it. Otherwise this node
    /// could serve reads of a tablet whose writes now go elsewhere.
    pub(super) fn report_epoch(&self, io: &mut Io, state: Adoption<'_>) {
        let (node, epoch) = (state.node, self.synced_epoch.min(state.adopted_epoch));
        let mut tablets = state.cluster.keyspaces().flat_map(|(_, keyspace)| keyspace.moving());
        let is_awaited = tablets.any(|tablet| {
            tablet.phase() == Phase::Switched
                && tablet.members().since <= epoch
                && tablet.sources().contains(&node)
        });
        if is_awaited {
            io.outputs.push_other(Output::Propose(Command::Adopted { node, epoch }));
        }
    }
}
