//! Waits for a reason to stop a node, and stops it in order.

use super::node::Node;
use super::services::Services;
use super::{corruption, readiness};
use crate::node::membership::peer_discovery::Eviction;
use std::time::Duration;
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::base::supervisor::Failure;
use treering_status::text::escape_message;

/// How long in-flight requests may take to finish during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the node can keep serving. Any state but `Serving` shuts it down.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum RunState {
    Serving,
    Evicted(Eviction),
    /// The metadata log has failed.
    Failed,
    /// The node must rejoin its cluster, because of this corruption.
    Corrupt(String),
}

/// A shutdown that has begun.
pub(super) struct Shutdown {
    error: Option<Error>,
    /// The corruption that makes the next start rejoin the cluster.
    corruption: Option<String>,
    drain_end: Duration,
}

/// Resolves once `stop` does, the node cannot keep serving, or one of its tasks fails.
pub(super) async fn wait_for_cause(node: &Node, stop: impl Future<Output = ()>) {
    let mut run_state = node.run_state.subscribe();
    tokio::select! {
        () = stop => tracing::info!(
            "shutting down: handing over leaderships, then rejecting new requests and waiting up \
             to {} s for those in flight", DRAIN_TIMEOUT.as_secs()),
        _ = run_state.wait_for(|state| *state != RunState::Serving) => {}
        _ = node.supervisor.failure() => {}
    }
}

/// Makes the node unready, and hands over its leaderships if it still can.
pub(super) async fn begin(
    node: &Node,
    services: &Services,
    startup_error: Option<Error>,
) -> Shutdown {
    // This cancels the task that could report the node as ready again.
    node.supervisor.begin_shutdown().await;
    readiness::set_ready(&services.health, false).await;
    let mut run_state = node.run_state.borrow().clone();
    // Several tasks end with the metadata log, and any of them may be the first.
    if run_state == RunState::Serving && node.meta.watch().has_changed().is_err() {
        run_state = RunState::Failed;
    }
    match node.supervisor.first_failure() {
        _ if run_state == RunState::Failed => {
            tracing::error!("the background task `metadata-raft` has ended; shutting down");
        }
        Some(failure) => tracing::error!("{failure}; shutting down"),
        None => {}
    }
    let (error, corruption) = match run_state {
        RunState::Serving => (startup_error, None),
        RunState::Corrupt(cause) => (startup_error, Some(cause)),
        RunState::Evicted(eviction) => (Some(eviction.into()), None),
        RunState::Failed => {
            let message =
                "the metadata log failed on this node; check the errors above and restart the node";
            (Some(Error::Refused(message.to_owned())), corruption::explain_failure(&node.db))
        }
    };
    if error.is_none() {
        node.watchdog.prepare_to_stop().await;
    }
    Shutdown { error, corruption, drain_end: node.clock.elapsed() + DRAIN_TIMEOUT }
}

/// Drains the requests in flight, stops the threads and the metadata group, and closes the
/// database. Returns the cause of the shutdown, unless it was requested.
pub(super) async fn finish(node: Node, services: Services, shutdown: Shutdown) -> Result<()> {
    services.archiver.stop().await;
    node.driver.drain(shutdown.drain_end.saturating_sub(node.clock.elapsed())).await;
    services.is_closing.send_replace(true);
    services.threads.join().await;
    node.meta.stop().await;
    let data = &node.config.node.data;
    let closed = node.db.close().map_err(|source| Error::Database { path: data.clone(), source });
    let error = shutdown.error.or_else(|| node.supervisor.first_failure().map(task_error));
    let result = closed.and(error.map_or(Ok(()), Err));
    let Some(cause) = shutdown.corruption else { return result };
    let otherwise = result.err().unwrap_or_else(|| Error::Refused(cause.clone()));
    Err(corruption::request_rejoin(data, cause, otherwise))
}

fn task_error(failure: Failure) -> Error {
    let failure = escape_message(&failure.to_string());
    Error::Refused(format!("{failure}; restart the node, and report this as a bug"))
}
