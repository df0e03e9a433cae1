//! Recovery from the permanent loss of a majority of the voters.
//!
//! The survivor with the newest metadata derives a state without the dead nodes, and installs it in
//! its own Raft instance as a snapshot of a new [`Generation`] in which it is the only voter. That
//! one write is the whole recovery. The node then elects itself, replicates the snapshot to the
//! other nodes whenever they are reachable, and promotes voters as usual.
//!
//! If only raft keyspaces need a recovery, the metadata leader commits the same removal as an entry
//! of its log instead.

mod confirmation;

use crate::base::error::MetaError;
use crate::group::handle::{CHANGE_TIMEOUT, Meta};
use crate::leader::PLAN_IS_OUTDATED;
use crate::net::protocol::version_of;
use crate::recovery::confirmation::is_confirmed;
use crate::state::MetaState;
use crate::state::generation::Generation;
use crate::state::recovered::{blocks_removal, plan_keyspaces, recovered};
use crate::storage::state_machine::encode_snapshot;
use futures_util::future::join_all;
use openraft::{
    BasicNode, CommittedLeaderId, LogId, Membership, Snapshot, SnapshotMeta, StoredMembership, Vote,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use treering_dataplane::base::wire::peer::planned_node::Fate;
use treering_dataplane::base::wire::peer::{
    HelloRequest, HelloResponse, PlannedNode, RecoverRequest, RecoveryPlan,
};
use treering_dataplane::net::hello::hello;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{Cluster, Feature};

/// The leader that the recovered snapshot is attributed to. No node has this ID.
const NO_LEADER: u64 = 0;

/// The nodes that respond, including this one, and their responses to `Hello`.
type Survivors = BTreeMap<NodeId, HelloResponse>;

/// A recovery that this node can plan and perform, based on one survey of the nodes.
pub struct Recovery<'a> {
    meta: &'a Meta,
    survivors: Survivors,
}

fn refuse<T>(reason: impl Into<String>) -> Result<T, MetaError> {
    Err(MetaError::Refused(reason.into()))
}

