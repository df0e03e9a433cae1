//! The `Admin` gRPC service: cluster status, keyspace and node management, checkpoints and backups.

use super::authorize::authorize_cluster_call;
use super::first_tablets::hide_splits;
use super::until_revoked::UntilRevoked;
use crate::node::backup::checkpoint;
use crate::node::backup::streamer::BackupStreamer;
use crate::node::balancing::rebalance_progress::RebalanceProgress;
use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Code, Request, Response, Status};
use treering_archive::cluster::Host;
use treering_archive::control::flush_before_drop;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::wire::v1::admin_server::Admin;
use treering_dataplane::base::wire::v1::{
    BackupRequest, BackupResponse, ChangeNodeRequest, ChangeNodeResponse, CheckpointRequest,
    CheckpointResponse, CreateKeyspaceRequest, CreateKeyspaceResponse, DropKeyspaceRequest,
    DropKeyspaceResponse, Error, ErrorReason, RemoveNodeRequest, RemoveNodeResponse,
    SetFactorRequest, SetFactorResponse, StatusRequest, StatusResponse, StopMovesRequest,
    StopMovesResponse,
};
use treering_dataplane::driver::Driver;
use treering_dataplane::net::dial::Dialer;
use treering_dataplane::net::tokens::{Right, Tokens};
use treering_dataplane::service::convert::response::{denial_error, new_error, to_status};
use treering_meta::{Change, Meta, MetaError};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{Command, HealingCommand, Settings};
use treering_replication::placement::ReplicationFactor;
use treering_replication::quorum::metrics::HELD_RECORDS;

/// How long `StopMoves` suspends balancing by load, which would otherwise start new moves.
const BALANCING_PAUSE: Duration = Duration::from_secs(3600);
/// The retry delay of a change that a node cannot send.
const MUTE_RETRY_MS: u32 = 1000;

/// A node's implementation of the `Admin` service.
#[derive(Clone)]
pub struct AdminService {
    /// The driver of the replication state machine.
    pub driver: Arc<Driver>,
    /// The cluster metadata.
    pub meta: Meta,
    /// Opens connections to other nodes.
    pub dialer: Dialer,
    /// The clock, which started with the process and so gives the uptime.
    pub clock: Clock,
    /// The id of this node.
    pub node: NodeId,
    /// The directory in which checkpoints are created.
    pub checkpoints: PathBuf,
    /// The backup streamer, which sends a checkpoint to a client.
    pub mover: BackupStreamer,
    /// Estimates the remaining time of tablet migrations.
    pub moves: Arc<RebalanceProgress>,
    /// The accepted tokens. `None` disables token authentication.
    pub tokens: Option<Arc<Tokens>>,
    /// True for the instance on the peer port, which serves only `Status`.
    pub is_for_nodes: bool,
}

pub(super) fn invalid_argument(message: impl Into<String>) -> Status {
    to_status(new_error(Code::InvalidArgument, ErrorReason::Invalid, message))
}

/// Names the commands to run if a node was not removed because it holds data. A refusal arrives
/// from the metadata leader as text.
fn suggest_drain(status: Status, id: u64) -> Status {
    let holds_data = treering_replication::Error::NodeHoldsData { node: NodeId(id) };
    if !status.message().contains(&holds_data.to_string()) {
        return status;
    }
    let message = format!(
        "node {id} still holds data; run `treering node drain {id}` and `treering status --wait` \
         first, or add --dead if the node is permanently lost"
    );
    to_status(new_error(Code::FailedPrecondition, ErrorReason::Invalid, message))
}

fn store_failed(cause: impl ToString) -> Status {
    to_status(new_error(Code::FailedPrecondition, ErrorReason::StoreFailed, cause.to_string()))
}

pub(super) fn parse_tablets(count: u32) -> Result<Tablets, Status> {
    Tablets::new(count).map_err(|error| invalid_argument(error.to_string()))
}

