//! Cluster metadata (nodes, keyspaces, tablets and addresses), replicated by a Raft log. A tablet
//! is a token range of a keyspace with its own replica set. The epoch is the version of the
//! metadata.
//!
//! An odd number of nodes, at most 5 and spread over racks, are voters. All other nodes are
//! learners, so every node receives every change. Losing a minority of the voters has no effect.
//! Losing a majority blocks metadata changes, but not reads or writes.
//!
//! Raft is implemented by openraft. Its log and state are stored in a keyspace of the storage
//! engine. The `protocol` numbers in this module are versions of the peer protocol, which
//! `peers::PROTOCOL` lists. 0 is the first release.

mod addresses;
mod autoscale;
mod epochs;
mod fence;
mod generation;
mod gossip;
mod leader;
mod limits;
mod log;
mod marks;
mod network;
mod peers;
mod raft_keyspaces;
mod recovery;
mod reports;
mod state;
mod state_machine;
mod state_store;
mod stored;
mod voters;

pub use state::{
    Address, Change, DEFAULT_KEYSPACE, MetaState, Outcome, default_settings, keyspace_name,
};

pub(crate) use fence::Fence;
pub(crate) use peers::PROTOCOL;
pub(crate) use stored::StoredMeta;

use crate::base::clock::Clock;
use crate::base::wire::peer::{
    HelloRequest, ProposeRequest, ProposeResponse, RaftRequest, raft_request,
};
use crate::net::dial::Dialer;
use crate::net::hello::hello;
use addresses::Addresses;
use bytes::Bytes;
use leader::{CommitResult, Leader};
use log::{DiskFullRetry, Log};
use marks::Marks;
use network::{CALL_TIMEOUT, Network};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::{BasicNode, Config, Raft, ServerState, SnapshotPolicy};
use peers::{Peers, RAFT_PROTOCOL};
use serde::{Deserialize, Serialize};
use state_machine::StateMachine;
use state_store::StateStore;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io::Cursor;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, RwLock, mpsc, oneshot, watch};
use treering_lsm::Db;
use treering_replication::autoscale::{ConfigChange, Update};
use treering_replication::base::ids::{Epoch, NodeId};
use treering_replication::cluster::{Command, ReplicaSwap};
use treering_replication::store::open_without_blobs;

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::default_settings as usual_settings;

openraft::declare_raft_types!(
    /// The openraft types of a log without batched entries, as nodes of protocol 0 read it.
    pub TypeConfig:
        D = Change,
        R = Outcome,
);

openraft::declare_raft_types!(
    /// The openraft types of the metadata log.
    LogTypes:
        D = Payload,
        R = Outcome,
);

/// The application data of a log entry.
#[derive(Clone, Debug, Deserialize, Serialize)]
enum Payload {
    /// Progress reports of tablet migrations, applied in order. Requires protocol 1 on every node.
    Reports(Vec<Command>),
    /// Replica swaps that balance load. Requires protocol 3 on every node.
    Swaps(Vec<ReplicaSwap>),
    /// A new state of the autoscaler, which applies only if it was appended in `term`. Requires
    /// protocol 3 on every node.
    Autoscale { term: u64, update: Box<Update> },
    /// New settings for the autoscaler. It is only proposed: the leader appends an update instead.
    ConfigureAutoscale(ConfigChange),
    /// Removes dead nodes at once, and lowers the replication factors that no longer fit. Requires
    /// protocol 4 on every node.
    Recover(BTreeSet<NodeId>),
    /// One change, encoded as in protocol 0.
    #[serde(untagged)]
    Change(Change),
}

