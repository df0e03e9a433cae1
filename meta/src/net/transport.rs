//! The Raft transport: sends openraft's RPCs to other nodes as gRPC calls.
//!
//! openraft cancels an `AppendEntries` call after one heartbeat interval and then repeats it, so on
//! a slower link no call would ever complete. Each call therefore runs as a separate task, and a
//! repeated call waits for the one in flight. This keeps heartbeats and failover fast on a LAN, and
//! still works when a round trip takes several heartbeat intervals.
//!
//! A learner counts towards no quorum, so a heartbeat that carries nothing new can be skipped. The
//! leader announces each such pause, and the learner extends its timeout accordingly.

use crate::base::codec::{decode, encode};
use crate::net::peers::Peers;
use crate::net::protocol::{PROTOCOL, version_of};
use crate::storage::entry::{LogTypes, Payload};
use bytes::Bytes;
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{BasicNode, Entry, EntryPayload, LogId, Vote};
use serde::de::DeserializeOwned;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tonic::{Code, Status};
use treering_dataplane::base::task;
use treering_dataplane::base::wire::peer::{RaftRequest, raft_request::Request};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::ClusterVersion;

/// Deadline of one call. HTTP/2 keep-alive detects a dead connection much earlier.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(60);

type RaftRpcError<E> = RPCError<u64, BasicNode, E>;
type AppendResult = Result<AppendEntriesResponse<u64>, RaftRpcError<RaftError<u64>>>;
type LogPosition = Option<LogId<u64>>;

/// Creates a [`RaftClient`] for each replication stream and election.
pub(crate) struct Network(pub(crate) Arc<Peers>);

/// Sends calls to one node.
#[derive(Clone)]
struct RpcSender {
    node: NodeId,
    /// The node's address when it joined the Raft group. Used if no newer address is known.
    initial_address: Option<String>,
    peers: Arc<Peers>,
}

/// The part of the log that an append covers. A heartbeat has `last == previous`.
#[derive(Clone, Copy, Debug, PartialEq)]
struct AppendRange {
    vote: Vote<u64>,
    previous: LogPosition,
    last: LogPosition,
    commit: LogPosition,
}

/// openraft's client for one target node.
pub(crate) struct RaftClient {
    sender: RpcSender,
    in_flight: Option<(AppendRange, JoinHandle<AppendResult>)>,
    /// The result of the last append with entries, until openraft has received it.
    undelivered: Option<(AppendRange, AppendEntriesResponse<u64>)>,
    /// The last heartbeat that the target acknowledged.
    acknowledged: Option<AppendRange>,
}

impl RaftNetworkFactory<LogTypes> for Network {
    type Network = RaftClient;

    async fn new_client(&mut self, id: u64, node: &BasicNode) -> RaftClient {
        let (initial_address, peers) = (Some(node.addr.clone()), Arc::clone(&self.0));
        let sender = RpcSender { node: NodeId(id), initial_address, peers };
        RaftClient { sender, in_flight: None, undelivered: None, acknowledged: None }
    }
}

/// Makes `node` start an election.
pub(crate) async fn request_campaign(peers: &Arc<Peers>, node: NodeId) -> Result<(), Status> {
    let sender = RpcSender { node, initial_address: None, peers: Arc::clone(peers) };
    sender.send(Request::Campaign(true), Duration::ZERO).await.map(drop)
}

impl RpcSender {
    /// Sends one RPC and returns its encoded result.
    async fn send(&self, request: Request, pause: Duration) -> Result<Bytes, Status> {
        if self.peers.fitness.is_suspended() && !matches!(request, Request::Campaign(_)) {
            return Err(Status::unavailable("this node is isolated, or its disk has stalled"));
        }
        let mut request = tonic::Request::new(RaftRequest {
            cluster: self.peers.cluster,
            target: self.node.0,
            protocol: PROTOCOL,
            stamp: Some(self.peers.fence.stamp()),
            pause_ms: pause.as_millis() as u64,
            request: Some(request),
        });
        request.set_timeout(CALL_TIMEOUT);
        let call =
            self.peers.call(self.node, self.initial_address.as_deref(), |mut client| async move {
                client.raft(request).await
            });
        let response = call.await?;
        // The votes and acknowledgements of a copy must not count.
        if self.peers.fence.marks.is_stale(response.stamp.as_ref()) {
            return Err(Status::unavailable("the node runs from an older copy of its disk"));
        }
        self.peers.update(self.node, |contact| contact.version = version_of(response.protocol));
        Ok(response.result)
    }

