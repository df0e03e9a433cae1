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
    let mut failure = flight.lock().await;
    if let Some(found) = find() {
        return Ok(found);
    }
    if let Some((at, error)) = &*failure
        && start <= *at + error_ttl
    {
        return Err(error.clone());
    }
    let created = create.await;
    *failure = created.as_ref().err().map(|error| (clock.elapsed(), error.clone()));
    created
}