/// The storage engine keyspace that holds the Raft log and the applied state.
const KEYSPACE: &str = "meta";
/// How many times a proposal may be forwarded to a presumed leader.
const HOPS_MAX: u32 = 3;
/// A node with a full disk sends its proposals through the same peer for this long.
const FORWARDER_ROTATION_S: u64 = 2;
/// Timeout of a metadata change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two attempts to reach a leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);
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
    node: NodeId,
    cluster: u64,
    raft: Raft<LogTypes>,
    leader: Arc<Leader>,
    peers: Arc<Peers>,
    /// The epoch under which client requests are served; `None` if the node has no such service.
    served_epoch: watch::Sender<Option<Epoch>>,
    state: watch::Receiver<Arc<MetaState>>,
    addresses: Arc<Addresses>,
    disk_retry: DiskFullRetry,
    /// When the last append from a leader arrived, plus the pause that it announced, as a value of
    /// `now_ms`. 0 means never.
    leader_contact_ms: Arc<AtomicU64>,
    clock: Clock,
    dialer: Dialer,
    /// Held while a recovery is planned or performed.
    recovery_lock: Arc<Mutex<()>>,
    /// Held while the old addresses of moved nodes are probed.
    probe_lock: Arc<Mutex<()>>,
    /// The Raft thread exits when the last clone of this sender is dropped.
    _shutdown: Arc<oneshot::Sender<Infallible>>,
}

