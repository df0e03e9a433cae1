//! Loads and saves the node's own state: its incarnation number and the cluster state.

use super::features::SLOPPY_KEY;
use super::journal::Journal;
use super::{HEARTBEAT_TOKEN, INCARNATION_TOKEN, LOAD_TOKEN, Node, SAVE_TOKEN};
use crate::base::ids::Epoch;
use crate::base::planted::{Bug, planted};
use crate::cluster::{Command, Phase};
use crate::engine::{Action, Now, Ticket};
use crate::membership::{Gossip, HEARTBEAT_US};
use crate::store::{Change, ColumnFamily, Span, StoreError, StoreRequest, StoreResponse};
use crate::version::Incarnation;
use bytes::Bytes;

/// The origin of incarnation numbers, in Unix seconds: the start of 2026. Small numbers keep
/// records short.
const INCARNATION_ORIGIN_S: u64 = 1_767_225_600;
const INCARNATION_KEY: &[u8] = b"birth";

/// A write of the cluster state that is in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingSave {
    epoch: Epoch,
    is_synced: bool,
    /// The number of dropped keyspaces whose data this write deletes.
    dropped_count: usize,
}

impl Node {
    /// Starts reading the saved state.
    pub(super) fn start_loading(&mut self, actions: &mut Vec<Action>) {
        // A point read, because a store may keep the number elsewhere while its disk is full.
        let keys = [INCARNATION_KEY, SLOPPY_KEY].map(Bytes::from_static).into_iter().collect();
        self.request_store(LOAD_TOKEN, StoreRequest::Read(ColumnFamily::System, keys), actions);
    }

    /// Saves the cluster state and deletes the data of dropped keyspaces in one atomic write. After
    /// a crash before that write, the node loads the old state and repeats the deletion.
    pub(super) fn save(&mut self, actions: &mut Vec<Action>) {
        self.is_unsaved = true;
        // A shard that has not stopped its engine could write after the deletion.
        if self.pending_save.is_some() || self.adopted_epoch() < self.drop_epoch {
            return;
        }
        self.is_unsaved = false;
        let mut changes = self.journal.save(&self.cluster);
        for id in self.dropped_keyspaces.iter().copied() {
            let full_span = Span { start: Bytes::new(), end: None };
            // The records, the Merkle leaf digests and the tombstone index.
            let column_families =
                [ColumnFamily::Records(id), ColumnFamily::Sums(id), ColumnFamily::Graves(id)];
            changes.extend(
                column_families
                    .map(|column_family| Change::DeleteSpan(column_family, full_span.clone())),
            );
            let system_spans = crate::quorum::saved_spans(id);
            changes.extend(system_spans.map(|span| Change::DeleteSpan(ColumnFamily::System, span)));
        }
        let (epoch, is_synced) = (self.cluster.epoch(), self.cluster.is_moving());
        self.pending_save =
            Some(PendingSave { epoch, is_synced, dropped_count: self.dropped_keyspaces.len() });
        self.request_store(SAVE_TOKEN, StoreRequest::Write { changes, is_synced }, actions);
    }

    /// Returns whether this node is an old replica of a tablet that switched at or before `epoch`.
    /// Such a migration waits for this node to adopt the epoch.
    fn is_adoption_awaited(&self, epoch: Epoch) -> bool {
        let mut tablets = self.cluster.keyspaces().flat_map(|(_, keyspace)| keyspace.moving());
        tablets.any(|tablet| {
            tablet.phase() == Phase::Switched
                && tablet.members().since <= epoch
                && tablet.sources().contains(&self.id)
        })
    }

    /// Reports the adopted epoch if a migration is waiting for it.
    ///
    /// The epoch must be synced first, and every shard must have adopted it. Otherwise this node
    /// could serve reads of a tablet whose writes now go elsewhere.
    pub(super) fn report_epoch(&mut self, actions: &mut Vec<Action>) {
        let epoch = self.synced_epoch.min(self.adopted_epoch());
        if self.is_adoption_awaited(epoch) {
            actions.push(Action::Propose(Command::Adopted { node: self.id, epoch }));
        }
    }

    /// Continues the work that has waited for the tablet shards to adopt an epoch.
    pub(super) fn on_epoch_adopted(&mut self, actions: &mut Vec<Action>) {
        if self.is_unsaved && !self.dropped_keyspaces.is_empty() {
            self.save(actions);
        }
        self.report_epoch(actions);
    }

