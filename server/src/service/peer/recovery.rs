//! The `Recovery` gRPC service, which `treering recover` calls.

use super::calls::PeerService;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};
use treering_dataplane::base::task;
use treering_dataplane::base::wire::peer::recovery_client::RecoveryClient;
use treering_dataplane::base::wire::peer::recovery_server::Recovery;
use treering_dataplane::base::wire::peer::{HelloRequest, RecoverRequest, RecoveryPlan};
use treering_dataplane::base::wire::v1::ErrorReason;
use treering_dataplane::net::dial::Dialer;
use treering_dataplane::net::tokens::{Right, Tokens};
use treering_dataplane::service::convert::response::{denial_error, new_error, to_status};
use treering_meta::MetaError;

/// How long a recovery of raft tablets waits for a metadata leader. It covers several split votes.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
const SURVEY_INTERVAL: Duration = Duration::from_millis(250);

/// A node's implementation of the `Recovery` service.
#[derive(Clone)]
pub(crate) struct RecoveryService {
    pub(crate) peer: PeerService,
    pub(crate) dialer: Dialer,
    /// The accepted tokens. `None` disables token authentication.
    pub(crate) tokens: Option<Arc<Tokens>>,
    /// True for the instance on the peer port, which does not forward calls again.
    pub(crate) is_for_nodes: bool,
}

fn meta_status(error: MetaError) -> Status {
    to_status(match error {
        MetaError::Refused(reason) => {
            new_error(Code::FailedPrecondition, ErrorReason::Invalid, reason)
        }
        MetaError::NoLeader => new_error(
            Code::DeadlineExceeded,
            ErrorReason::UnknownOutcome,
            "the recovery was not confirmed in time; check the survivors' logs and disk space, \
             and run the command again",
        ),
    })
}

impl RecoveryService {
    async fn run(self, request: RecoverRequest) -> Result<RecoveryPlan, Status> {
        let meta = &self.peer.meta;
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        let (cluster, recovery, own_id) = loop {
            let cluster = self.peer.driver.inspect(|node| node.cluster().clone());
            let mut own = self.peer.answer_hello(HelloRequest::default()).await;
            own.epoch = own.epoch.max(cluster.epoch().0);
            let own_id = own.node;
            let recovery =
                treering_meta::Recovery::survey(meta, &cluster, own).await.map_err(meta_status)?;
            // Only the first node waits, because only it can forward the call to the winner.
            let may_wait = !self.is_for_nodes && Instant::now() < deadline;
            if !may_wait || !recovery.needs_election(&cluster, &request) {
                break (cluster, recovery, own_id);
            }
            tokio::time::sleep(SURVEY_INTERVAL).await;
        };
        let source = recovery.most_advanced().filter(|node| node.0 != own_id);
        match source.and_then(|node| meta.peer_address(node)) {
            Some(address) if !self.is_for_nodes => {
                let channel = self.dialer.dial(&address);
                let channel = channel.map_err(|error| Status::internal(error.to_string()))?;
                Ok(RecoveryClient::new(channel).recover(request).await?.into_inner())
            }
            _ => recovery.run(cluster, &request).await.map_err(meta_status),
        }
    }
}

#[tonic::async_trait]
impl Recovery for RecoveryService {
    async fn recover(
        &self,
        request: Request<RecoverRequest>,
    ) -> Result<Response<RecoveryPlan>, Status> {
        if let Some(tokens) = &self.tokens {
            let grant = tokens.grant(request.metadata());
            let allowed = grant.and_then(|grant| grant.check(Right::Admin, None));
            allowed.map_err(|denial| to_status(denial_error(&denial)))?;
        }
        // A separate task, so that a caller that disconnects does not interrupt the recovery.
        let task = task::spawn(self.clone().run(request.into_inner()));
        task.await.map_err(|error| Status::internal(error.to_string()))?.map(Response::new)
    }
}