pub(super) fn parse_factor(
    replicas: u32,
    datacenters: HashMap<String, u32>,
) -> Result<Option<ReplicationFactor>, Status> {
    // Saturate. Placement rejects an excessive count with a better error message.
    let count = |replicas: u32| u16::try_from(replicas).unwrap_or(u16::MAX);
    match (replicas, datacenters.is_empty()) {
        (0, true) => Ok(None),
        (replicas, true) => Ok(Some(ReplicationFactor::Total(count(replicas)))),
        (0, false) => {
            let per_datacenter =
                datacenters.into_iter().map(|(name, replicas)| (name, count(replicas)));
            Ok(Some(ReplicationFactor::PerDatacenter(per_datacenter.collect())))
        }
        _ => Err(invalid_argument(
            "specify either a total replica count or a count for each datacenter, not both",
        )),
    }
}

/// Returns whether some tablet can end up with fewer replicas, overall or in a datacenter.
fn drops_replicas(old: &ReplicationFactor, new: &ReplicationFactor) -> bool {
    use ReplicationFactor::{PerDatacenter, Total};
    match (old, new) {
        (Total(old), Total(new)) => new < old,
        (PerDatacenter(old), PerDatacenter(new)) => {
            old.iter().any(|(name, count)| new.get(name) < Some(count))
        }
        _ => true,
    }
}

impl AdminService {
    /// Checks that the caller has the cluster-wide permission `right`.
    pub(super) fn authorize<T>(&self, request: &Request<T>, right: Right) -> Result<(), Status> {
        authorize_cluster_call(self.tokens.as_deref(), self.is_for_nodes, request, right)
    }

    /// Returns a future that resolves to the error for the caller once it loses `right`.
    fn revoked<T>(
        &self,
        request: &Request<T>,
        right: Right,
    ) -> impl Future<Output = Status> + use<T> {
        let (tokens, headers) = (self.tokens.clone(), request.metadata().clone());
        async move {
            let Some(tokens) = tokens else { return std::future::pending().await };
            to_status(denial_error(&tokens.revoked(&headers, right, None).await))
        }
    }

    async fn change(&self, command: Command) -> Result<(), Status> {
        let changing = async {
            if let Command::RemoveNode { node, is_dead: true } = command {
                self.meta.check_dead(node).await?;
            }
            self.meta.change(Change::Command(command)).await
        };
        self.commit(changing).await.map(drop)
    }

    /// Runs a metadata change, unless this node knows that it cannot send it.
    pub(super) async fn commit<T>(
        &self,
        change: impl Future<Output = Result<T, MetaError>>,
    ) -> Result<T, Status> {
        let unavailable = |message| new_error(Code::Unavailable, ErrorReason::Unavailable, message);
        if self.meta.is_isolated() && self.driver.is_mute() {
            let message = "this node cannot send to the other nodes, so nothing was changed; use \
                another node";
            let error = unavailable(message.to_owned());
            return Err(to_status(Error { retry_after_ms: MUTE_RETRY_MS, ..error }));
        }
        change.await.map_err(|cause| {
            to_status(match cause {
                MetaError::NoLeader => unavailable(cause.to_string()),
                MetaError::Refused(_) => {
                    new_error(Code::FailedPrecondition, ErrorReason::Invalid, cause.to_string())
                }
            })
        })
    }

    /// Checks that a drained node holds no records as a substitute. It accepts no new ones.
    /// Returns false if the node did not confirm that.
    async fn check_handed_back(&self, node: NodeId) -> Result<bool, Status> {
        let state = self.meta.state();
        if state.cluster.keyspaces().any(|(_, keyspace)| keyspace.is_held_by(node)) {
            // The command itself reports that the node is not drained.
            return Ok(false);
        }
        let status = self.fetch_status(node, StatusRequest::default()).await;
        let Some(status) = status else { return Ok(false) };
        let gauges = status.gauges.iter();
        match gauges.filter(|gauge| gauge.name == HELD_RECORDS).map(|it| it.value).sum::<u64>() {
            0 => Ok(true),
            count => Err(to_status(new_error(
                Code::FailedPrecondition,
                ErrorReason::Invalid,
                format!(
                    "node {} holds {count} records as a substitute for unavailable replicas; bring \
                 those nodes back or remove them first, so that it can hand the records back",
                    node.0
                ),
            ))),
        }
    }