impl<'a> Recovery<'a> {
    /// Contacts all nodes of `cluster`. `own` is this node's own response.
    ///
    /// # Errors
    /// [`MetaError::Refused`] if a survivor runs a version that cannot fence the old voters.
    pub async fn survey(
        meta: &'a Meta,
        cluster: &Cluster,
        own: HelloResponse,
    ) -> Result<Recovery<'a>, MetaError> {
        let others = cluster.nodes().map(|node| node.id).filter(|node| *node != meta.node);
        let responses = others.map(|node| async move {
            let address = meta.addresses.get(node)?.peer;
            let response = hello(&meta.dialer, &address, HelloRequest::default()).await.ok()?;
            let is_copy = meta.fence().marks.is_stale(response.stamp.as_ref());
            ((response.cluster, response.node) == (meta.cluster, node.0) && !is_copy)
                .then_some((node, response))
        });
        let mut survivors: BTreeMap<_, _> =
            join_all(responses).await.into_iter().flatten().collect();
        if !survivors.values().all(|it| version_of(it.protocol).allows(Feature::Recovery)) {
            return refuse(Feature::Recovery.refusal());
        }
        survivors.insert(meta.node, own);
        Ok(Recovery { meta, survivors })
    }

    /// Returns the metadata leader, or else the survivor with the newest metadata. The epoch counts
    /// first, because a node may have received a committed state from a peer before its log did.
    pub fn most_advanced(&self) -> Option<NodeId> {
        let newest = self
            .survivors
            .iter()
            .max_by_key(|(node, hello)| (hello.leader == node.0, hello.epoch, hello.log_index));
        newest.map(|(node, _)| *node)
    }

    /// Returns whether the recovery needs a metadata leader that the survivors have yet to elect.
    pub fn needs_election(&self, cluster: &Cluster, request: &RecoverRequest) -> bool {
        let state = self.newest_state(cluster.clone());
        self.survivors.values().all(|hello| hello.leader != hello.node)
            && self.meta.has_majority(|node| self.survivors.contains_key(&node))
            && dead_nodes(&state, &self.survivors, request)
                .is_ok_and(|dead| blocks_removal(&state.cluster, &dead))
    }

    /// Plans a recovery from `cluster`, the newest state that this node has adopted, and performs
    /// it if the request confirms the plan.
    ///
    /// # Errors
    /// - [`MetaError::Refused`]: nothing was changed.
    /// - [`MetaError::NoLeader`]: the recovery may have taken effect.
    pub async fn run(
        &self,
        cluster: Cluster,
        request: &RecoverRequest,
    ) -> Result<RecoveryPlan, MetaError> {
        let Ok(_guard) = self.meta.recovery_lock.try_lock() else {
            return refuse("another recovery is in progress; retry when it has finished");
        };
        if self.meta.leader_and_voters().0 == Some(self.meta.node) {
            // A new leader may have applied less than its followers. If it cannot catch up, the
            // checks below refuse the plan.
            let _ = tokio::time::timeout(CHANGE_TIMEOUT, self.meta.leader.latest_state()).await;
        }
        let old = self.newest_state(cluster);
        let dead = dead_nodes(&old, &self.survivors, request)?;
        let mut plan = RecoveryPlan {
            epoch: old.cluster.epoch().0,
            source: self.meta.node.0,
            nodes: self.planned_nodes(&old, &dead),
            ..RecoveryPlan::default()
        };
        let is_for_raft = blocks_removal(&old.cluster, &dead);
        plan.keeps_metadata = is_for_raft
            && self.meta.leader_and_voters().0 == Some(self.meta.node)
            && self.meta.has_majority(|node| self.survivors.contains_key(&node));
        if !plan.keeps_metadata
            && let Err(error) = self.check_majority_is_lost(&old, &dead, is_for_raft)
        {
            let is_working = self.survivors.values().any(|hello| hello.leader != 0)
                || plan.nodes.iter().all(|node| !node.is_voter || node.fate() == Fate::Survivor);
            let was_recovered =
                Generation::of(old.cluster.epoch()).0 > 0 || !request.dead.is_empty();
            let is_repeated = is_working && dead.is_empty() && was_recovered;
            return if is_repeated {
                Ok(RecoveryPlan { is_done: true, ..plan })
            } else {
                Err(error)
            };
        }
        plan.keyspaces = plan_keyspaces(&old.cluster, &dead);
        let is_newest = self.survivors.values().all(|hello| hello.epoch <= plan.epoch);
        if !is_newest || request.confirmed_epoch.is_some() && !is_confirmed(request, &plan) {
            return refuse(PLAN_IS_OUTDATED);
        }
        if request.confirmed_epoch.is_none() {
            return Ok(plan);
        }
        if plan.keeps_metadata {
            let committing = self.meta.leader.recover(&dead, |cluster| {
                (plan.epoch, plan.keyspaces) = (cluster.epoch().0, plan_keyspaces(cluster, &dead));
                dead.iter().all(|node| cluster.node(*node).is_some())
                    && blocks_removal(cluster, &dead)
                    && is_confirmed(request, &plan)
            });
            let committed = tokio::time::timeout(CHANGE_TIMEOUT, committing).await;
            committed.unwrap_or(Err(MetaError::NoLeader))?;
        } else {
            let highest =
                self.survivors.values().map(|hello| hello.term).fold(plan.epoch, u64::max);
            let generation = Generation::after(highest, self.meta.node);
            // Placement takes seconds in a large cluster.
            let new = tokio::task::spawn_blocking(move || recovered(old, &dead, Some(generation)));
            let new = new.await.map_err(|error| error.to_string()).and_then(|new| new);
            self.install(&new.map_err(MetaError::Refused)?, generation).await?;
        }
        log_recovery(&plan);
        // A survivor that is slow to follow receives the state later.
        let _ = tokio::time::timeout(CHANGE_TIMEOUT, self.meta.await_all_nodes()).await;
        Ok(plan)
    }

    /// Returns the applied state, with `adopted` in place of its cluster if that is newer.
    ///
    /// Log entries that are neither applied nor adopted are discarded. They may not have been
    /// committed, and no survivor has acted on them.
    fn newest_state(&self, adopted: Cluster) -> MetaState {
        let mut state = MetaState::clone(&self.meta.state());
        if adopted.epoch() > state.cluster.epoch() {
            state.cluster = adopted;
        }
        // The log of a node that has just joined may still be empty.
        state.id = self.meta.cluster;
        let names = self.survivors.values().map(|hello| &hello.cluster_name);
        state.name = names.max().cloned().unwrap_or_default();
        let nodes = state.cluster.nodes().map(|node| node.id);
        state.addresses =
            nodes.map(|node| (node, self.meta.addresses.get(node).unwrap_or_default())).collect();
        state
    }

    fn planned_nodes(&self, state: &MetaState, dead: &BTreeSet<NodeId>) -> Vec<PlannedNode> {
        let (_, voters) = self.meta.leader_and_voters();
        let planned = state.addresses.iter().map(|(id, address)| {
            let hello = self.survivors.get(id);
            let fate = match hello {
                Some(_) => Fate::Survivor,
                None if dead.contains(id) => Fate::Dead,
                None => Fate::Down,
            };
            PlannedNode {
                id: id.0,
                address: address.peer.clone(),
                fate: fate.into(),
                is_voter: voters.contains(id),
                epoch: hello.map_or(0, |hello| hello.epoch),
                log_index: hello.map_or(0, |hello| hello.log_index),
            }
        });
        planned.collect()
    }

    /// Checks that the nodes that stay cannot elect a leader without a recovery. `is_for_raft` is
    /// whether a raft keyspace needs the recovery anyway.
    fn check_majority_is_lost(
        &self,
        state: &MetaState,
        dead: &BTreeSet<NodeId>,
        is_for_raft: bool,
    ) -> Result<(), MetaError> {
        let remedy = match is_for_raft {
            true => "wait until a leader is established and run the command again",
            false => "remove dead nodes with `treering node remove ID --dead` instead",
        };
        if let Some(hello) = self.survivors.values().find(|hello| hello.leader != 0) {
            return refuse(format!(
                "node {} reports that node {} is the metadata leader; {remedy}, or retry if the \
                 leader has only just failed",
                hello.node, hello.leader
            ));
        }
        if self.meta.has_majority(|node| self.survivors.contains_key(&node)) {
            return refuse(format!(
                "a majority of the metadata voters responds, and can elect a leader; {remedy}"
            ));
        }
        if self
            .meta
            .has_majority(|node| state.addresses.contains_key(&node) && !dead.contains(&node))
        {
            return refuse(
                "the voters that are not named in --dead are a majority; start those that are \
                 down, or add them to --dead if they are permanently lost",
            );
        }
        Ok(())
    }

    /// Makes `state` the start of `generation`, and waits until this node leads it.
    async fn install(&self, state: &MetaState, generation: Generation) -> Result<(), MetaError> {
        let base = generation.base();
        let last_log_id = Some(LogId::new(CommittedLeaderId::new(base, NO_LEADER), base));
        let members = state.addresses.iter();
        let members: BTreeMap<u64, BasicNode> =
            members.map(|(node, address)| (node.0, BasicNode::new(&address.peer))).collect();
        let membership = Membership::new(vec![BTreeSet::from([self.meta.node.0])], members);
        let meta = SnapshotMeta {
            last_log_id,
            last_membership: StoredMembership::new(last_log_id, membership),
            snapshot_id: format!("generation {}", generation.0),
        };
        let autoscale = self.meta.autoscale().recovered(self.meta.clock.now().wall_ms());
        let bytes = encode_snapshot(state, &autoscale, &self.meta.archive());
        let snapshot = Snapshot { meta, snapshot: Box::new(Cursor::new(bytes)) };
        let installing = async {
            let vote = Vote::new_committed(base, NO_LEADER);
            self.meta.raft.install_full_snapshot(vote, snapshot).await.ok()?;
            // The first entry of the new leader is synced, and the snapshot with it.
            let wait = self.meta.raft.wait(None);
            wait.applied_index_at_least(Some(base + 1), "recovery committed").await.ok()
        };
        let installed = tokio::time::timeout(CHANGE_TIMEOUT, installing).await;
        installed.ok().flatten().map(drop).ok_or(MetaError::NoLeader)
    }
}

