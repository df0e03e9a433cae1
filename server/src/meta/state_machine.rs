//! The Raft state machine: applies committed entries, stores the result and publishes it.

use super::state::{MetaState, Outcome};
use super::state_store::{AppliedState, Membership, StateStore};
use super::{LogTypes, Payload, decode, encode};
use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, BasicNode, Entry, EntryPayload, LogId, OptionalSend, RaftSnapshotBuilder, Snapshot,
    SnapshotMeta, StorageError, StorageIOError,
};
use std::io::Cursor;
use std::sync::Arc;
use tokio::sync::watch;

type RaftStorageError = StorageError<u64>;

/// The state machine of the metadata log. Its state is in the database when `apply` returns,
/// ordered before every later write, so a snapshot is simply the current state.
pub(super) struct StateMachine {
    store: StateStore,
    applied: AppliedState,
    published: watch::Sender<Arc<MetaState>>,
    stored: watch::Sender<Option<LogId<u64>>>,
}

/// Runs CPU-bound work off the Raft thread, which must keep sending heartbeats. Placing the tablets
/// of a large cluster takes seconds.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, RaftStorageError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| StorageIOError::write_state_machine(AnyError::new(&error)).into())
}

fn apply_entries(
    base: AppliedState,
    entries: Vec<Entry<LogTypes>>,
) -> (AppliedState, Vec<Outcome>) {
    let AppliedState { mut last, mut membership, state: old_state } = base;
    let mut state = MetaState::clone(&old_state);
    let mut outcomes = Vec::new();
    for entry in entries {
        last = Some(entry.log_id);
        outcomes.push(match entry.payload {
            EntryPayload::Blank => Outcome::Done,
            EntryPayload::Normal(Payload::Change(change)) => state.apply(&change),
            EntryPayload::Normal(Payload::Reports(reports)) => {
                for report in reports.iter().filter(|command| command.is_report()) {
                    state.cluster.apply(report).expect("reports cannot fail");
                }
                Outcome::Done
            }
            EntryPayload::Normal(Payload::Swaps(swaps)) => {
                match state.cluster.apply_swaps(&swaps) {
                    Ok(()) => Outcome::Done,
                    Err(error) => Outcome::Refused(error.to_string()),
                }
            }
            EntryPayload::Membership(new_membership) => {
                membership = Membership::new(last, new_membership);
                Outcome::Done
            }
        });
    }
    let state = if state == *old_state { old_state } else { Arc::new(state) };
    (AppliedState { last, membership, state }, outcomes)
}

impl StateMachine {
    pub(super) fn new(store: StateStore, applied: AppliedState) -> StateMachine {
        let published = watch::Sender::new(Arc::clone(&applied.state));
        let stored = watch::Sender::new(applied.last);
        StateMachine { store, applied, published, stored }
    }

    /// Returns a receiver of the last entry that the state in the database includes.
    pub(super) fn watch_stored(&self) -> watch::Receiver<Option<LogId<u64>>> {
        self.stored.subscribe()
    }

    pub(super) fn watch(&self) -> watch::Receiver<Arc<MetaState>> {
        self.published.subscribe()
    }

    async fn replace(&mut self, applied: AppliedState) -> Result<(), RaftStorageError> {
        let saved = self.store.save(&self.applied, &applied).await;
        saved.map_err(|error| StorageIOError::write_state_machine(AnyError::new(&error)))?;
        if !Arc::ptr_eq(&self.applied.state, &applied.state) {
            self.published.send_replace(Arc::clone(&applied.state));
        }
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
pub(super) struct SnapshotMarker(SnapshotMeta<u64, BasicNode>);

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
        let state = run_blocking(move || decode::<MetaState>(snapshot.get_ref())).await?;
        let state = state.ok_or_else(|| {
            let error = AnyError::error(
                "cannot decode the Raft snapshot: it is corrupt or was written by a newer version",
            );
            StorageIOError::read_snapshot(Some(meta.signature()), error)
        })?;
        let (last, membership) = (meta.last_log_id, meta.last_membership.clone());
        self.replace(AppliedState { last, membership, state: Arc::new(state) }).await
    }

    /// Returns the state as JSON, which every version can install.
    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<Snapshot<LogTypes>>, RaftStorageError> {
        if self.applied.last.is_none() {
            return Ok(None);
        }
        let state = Arc::clone(&self.applied.state);
        let snapshot = Box::new(Cursor::new(run_blocking(move || encode(&state)).await?));
        Ok(Some(Snapshot { meta: self.snapshot_meta(), snapshot }))
    }
}
