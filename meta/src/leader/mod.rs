//! The Raft leader's handling of proposals: checks them against the limits, and commits them.

mod compat;
mod versions;
pub(crate) mod voters;

use crate::base::error::MetaError;
use crate::net::peers::Peers;
use crate::state::limits;
use crate::state::raft_keyspaces;
use crate::state::{Change, MetaState, Outcome};
use crate::storage::entry::{LogTypes, Payload};
use crate::storage::log::Log;
use openraft::{Raft, ServerState};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, RwLock, watch};
use treering_dataplane::base::thread_safe::thread_safe;
use treering_replication::autoscale::{ConfigChange, Phase, Record, Update};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{Cluster, ClusterVersion, Command, Feature};
use voters::Voters;

/// Pause between two attempts to reach a leader.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The weight of a provisioned node that asks to join with weight 0.
const FALLBACK_WEIGHT: u32 = 100;

pub(crate) const PLAN_IS_OUTDATED: &str =
    "the cluster has changed, and with it the plan; run the command again to review the new plan";

/// The outcome of a committed entry, and its index in the log.
pub(crate) type CommitResult = Result<(Outcome, u64), MetaError>;

/// Appends entries and membership changes while this node is the leader. On any other node its
/// methods change nothing.
pub(crate) struct Leader {
    pub(crate) node: NodeId,
    pub(crate) raft: Raft<LogTypes>,
    pub(crate) log: Log,
    pub(crate) peers: Arc<Peers>,
    pub(crate) state: watch::Receiver<Arc<MetaState>>,
    pub(crate) autoscale: watch::Receiver<Arc<Record>>,
    /// Held from a check until the commit that depends on it, so that no other checked change
    /// intervenes.
    pub(crate) change_lock: Mutex<()>,
    /// Held exclusively while dead nodes are removed, so that no report changes the voters of a
    /// tablet between the check and the commit. It is taken before `change_lock`.
    pub(crate) tablet_lock: RwLock<()>,
}

thread_safe!(Leader { node, raft, log, peers, state, autoscale, change_lock, tablet_lock });

impl Leader {
    /// Commits and applies a proposal, whose proposer supports the version `supported`. Waits
    /// indefinitely if there is no quorum.
    pub(crate) async fn commit(&self, payload: Payload, supported: ClusterVersion) -> CommitResult {
        // Reports have a form that every release understands.
        if let Some(feature) = payload.feature().filter(|it| *it != Feature::BatchedReports) {
            self.await_feature(feature).await?;
        }
        let _guards = match &payload {
            Payload::Change(change) if raft_keyspaces::dead_node(change).is_some() => {
                (Some(self.tablet_lock.write().await), None)
            }
            _ => (None, Some(self.tablet_lock.read().await)),
        };
        let mut change = match payload {
            Payload::Reports(reports) => return self.commit_reports(reports).await,
            Payload::Swaps(_) | Payload::Archive(_) => return self.write(payload).await,
            Payload::Heal(_) | Payload::Feature(_) => return self.commit_checked(payload).await,
            Payload::Raise(version) => return self.raise(version.max(ClusterVersion::V3)).await,
            Payload::ConfigureAutoscale(change) => return self.configure_autoscale(&change).await,
            Payload::Autoscale { .. } | Payload::Recover(_) => {
                let reason = "only the leader can create this kind of entry";
                return Err(MetaError::Refused(reason.to_owned()));
            }
            Payload::FirstJoin { ref join, .. } if self.state.borrow().addresses.is_empty() => {
                // It sets the version, against which other joins are checked.
                let _guard = self.change_lock.lock().await;
                limits::check(&self.state.borrow(), join).map_err(MetaError::Refused)?;
                return self.write(payload).await;
            }
            Payload::Change(change) | Payload::FirstJoin { join: change, .. } => change,
        };
        let removed_node = match change {
            Change::Command(Command::RemoveNode { node, .. }) => Some(node),
            _ if limits::can_grow(&change) => None,
            _ => return self.write(Payload::Change(change)).await,
        };
        let _guard = self.change_lock.lock().await;
        let (term, state) = self.latest_state().await?;
        if removed_node.is_some_and(|node| state.was_removed(node)) {
            // This is a retry. A leader that commits its own removal may exit before it responds.
            return Ok((Outcome::Done, self.applied_index()));
        }
        limits::check(&state, &change).map_err(MetaError::Refused)?;
        versions::check_join(&state, &change, supported).map_err(MetaError::Refused)?;
        raft_keyspaces::check(&state, &change).map_err(MetaError::Refused)?;
        self.adapt_join(term, &state, &mut change).await?;
        if let Some(node) = removed_node {
            self.demote(node, &state, &change).await?;
        }
        self.write(Payload::Change(change)).await
    }