    /// Changes a replication factor. A lower one keeps the replicas that are live.
    async fn change_factor(&self, id: KeyspaceId, factor: ReplicationFactor) -> Result<(), Status> {
        let state = self.meta.state();
        let old_factor = state.cluster.keyspace(id).map(|it| &it.settings().factor);
        let mut down = BTreeSet::new();
        if old_factor.is_ok_and(|old_factor| drops_replicas(old_factor, &factor)) {
            // Unlike the failure detector, this finds a node that has only just failed.
            let nodes = self.cluster_status(&StatusRequest::default()).await?.nodes;
            down.extend(
                nodes.iter().filter(|it| it.is_down && it.weight > 0).map(|it| NodeId(it.id)),
            );
        }
        let Some(&NodeId(first)) = down.first() else {
            return self.change(Command::SetFactor { keyspace: id, factor }).await;
        };
        let command = HealingCommand::SetFactor { keyspace: id, factor, down };
        let lowering = async {
            self.meta.heal(command).await.map_err(|error| match error {
                MetaError::Refused(cause) => MetaError::Refused(format!(
                    "node {first} is down, and the lower replication factor cannot keep only live \
                     replicas: {cause}. Start or replace the node first"
                )),
                error => error,
            })
        };
        self.commit(lowering).await
    }

    pub(super) async fn find_keyspace(&self, name: &str) -> Result<(KeyspaceId, Settings), Status> {
        if self.meta.state().cluster.find_keyspace(name).is_err() && !self.meta.catch_up().await {
            let message = "this node cannot confirm that it knows all keyspaces; try another node";
            return Err(to_status(new_error(Code::Unavailable, ErrorReason::Unavailable, message)));
        }
        let cluster = &self.meta.state().cluster;
        let with_settings = |id| Ok((id, cluster.keyspace(id)?.settings().clone()));
        cluster.find_keyspace(name).and_then(with_settings).map_err(|cause| {
            to_status(new_error(Code::NotFound, ErrorReason::NoSuchKeyspace, cause.to_string()))
        })
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        // The status names hot keys, so the token must be able to read every keyspace.
        self.authorize(&request, Right::Read)?;
        let mut status = tokio::select! {
            // The revocation takes precedence if both are ready.
            biased;
            denial = self.revoked(&request, Right::Read) => return Err(denial),
            response = self.cluster_status(request.get_ref()) => response?,
        };
        if !request.get_ref().knows_splits {
            hide_splits(&mut status, &self.meta.state().cluster);
        }
        Ok(Response::new(status))
    }

