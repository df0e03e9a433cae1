//! The calls that make a cluster retain the changes of raft keyspaces, and that read those changes.

use super::manifest::Hold;
use super::merge::Merger;
use crate::base::exit::CommandError;
use crate::base::system::run_blocking;
use crate::connection::cluster::Connection;
use futures_util::future::{LocalBoxFuture, join_all};
use std::cell::OnceCell;
use std::convert::Infallible;
use std::time::Duration;
use tonic::Status;
use tonic_types::StatusExt;
use treering_client::proto::changes_request::{self, Start};
use treering_client::proto::changes_response::Change;
use treering_client::proto::scan_response::Entry;
use treering_client::proto::{ChangesRequest, ChangesResponse, ErrorReason};
use treering_client::unstable::{CallError, Pages, reason};
use treering_client::wire::{CHANGES_GAP_REASON, kv_client};

/// How long a hold outlasts its last renewal, so that an interrupted backup can resume.
const HOLD_MS: u32 = 900_000;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the changes of a keyspace are not available.
pub(super) enum HoldError {
    /// The hold has ended early, or a tablet was recovered.
    Gap(String),
    /// A disk is full, or there are too many holds.
    Refused(String),
    Failed(CommandError),
}

impl From<CommandError> for HoldError {
    fn from(error: CommandError) -> HoldError {
        HoldError::Failed(error)
    }
}

type Result<T> = std::result::Result<T, HoldError>;

/// Returns the error for a status that a retry on another node would not change.
fn classify(keyspace: &str, status: &Status) -> Option<HoldError> {
    let cause = format!("keyspace {keyspace:?}: {}", status.message());
    let is_gap = status.get_details_error_info().is_some_and(|it| it.reason == CHANGES_GAP_REASON);
    Some(match reason(status) {
        _ if is_gap => HoldError::Gap(cause),
        Some(ErrorReason::Invalid | ErrorReason::NoSpace) => HoldError::Refused(cause),
        _ => return None,
    })
}

/// Returns the first response to `request`, and cancels the rest. That of a release is empty.
async fn send(connection: &Connection, request: ChangesRequest) -> Result<ChangesResponse> {
    let keyspace = request.keyspace.clone();
    let is_release = request.hold.is_some_and(|hold| hold.ttl_ms == 0);
    let session = connection.session(&keyspace);
    let call = session.call(request, async |channel, request| {
        let first = async { kv_client(channel).changes(request).await?.get_mut().message().await };
        match first.await {
            Ok(None) if !is_release => Err(Status::unavailable("the node sent no response")),
            Ok(response) => Ok(Ok(response.unwrap_or_default())),
            Err(status) => classify(&keyspace, &status).map(Err).ok_or(status),
        }
    });
    call.await.map_err(|error| {
        error.after("cannot hold the changes for a snapshot, which --no-snapshot omits")
    })?
}

impl Hold {
    fn request(&self, keyspace: &str, ttl_ms: Option<u32>) -> ChangesRequest {
        let cursor = self.cursors.get(keyspace).filter(|_| ttl_ms != Some(0));
        ChangesRequest {
            keyspace: keyspace.to_owned(),
            start: Start::Now.into(),
            cursor: cursor.cloned().unwrap_or_default(),
            hold: ttl_ms.map(|ttl_ms| changes_request::Hold { id: self.id, ttl_ms }),
            ..ChangesRequest::default()
        }
    }

    /// Renews the hold on a keyspace, or starts it and notes the cursor.
    pub(super) async fn acquire(&mut self, connection: &Connection, name: &str) -> Result<()> {
        let first = send(connection, self.request(name, Some(HOLD_MS))).await?;
        self.cursors.entry(name.to_owned()).or_insert(first.cursor);
        Ok(())
    }

    /// Renews the hold once. If an error persists, [`Hold::acquire`] reports it.
    pub(super) async fn renew(&self, connection: &Connection) {
        let requests = self.cursors.keys().map(|it| self.request(it, Some(HOLD_MS)));
        join_all(requests.map(|it| send(connection, it))).await;
    }

    /// Renews the hold until the future is dropped. Stores the cause of the first gap in `gap`.
    pub(super) async fn keep_renewing(
        &self,
        connection: &Connection,
        gap: &OnceCell<String>,
    ) -> Infallible {
        let renewals = self.cursors.keys().map(async |keyspace| {
            loop {
                tokio::time::sleep(RENEWAL_INTERVAL).await;
                // Other errors matter only if the hold expires, which causes a gap.
                let renewed = send(connection, self.request(keyspace, Some(HOLD_MS))).await;
                if let Err(HoldError::Gap(cause)) = renewed {
                    gap.get_or_init(|| cause);
                    return;
                }
            }
        });
        join_all(renewals).await;
        std::future::pending().await
    }

    /// Ends the hold on these keyspaces. A refused one may exist in some of the tablets.
    pub(super) async fn release(&self, connection: &Connection, keyspaces: &[String]) {
        let releases = keyspaces.iter().map(|it| send(connection, self.request(it, Some(0))));
        // After an error, the hold expires.
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, join_all(releases)).await;
    }

    /// Returns the largest version of any tablet.
    pub(super) async fn latest_version(&self, connection: &Connection) -> Result<u64> {
        let mut version = 0;
        for name in self.cursors.keys() {
            version = version.max(send(connection, self.request(name, None)).await?.latest_version);
        }
        Ok(version)
    }

    /// Adds the changes of a keyspace up to `version` to `merger`.
    pub(super) fn read_changes<'a>(
        &'a self,
        connection: &'a Connection,
        name: &'a str,
        version: u64,
        mut merger: Merger,
    ) -> LocalBoxFuture<'a, Result<Merger>> {
        Box::pin(async move {
            let request =
                ChangesRequest { until_version: Some(version), ..self.request(name, None) };
            let session = connection.session(name);
            let mut pages = Pages::new(session.failover(), request);
            let explain = |error| {
                if let CallError::Failed(failure) = &error
                    && let Some(gap @ HoldError::Gap(_)) = classify(name, &failure.status)
                {
                    return gap;
                }
                session.explain(error).into()
            };
            while let Some(page) = pages.next().await.map_err(explain)? {
                let changes =
                    page.changes.into_iter().map(|Change { key, sort, value, .. }| Entry {
                        key,
                        sort,
                        values: Vec::from_iter(value),
                        ..Entry::default()
                    });
                merger = run_blocking(|| merger.extend(changes).map(|()| merger)).await?;
            }
            Ok(merger)
        })
    }
}
