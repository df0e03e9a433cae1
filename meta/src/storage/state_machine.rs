//! The Raft state machine: applies committed entries, stores the result and publishes it.

use crate::base::codec::{decode, encode};
use crate::state::recovered::recovered;
use crate::state::{MetaState, Outcome};
use crate::storage::entry::{LogTypes, Payload};
use crate::storage::state_store::{AppliedState, Membership, StateStore};
use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, BasicNode, Entry, EntryPayload, LogId, OptionalSend, RaftSnapshotBuilder, Snapshot,
    SnapshotMeta, StorageError, StorageIOError,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::Cursor;
use std::sync::Arc;
use tokio::sync::watch;
use treering_archive::cluster::Record as ArchiveRecord;
use treering_replication::autoscale::Record;

type RaftStorageError = StorageError<u64>;

/// The state machine of the metadata log. Its state is in the database when `apply` returns,
/// ordered before every later write, so a snapshot is simply the current state.
pub(crate) struct StateMachine {
    store: StateStore,
    applied: AppliedState,
    published: watch::Sender<Arc<MetaState>>,
    autoscale: watch::Sender<Arc<Record>>,
    archive: watch::Sender<Arc<ArchiveRecord>>,
    stored: watch::Sender<Option<LogId<u64>>>,
    voters: watch::Sender<BTreeSet<u64>>,
}

/// Encodes a snapshot: the JSON of the state, with further keys that older versions ignore.
pub(crate) fn encode_snapshot(
    state: &MetaState,
    autoscale: &Record,
    archive: &ArchiveRecord,
) -> Vec<u8> {
    #[derive(Serialize)]
    struct Extended<'a> {
        #[serde(flatten)]
        state: &'a MetaState,
        autoscale: &'a Record,
        archive: &'a ArchiveRecord,
    }
    encode(&Extended { state, autoscale, archive })
}

/// Parses the snapshot twice, because serde cannot decode a flattened map with integer keys.
fn decode_snapshot(bytes: &[u8]) -> Option<(MetaState, Record, ArchiveRecord)> {
    #[derive(Deserialize)]
    struct Extension {
        #[serde(default)]
        autoscale: Record,
        #[serde(default)]
        archive: ArchiveRecord,
    }
    let Extension { autoscale, archive } = decode(bytes)?;
    Some((decode(bytes)?, autoscale, archive))
}

/// Runs CPU-bound work off the Raft thread, which must keep sending heartbeats. Placing the tablets
/// of a large cluster takes seconds.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, RaftStorageError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| StorageIOError::write_state_machine(AnyError::new(&error)).into())
}

fn outcome_of(result: treering_replication::Result<()>) -> Outcome {
    result.map_or_else(|error| Outcome::Refused(error.to_string()), |()| Outcome::Done)
}

fn apply_entries(
    base: AppliedState,
    entries: Vec<Entry<LogTypes>>,
) -> (AppliedState, Vec<Outcome>) {
    let AppliedState { mut last, mut membership, state: old_state, mut autoscale, mut archive } =
        base;
    let mut state = MetaState::clone(&old_state);
    let mut outcomes = Vec::new();
    for entry in entries {
        last = Some(entry.log_id);
        outcomes.push(match entry.payload {
            EntryPayload::Blank => Outcome::Done,
            EntryPayload::Normal(Payload::Change(change)) => state.apply(&change),
            EntryPayload::Normal(Payload::FirstJoin { join, tablets, version }) => {
                let outcome = state.apply_with(&join, tablets);
                if matches!(outcome, Outcome::Node(_)) {
                    state.cluster.raise(version);
                }
                outcome
            }
            EntryPayload::Normal(Payload::Raise(version)) => {
                state.cluster.raise(version);
                Outcome::Done
            }
            EntryPayload::Normal(Payload::Reports(reports)) => {
                for report in reports.iter().filter(|command| command.is_report()) {
                    state.cluster.apply(report).expect("reports cannot fail");
                }
                Outcome::Done
            }
            EntryPayload::Normal(Payload::Swaps(swaps)) => {
                outcome_of(state.cluster.apply_swaps(&swaps))
            }
            EntryPayload::Normal(Payload::Heal(command)) => {
                outcome_of(state.cluster.apply_healing(&command))
            }
            EntryPayload::Normal(Payload::Feature(command)) => state.apply_feature(&command),
            EntryPayload::Normal(Payload::Recover(dead)) => {
                match recovered(state.clone(), &dead, None) {
                    Ok(recovered) => {
                        state = recovered;
                        Outcome::Done
                    }
                    Err(reason) => Outcome::Refused(reason),
                }
            }
            EntryPayload::Normal(Payload::Autoscale { term, update })
                if term == entry.log_id.leader_id.term =>
            {
                match state.apply_weights(&update) {
                    Ok(()) => {
                        autoscale = Arc::new(update.record);
                        Outcome::Done
                    }
                    Err(reason) => Outcome::Refused(reason),
                }
            }
            EntryPayload::Normal(Payload::Autoscale { .. } | Payload::ConfigureAutoscale(_)) => {
                Outcome::Refused("the metadata leader has changed; retry".to_owned())
            }
            // A proposal is repeated if its response is lost.
            EntryPayload::Normal(Payload::Archive(next))
                if next.revision == archive.revision + 1 || next == archive =>
            {
                archive = next;
                Outcome::Done
            }
            EntryPayload::Normal(Payload::Archive(_)) => Outcome::TooSoon,
            EntryPayload::Membership(new_membership) => {
                membership = Membership::new(last, new_membership);
                Outcome::Done
            }
        });
    }
    let state = if state == *old_state { old_state } else { Arc::new(state) };
    (AppliedState { last, membership, state, autoscale, archive }, outcomes)
}