    fn parse_response<T, E>(&self, response: Result<Bytes, Status>) -> Result<T, RaftRpcError<E>>
    where
        T: DeserializeOwned,
        E: Error + DeserializeOwned,
    {
        let result = response.and_then(|bytes| {
            decode::<Result<T, E>>(&bytes).ok_or_else(|| Status::internal("invalid Raft response"))
        });
        let result = result.map_err(|status| Unreachable::new(&status))?;
        result.map_err(|error| RPCError::RemoteError(RemoteError::new(self.node.0, error)))
    }

    async fn append(self, request: AppendEntriesRequest<LogTypes>) -> AppendResult {
        let sent_at = Some(self.peers.clock.elapsed());
        let pause = self.peers.heartbeat_pause(self.node);
        let response = self.send(Request::Append(Bytes::from(encode(&request))), pause).await;
        if response.as_ref().is_err_and(|status| status.code() == Code::InvalidArgument)
            && request.entries.iter().any(is_batch)
        {
            self.peers.update(self.node, |contact| contact.version = ClusterVersion::V1);
            self.peers.record_rejected_batch();
        }
        let appended: AppendResult = self.parse_response(response);
        self.peers.update(self.node, |contact| match &appended {
            Ok(AppendEntriesResponse::Success | AppendEntriesResponse::PartialSuccess(_)) => {
                contact.acknowledged_at = contact.acknowledged_at.max(sent_at);
                contact.paused_until = sent_at.map(|sent_at| sent_at + pause);
            }
            Ok(AppendEntriesResponse::Conflict) => {}
            Ok(AppendEntriesResponse::HigherVote(_)) | Err(_) => {
                contact.failed_at = contact.failed_at.max(sent_at);
            }
        });
        appended
    }
}

fn is_batch(entry: &Entry<LogTypes>) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(it) if !matches!(it, Payload::Change(_)))
}

impl AppendRange {
    fn of(request: &AppendEntriesRequest<LogTypes>) -> AppendRange {
        let previous = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(previous);
        AppendRange { vote: request.vote, previous, last, commit: request.leader_commit }
    }

    fn is_heartbeat(&self) -> bool {
        self.last == self.previous
    }

    /// Infers the response to this append from the response to an `earlier` one. Returns `None` if
    /// the earlier response implies nothing about it.
    fn infer(
        &self,
        earlier: &AppendRange,
        response: &AppendEntriesResponse<u64>,
    ) -> Option<AppendEntriesResponse<u64>> {
        if (earlier.vote, earlier.previous) != (self.vote, self.previous) {
            return None;
        }
        let matched = match response {
            AppendEntriesResponse::Success => earlier.last,
            AppendEntriesResponse::PartialSuccess(matched) => *matched,
            AppendEntriesResponse::Conflict => return Some(AppendEntriesResponse::Conflict),
            AppendEntriesResponse::HigherVote(vote) => {
                return Some(AppendEntriesResponse::HigherVote(*vote));
            }
        };
        if matched >= self.last {
            Some(AppendEntriesResponse::Success)
        } else {
            (matched > self.previous).then_some(AppendEntriesResponse::PartialSuccess(matched))
        }
    }
}

impl RaftClient {
    fn start_append(&mut self, request: AppendEntriesRequest<LogTypes>) {
        let range = AppendRange::of(&request);
        self.in_flight = Some((range, task::spawn(self.sender.clone().append(request))));
    }

