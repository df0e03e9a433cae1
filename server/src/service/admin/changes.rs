//! The `ChangeAdmin` gRPC service, which turns change streams on and off.

use super::cluster::{AdminService, invalid_argument};
use futures_util::{StreamExt, TryStreamExt, stream};
use std::time::Duration;
use tokio::sync::oneshot;
use tonic::{Code, Request, Response, Status};
use treering_dataplane::base::wire::v1::change_admin_server::ChangeAdmin;
use treering_dataplane::base::wire::v1::{
    self, CreateKeyspaceResponse, CreateKeyspaceWithChangesRequest, ErrorReason,
    KeepChangesRequest, KeepChangesResponse,
};
use treering_dataplane::driver::Driver;
use treering_dataplane::net::tokens::Right;
use treering_dataplane::service::convert::response::{new_error, to_status};
use treering_replication::base::ids::{KeyspaceId, TabletId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{ChangeRetention, FeatureCommand, Settings};
use treering_replication::request::{self, BoundsRequest};

/// The number of tablets that confirm new settings at the same time.
const CONFIRMATION_COUNT_MAX: usize = 128;
/// The time for one tablet to confirm them, which covers an election.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) fn require_raft(settings: &Settings) -> Result<(), Status> {
    match settings.uses_consensus() {
        true => Ok(()),
        false => Err(invalid_argument(format!(
            "a change stream requires the raft engine, but the engine of the keyspace is {:?}; \
             create one with --engine raft",
            settings.engine
        ))),
    }
}

fn parse_retention(message: v1::ChangeRetention) -> Result<ChangeRetention, Status> {
    if message.keep_ms == 0 {
        return Err(invalid_argument("the time for which changes are kept must not be 0"));
    }
    let mut retention = ChangeRetention::new(message.keep_ms);
    retention.has_old_values = message.old_values;
    if message.bytes_max > 0 {
        retention.bytes_max = message.bytes_max;
    }
    Ok(retention)
}

fn unconfirmed(subject: &str) -> Status {
    let message = format!(
        "the setting is stored, but {subject} has not confirmed it, so new writes may not be \
         retained yet; check `treering status`, and repeat the call"
    );
    to_status(new_error(Code::Unavailable, ErrorReason::Unavailable, message))
}

/// Returns whether the tablet of `request` retains changes. Before it responds, its leader logs the
/// settings of this node's epoch or of a later one.
async fn is_retaining(driver: &Driver, keyspace: KeyspaceId, request: BoundsRequest) -> bool {
    let (sender, response) = oneshot::channel();
    // Sending fails only if the call has ended.
    if driver.enqueue(keyspace, request.into(), |it| drop(sender.send(it))) {
        driver.process_inbox();
    }
    matches!(response.await, Ok(request::Response::Bounds(it)) if it.oldest.is_some())
}

/// Waits until every tablet of a keyspace retains changes. It starts again after a split.
async fn confirm(
    driver: &Driver,
    keyspace: KeyspaceId,
    mut tablets: Tablets,
) -> Result<(), Status> {
    loop {
        let current =
            move || driver.cluster().keyspace(keyspace).map_or(tablets, |it| it.settings().tablets);
        let confirmations = stream::iter(0..tablets.count()).map(move |tablet| async move {
            let request = BoundsRequest::of_range(tablets.tokens(TabletId(tablet)));
            let retrying = async {
                while current() <= tablets && !is_retaining(driver, keyspace, request.clone()).await
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            };
            let confirmed = tokio::time::timeout(CONFIRMATION_TIMEOUT, retrying).await;
            confirmed.map_err(|_| unconfirmed(&format!("tablet {tablet}")))
        });
        confirmations.buffer_unordered(CONFIRMATION_COUNT_MAX).try_collect::<()>().await?;
        if current() <= tablets {
            return Ok(());
        }
        tablets = current();
    }
}

#[tonic::async_trait]
impl ChangeAdmin for AdminService {
    async fn create_keyspace_with_changes(
        &self,
        request: Request<CreateKeyspaceWithChangesRequest>,
    ) -> Result<Response<CreateKeyspaceResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        let request = request.into_inner();
        let Some((keyspace, retention)) = request.keyspace.zip(request.retention) else {
            return Err(invalid_argument("the request must set both keyspace and retention"));
        };
        self.create(keyspace, Some(parse_retention(retention)?)).await.map(Response::new)
    }

    async fn keep_changes(
        &self,
        request: Request<KeepChangesRequest>,
    ) -> Result<Response<KeepChangesResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        let KeepChangesRequest { name, keep_ms, bytes_max, old_values } = request.into_inner();
        let (id, settings) = self.find_keyspace(&name).await?;
        require_raft(&settings)?;
        if let Some(keep_ms) = keep_ms {
            let command =
                FeatureCommand::AmendChanges { id, keep_ms, bytes_max, has_old_values: old_values };
            if !self.commit(self.meta.change_feature(command)).await? {
                return Err(unconfirmed("this node"));
            }
            confirm(&self.driver, id, settings.tablets).await?;
        } else if bytes_max.is_some() || old_values.is_some() {
            return Err(invalid_argument("a call that turns the stream off takes no settings"));
        } else {
            self.commit(self.meta.change_feature(FeatureCommand::KeepChanges(id, None))).await?;
        }
        Ok(Response::new(KeepChangesResponse {}))
    }
}
