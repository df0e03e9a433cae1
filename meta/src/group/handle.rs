//! Starts the Raft instance, reports its state and passes it the RPCs of other nodes.

use crate::base::codec::{decode, encode};
use crate::base::error::MetaError;
use crate::base::observations::Observations;
use crate::leader::Leader;
use crate::leader::voters;
use crate::net::addresses::Addresses;
use crate::net::fence::Fence;
use crate::net::fitness::Fitness;
use crate::net::peers::Peers;
use crate::net::protocol::version_of;
use crate::net::transport::{CALL_TIMEOUT, Network};
use crate::state::{Address, MetaState};
use crate::storage::entry::LogTypes;
use crate::storage::log::{DiskFullRetry, Log};
use crate::storage::marks::Marks;
use crate::storage::state_machine::StateMachine;
use crate::storage::state_store::{KEYSPACE, StateStore};
use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::{BasicNode, Config, Raft, ServerState, SnapshotPolicy};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, RwLock, oneshot, watch};
use tokio::time::Instant;
use tonic::transport::Channel;
use treering_archive::cluster::Record;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::supervisor::report_error;
use treering_dataplane::base::thread_safe::thread_safe;
use treering_dataplane::base::wire::peer::{RaftRequest, raft_request};
use treering_dataplane::net::dial::{Dialer, Route};
use treering_lsm::Db;
use treering_replication::base::ids::{Epoch, NodeId};
use treering_replication::storage::open_without_blobs;

/// Timeout of a metadata change.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between two checks of the voters.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for shutting down Raft.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// A leader is considered lost if it has sent no append, or has had no quorum acknowledgement, for
/// this long.
const LEADER_TIMEOUT_MS: u64 = 2000;
/// The longest pause between heartbeats that a learner accepts.
const PAUSE_MS_MAX: u64 = 300_000;

/// A node's handle to the metadata Raft group.
#[derive(Clone)]
pub struct Meta {
    pub(crate) node: NodeId,
    pub(crate) cluster: u64,
    pub(crate) raft: Raft<LogTypes>,
    pub(crate) leader: Arc<Leader>,
    pub(crate) peers: Arc<Peers>,
    /// The epoch under which client requests are served; `None` if the node has no such service.
    pub(crate) served_epoch: watch::Sender<Option<Epoch>>,
    state: watch::Receiver<Arc<MetaState>>,
    pub(crate) archive: watch::Receiver<Arc<Record>>,
    settled_voters: watch::Receiver<BTreeSet<u64>>,
    pub(crate) addresses: Arc<Addresses>,
    /// When the last append from a leader arrived, plus the pause that it announced, as a value of
    /// `now_ms`. 0 means never.
    leader_contact_ms: Arc<AtomicU64>,
    pub(crate) clock: Clock,
    pub(crate) dialer: Dialer,
    /// The number of threads that run tablets on this node.
    pub(crate) thread_count: usize,
    /// Held while a recovery is planned or performed.
    pub(crate) recovery_lock: Arc<Mutex<()>>,
    /// Held while the old addresses of moved nodes are probed.
    pub(crate) probe_lock: Arc<Mutex<()>>,
    /// When the last successful [`Meta::catch_up`] began. It is held during the next one.
    pub(crate) confirmed_at: Arc<Mutex<Option<Instant>>>,
    observations: Arc<parking_lot::Mutex<Observations>>,
    /// The Raft thread exits when the last clone of this sender is dropped.
    _shutdown: Arc<oneshot::Sender<Infallible>>,
}

thread_safe!(Meta {
    node,
    cluster,
    raft,
    leader,
    peers,
    served_epoch,
    state,
    archive,
    settled_voters,
    addresses,
    leader_contact_ms,
    clock,
    dialer,
    thread_count,
    recovery_lock,
    probe_lock,
    confirmed_at,
    observations,
    _shutdown
});

impl Meta {
    /// Starts Raft on a dedicated thread, from the log and the state stored in `db`.
    pub async fn start(
        db: &Db,
        node: NodeId,
        cluster: u64,
        dialer: Dialer,
        clock: Clock,
    ) -> Result<Meta, String> {
        Meta::start_at(db, node, cluster, String::new(), dialer, clock).await
    }