    /// Waits for the append in flight. If the wait is cancelled, the append stays in flight.
    async fn finish_append(&mut self) -> Option<(AppendRange, AppendResult)> {
        let (range, task) = self.in_flight.as_mut()?;
        let appended = match task.await {
            Ok(appended) => appended,
            Err(error) => Err(Unreachable::new(&error).into()),
        };
        let range = *range;
        self.in_flight = None;
        let is_success = appended.as_ref().is_ok_and(AppendEntriesResponse::is_success);
        self.acknowledged = (is_success && range.is_heartbeat()).then_some(range);
        Some((range, appended))
    }

    /// Returns whether `range` repeats an acknowledged heartbeat to a learner during its pause.
    fn can_skip(&self, range: AppendRange) -> bool {
        let RpcSender { node, peers, .. } = &self.sender;
        self.acknowledged == Some(range)
            && peers.contact(*node).paused_until > Some(peers.clock.elapsed())
            && !peers.heartbeat_pause(*node).is_zero()
    }
}

impl RaftNetwork<LogTypes> for RaftClient {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<LogTypes>,
        _: RPCOption,
    ) -> AppendResult {
        let range = AppendRange::of(&request);
        if self.can_skip(range) {
            return Ok(AppendEntriesResponse::Success);
        }
        if !range.is_heartbeat() {
            // Do not delay entries behind an in-flight heartbeat. Its task continues, detached.
            self.in_flight.take_if(|(earlier, _)| earlier.is_heartbeat());
        }
        if let Some((earlier, appended)) = self.finish_append().await {
            let response = appended?;
            let inferred = range.infer(&earlier, &response).filter(|_| range.is_heartbeat());
            if !earlier.is_heartbeat() {
                self.undelivered = Some((earlier, response));
            }
            if let Some(inferred) = inferred {
                // The follower still needs this heartbeat and its commit index.
                self.start_append(request);
                return Ok(inferred);
            }
        }
        if !range.is_heartbeat()
            && let Some((earlier, response)) = self.undelivered.take()
            && let Some(inferred) = range.infer(&earlier, &response)
        {
            if range.commit > earlier.commit && inferred.is_success() {
                self.start_append(AppendEntriesRequest {
                    prev_log_id: range.last,
                    entries: Vec::new(),
                    ..request
                });
            }
            return Ok(inferred);
        }
        self.start_append(request);
        self.finish_append().await.expect("an append was just started").1
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<LogTypes>,
        _: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, RaftRpcError<RaftError<u64, InstallSnapshotError>>>
    {
        let request = Request::Snapshot(Bytes::from(encode(&request)));
        let response = self.sender.send(request, Duration::ZERO).await;
        self.sender.parse_response(response)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        _: RPCOption,
    ) -> Result<VoteResponse<u64>, RaftRpcError<RaftError<u64>>> {
        let (sender, request) = (self.sender.clone(), Request::Vote(Bytes::from(encode(&request))));
        // If this election times out during the handshake, the next one finds the connection open.
        let response = task::spawn(async move { sender.send(request, Duration::ZERO).await }).await;
        self.sender.parse_response(response.map_err(|error| Unreachable::new(&error))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use AppendEntriesResponse::{Conflict, PartialSuccess, Success};
    use openraft::CommittedLeaderId;

    fn position(index: u64) -> LogPosition {
        Some(LogId::new(CommittedLeaderId::new(1, 1), index))
    }

    fn range(previous: u64, last: u64) -> AppendRange {
        let vote = Vote::new_committed(1, 1);
        AppendRange { vote, previous: position(previous), last: position(last), commit: None }
    }

    #[test]
    fn earlier_response_acknowledges_only_the_entries_it_covered() {
        assert_eq!(range(5, 9).infer(&range(5, 9), &Success), Some(Success));
        assert_eq!(range(5, 12).infer(&range(5, 9), &Success), Some(PartialSuccess(position(9))));
        assert_eq!(range(5, 12).infer(&range(5, 9), &Conflict), Some(Conflict));
        assert_eq!(range(5, 9).infer(&range(5, 5), &Success), None);
        assert_eq!(range(3, 9).infer(&range(5, 9), &Conflict), None);
        let next_term = AppendRange { vote: Vote::new_committed(2, 1), ..range(5, 9) };
        assert_eq!(next_term.infer(&range(5, 9), &Success), None);
    }
}
