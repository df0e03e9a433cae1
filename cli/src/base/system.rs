//! The wall clock, random numbers, file system syncs, blocking work and signals.

use super::exit::{CommandError, Exit, Result};
use std::fs::File;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

/// Returns the milliseconds since the Unix epoch.
pub fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Returns a random operation ID. It is from 1 to 2^63, so counting up from it never reaches 0,
/// which would disable deduplication.
pub(crate) fn operation_id() -> Result<u64> {
    getrandom::u64().map(|value| (value >> 1) + 1).map_err(|error| {
        Exit::Failed.with_message(format!("cannot generate a random number: {error}"))
    })
}

pub(crate) fn sync_directory(path: &Path) -> Result<()> {
    File::open(path).and_then(|directory| directory.sync_all()).map_err(CommandError::file(path))
}

/// Runs file I/O or compression on another thread, so that this one keeps answering pings.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| Exit::Failed.with_message(error.to_string()))?
}

/// Like [`run_blocking`], but the process does not wait for `work` when it exits.
pub(crate) async fn run_detached(work: impl FnOnce() -> Result<()> + Send + 'static) -> Result<()> {
    let (runtime, (sender, receiver)) = (Handle::current(), oneshot::channel());
    let thread = std::thread::Builder::new().spawn(move || {
        let _context = runtime.enter();
        // The receiver is gone only if the command no longer needs the result.
        let _ = sender.send(work());
    });
    thread.map_err(|error| Exit::Failed.with_message(format!("cannot start a thread: {error}")))?;
    receiver.await.map_err(|_| Exit::Failed.with_message("a thread has panicked"))?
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

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::time::Duration;

    #[test]
    fn runtime_ends_before_detached_work() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (sender, receiver) = std::sync::mpsc::channel::<()>();
        let work = move || {
            receiver.recv_timeout(Duration::from_secs(60)).unwrap();
            Ok(())
        };
        assert!(runtime.block_on(async { run_detached(work).now_or_never() }).is_none());
        drop(runtime);
        sender.send(()).expect("the work is still running");
    }
}