    /// Like [`Meta::start`], for a process whose peer address is `address`.
    pub async fn start_at(
        db: &Db,
        node: NodeId,
        cluster: u64,
        address: String,
        dialer: Dialer,
        clock: Clock,
    ) -> Result<Meta, String> {
        let keyspace = open_without_blobs(db, KEYSPACE);
        let keyspace = keyspace.map_err(|error| error.to_string())?;
        let config = Config {
            cluster_name: "treering".to_owned(),
            heartbeat_interval: 250,
            election_timeout_min: 1000,
            election_timeout_max: 2000,
            install_snapshot_timeout: CALL_TIMEOUT.as_millis() as u64,
            // A chunk triples in size as JSON, and still fits the HTTP/2 window of one round trip.
            snapshot_max_chunk_size: 256 << 10,
            // Snapshots cost nothing until they are sent. Frequent ones keep the log near the
            // 1,000 entries that are retained behind a snapshot.
            snapshot_policy: SnapshotPolicy::LogsSinceLast(100),
            max_in_snapshot_log_to_keep: 1000,
            ..Config::default()
        };
        let config = Arc::new(config.validate().map_err(|error| error.to_string())?);
        let disk_retry = DiskFullRetry::default();
        let (store, applied) = StateStore::load(db.clone(), keyspace.clone(), disk_retry.clone())?;
        let state_machine = StateMachine::new(store, applied);
        let (state, autoscale) = (state_machine.watch(), state_machine.watch_autoscale());
        let archive = state_machine.watch_archive();
        let settled_voters = state_machine.watch_voters();
        let addresses = Arc::new(Addresses::new(state.clone()));
        let marks = Marks::load(db.clone(), keyspace.clone(), clock)?;
        let log = Log::new(db.clone(), keyspace, disk_retry.clone(), state_machine.watch_stored());
        let fence =
            Arc::new(Fence::new(node, address, Arc::clone(&addresses), marks, state.clone()));
        let (raft_sender, raft) = oneshot::channel();
        let (shutdown, shutdown_signal) = oneshot::channel::<Infallible>();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let handle = runtime.handle().clone();
        let fitness = Fitness { disk_retry, ..Fitness::default() };
        let peers = Peers::new(
            cluster,
            clock,
            dialer.clone(),
            Arc::clone(&addresses),
            fence,
            fitness,
            handle,
        );
        let peers = Arc::new(peers);
        let (network, raft_log) = (Network(Arc::clone(&peers)), log.clone());
        // Log appends block on fsync, so Raft gets a thread of its own.
        let run = move || {
            runtime.block_on(async move {
                let raft = Raft::new(node.0, config, network, raft_log, state_machine).await;
                let _ = raft_sender.send(raft);
                // Resolves with an error when the last `Meta` handle is dropped.
                let _ = shutdown_signal.await;
            });
        };
        let thread = std::thread::Builder::new().name("treering-meta".to_owned()).spawn(run);
        thread.map_err(|error| error.to_string())?;
        let raft =
            raft.await.map_err(|_| "the metadata Raft thread exited during startup".to_owned())?;
        let raft = raft.map_err(|error| error.to_string())?;
        let leader = Leader {
            node,
            raft: raft.clone(),
            log,
            peers: Arc::clone(&peers),
            state: state.clone(),
            autoscale,
            change_lock: Mutex::default(),
            tablet_lock: RwLock::default(),
        };
        Ok(Meta {
            node,
            cluster,
            raft,
            leader: Arc::new(leader),
            peers,
            served_epoch: watch::Sender::default(),
            state,
            archive,
            settled_voters,
            addresses,
            leader_contact_ms: Arc::default(),
            clock,
            dialer,
            thread_count: 1,
            recovery_lock: Arc::default(),
            probe_lock: Arc::default(),
            confirmed_at: Arc::default(),
            observations: Arc::default(),
            _shutdown: Arc::new(shutdown),
        })
    }