    /// Commits an entry under the lock that excludes joins and other checked changes.
    async fn commit_checked(&self, payload: Payload) -> CommitResult {
        let _guard = self.change_lock.lock().await;
        let (_, state) = self.latest_state().await?;
        if let Payload::Feature(command) = &payload {
            limits::check_feature(&state.cluster, command).map_err(MetaError::Refused)?;
        }
        self.write(payload).await
    }

    fn applied_index(&self) -> u64 {
        self.raft.metrics().borrow().last_applied.map_or(0, |it| it.index)
    }

    /// Commits a recovery if `is_confirmed` holds for the cluster that it applies to.
    pub(crate) async fn recover(
        &self,
        dead: &BTreeSet<NodeId>,
        is_confirmed: impl FnOnce(&Cluster) -> bool,
    ) -> CommitResult {
        let _guards = (self.tablet_lock.write().await, self.change_lock.lock().await);
        match is_confirmed(&self.latest_state().await?.1.cluster) {
            true => self.write(Payload::Recover(dead.clone())).await,
            false => Err(MetaError::Refused(PLAN_IS_OUTDATED.to_owned())),
        }
    }

    /// Moves the Raft membership one step closer to the node list in the cluster metadata.
    pub(crate) async fn maintain_membership(&self) -> Result<(), String> {
        if self.peers.take_rejected_batch() {
            // An older node cannot decode a batched entry. Purging the log makes it catch up from a
            // snapshot instead.
            let applied_index = self.applied_index();
            self.raft.trigger().snapshot().await.map_err(|error| error.to_string())?;
            self.raft
                .trigger()
                .purge_log(applied_index)
                .await
                .map_err(|error| error.to_string())?;
        }
        let _guard = self.change_lock.lock().await;
        let state = self.state.borrow().clone();
        self.voters().maintain(&state).await
    }

