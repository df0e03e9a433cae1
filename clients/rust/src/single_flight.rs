//! Single-flight initialization: when many tasks need the same value, only one creates it.

use crate::clock::Clock;
use std::time::Duration;
use tokio::sync::Mutex;

/// The lock that the creating task holds. It stores the time and the error of the last attempt, if
/// that failed.
pub(super) type SingleFlight<E> = Mutex<Option<(Duration, E)>>;

/// Returns the value from `find`, or awaits `create` if there is none.
///
/// If creation fails, the tasks that were already waiting receive the same error, as do those that
/// arrive within `error_ttl`.
pub(super) async fn find_or_create<T, E: Clone>(
    flight: &SingleFlight<E>,
    clock: Clock,
    error_ttl: Duration,
    find: impl Fn() -> Option<T>,
    create: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let start = clock.elapsed();
    let mut last_failure = flight.lock().await;
    if let Some(value) = find() {
        return Ok(value);
    }
    if let Some((failed_at, error)) = &*last_failure
        && start <= *failed_at + error_ttl
    {
        return Err(error.clone());
    }
    let result = create.await;
    *last_failure = result.as_ref().err().map(|error| (clock.elapsed(), error.clone()));
    result
}
