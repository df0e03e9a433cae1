//! What many tasks want at the same moment, made by one of them.

use crate::clock::Clock;
use std::time::Duration;
use tokio::sync::Mutex;

/// Held by whoever makes it: when the last try failed, and why.
pub(super) type Making<E> = Mutex<Option<(Duration, E)>>;

/// Finds something, or makes it. Why that failed is told to all who were waiting then, and to whoever comes within `memory`.
pub(super) async fn find_or_make<T, E: Clone>(
    making: &Making<E>,
    clock: Clock,
    memory: Duration,
    find: impl Fn() -> Option<T>,
    make: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let began = clock.elapsed();
    let mut failure = making.lock().await;
    if let Some(found) = find() {
        return Ok(found);
    }
    if let Some((at, error)) = &*failure
        && began <= *at + memory
    {
        return Err(error.clone());
    }
    let made = make.await;
    *failure = made.as_ref().err().map(|error| (clock.elapsed(), error.clone()));
    made
}
