//! The `Admin` gRPC service: cluster status, keyspace and node management, checkpoints and backups.
//!
//! A tablet is a token range of a keyspace. In the messages, its `members` are its replicas, and a
//! move is its migration to other nodes.

use super::authorize::authorize_cluster_call;
use super::until_revoked::UntilRevoked;
use crate::base::clock::Clock;
use crate::base::wire::v1::admin_server::Admin;
use crate::base::wire::v1::{
    BackupRequest, BackupResponse, ChangeNodeRequest, ChangeNodeResponse, CheckpointRequest,
    CheckpointResponse, CreateKeyspaceRequest, CreateKeyspaceResponse, DropKeyspaceRequest,
    DropKeyspaceResponse, ErrorReason, Gauge, KeyspaceStatus, NodeStatus, RemoveNodeRequest,
    RemoveNodeResponse, Roots, SetFactorRequest, SetFactorResponse, StatusRequest, StatusResponse,
    StopMovesRequest, StopMovesResponse, TabletStatus,
};
use crate::driver::Driver;
use crate::meta::{Change, Meta, MetaError, MetaState, default_settings};
use crate::net::dial::Dialer;
use crate::net::status::fetch_status;
use crate::net::tokens::{Right, Tokens};
use crate::node::backup::checkpoint;
use crate::node::backup::streamer::BackupStreamer;
use crate::node::balancing::rebalance_progress::RebalanceProgress;
use crate::node::engines;
use crate::node::monitoring::health::{StorageFault, describe_raft_fault};
use crate::node::resources::disk_usage::disk_used_bytes;
use crate::service::convert::response::{denial_error, new_error, to_status};
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Code, Request, Response, Status};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{Command, Keyspace, Phase};
use treering_replication::placement::ReplicationFactor;
use treering_replication::quorum::{SLOPPY_QUORUM, metrics::HELD_RECORDS};
use treering_replication::storage::roots;
use treering_replication::version::Conflict;

/// The timeout for a peer's status. It covers a new TLS connection at 500 ms round trips.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for a peer's status if it includes the Merkle roots of the peer's tablets.
const ROOTS_TIMEOUT: Duration = Duration::from_secs(30);

/// How long `StopMoves` suspends balancing by load, which would otherwise start new moves.
const BALANCING_PAUSE: Duration = Duration::from_secs(3600);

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

