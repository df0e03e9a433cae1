//! The `Archive` gRPC service, which `treering archive` calls.

use super::cluster::{AdminService, invalid_argument};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tonic::{Code, Request, Response, Status};
use treering_archive::cluster::{Host, Settings};
use treering_archive::storage::Location;
use treering_archive::{Error, ErrorKind, control, restore};
use treering_dataplane::base::task::run_on;
use treering_dataplane::base::wire::v1::archive_server::Archive;
use treering_dataplane::base::wire::v1::{
    ArchiveStatus, ErrorReason, GetArchiveRequest, StartArchiveRequest, StopArchiveRequest,
    StopArchiveResponse,
};
use treering_dataplane::net::tokens::Right;
use treering_dataplane::service::convert::response::{new_error, to_status};
use treering_replication::cluster::Feature;

/// The command line waits for 30 s, and could not name the cause.
const START_TIMEOUT: Duration = Duration::from_secs(25);

/// A node's implementation of the `Archive` service.
pub(crate) struct ArchiveService {
    pub(crate) admin: AdminService,
    pub(crate) host: Arc<dyn Host>,
    /// Runs everything that can wait for the target.
    pub(crate) runtime: Handle,
}

fn error_status(error: Error) -> Status {
    let (code, reason) = match error.kind {
        ErrorKind::Unavailable => (Code::Unavailable, ErrorReason::Unavailable),
        _ => (Code::FailedPrecondition, ErrorReason::Invalid),
    };
    to_status(new_error(code, reason, error.message))
}

fn new_settings(last: &Settings, request: StartArchiveRequest) -> Result<Settings, Status> {
    let location = request.target.parse::<Location>();
    let target = location.map_err(|error| invalid_argument(error.message))?.to_string();
    let mut settings = if last.target == target { last.clone() } else { Settings::default() };
    settings.target = target;
    settings.keep_ms = request.keep_ms.unwrap_or(settings.keep_ms);
    settings.interval_ms = request.interval_ms.or(settings.interval_ms);
    settings.bandwidth_bytes = request.bandwidth_bytes.unwrap_or(settings.bandwidth_bytes);
    settings.backlog_bytes = request.backlog_bytes.or(settings.backlog_bytes);
    Ok(settings)
}

impl ArchiveService {
    /// Brings this node's record up to date, unless the cluster version cannot have one.
    async fn catch_up(&self) -> Result<(), Status> {
        let meta = &self.admin.meta;
        if meta.state().cluster.allows(Feature::Archive) || !meta.has_leader() {
            self.admin.commit(meta.replace_archive(meta.archive())).await?;
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Archive for ArchiveService {
    async fn get_archive(
        &self,
        request: Request<GetArchiveRequest>,
    ) -> Result<Response<ArchiveStatus>, Status> {
        self.admin.authorize(&request, Right::Read)?;
        Ok(Response::new(self.admin.archive_status()))
    }

    async fn start_archive(
        &self,
        request: Request<StartArchiveRequest>,
    ) -> Result<Response<ArchiveStatus>, Status> {
        self.admin.authorize(&request, Right::Admin)?;
        self.catch_up().await?;
        let (record, has_keep) = (self.host.record(), request.get_ref().keep_ms.is_some());
        let refuses_loss = request.get_ref().refuse_loss;
        let mut settings = new_settings(&record.settings, request.into_inner())?;
        let (host, target) = (Arc::clone(&self.host), settings.target.clone());
        let starting = run_on(&self.runtime, async move {
            // A target that this node refuses must not extend Raft.
            let (store, key) = host.open(&settings.target)?;
            let is_shorter = settings.keep_ms < record.settings.keep_ms;
            let mut keyspaces = Vec::new();
            if record.settings.target == settings.target {
                keyspaces.extend_from_slice(&record.report.keyspaces);
                keyspaces.retain(|_| is_shorter || !record.is_running);
            } else if !record.is_running
                && let Some(archive) = restore::Archive::open(store, key).await?
            {
                // The default would delete the older part of an archive with a longer retention.
                settings.keep_ms =
                    archive.keep_ms().filter(|_| !has_keep).unwrap_or(settings.keep_ms);
                keyspaces = archive.keyspaces();
            }
            match control::expiring(&keyspaces, settings.keep_ms, host.now_ms()) {
                Some(loss) if refuses_loss => Ok(Some(loss)),
                _ => control::start(&*host, settings).await.map(|()| None),
            }
        });
        let result = match tokio::time::timeout(START_TIMEOUT, starting).await {
            Ok(result) => result.unwrap_or_else(|it| Err(ErrorKind::Unavailable.with_message(it))),
            Err(_) => Err(ErrorKind::Unavailable.with_message(format!(
                "the test of {target} has not finished within {} s; check that every node can \
                 reach it",
                START_TIMEOUT.as_secs()
            ))),
        };
        match result.map_err(error_status)? {
            Some(loss) => Err(Status::aborted(loss)),
            None => Ok(Response::new(self.admin.archive_status())),
        }
    }

    async fn stop_archive(
        &self,
        request: Request<StopArchiveRequest>,
    ) -> Result<Response<StopArchiveResponse>, Status> {
        self.admin.authorize(&request, Right::Admin)?;
        self.catch_up().await?;
        let is_flushed = !self.host.record().is_running
            || control::stop(&*self.host, request.into_inner().force)
                .await
                .map_err(error_status)?;
        let status = Some(self.admin.archive_status());
        Ok(Response::new(StopArchiveResponse { status, is_flushed }))
    }
}
