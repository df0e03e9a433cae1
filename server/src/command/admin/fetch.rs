//! Fetches the status for the administration commands.

use super::compare;
use std::time::Duration;
use tokio::time::sleep;
use treering_cli::base::exit::{CommandError, Exit, Result};
use treering_cli::base::output;
use treering_cli::connection::Target;
use treering_client::proto::{StatusRequest, StatusResponse};

/// The polling interval of the commands with `--wait`.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long they try to reach a node again. A pause or a restart takes less.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How often `compare` fetches the roots again if a split has made them incomparable.
const SPLIT_RETRY_COUNT: usize = 3;

/// Fetches the cluster status. A command that `waits` outlasts a brief loss of its nodes.
pub(super) async fn status(
    target: &Target,
    request: StatusRequest,
    waits: bool,
) -> Result<StatusResponse> {
    loop {
        let status = match target.status(request).await {
            Err(error) if waits && is_temporary(&error) => {
                reconnect(target, request, error).await?
            }
            result => return result,
        };
        if !request.at_rest {
            return Ok(status);
        }
    }
}

/// Fetches the status with the Merkle root of every replica, if possible from the same side of
/// every split. If it `waits`, rebalancing finishes first.
pub(super) async fn roots(target: &Target, waits: bool) -> Result<StatusResponse> {
    let request = StatusRequest { at_rest: waits, with_roots: true, ..StatusRequest::default() };
    for _ in 0..SPLIT_RETRY_COUNT {
        let status = status(target, request, waits).await?;
        if !compare::straddles_split(&status) {
            return Ok(status);
        }
        sleep(POLL_INTERVAL).await;
    }
    status(target, request, waits).await
}

fn is_temporary(error: &CommandError) -> bool {
    matches!(error.exit, Exit::Unreachable | Exit::Unavailable)
}

/// Returns the status as soon as a node serves it, even during rebalancing, or the last error after
/// [`RECONNECT_TIMEOUT`].
async fn reconnect(
    target: &Target,
    request: StatusRequest,
    mut error: CommandError,
) -> Result<StatusResponse> {
    let limit_s = RECONNECT_TIMEOUT.as_secs();
    output::print_stderr(&format!("retrying for up to {limit_s} s: {}", error.message));
    let attempts = async {
        while is_temporary(&error) {
            sleep(POLL_INTERVAL).await;
            match target.status(StatusRequest { at_rest: false, ..request }).await {
                Ok(status) => return Some(status),
                Err(latest) => error = latest,
            }
        }
        None
    };
    tokio::time::timeout(RECONNECT_TIMEOUT, attempts).await.ok().flatten().ok_or(error)
}