    fn voters(&self) -> Voters<'_> {
        Voters { local_node: self.node, raft: &self.raft, peers: &self.peers }
    }

    /// Returns this leader's term, and the state after applying every entry in its log, including
    /// entries of earlier leaders and of proposals whose callers have timed out.
    pub(crate) async fn latest_state(&self) -> Result<(u64, Arc<MetaState>), MetaError> {
        // The query is queued behind earlier writes, so they are in the log when it returns.
        let leadership = || async {
            let query = self.raft.with_raft_state(|raft| (raft.server_state, *raft.vote_ref()));
            match query.await {
                Ok((ServerState::Leader, vote)) => Ok(vote),
                _ => Err(MetaError::NoLeader),
            }
        };
        let vote = leadership().await?;
        let last_log_id = self.log.last_log_id().map_err(|_| MetaError::NoLeader)?;
        let wait = self.raft.wait(None);
        let applied = wait.metrics(
            |metrics| metrics.last_applied >= last_log_id || metrics.vote != vote,
            "log applied",
        );
        applied.await.map_err(|_| MetaError::NoLeader)?;
        match leadership().await? == vote {
            true => Ok((vote.leader_id().term, self.state.borrow().clone())),
            false => Err(MetaError::NoLeader),
        }
    }

    /// Demotes a voter to a learner before its `removal` is committed. A removed node exits
    /// immediately, and the membership change may need its vote.
    async fn demote(
        &self,
        node: NodeId,
        state: &MetaState,
        removal: &Change,
    ) -> Result<(), MetaError> {
        if !self.voters().contains(node) {
            return Ok(());
        }
        let (mut next_state, removal) = (state.clone(), removal.clone());
        let trial =
            tokio::task::spawn_blocking(move || (next_state.apply(&removal), next_state)).await;
        let (outcome, next_state) = trial.map_err(|_| MetaError::NoLeader)?;
        outcome.into_result()?;
        if let Err(error) = self.voters().reconfigure(&next_state).await {
            tracing::debug!(error, node = node.0, "cannot demote the voter");
        }
        match self.voters().contains(node) {
            false => Ok(()),
            true if next_state.cluster.nodes().next().is_none() => Ok(()),
            true => Err(MetaError::NoLeader),
        }
    }

    /// Commits progress reports of tablet migrations as one entry if every member can decode that,
    /// and otherwise as one entry each.
    async fn commit_reports(&self, reports: Vec<Command>) -> CommitResult {
        if !reports.iter().all(Command::is_report) {
            return Err(MetaError::Refused(
                "a batched log entry may contain only progress reports".to_owned(),
            ));
        }
        if self.allows(Feature::BatchedReports) {
            return self.write(Payload::Reports(reports)).await;
        }
        // Each entry is synced separately. Writing them one at a time lets heartbeats go out in
        // between.
        let mut committed = (Outcome::Done, 0);
        for report in reports {
            committed = self.write(Payload::Change(Change::Command(report))).await?;
        }
        Ok(committed)
    }

    async fn configure_autoscale(&self, change: &ConfigChange) -> CommitResult {
        let _guard = self.change_lock.lock().await;
        let (term, state) = self.latest_state().await?;
        let factors = state.cluster.keyspaces().map(|(_, keyspace)| &keyspace.settings().factor);
        let replica_count = factors.map(|factor| factor.replica_count()).max().unwrap_or(1);
        let mut update = self.autoscale.borrow().update();
        let config = update.record.config.changed(change, replica_count);
        let config = config.map_err(MetaError::Refused)?;
        if config != update.record.config {
            update.record.config = config;
            let time_ms = self.peers.clock.now().wall_us / 1000;
            update = update.with_event(time_ms, "configured", &config.to_string());
            tracing::info!("autoscaler configured: {config}");
        }
        self.write_update(term, update).await
    }

    /// Adapts the join of a node that the autoscaler has provisioned. The node joins with weight 0,
    /// and the step records the weight that it asked for. Requires the change lock.
    async fn adapt_join(
        &self,
        term: u64,
        state: &MetaState,
        change: &mut Change,
    ) -> Result<(), MetaError> {
        let Change::Join { ticket, address, weight, replaces: None, .. } = change else {
            return Ok(());
        };
        let mut update = self.autoscale.borrow().update();
        let Some(step) = &mut update.record.step else { return Ok(()) };
        let member = step.members.iter_mut().find(|it| it.machine.peer_address == address.peer);
        match (member.filter(|_| !state.tickets.contains_key(ticket)), step.phase) {
            (Some(member), Phase::Provision { .. }) => {
                let requested = std::mem::take(weight);
                member.weight = if requested == 0 { FALLBACK_WEIGHT } else { requested };
                self.write_update(term, update).await.map(drop)
            }
            (Some(member), Phase::Release) => Err(MetaError::Refused(format!(
                "the autoscaler is releasing machine {}, so no node can join from {}",
                member.machine.name, address.peer
            ))),
            _ => Ok(()),
        }
    }

    /// Requires the change lock, and that the log was fully applied in `term`.
    pub(crate) async fn write_update(&self, term: u64, mut update: Update) -> CommitResult {
        let (current, state) = (self.autoscale.borrow().clone(), self.state.borrow().clone());
        if update.record.revision != current.revision + 1 {
            return Err(MetaError::Refused("the autoscaler's state has changed".to_owned()));
        }
        let last_node = state.addresses.keys().next_back().map_or(0, |node| node.0);
        update.record.last_checked_node = last_node.max(current.last_checked_node);
        self.write(Payload::Autoscale { term, update: Box::new(update) }).await
    }

    /// Appends an entry, unless the cluster lacks its feature, and waits until it is applied.
    async fn write(&self, payload: Payload) -> CommitResult {
        self.check_feature(&payload)?;
        self.append(payload).await
    }

    async fn append(&self, payload: Payload) -> CommitResult {
        let response = self.raft.client_write(payload).await.map_err(|_| MetaError::NoLeader)?;
        response.data.into_result().map(|outcome| (outcome, response.log_id.index))
    }
}