    pub(super) fn request_store(
        &mut self,
        token: u64,
        request: StoreRequest,
        actions: &mut Vec<Action>,
    ) {
        actions.push(Action::Store { ticket: Ticket { keyspace: None, token }, call: request });
    }

    /// Handles the response to one of the node's own store requests.
    pub(super) fn on_store_response(
        &mut self,
        now: Now,
        token: u64,
        response: Result<StoreResponse, StoreError>,
        actions: &mut Vec<Action>,
    ) {
        match (token, response) {
            (LOAD_TOKEN, Ok(StoreResponse::Values(values))) => {
                let decode_u64 =
                    |value: &Bytes| Some(u64::from_le_bytes(value[..].try_into().ok()?));
                self.incarnation_number = values.iter().flatten().find_map(decode_u64).unwrap_or(0);
                self.features.is_enabled = values.get(1).is_some_and(Option::is_some);
                self.request_store(LOAD_TOKEN, Journal::load_request(), actions);
            }
            (LOAD_TOKEN, Ok(StoreResponse::Page { entries, .. })) => {
                self.is_loaded = true;
                self.startup_states[0] = self.journal.load(&entries);
                self.start_incarnation(now, actions);
            }
            // The store may recover, so retry. The node serves no requests until then.
            (LOAD_TOKEN, _) => self.set_timer(now.steady_us + HEARTBEAT_US, LOAD_TOKEN),
            (INCARNATION_TOKEN, Ok(_)) => {
                let incarnation = Incarnation { node: self.id, birth: self.incarnation_number };
                self.host.identity.begin(incarnation);
                self.is_starting_incarnation = false;
                if let Some(shards) = &mut self.shards {
                    shards.begin_incarnation(incarnation);
                }
                if self.gossip.is_none() {
                    self.gossip = Some(Gossip::new(incarnation, self.seed));
                    self.set_timer(now.steady_us, HEARTBEAT_TOKEN);
                    for cluster in std::mem::take(&mut self.startup_states).into_iter().flatten() {
                        self.adopt(now, cluster, actions);
                    }
                }
            }
            (INCARNATION_TOKEN, Err(_)) => {
                self.set_timer(now.steady_us + HEARTBEAT_US, INCARNATION_TOKEN)
            }
            (SAVE_TOKEN, response) => {
                let Some(PendingSave { epoch, is_synced, dropped_count }) =
                    self.pending_save.take()
                else {
                    return;
                };
                self.request_view();
                // Do not wait for a full disk: it gains space only when tablets migrate away, which
                // needs this report.
                if is_synced && matches!(response, Ok(_) | Err(StoreError::NoSpace)) {
                    self.synced_epoch = epoch;
                    self.report_epoch(actions);
                }
                if response.is_err() {
                    self.journal.write_failed();
                    self.is_unsaved = true;
                    return self.set_timer(now.steady_us + HEARTBEAT_US, SAVE_TOKEN);
                }
                self.saved_epoch = epoch;
                self.dropped_keyspaces.drain(..dropped_count);
                if self.is_unsaved {
                    self.save(actions);
                }
            }
            _ => {}
        }
    }

    /// Picks the next incarnation number and syncs it to disk. The incarnation starts when the
    /// write completes.
    pub(super) fn start_incarnation(&mut self, now: Now, actions: &mut Vec<Action>) {
        let seconds = (now.wall_ms() / 1000).saturating_sub(INCARNATION_ORIGIN_S);
        self.incarnation_number = match planted(Bug::IncarnationReused) {
            true => self.incarnation_number.max(1),
            false => seconds.max(self.incarnation_number + 1),
        };
        self.is_starting_incarnation = true;
        self.write_incarnation(actions);
    }

    pub(super) fn write_incarnation(&mut self, actions: &mut Vec<Action>) {
        let number = Bytes::copy_from_slice(&self.incarnation_number.to_le_bytes());
        let changes =
            vec![Change::Put(ColumnFamily::System, Bytes::from_static(INCARNATION_KEY), number)];
        self.request_store(
            INCARNATION_TOKEN,
            StoreRequest::Write { changes, is_synced: true },
            actions,
        );
    }
}
