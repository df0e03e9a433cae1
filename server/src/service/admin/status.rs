//! Builds the status of this node and of the cluster.
//!
//! A tablet is a token range of a keyspace. In the messages, its `members` are its replicas, and a
//! move is its migration to other nodes.

use super::cluster::AdminService;
use super::load::local_load;
use super::load_summary::reconcile;
use crate::node::monitoring::health::{
    StorageFault, corrupt_keyspaces, describe_corruption, describe_raft_fault, describe_unloadable,
};
use crate::node::resources::disk_usage::disk_used_bytes;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;
use treering_dataplane::base::poll::poll_until;
use treering_dataplane::base::task;
use treering_dataplane::base::wire::v1::{
    ChangeRetention, Gauge, KeyspaceStatus, NodeStatus, Rebuild, Roots, StatusRequest,
    StatusResponse, TabletStatus,
};
use treering_dataplane::net::status::fetch_status;
use treering_meta::MetaState;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::{ClusterVersion, Keyspace, Phase};
use treering_replication::placement::ReplicationFactor;
use treering_replication::quorum::SLOPPY_QUORUM;
use treering_replication::version::Conflict;
use treering_status::space::clear_blocked_estimates;

/// The timeout for a peer's status. It covers a new TLS connection at 500 ms round trips.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for a peer's status if it includes the Merkle roots of the peer's tablets.
const ROOTS_TIMEOUT: Duration = Duration::from_secs(30);

const STALLED: &str = "the disk has stalled: a write has not finished for 2 s; check the device";