/// The error of a metadata change.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MetaError {
    /// The change is invalid and was rejected.
    #[error("{0}")]
    Refused(String),
    /// No leader is reachable, usually because a majority of the voters is down.
    #[error(
        "no metadata leader is reachable, and cluster changes require a majority of the voters; \
         the change may still be applied when they return. Check which nodes are down"
    )]
    NoLeader,
}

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
    pub(crate) async fn start_at(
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
        let peers =
            Peers::new(cluster, clock, dialer.clone(), Arc::clone(&addresses), fence, handle);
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
            addresses,
            disk_retry,
            leader_contact_ms: Arc::default(),
            clock,
            dialer,
            recovery_lock: Arc::default(),
            probe_lock: Arc::default(),
            _shutdown: Arc::new(shutdown),
        })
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

    /// Records the address that `node` reported, unless a newer one is known.
    pub fn learn_address(&self, node: NodeId, address: Address) {
        self.addresses.record_gossip(node, address);
    }

    /// Returns the fence, which decides whose messages this node accepts.
    pub(crate) fn fence(&self) -> &Arc<Fence> {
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

    /// Proposes a change, forwarding it to the leader if necessary, and waits for it to commit.
    ///
    /// # Errors
    /// - [`MetaError::Refused`]: the change was rejected and had no effect.
    /// - [`MetaError::NoLeader`]: the outcome is unknown; the change may have been committed.
    pub async fn propose(&self, change: Change) -> Result<Outcome, MetaError> {
        self.propose_with_retry(Payload::Change(change)).await.map(|proposed| proposed.0)
    }

    /// Like [`Meta::propose`], but returns only after this node has applied the change. After a
    /// keyspace is created or dropped, it also waits until every live node serves the result.
    pub async fn change(&self, change: Change) -> Result<Outcome, MetaError> {
        let is_for_all_nodes = matches!(
            change,
            Change::Command(Command::CreateKeyspace(_) | Command::DropKeyspace(_))
        );
        let (outcome, index) = self.propose_with_retry(Payload::Change(change)).await?;
        self.await_applied(index).await;
        if is_for_all_nodes
            && tokio::time::timeout(CHANGE_TIMEOUT, self.await_all_nodes()).await.is_err()
        {
            tracing::warn!("a keyspace change is committed, but some nodes have not applied it");
        }
        Ok(outcome)
    }

    /// Commits replica swaps. Fails while any node runs a version that cannot apply them.
    pub(crate) async fn swap_replicas(&self, swaps: Vec<ReplicaSwap>) -> Result<(), MetaError> {
        let (_, index) = self.propose_with_retry(Payload::Swaps(swaps)).await?;
        self.await_applied(index).await;
        Ok(())
    }

    /// Proposes the commands of the replication layer until `queue` is closed. Failed commands are
    /// dropped, because the replication layer repeats them while they are still needed.
    pub(crate) async fn propose_all(self, mut queue: mpsc::Receiver<Command>) {
        while let Some(commands) = reports::receive(&mut queue).await {
            let (reports, others): (Vec<_>, _) = commands.into_iter().partition(Command::is_report);
            let reports = reports::coalesce(reports, &self.state().cluster);
            let (batch, singles) = match self.leader_protocol() {
                1.. if !reports.is_empty() => (Some(Payload::Reports(reports)), others),
                _ => (None, [reports, others].concat()),
            };
            let singles = singles.into_iter().map(Change::Command).map(Payload::Change);
            let mut last_index = 0;
            for payload in batch.into_iter().chain(singles) {
                match self.propose_with_retry(payload).await {
                    Ok((_, index)) => last_index = index,
                    Err(error) => {
                        tracing::debug!(%error, "cannot commit the progress of a tablet migration");
                        // The remaining commands may be outdated by now.
                        break;
                    }
                }
            }
            // Once this batch is applied, `coalesce` can drop its repetitions from the next one.
            self.await_applied(last_index).await;
        }
    }

    async fn await_applied(&self, index: u64) {
        let wait = self.raft.wait(Some(CHANGE_TIMEOUT));
        // The entry is committed even if it does not reach this node in time.
        let _ = wait.applied_index_at_least(Some(index), "entry applied").await;
    }

    fn current_leader(&self) -> Option<NodeId> {
        self.raft.metrics().borrow().current_leader.map(NodeId)
    }

    /// Returns the node to send proposals to, which is normally the leader.
    ///
    /// On a full disk the local log stalls, so this node does not learn of elections. It then
    /// rotates through the other nodes, which forward its proposals, so that it can still report
    /// the progress of its drain.
    fn proposal_target(&self) -> Option<NodeId> {
        if !self.disk_retry.is_blocked() {
            return self.current_leader();
        }
        let others: Vec<NodeId> =
            self.addresses.all().into_keys().filter(|node| *node != self.node).collect();
        let slot = self.clock.elapsed().as_secs() / FORWARDER_ROTATION_S;
        others.get(slot.checked_rem(others.len() as u64)? as usize).copied()
    }

    /// Returns the protocol version of the leader, or 0 if it is unknown.
    fn leader_protocol(&self) -> u32 {
        match self.proposal_target() {
            Some(leader) if leader == self.node => PROTOCOL,
            Some(leader) => self.peers.contact(leader).protocol,
            None => 0,
        }
    }

    /// Proposes `payload`, and retries while there is no leader.
    async fn propose_with_retry(&self, payload: Payload) -> CommitResult {
        let attempts = async {
            loop {
                match self.propose_once(payload.clone(), 0, PROTOCOL).await {
                    Err(MetaError::NoLeader) => tokio::time::sleep(RETRY_DELAY).await,
                    result => return result,
                }
            }
        };
        tokio::time::timeout(CHANGE_TIMEOUT, attempts).await.unwrap_or(Err(MetaError::NoLeader))
    }

    /// `protocol` is that of the node that first proposed `payload`.
    async fn propose_once(&self, payload: Payload, hops: u32, protocol: u32) -> CommitResult {
        let leader = self.proposal_target().ok_or(MetaError::NoLeader)?;
        if leader == self.node {
            let disk_full = async {
                while !self.disk_retry.is_blocked() {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            };
            return tokio::select! {
                committed = self.leader.commit(payload, protocol) => committed,
                // The entry cannot be written; the caller retries with the next leader.
                () = disk_full => Err(MetaError::NoLeader),
            };
        }
        if hops >= HOPS_MAX {
            return Err(MetaError::NoLeader);
        }
        if self.leader_protocol() < RAFT_PROTOCOL
            && matches!(&payload, Payload::Change(change) if raft_keyspaces::is_creation(change))
        {
            // The version of the leader is known only once it has sent an append.
            return Err(match self.has_leader() {
                true => MetaError::Refused(raft_keyspaces::UNSUPPORTED.to_owned()),
                false => MetaError::NoLeader,
            });
        }
        if self.leader_protocol() == 0 {
            // A leader of protocol 0 checks no limits and cannot decode a batch.
            let Payload::Change(change) = &payload else { return Err(MetaError::NoLeader) };
            limits::check(&self.state(), change).map_err(MetaError::Refused)?;
        }
        let membership = Arc::clone(&self.raft.metrics().borrow().membership_config);
        let initial_address =
            membership.membership().get_node(&leader.0).map(|member| &member.addr[..]);
        let change = Bytes::from(encode(&payload));
        let stamp = Some(self.fence().stamp());
        let request =
            ProposeRequest { cluster: self.cluster, change, hops: hops + 1, stamp, protocol };
        let call = self.peers.call(leader, initial_address, |mut client| async move {
            client.propose(request).await
        });
        let response = call.await.map_err(|_| MetaError::NoLeader)?;
        let outcome = decode::<Outcome>(&response.outcome).ok_or(MetaError::NoLeader)?;
        outcome.into_result().map(|outcome| (outcome, response.index))
    }

    /// Checks that `node` does not respond. Removing a node as dead loses the data that only it
    /// holds, so this guards against naming a live node by mistake.
    ///
    /// # Errors
    /// [`MetaError::Refused`] if the node responds.
    pub async fn check_dead(&self, node: NodeId) -> Result<(), MetaError> {
        let Some(address) = self.addresses.get(node).map(|address| address.peer) else {
            return Ok(());
        };
        match hello(&self.dialer, &address, HelloRequest::default()).await {
            Ok(response) if (response.node, response.cluster) == (node.0, self.cluster) => {
                Err(MetaError::Refused(format!(
                    "node {} is not dead: it responds at {address}; check the node id, or else \
                     drain the node or stop it permanently first",
                    node.0
                )))
            }
            _ => Ok(()),
        }
    }

    /// Handles a proposal that another node forwarded, or a new node's request to join.
    ///
    /// Returns `None` if the request is for another cluster, is from a fenced node or cannot be
    /// decoded, or if no leader is reachable.
    pub async fn handle_proposal(&self, request: &ProposeRequest) -> Option<ProposeResponse> {
        if request.cluster != self.cluster
            || (request.hops > 0 && !self.fence().admit(request.stamp.as_ref()))
        {
            return None;
        }
        let payload: Payload = decode(&request.change)?;
        if let Payload::Change(Change::Join { replaces: Some(dead_node), address, .. }) = &payload
            && request.hops == 0
            // If the new node has the old node's address, the old node cannot be running there.
            && self.addresses.get(*dead_node).is_some_and(|dead| dead.peer != address.peer)
            && let Err(MetaError::Refused(reason)) = self.check_dead(*dead_node).await
        {
            let outcome = Bytes::from(encode(&Outcome::Refused(reason)));
            return Some(ProposeResponse { outcome, index: 0 });
        }
        let proposing = self.propose_once(payload, request.hops, request.protocol);
        let proposed = tokio::time::timeout(CHANGE_TIMEOUT, proposing).await;
        let (outcome, index) = match proposed.unwrap_or(Err(MetaError::NoLeader)) {
            Ok(proposed) => proposed,
            Err(MetaError::Refused(reason)) => (Outcome::Refused(reason), 0),
            Err(MetaError::NoLeader) => return None,
        };
        Some(ProposeResponse { outcome: Bytes::from(encode(&outcome)), index })
    }

    /// Returns true if this node is the target of `request`, admits its sender, and can store what
    /// it receives.
    pub(crate) fn accepts(&self, request: &RaftRequest) -> bool {
        request.target == self.node.0
            && request.cluster == self.cluster
            && self.fence().admit(request.stamp.as_ref())
            && !self.disk_retry.is_blocked()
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
                self.peers.update(sender, |contact| contact.protocol = request.protocol);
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
        };
        Some(Bytes::from(result))
    }

    /// Keeps the Raft membership up to date whenever this node is the leader: chooses the voters,
    /// and adds all other nodes as learners. Runs until Raft stops.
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
                Ok(Err(error)) => tracing::debug!(error, "cannot change the metadata voters"),
                Err(_) => tracing::debug!("a membership change timed out"),
            }
        }
    }

    /// Shuts down Raft. Skipping this call loses no data.
    pub async fn stop(&self) {
        // The shutdown can hang while a write is blocked on a full disk.
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.raft.shutdown()).await;
    }
}

/// Encodes a value as JSON, the format of the metadata log on disk and between nodes. The field and
/// variant names of the encoded types are therefore part of that format.
pub(crate) fn encode<T: serde::Serialize>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).expect("metadata types serialize to JSON")
}

/// Decodes the output of [`encode`]. Returns `None` if `bytes` is not a valid `T`.
pub(crate) fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(bytes).ok()
}