    /// Makes new keyspaces start with enough tablets for `thread_count` threads.
    pub fn with_threads(self, thread_count: usize) -> Meta {
        Meta { thread_count, ..self }
    }

    /// Returns the cluster id.
    pub fn cluster(&self) -> u64 {
        self.cluster
    }

    /// Initializes a new Raft group with this node as its only voter.
    pub async fn bootstrap(&self, address: &Address) -> Result<(), String> {
        let nodes = BTreeMap::from([(self.node.0, BasicNode::new(&address.peer))]);
        self.raft.initialize(nodes).await.map_err(|error| error.to_string())
    }

    /// Returns a receiver that holds the current state and is notified of every change.
    pub fn watch(&self) -> watch::Receiver<Arc<MetaState>> {
        self.state.clone()
    }

    /// Returns the state that this node has applied so far.
    pub fn state(&self) -> Arc<MetaState> {
        self.state.borrow().clone()
    }

    /// Returns the newest known address of every node, from the metadata log or from gossip.
    pub fn addresses(&self) -> BTreeMap<NodeId, Address> {
        self.addresses.all()
    }

    /// Returns the newest known address of the peer port of `node`.
    pub fn peer_address(&self, node: NodeId) -> Option<String> {
        Some(self.addresses.get(node)?.peer)
    }

    /// Records the address that `node` reported, unless a newer one is known.
    pub fn learn_address(&self, node: NodeId, address: Address) {
        self.addresses.record_gossip(node, address);
    }

    /// Returns the way to the peer port of `node`, which may lead through a relay.
    pub fn route(&self, node: NodeId) -> Option<Route> {
        self.addresses.route(node)
    }

    /// Returns a new channel along [`Meta::route`], or `None` if that is unknown or invalid.
    pub fn dial(&self, node: NodeId) -> Option<Channel> {
        Some(self.dialer.endpoint_of(&self.route(node)?).ok()?.connect_lazy())
    }

