//! The wall clock, random numbers, blocking work and signals.

use super::exit::{Exit, Result};
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::signal::unix::{SignalKind, signal};

/// Returns the milliseconds since the Unix epoch.
pub(crate) fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Returns a random operation ID. It is from 1 to 2^63, so counting up from it never reaches 0,
/// which would disable deduplication.
pub(crate) fn operation_id() -> Result<u64> {
    getrandom::u64().map(|value| (value >> 1) + 1).map_err(|error| {
        Exit::Failed.with_message(format!("cannot generate a random number: {error}"))
    })
}

/// Runs file I/O or compression on another thread, so that this one keeps answering pings.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| Exit::Failed.with_message(error.to_string()))?
}

/// Runs `work` until it completes, or fails if the process receives SIGINT or SIGTERM.
pub(crate) async fn until_interrupted<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let signals = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()));
    // Without handlers, the signals still end the process.
    let (Ok(mut interrupt), Ok(mut terminate)) = signals else { return work.await };
    tokio::select! {
        result = work => return result,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Err(Exit::Failed.with_message("interrupted by a signal"))
}
