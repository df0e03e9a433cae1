//! Waits for conditions that have no notification.

use std::time::Duration;

/// Returns once `condition` holds, and checks it every `interval`.
pub async fn poll_until(interval: Duration, mut condition: impl FnMut() -> bool) {
    while !condition() {
        tokio::time::sleep(interval).await;
    }
}
