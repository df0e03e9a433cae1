//! Frees the disk space of tablets that have moved away, and of dropped keyspaces.
//!
//! Both are deleted with range tombstones, whose space the storage engine would otherwise free only
//! when new writes cause flushes and compactions.

use std::sync::{Arc, Weak};
use std::time::Duration;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::supervisor::report_error;
use treering_dataplane::base::task::run_blocking;
use treering_dataplane::driver::Driver;
use treering_meta::Meta;
use treering_replication::node::Node;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Neighbouring tablets share SST files, so reclaiming waits for the end of a series of moves, but
/// at most this long, and not on a disk that is half full.
const DELAY_MAX: Duration = Duration::from_secs(120);

/// Runs until the driver is dropped.
pub(super) async fn run(meta: Meta, driver: Weak<Driver>, clock: Clock) {
    // The first pass covers the deletions of earlier processes.
    let (mut reclaimed_count, mut previous_count) = (None, 0);
    let mut deadline = DELAY_MAX;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let inspect = |it: Arc<Driver>| (Arc::clone(it.store()), it.inspect(is_half_full));
        let Some((store, is_urgent)) = driver.upgrade().map(inspect) else { return };
        let count = store.span_delete_count();
        let is_quiet = std::mem::replace(&mut previous_count, count) == count
            && !meta.state().is_rebalancing();
        if reclaimed_count != Some(count) {
            if !is_quiet && !is_urgent && clock.elapsed() < deadline {
                continue;
            }
            match run_blocking(move || store.reclaim_deleted_spans()).await {
                Ok(()) => reclaimed_count = Some(count),
                Err(error) => {
                    // The event log reports the storage fault.
                    tracing::debug!(%error, "cannot free disk space yet; retrying");
                    report_error(error);
                }
            }
        }
        deadline = clock.elapsed() + DELAY_MAX;
    }
}

fn is_half_full(node: &Node) -> bool {
    node.load(node.id())
        .is_some_and(|it| (1..2 * it.disk_used_bytes).contains(&it.disk_capacity_bytes))
}