/// Returns the members that the request removes.
fn dead_nodes(
    state: &MetaState,
    survivors: &Survivors,
    request: &RecoverRequest,
) -> Result<BTreeSet<NodeId>, MetaError> {
    let named = &request.dead[..];
    for node in named.iter().copied().map(NodeId) {
        if survivors.contains_key(&node) {
            return refuse(format!(
                "node {} is not dead: it responds; check the node IDs in --dead",
                node.0
            ));
        }
        if !state.addresses.contains_key(&node) && !state.was_removed(node) {
            return refuse(format!("the cluster has no node {}; check --dead", node.0));
        }
    }
    let is_dead = |node: &NodeId| match named {
        [] if request.confirmed_epoch.is_none() => !survivors.contains_key(node),
        _ => named.contains(&node.0),
    };
    Ok(state.addresses.keys().copied().filter(is_dead).collect())
}

fn log_recovery(plan: &RecoveryPlan) {
    let dead = plan.nodes.iter().filter(|node| node.fate() == Fate::Dead);
    let dead: Vec<u64> = dead.map(|node| node.id).collect();
    tracing::warn!(?dead, epoch = plan.epoch, "recovered the cluster from this node's metadata");
    for keyspace in plan.keyspaces.iter().filter(|keyspace| !keyspace.lost_all.is_empty()) {
        tracing::error!(
            keyspace = ?keyspace.name,
            tablets = ?keyspace.lost_all,
            "these tablets have lost all their replicas, and restart empty"
        );
    }
}
