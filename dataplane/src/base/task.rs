//! Spawns tasks.
//!
//! Tokio compiles about 40 functions 4 times for each type of future that it spawns. These
//! functions box the future, so that all tasks with the same result type share that code.

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle, JoinSet};

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn::<BoxFuture<'static, T>>(Box::pin(work))
}

/// Runs `work` on `runtime`, and cancels it if the returned future is dropped. Fails if it panics
/// or the runtime shuts down.
pub async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, JoinError> {
    let mut tasks = JoinSet::new();
    tasks.spawn_on::<BoxFuture<'static, T>>(Box::pin(work), runtime);
    tasks.join_next().await.expect("the set has a task")
}

/// Runs `work` on a thread that may block. Its panic continues in the caller. Never resolves if the
/// runtime shuts down first.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        Err(Err(_cancelled)) => std::future::pending().await,
    }
}