    /// Returns the relay of each node that this one cannot reach directly.
    pub fn relays(&self) -> parking_lot::MutexGuard<'_, BTreeMap<NodeId, NodeId>> {
        self.addresses.relays.lock()
    }

    /// Returns this node's observations. The guard must not be held across a blocking call.
    pub fn observations(&self) -> parking_lot::MutexGuard<'_, Observations> {
        self.observations.lock()
    }

    /// Returns the seconds until this node's certificate or its CA expires, if it has one.
    pub fn certificate_left_s(&self) -> Option<i64> {
        let now_s = self.clock.now().wall_us / 1_000_000;
        Some(self.observations().certificate_expiry_s? as i64 - now_s as i64)
    }

    /// Returns the fence, which decides whose messages this node accepts.
    pub fn fence(&self) -> &Arc<Fence> {
        &self.peers.fence
    }

    fn now_ms(&self) -> u64 {
        self.clock.elapsed().as_millis() as u64 + 1
    }

    /// Returns true if this node has recently received an append from a leader, or is itself a
    /// leader with a live quorum.
    pub fn has_leader(&self) -> bool {
        let leader_contact_ms = self.leader_contact_ms.load(Ordering::Relaxed);
        if leader_contact_ms > 0 && self.now_ms() < leader_contact_ms + LEADER_TIMEOUT_MS {
            return true;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics.state == ServerState::Leader
            && !self.peers.fitness.is_suspended()
            && metrics.millis_since_quorum_ack.is_some_and(|ms| ms < LEADER_TIMEOUT_MS)
    }

    /// Returns the current leader, if it has been active recently, and the voters.
    pub fn leader_and_voters(&self) -> (Option<NodeId>, Vec<NodeId>) {
        let has_leader = self.has_leader();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let voters = metrics.membership_config.membership().voter_ids().map(NodeId).collect();
        (metrics.current_leader.filter(|_| has_leader).map(NodeId), voters)
    }

    /// Returns whether `node` votes as of the last membership change that is complete. Until then,
    /// a promotion adds no fault tolerance. Without a leader, a change cannot complete, so every
    /// node that an election may need counts.
    pub fn is_reported_as_voter(&self, node: NodeId) -> bool {
        match self.leader_and_voters() {
            (Some(_), _) => self.settled_voters.borrow().contains(&node.0),
            (None, voters) => voters.contains(&node),
        }
    }

    /// Returns whether the nodes for which `counts` holds are a majority of the voters.
    pub(crate) fn has_majority(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let membership = Arc::clone(&self.raft.metrics().borrow().membership_config);
        voters::has_majority(membership.membership().get_joint_config(), counts)
    }

    /// Returns true if this node is the target of `request`, admits its sender, and is in a
    /// condition to perform it.
    pub fn accepts(&self, request: &RaftRequest) -> bool {
        let is_campaign = matches!(request.request, Some(raft_request::Request::Campaign(_)));
        let is_from_old_leader = || {
            let leader = self.raft.metrics().borrow().current_leader;
            leader.zip(request.stamp.as_ref()).is_some_and(|(leader, stamp)| leader != stamp.node)
        };
        request.target == self.node.0
            && request.cluster == self.cluster
            && self.fence().admit(request.stamp.as_ref())
            && !self.lacks_space()
            && (!is_campaign || self.peers.fitness.may_campaign() && !is_from_old_leader())
    }

    /// Handles a Raft RPC from another node and returns the encoded result.
    ///
    /// Returns `None` if the request is for another node or cannot be decoded, or if the disk is
    /// full.
    pub async fn handle_raft(&self, request: RaftRequest) -> Option<Bytes> {
        if !self.accepts(&request) {
            return None;
        }
        let result = match request.request? {
            raft_request::Request::Vote(bytes) => encode(&self.raft.vote(decode(&bytes)?).await),
            raft_request::Request::Append(bytes) => {
                let append: AppendEntriesRequest<LogTypes> = decode(&bytes)?;
                let sender = NodeId(append.vote.leader_id().node_id);
                self.peers.update(sender, |contact| contact.version = version_of(request.protocol));
                let appended = self.raft.append_entries(append).await;
                // A sender with an outdated vote is no longer the leader.
                if !matches!(appended, Ok(AppendEntriesResponse::HigherVote(_)) | Err(_)) {
                    let contact_ms = self.now_ms() + request.pause_ms.min(PAUSE_MS_MAX);
                    self.leader_contact_ms.store(contact_ms, Ordering::Relaxed);
                }
                encode(&appended)
            }
            raft_request::Request::Snapshot(bytes) => {
                encode(&self.raft.install_snapshot(decode(&bytes)?).await)
            }
            raft_request::Request::Campaign(_) => encode(&self.raft.trigger().elect().await),
        };
        Some(Bytes::from(result))
    }

    /// Keeps the Raft membership up to date whenever this node is the leader: chooses the voters,
    /// and adds all other nodes as learners. Also raises the cluster version to 3 once that is
    /// possible. Runs until Raft stops.
    pub async fn maintain_voters(self) {
        let mut state = self.watch();
        loop {
            // Nodes also fail, recover and catch up without a change of the state.
            if let Ok(Err(_)) = tokio::time::timeout(MEMBERSHIP_INTERVAL, state.changed()).await {
                return;
            }
            // Without a quorum a membership change never returns.
            match tokio::time::timeout(CHANGE_TIMEOUT, self.leader.maintain_membership()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::debug!(error, "cannot change the metadata voters");
                    report_error(error);
                }
                Err(_) => tracing::debug!("a membership change timed out"),
            }
            let raised = tokio::time::timeout(CHANGE_TIMEOUT, self.leader.raise_if_due()).await;
            if let Err(error) = raised.unwrap_or(Err(MetaError::NoLeader)) {
                tracing::debug!(%error, "cannot raise the cluster version");
                // Only the leader can raise it.
                if self.leading_term().is_some() {
                    report_error(error);
                }
            }
        }
    }

    /// Shuts down Raft. Skipping this call loses no data.
    pub async fn stop(&self) {
        // The shutdown can hang while a write is blocked on a full disk.
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.raft.shutdown()).await;
    }
}