impl AdminService {
    /// Returns this node's status, including its storage statistics and gauges.
    pub(crate) fn local_status(&self, with_tablet_loads: bool) -> NodeStatus {
        let state = self.meta.state();
        let ids = |nodes: BTreeSet<NodeId>| nodes.into_iter().map(|node| node.0).collect();
        let relayed = self.meta.relays().keys().copied().collect();
        let slowness = self.meta.observations().slowness.clone();
        let is_starting = self.meta.observations().is_starting;
        let is_auto_split_off = self.meta.observations().is_auto_split_off;
        let basics = NodeStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            supported_version: ClusterVersion::NEWEST.number(),
            stored_version: state.cluster.version().number(),
            uptime_s: self.clock.elapsed().as_secs(),
            unreachable: ids(self.meta.unreachable()),
            relayed: ids(relayed),
            certificate_left_s: self.meta.certificate_left_s(),
            is_starting,
            is_auto_split_off,
            balancing_paused_s: self.driver.balancing_pause().as_secs(),
            ..self.status_from_metadata(&state, self.node)
        };
        if self.meta.is_stalled() {
            // All further figures could wait for the disk.
            let is_disk_full = self.meta.observations().is_disk_full;
            let trouble =
                if is_disk_full { StorageFault::DiskFull.to_string() } else { STALLED.to_owned() };
            return NodeStatus { trouble, ..basics };
        }
        let stats = self.driver.store().db().stats();
        let fault = StorageFault::of(&self.driver.store().db().health());
        let fault =
            fault.or(self.meta.observations().is_disk_full.then_some(StorageFault::DiskFull));
        let gauges = self.driver.gauges();
        let (held_bytes, held_bytes_max) = self.driver.inspect(|node| node.substitute_space());
        let substitute_fault = (held_bytes >= held_bytes_max).then(|| {
            "the space for records held as a substitute is full; bring back or remove the nodes \
             that are down"
                .to_owned()
        });
        let raft_fault = describe_raft_fault(&gauges);
        let corrupt = corrupt_keyspaces(self.driver.store().db(), false);
        let corruption = describe_corruption(&corrupt).or_else(|| describe_unloadable(&gauges));
        let corruption =
            corruption.map(|description| match &self.meta.observations().rejoin_obstacle {
                Some(obstacle) => format!("{description}; the node keeps it, because {obstacle}"),
                None => format!("{description}; the node is repairing it from other replicas"),
            });
        // Corruption is the cause of a failing compaction.
        let fault = match fault {
            Some(StorageFault::Background(_)) if corruption.is_some() => None,
            fault => fault.map(|fault| fault.to_string()),
        };
        let fault = fault.or(corruption).or(substitute_fault);
        let panic = self.meta.observations().panicked_task.map(|task| {
            format!("the background task `{task}` has panicked; report the node's log as a bug")
        });
        let fault = fault.or(slowness).or(raft_fault).or(panic);
        let gauges = gauges.into_iter().flat_map(|(id, gauges)| {
            let name = state.cluster.keyspace(id).map(|keyspace| keyspace.settings().name.clone());
            let keyspace = name.unwrap_or_else(|_| id.to_string());
            gauges.into_iter().map(move |(name, value)| Gauge {
                keyspace: keyspace.clone(),
                name: name.to_owned(),
                value,
            })
        });
        let tablet_sizes = self.meta.observations().tablet_sizes.clone();
        NodeStatus {
            bytes: disk_used_bytes(&stats),
            memtable_bytes: stats.memtable_bytes,
            trouble: fault.unwrap_or_default(),
            corrupt_ranges: Some(corrupt.iter().map(|(_, count)| count).sum()),
            gauges: gauges.collect(),
            load: local_load(
                &self.driver,
                &state.cluster,
                with_tablet_loads,
                tablet_sizes,
                stats.disk_reserve_bytes,
            ),
            ..basics
        }
    }

    /// Returns the part of a node's status that comes from the cluster metadata.
    pub(crate) fn status_from_metadata(&self, state: &MetaState, id: NodeId) -> NodeStatus {
        let address = state.addresses.get(&id).cloned().unwrap_or_default();
        let node_info = state.cluster.node(id);
        NodeStatus {
            id: id.0,
            address: address.client,
            peer_address: address.peer,
            datacenter: node_info.map(|node| node.datacenter.clone()).unwrap_or_default(),
            rack: node_info.map(|node| node.rack.clone()).unwrap_or_default(),
            weight: node_info.map_or(0, |node| node.weight),
            is_voter: self.meta.is_reported_as_voter(id),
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
            let (state, driver) = (self.meta.state(), Arc::clone(&self.driver));
            let reading = tokio::task::spawn_blocking(move || {
                let read_roots = |(id, keyspace): (KeyspaceId, &Keyspace)| {
                    let by_tablet = driver.roots(id, keyspace)?;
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

    /// Builds the response to `Status`, always with the current tablets. If the request sets
    /// `at_rest`, first waits for rebalancing and splits to finish.
    pub(crate) async fn cluster_status(
        &self,
        request: &StatusRequest,
    ) -> Result<StatusResponse, Status> {
        if request.at_rest {
            // A node that is starting may not know of any moves yet.
            poll_until(Duration::from_millis(10), || !self.meta.observations().is_starting).await;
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
        let peers = state.addresses.keys().copied().filter(|id| *id != self.node);
        let requests = peers.map(|id| {
            let service = self.clone();
            (id, task::spawn(async move { service.fetch_status(id, request).await }))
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
            has_extended_raft: state.cluster.version() >= ClusterVersion::V3,
            cluster_version: state.cluster.version().number(),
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
        let (down, excluded) = (self.driver.down_nodes(), state.cluster.excluded());
        response.events = self.meta.observations().events.iter().cloned().collect();
        response.archive = Some(self.archive_status()).filter(|it| !it.target.is_empty());
        for (id, reported) in reported {
            let from_metadata = self.status_from_metadata(state, id);
            let is_down = reported.is_none() || down.contains(&id);
            // The metadata of a node with a full or stalled disk is out of date.
            let NodeStatus { is_voter, weight, datacenter, rack, .. } = from_metadata.clone();
            let outage = self.meta.observations().outages.get(&id).cloned();
            let has_started = excluded.contains(&id);
            let rebuild = (has_started || outage.is_some()).then(|| Rebuild {
                starts_in_s: outage
                    .as_ref()
                    .filter(|_| !has_started)
                    .and_then(|it| Some(it.rebuild_in?.as_secs())),
                has_started,
                obstacle: outage.as_ref().and_then(|it| it.obstacle.clone()).unwrap_or_default(),
            });
            response.nodes.push(NodeStatus {
                is_down,
                is_voter,
                weight,
                datacenter,
                rack,
                down_s: outage.map(|outage| outage.duration.as_secs()),
                is_in_maintenance: state.cluster.maintenance().contains(&id),
                is_limited_by_space: state.cluster.is_limited(id),
                rebuild,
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
        clear_blocked_estimates(&mut response);
        reconcile(&mut response);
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

    /// Fetches the status of a peer. Returns `None` if the call fails or times out.
    pub(super) async fn fetch_status(
        &self,
        id: NodeId,
        request: StatusRequest,
    ) -> Option<NodeStatus> {
        let channel = self.meta.dial(id)?;
        let call =
            fetch_status(channel, StatusRequest { is_local: true, at_rest: false, ..request });
        let timeout = if request.with_roots { ROOTS_TIMEOUT } else { STATUS_TIMEOUT };
        let response = tokio::time::timeout(timeout, call).await.ok()?.ok()?;
        response.nodes.into_iter().find(|status| status.id == id.0)
    }
}

pub(crate) fn keyspace_status(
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
        change_retention: keyspace.change_retention().map(|it| ChangeRetention {
            keep_ms: it.keep_ms,
            bytes_max: it.bytes_max,
            old_values: it.has_old_values,
        }),
        moves_left: keyspace.moves_left() as u32,
        moves_left_s: time_left.map(|duration| duration.as_secs_f64().ceil() as u64),
        first_tablets: keyspace.first_tablets().count(),
        target_tablets: keyspace.target_tablets().count(),
        splits_left: keyspace.splits_left() as u32,
        splits_automatically: keyspace.splits_automatically(),
        ..KeyspaceStatus::default()
    }
}