    async fn create_keyspace(
        &self,
        request: Request<CreateKeyspaceRequest>,
    ) -> Result<Response<CreateKeyspaceResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        self.create(request.into_inner(), None).await.map(Response::new)
    }

    async fn drop_keyspace(
        &self,
        request: Request<DropKeyspaceRequest>,
    ) -> Result<Response<DropKeyspaceResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        let (keyspace, settings) = self.find_keyspace(&request.get_ref().name).await?;
        // The router supplies the archive, because programs construct this service field by field.
        if let Some(archive) = request.extensions().get::<Arc<dyn Host>>()
            && let Some(loss) = flush_before_drop(&**archive, keyspace.0, &settings.name).await
        {
            if request.get_ref().refuse_loss {
                return Err(Status::aborted(loss));
            }
            if settings.uses_consensus() && archive.record().is_running {
                let name = settings.name;
                tracing::warn!(name, "dropping a keyspace whose last changes are not archived");
            }
        }
        self.change(Command::DropKeyspace(keyspace)).await?;
        Ok(Response::new(DropKeyspaceResponse {}))
    }

    async fn set_factor(
        &self,
        request: Request<SetFactorRequest>,
    ) -> Result<Response<SetFactorResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        let request = request.into_inner();
        let (keyspace, _) = self.find_keyspace(&request.name).await?;
        let factor = parse_factor(request.replicas, request.datacenters)?;
        let factor =
            factor.ok_or_else(|| invalid_argument("the replication factor must be at least 1"))?;
        self.change_factor(keyspace, factor).await?;
        Ok(Response::new(SetFactorResponse {}))
    }

    async fn change_node(
        &self,
        request: Request<ChangeNodeRequest>,
    ) -> Result<Response<ChangeNodeResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        let request = request.into_inner();
        let id = NodeId(request.id);
        let state = self.meta.state();
        let Some(mut node) = state.cluster.node(id).cloned() else {
            let cause = treering_replication::Error::NoSuchNode { node: id };
            return Err(to_status(new_error(
                Code::NotFound,
                ErrorReason::Invalid,
                cause.to_string(),
            )));
        };
        let ChangeNodeRequest { weight, datacenter, rack, maintenance, .. } = request;
        if maintenance.is_none() || weight.is_some() || datacenter.is_some() || rack.is_some() {
            node.weight = weight.unwrap_or(node.weight);
            node.datacenter = datacenter.unwrap_or(node.datacenter);
            node.rack = rack.unwrap_or(node.rack);
            self.change(Command::ChangeNode(node)).await?;
        }
        if let Some(is_on) = maintenance {
            self.commit(self.meta.heal(HealingCommand::SetMaintenance { node: id, is_on })).await?;
        }
        let maintenance = maintenance.or(Some(state.cluster.maintenance().contains(&id)));
        Ok(Response::new(ChangeNodeResponse { maintenance }))
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<RemoveNodeResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        let RemoveNodeRequest { id, is_dead } = request.into_inner();
        if self.meta.state().was_removed(NodeId(id)) {
            let message =
                format!("node {id} is not in the cluster; it was removed earlier, or never joined");
            return Err(to_status(new_error(
                Code::FailedPrecondition,
                ErrorReason::Invalid,
                message,
            )));
        }
        let was_unreachable = is_dead || !self.check_handed_back(NodeId(id)).await?;
        let removed = self.change(Command::RemoveNode { node: NodeId(id), is_dead }).await;
        removed.map_err(|status| suggest_drain(status, id))?;
        Ok(Response::new(RemoveNodeResponse { was_unreachable }))
    }

    async fn stop_moves(
        &self,
        request: Request<StopMovesRequest>,
    ) -> Result<Response<StopMovesResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        self.driver.pause_balancing(BALANCING_PAUSE);
        self.change(Command::StopMoves).await?;
        Ok(Response::new(StopMovesResponse {}))
    }

    async fn checkpoint(
        &self,
        request: Request<CheckpointRequest>,
    ) -> Result<Response<CheckpointResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        let name = request.into_inner().name;
        let is_valid = !name.is_empty()
            && name.len() <= 100
            && name
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || "-_.".contains(character))
            && !name.starts_with('.');
        if !is_valid {
            return Err(invalid_argument(format!(
                "invalid checkpoint name {name:?}; use 1 to 100 ASCII letters, digits, '-', '_' or \
                 '.', and do not start with '.'"
            )));
        }
        let (store, path) = (Arc::clone(self.driver.store()), self.checkpoints.join(name));
        let created = {
            let (path, is_alone) = (path.clone(), self.meta.state().is_alone(self.node));
            // Creating a checkpoint blocks on fsync.
            let task = tokio::task::spawn_blocking(move || {
                checkpoint::create_atomically(store.db(), &path, is_alone)
            });
            task.await.map_err(|error| Status::internal(error.to_string()))?
        };
        created.map_err(store_failed)?;
        Ok(Response::new(CheckpointResponse { path: path.display().to_string() }))
    }

    type BackupStream = BoxStream<BackupResponse>;

    async fn backup(
        &self,
        request: Request<BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        self.authorize(&request, Right::Admin)?;
        let db = self.driver.store().db().clone();
        let chunks =
            self.mover.start(db, self.meta.state().is_alone(self.node)).map_err(store_failed)?;
        let chunks = chunks.ok_or_else(|| {
            let message = "another backup of this node is in progress; retry when it has finished";
            to_status(new_error(Code::ResourceExhausted, ErrorReason::Overloaded, message))
        })?;
        let chunks = ReceiverStream::new(chunks).map(|chunk| chunk.map_err(store_failed));
        let revoked = self.revoked(&request, Right::Admin);
        Ok(Response::new(Box::pin(UntilRevoked::new(chunks, revoked))))
    }
}