/// Returns the old voters of a joint configuration, which still needs their majority.
fn settled_voters(membership: &Membership) -> BTreeSet<u64> {
    membership.membership().get_joint_config().first().cloned().unwrap_or_default()
}

impl StateMachine {
    pub(crate) fn new(store: StateStore, applied: AppliedState) -> StateMachine {
        let published = watch::Sender::new(Arc::clone(&applied.state));
        let stored = watch::Sender::new(applied.last);
        let autoscale = watch::Sender::new(Arc::clone(&applied.autoscale));
        let archive = watch::Sender::new(Arc::clone(&applied.archive));
        let voters = watch::Sender::new(settled_voters(&applied.membership));
        StateMachine { store, applied, published, autoscale, archive, stored, voters }
    }

    /// Returns a receiver of the last entry that the state in the database includes.
    pub(crate) fn watch_stored(&self) -> watch::Receiver<Option<LogId<u64>>> {
        self.stored.subscribe()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Arc<MetaState>> {
        self.published.subscribe()
    }

    pub(crate) fn watch_autoscale(&self) -> watch::Receiver<Arc<Record>> {
        self.autoscale.subscribe()
    }

    pub(crate) fn watch_archive(&self) -> watch::Receiver<Arc<ArchiveRecord>> {
        self.archive.subscribe()
    }

    pub(crate) fn watch_voters(&self) -> watch::Receiver<BTreeSet<u64>> {
        self.voters.subscribe()
    }

    async fn replace(&mut self, applied: AppliedState) -> Result<(), RaftStorageError> {
        let saved = self.store.save(&self.applied, &applied).await;
        saved.map_err(|error| StorageIOError::write_state_machine(AnyError::new(&error)))?;
        self.voters.send_replace(settled_voters(&applied.membership));
        if !Arc::ptr_eq(&self.applied.state, &applied.state) {
            self.published.send_replace(Arc::clone(&applied.state));
        }
        // Published second, so that a reader of a record never sees an older state.
        self.autoscale.send_replace(Arc::clone(&applied.autoscale));
        self.archive.send_replace(Arc::clone(&applied.archive));
        self.stored.send_replace(applied.last);
        self.applied = applied;
        Ok(())
    }

    fn snapshot_meta(&self) -> SnapshotMeta<u64, BasicNode> {
        let last = self.applied.last;
        let snapshot_id = last.map_or_else(|| "empty".to_owned(), |last| last.to_string());
        let last_membership = self.applied.membership.clone();
        SnapshotMeta { last_log_id: last, last_membership, snapshot_id }
    }
}

/// Marks the stored state as a snapshot, which lets openraft purge the log. It encodes nothing:
/// openraft sends only the data that [`StateMachine::get_current_snapshot`] returns.
pub(crate) struct SnapshotMarker(SnapshotMeta<u64, BasicNode>);

impl RaftSnapshotBuilder<LogTypes> for SnapshotMarker {
    async fn build_snapshot(&mut self) -> Result<Snapshot<LogTypes>, RaftStorageError> {
        Ok(Snapshot { meta: self.0.clone(), snapshot: Box::default() })
    }
}

impl RaftStateMachine<LogTypes> for StateMachine {
    type SnapshotBuilder = SnapshotMarker;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId<u64>>, Membership), RaftStorageError> {
        Ok((self.applied.last, self.applied.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Outcome>, RaftStorageError>
    where
        I: IntoIterator<Item = Entry<LogTypes>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (base, entries) = (self.applied.clone(), entries.into_iter().collect());
        let (applied, outcomes) = run_blocking(move || apply_entries(base, entries)).await?;
        self.replace(applied).await?;
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotMarker {
        SnapshotMarker(self.snapshot_meta())
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, RaftStorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, BasicNode>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), RaftStorageError> {
        let state = run_blocking(move || decode_snapshot(snapshot.get_ref())).await?;
        let (state, autoscale, archive) = state.ok_or_else(|| {
            let error = AnyError::error(
                "cannot decode the Raft snapshot: it is corrupt or was written by a newer version",
            );
            StorageIOError::read_snapshot(Some(meta.signature()), error)
        })?;
        let (last, membership) = (meta.last_log_id, meta.last_membership.clone());
        let (state, autoscale, archive) = (Arc::new(state), Arc::new(autoscale), Arc::new(archive));
        self.replace(AppliedState { last, membership, state, autoscale, archive }).await
    }

    /// Returns the state as JSON, which every version can install.
    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<Snapshot<LogTypes>>, RaftStorageError> {
        if self.applied.last.is_none() {
            return Ok(None);
        }
        let AppliedState { state, autoscale, archive, .. } = self.applied.clone();
        let bytes = run_blocking(move || encode_snapshot(&state, &autoscale, &archive)).await?;
        let snapshot = Box::new(Cursor::new(bytes));
        Ok(Some(Snapshot { meta: self.snapshot_meta(), snapshot }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Address, Change};
    use openraft::CommittedLeaderId;
    use treering_dataplane::keyspace_names::DEFAULT_KEYSPACE;
    use treering_replication::autoscale::Update;
    use treering_replication::base::ids::NodeId;

    /// Returns a cluster of 3 nodes, of which only the first has a weight.
    fn three_nodes() -> AppliedState {
        let mut state = MetaState::default();
        state.apply(&Change::Found { id: 7, name: "forest".to_owned() });
        for (ticket, weight) in [(7, 100), (8, 0), (9, 0)] {
            let (datacenter, rack, replaces) = ("dc1".to_owned(), "rack1".to_owned(), None);
            let address = Address { peer: ticket.to_string(), ..Address::default() };
            state.apply(&Change::Join { ticket, address, weight, datacenter, rack, replaces });
        }
        AppliedState { state: Arc::new(state), ..AppliedState::default() }
    }

    #[test]
    fn promoted_voters_are_settled_only_after_the_joint_configuration() {
        let settled =
            |sets| settled_voters(&Membership::new(None, openraft::Membership::new(sets, ())));
        let (old, new) = (BTreeSet::from([1]), BTreeSet::from([1, 2, 3]));
        assert_eq!(settled(vec![old.clone(), new.clone()]), old);
        assert_eq!(settled(vec![new.clone()]), new);
    }

    #[test]
    fn snapshots_are_compatible_with_older_versions_in_both_directions() {
        let (state, record) = (three_nodes().state, Record::default().update().record);
        let archive = Arc::unwrap_or_clone(crate::group::changes::tests::record(1, "/oak"));
        let snapshot = encode_snapshot(&state, &record, &archive);
        assert_eq!(decode::<MetaState>(&snapshot).as_ref(), Some(&*state));
        assert_eq!(decode_snapshot(&snapshot), Some(((*state).clone(), record, archive)));
        assert_eq!(
            decode_snapshot(&encode(&state)),
            Some(((*state).clone(), Record::default(), ArchiveRecord::default()))
        );
    }

    #[test]
    fn autoscaler_update_applies_as_a_whole_and_only_in_its_term() {
        let apply = |term, nodes: [u64; 2], completes_joins| {
            let weights = nodes.map(|node| (NodeId(node), 100)).to_vec();
            let update =
                Box::new(Update { weights, completes_joins, ..Record::default().update() });
            let payload = decode(&encode(&Payload::Autoscale { term, update })).unwrap();
            let log_id = LogId::new(CommittedLeaderId::new(5, 1), 10);
            let entry = Entry { log_id, payload: EntryPayload::Normal(payload) };
            let (applied, _) = apply_entries(three_nodes(), vec![entry]);
            let cluster = &applied.state.cluster;
            let keyspace = cluster.keyspace(cluster.find_keyspace(DEFAULT_KEYSPACE).unwrap());
            let factor = keyspace.unwrap().settings().factor.replica_count();
            (applied.autoscale.revision, cluster.nodes().filter(|it| it.weight > 0).count(), factor)
        };
        assert_eq!(apply(5, [2, 3], true), (1, 3, 3));
        assert_eq!(apply(5, [2, 3], false), (1, 3, 1));
        assert_eq!(apply(4, [2, 3], true), (0, 1, 1));
        assert_eq!(apply(5, [2, 4], true), (0, 1, 1));
    }
}