fn invalid_argument(message: impl Into<String>) -> Status {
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

fn parse_factor(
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

impl AdminService {
    /// Checks that the caller has the cluster-wide permission `right`.
    fn authorize<T>(&self, request: &Request<T>, right: Right) -> Result<(), Status> {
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
        match changing.await {
            Ok(_) => Ok(()),
            Err(cause @ MetaError::Refused(_)) => {
                let error =
                    new_error(Code::FailedPrecondition, ErrorReason::Invalid, cause.to_string());
                Err(to_status(error))
            }
            Err(cause @ MetaError::NoLeader) => {
                let error =
                    new_error(Code::Unavailable, ErrorReason::Unavailable, cause.to_string());
                Err(to_status(error))
            }
        }
    }

    /// Checks that a drained node holds no records as a substitute. It accepts no new ones.
    /// Returns false if the node did not confirm that.
    async fn check_handed_back(&self, node: NodeId) -> Result<bool, Status> {
        let state = self.meta.state();
        if state.cluster.keyspaces().any(|(_, keyspace)| keyspace.is_held_by(node)) {
            // The command itself reports that the node is not drained.
            return Ok(false);
        }
        let status = match self.meta.addresses().remove(&node) {
            Some(address) => self.fetch_status(address.peer, StatusRequest::default()).await,
            None => None,
        };
        let Some(status) = status.filter(|it| it.id == node.0) else { return Ok(false) };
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

    /// Refuses to lower the factor of a raft keyspace while a replica is down. Placement ignores
    /// liveness, so the remaining voters of a tablet could lack a live majority.
    fn check_factor_change(&self, id: KeyspaceId, new: &ReplicationFactor) -> Result<(), Status> {
        let state = self.meta.state();
        let keyspace = state.cluster.keyspace(id).ok().filter(|keyspace| {
            let settings = keyspace.settings();
            settings.uses_consensus() && new.replica_count() < settings.factor.replica_count()
        });
        let Some(keyspace) = keyspace else { return Ok(()) };
        let down: Vec<NodeId> = self.driver.inspect(|node| node.down().collect());
        let Some(NodeId(node)) = down.into_iter().find(|node| keyspace.is_held_by(*node)) else {
            return Ok(());
        };
        let message = format!(
            "node {node} is down, so a lower replication factor could leave tablets of this raft \
             keyspace without a live majority; start or replace the node first. To shrink the \
             cluster by a dead node, run `treering recover --dead {node}`"
        );
        Err(to_status(new_error(Code::FailedPrecondition, ErrorReason::Invalid, message)))
    }

    fn find_keyspace(
        &self,
        name: &str,
    ) -> Result<treering_replication::base::ids::KeyspaceId, Status> {
        self.meta.state().cluster.find_keyspace(name).map_err(|cause| {
            to_status(new_error(Code::NotFound, ErrorReason::NoSuchKeyspace, cause.to_string()))
        })
    }

    /// Returns this node's status, including its storage statistics and gauges.
    pub(crate) fn local_status(&self, with_tablet_loads: bool) -> NodeStatus {
        let state = self.meta.state();
        let stats = self.driver.store().db().stats();
        let fault = StorageFault::of(&self.driver.store().db().health());
        let gauges = self.driver.gauges();
        let (held_bytes, held_bytes_max) = self.driver.inspect(|node| node.substitute_space());
        let substitute_fault = (held_bytes >= held_bytes_max).then(|| {
            "the space for records held as a substitute is full; bring back or remove the nodes \
             that are down"
                .to_owned()
        });
        let raft_fault = describe_raft_fault(|name| {
            let values = gauges.iter().flat_map(|(_, gauges)| gauges);
            values.filter(|(label, _)| *label == name).map(|(_, value)| value).sum()
        });
        let fault = fault.map(|fault| fault.to_string()).or(substitute_fault).or(raft_fault);
        let gauges = gauges.into_iter().flat_map(|(id, gauges)| {
            let name = state.cluster.keyspace(id).map(|keyspace| keyspace.settings().name.clone());
            let keyspace = name.unwrap_or_else(|_| id.to_string());
            gauges.into_iter().map(move |(name, value)| Gauge {
                keyspace: keyspace.clone(),
                name: name.to_owned(),
                value,
            })
        });
        NodeStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_s: self.clock.elapsed().as_secs(),
            bytes: disk_used_bytes(&stats),
            trouble: fault.unwrap_or_default(),
            gauges: gauges.collect(),
            balancing_paused_s: self.driver.balancing_pause().as_secs(),
            load: super::load::local_load(&self.driver, &state.cluster, with_tablet_loads),
            ..self.status_from_metadata(&state, self.node)
        }
    }

    /// Returns the part of a node's status that comes from the cluster metadata.
    pub(crate) fn status_from_metadata(&self, state: &MetaState, id: NodeId) -> NodeStatus {
        let address = state.addresses.get(&id).cloned().unwrap_or_default();
        let (_, voters) = self.meta.leader_and_voters();
        let node_info = state.cluster.node(id);
        NodeStatus {
            id: id.0,
            address: address.client,
            peer_address: address.peer,
            datacenter: node_info.map(|node| node.datacenter.clone()).unwrap_or_default(),
            rack: node_info.map(|node| node.rack.clone()).unwrap_or_default(),
            weight: node_info.map_or(0, |node| node.weight),
            is_voter: voters.contains(&id),
            ..NodeStatus::default()
        }
    }

    /// Returns this node's status and, if requested, the Merkle root of each tablet.
    /// Keyspaces that have no roots, or whose roots cannot be read, are omitted.
    async fn local_status_with_roots(&self, request: StatusRequest) -> NodeStatus {
        let service = self.clone();
        // Reading the storage engine's statistics can block on a manifest write.
        let local_status =
            tokio::task::spawn_blocking(move || service.local_status(request.with_tablet_loads))
                .await;
        let mut status = local_status.unwrap_or_default();
        if request.with_roots {
            let (state, store) = (self.meta.state(), Arc::clone(self.driver.store()));
            let reading = tokio::task::spawn_blocking(move || {
                let read_roots = |(id, keyspace): (KeyspaceId, &Keyspace)| {
                    let by_tablet = roots(&*store, id, keyspace.settings().tablets).ok()?;
                    Some(Roots { keyspace: keyspace.settings().name.clone(), by_tablet })
                };
                let keyspaces = state.cluster.keyspaces();
                let keyspaces = keyspaces.filter(|(_, it)| !it.settings().uses_consensus());
                keyspaces.filter_map(read_roots).collect()
            });
            status.roots = reading.await.unwrap_or_default();
        }
        status
    }

    /// Builds the response to `Status`. If the request sets `at_rest`, first waits for rebalancing
    /// to finish.
    async fn cluster_status(&self, request: &StatusRequest) -> Result<StatusResponse, Status> {
        if request.at_rest {
            let mut states = self.meta.watch();
            let rebalanced = states.wait_for(|state| !state.is_rebalancing()).await;
            rebalanced.map_err(|_| Status::unavailable("the node is shutting down"))?;
        }
        let (state, request) = (self.meta.state(), *request);
        if request.is_local {
            let mut response = self.empty_response(&state);
            response.nodes.push(self.local_status_with_roots(request).await);
            self.set_clock_skews(&mut response.nodes);
            return Ok(response);
        }
        let mut addresses = self.meta.addresses();
        addresses.retain(|id, _| *id != self.node && state.addresses.contains_key(id));
        let requests = addresses.into_iter().map(|(id, address)| {
            let (service, address) = (self.clone(), address.peer);
            (id, tokio::spawn(async move { service.fetch_status(address, request).await }))
        });
        let requests: Vec<_> = requests.collect();
        let mut reported = vec![(self.node, Some(self.local_status_with_roots(request).await))];
        for (id, task) in requests {
            reported.push((id, task.await.ok().flatten()));
        }
        Ok(self.combine(&state, reported))
    }

    /// Returns a response without nodes and keyspaces.
    fn empty_response(&self, state: &MetaState) -> StatusResponse {
        let (leader, _) = self.meta.leader_and_voters();
        StatusResponse {
            cluster: state.name.clone(),
            epoch: state.cluster.epoch().0,
            node: self.node.0,
            leader: leader.map_or(0, |leader| leader.0),
            ..StatusResponse::default()
        }
    }

    /// Builds the cluster status from the metadata and from the status that each node reported,
    /// which is `None` if the node did not respond.
    pub(crate) fn combine(
        &self,
        state: &MetaState,
        reported: impl IntoIterator<Item = (NodeId, Option<NodeStatus>)>,
    ) -> StatusResponse {
        let mut response = self.empty_response(state);
        let down: Vec<NodeId> = self.driver.inspect(|node| node.down().collect());
        for (id, reported) in reported {
            let from_metadata = self.status_from_metadata(state, id);
            let is_down = reported.is_none() || down.contains(&id);
            let is_voter = from_metadata.is_voter;
            response.nodes.push(NodeStatus {
                is_down,
                is_voter,
                ..reported.unwrap_or(from_metadata)
            });
        }
        self.set_clock_skews(&mut response.nodes);
        response.nodes.sort_by_key(|node| node.id);
        response.keyspaces = state
            .cluster
            .keyspaces()
            .map(|(id, keyspace)| {
                keyspace_status(id, keyspace, self.moves.time_left(self.clock.elapsed(), id))
            })
            .collect();
        response
    }

    /// Fills in the clock skews that this node measured. They also cover peers that run an older
    /// version.
    fn set_clock_skews(&self, nodes: &mut [NodeStatus]) {
        let skews_ms = self.driver.clock_skews_ms();
        for node in nodes {
            node.clock_skew_ms = skews_ms.get(&NodeId(node.id)).copied().unwrap_or(0);
        }
    }

    /// Fetches the status of the node at `address`. Returns `None` if the call fails or times out.
    async fn fetch_status(&self, address: String, request: StatusRequest) -> Option<NodeStatus> {
        let channel = self.dialer.dial(&address).ok()?;
        let call =
            fetch_status(channel, StatusRequest { is_local: true, at_rest: false, ..request });
        let timeout = if request.with_roots { ROOTS_TIMEOUT } else { STATUS_TIMEOUT };
        let response = tokio::time::timeout(timeout, call).await.ok()?.ok()?;
        response.nodes.into_iter().next()
    }
}

fn keyspace_status(
    id: KeyspaceId,
    keyspace: &Keyspace,
    time_left: Option<Duration>,
) -> KeyspaceStatus {
    let settings = keyspace.settings();
    let (replicas, datacenters) = match &settings.factor {
        ReplicationFactor::Total(replicas) => (u32::from(*replicas), HashMap::new()),
        ReplicationFactor::PerDatacenter(per_datacenter) => (
            0,
            per_datacenter.iter().map(|(name, count)| (name.clone(), u32::from(*count))).collect(),
        ),
    };
    let tablets = keyspace.tablets().map(|(_, tablet)| {
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
        let [old, new] = tablet.members().write;
        TabletStatus {
            members: ids(old),
            moves_to: ids(new),
            is_switched: tablet.phase() == Phase::Switched,
        }
    });
    let sloppy = settings.engine == SLOPPY_QUORUM;
    KeyspaceStatus {
        id: Some(id.0),
        name: settings.name.clone(),
        engine: if sloppy { "quorum".to_owned() } else { settings.engine.clone() },
        replicas,
        datacenters,
        last_writer_wins: settings.conflict == Conflict::LastWriterWins,
        tablets: tablets.collect(),
        sloppy,
        moves_left: keyspace.moves_left() as u32,
        moves_left_s: time_left.map(|duration| duration.as_secs_f64().ceil() as u64),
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
        tokio::select! {
            // The revocation takes precedence if both are ready.
            biased;
            denial = self.revoked(&request, Right::Read) => Err(denial),
            response = self.cluster_status(request.get_ref()) => response.map(Response::new),
        }
    }

    async fn create_keyspace(
        &self,
        request: Request<CreateKeyspaceRequest>,
    ) -> Result<Response<CreateKeyspaceResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        let request = request.into_inner();
        let node_count = self.meta.state().cluster.nodes().filter(|node| node.weight > 0).count();
        let mut settings = default_settings(&request.name, (node_count as u16).clamp(1, 3));
        if let Some(factor) = parse_factor(request.replicas, request.datacenters)? {
            settings.factor = factor;
        }
        if !request.engine.is_empty() {
            if engines::create(&request.engine).is_none() {
                let (engine, names) = (request.engine, engines::names().join(", "));
                let message = format!("unknown replication engine {engine:?}; use one of {names}");
                return Err(invalid_argument(message));
            }
            settings.engine = request.engine;
        }
        if request.sloppy || settings.engine == SLOPPY_QUORUM {
            if !["quorum", SLOPPY_QUORUM].contains(&&*settings.engine) {
                return Err(invalid_argument("sloppy quorums require the quorum engine"));
            }
            if !self.driver.inspect(|node| node.allows_sloppy_quorums()) {
                return Err(invalid_argument(
                    "sloppy quorums are unavailable until every node has run a version later than \
                     0.1.0",
                ));
            }
            settings.engine = SLOPPY_QUORUM.to_owned();
        }
        if request.tablets > 0 {
            settings.tablets = Tablets::new(request.tablets)
                .map_err(|error| invalid_argument(error.to_string()))?;
        }
        if request.last_writer_wins {
            if settings.uses_consensus() {
                return Err(invalid_argument(
                    "last-writer-wins does not apply to the raft engine, which orders all writes \
                     and has no conflicts",
                ));
            }
            settings.conflict = Conflict::LastWriterWins;
        }
        self.change(Command::CreateKeyspace(settings)).await?;
        Ok(Response::new(CreateKeyspaceResponse {}))
    }

    async fn drop_keyspace(
        &self,
        request: Request<DropKeyspaceRequest>,
    ) -> Result<Response<DropKeyspaceResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        let keyspace = self.find_keyspace(&request.get_ref().name)?;
        self.change(Command::DropKeyspace(keyspace)).await?;
        Ok(Response::new(DropKeyspaceResponse {}))
    }

    async fn set_factor(
        &self,
        request: Request<SetFactorRequest>,
    ) -> Result<Response<SetFactorResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        let request = request.into_inner();
        let keyspace = self.find_keyspace(&request.name)?;
        let factor = parse_factor(request.replicas, request.datacenters)?;
        let factor =
            factor.ok_or_else(|| invalid_argument("the replication factor must be at least 1"))?;
        self.check_factor_change(keyspace, &factor)?;
        self.change(Command::SetFactor { keyspace, factor }).await?;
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
        node.weight = request.weight.unwrap_or(node.weight);
        node.datacenter = request.datacenter.unwrap_or(node.datacenter);
        node.rack = request.rack.unwrap_or(node.rack);
        self.change(Command::ChangeNode(node)).await?;
        Ok(Response::new(ChangeNodeResponse {}))
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<RemoveNodeResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        let RemoveNodeRequest { id, is_dead } = request.into_inner();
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
