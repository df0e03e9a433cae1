//! Group commit: one thread syncs the WAL for the waiting writes of all shards.
//!
//! Writes arrive in bursts, because most clients wait for a response before they write again. A
//! sync therefore waits, for at most [`GROUP_WAIT_MAX`], until its group has 3/4 of the size of the
//! larger of the last two groups. On 3 nodes, that takes 15 to 30% fewer disk writes than waiting
//! for half of that size. Waiting for a full-size group costs as much as it saves.

use super::job::Job;
use super::runner::Driver;
use super::sync_queue::SyncReceiver;
use crate::base::planted::{Bug, planted};
use std::sync::Weak;
use std::time::Duration;
use treering_replication::node::Input;
use treering_replication::storage::{Store, StoreRequest};

/// The longest time that a sync waits for more writes to join its group.
const GROUP_WAIT_MAX: Duration = Duration::from_millis(1);

/// Syncs the writes received from `queue` and reports their completion, until the driver is
/// dropped.
pub(super) fn run(driver: &Weak<Driver>, queue: &SyncReceiver) {
    let (mut last_group_sizes, mut tickets) = ([0; 2], Vec::new());
    loop {
        let target_size = last_group_sizes[0].max(last_group_sizes[1]) * 3 / 4;
        let Some(size) = queue.take(target_size, GROUP_WAIT_MAX, &mut tickets) else {
            return;
        };
        let Some(driver) = driver.upgrade() else { return };
        last_group_sizes = [size, last_group_sizes[0]];
        // An empty synced write makes all earlier writes in the WAL durable.
        let is_synced = !planted(Bug::SyncSkipped);
        let sync = StoreRequest::write(Vec::new(), is_synced);
        let started_at = driver.clock.elapsed();
        let response = driver.syncs.track(|| driver.store.execute(&sync));
        {
            let (total, count) = &mut *driver.sync_durations.lock();
            *total += driver.clock.elapsed() - started_at;
            *count = count.saturating_add(1);
        }
        let completion = |ticket| Job::Input(Input::Stored { ticket, result: response.clone() });
        for run in tickets.chunk_by(|one, next| one.0 == next.0) {
            driver.shards[run[0].0].lock.enqueue(run.iter().map(|(_, ticket)| completion(*ticket)));
        }
        tickets.clear();
        driver.process_inbox();
    }
}
