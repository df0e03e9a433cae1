//! Group commit: one thread syncs the WAL for the waiting writes of all shards.
//!
//! Writes arrive in bursts, because most clients wait for a response before they write again. A
//! sync therefore waits, for at most [`GROUP_WAIT_MAX`], until its group is half the size of the
//! larger of the last two groups. Compared with waiting for as long as the last sync took, this
//! raises write throughput on 2 cores by about 17% on 1 node (8 or 64 clients) and by 5% on 3
//! nodes. Waiting for a full-size group costs as much as it saves.

use super::job::Job;
use super::runner::Driver;
use super::shard::UnsyncedWrites;
use crate::base::planted::{Bug, planted};
use std::sync::Weak;
use std::sync::mpsc::Receiver;
use std::time::Duration;
use treering_replication::node::Input;
use treering_replication::storage::{Store, StoreRequest};

/// The longest time that a sync waits for more writes to join its group.
const GROUP_WAIT_MAX: Duration = Duration::from_millis(1);

fn add(group: &mut UnsyncedWrites, writes: UnsyncedWrites) {
    group.tickets.extend(writes.tickets);
    group.count += writes.count;
}

/// Syncs the writes received from `unsynced` and reports their completion, until the driver is
/// dropped.
pub(super) fn run(driver: &Weak<Driver>, unsynced: &Receiver<UnsyncedWrites>) {
    let mut last_group_sizes = [0; 2];
    while let Ok(first) = unsynced.recv() {
        let Some(driver) = driver.upgrade() else { return };
        let deadline = driver.clock.elapsed() + GROUP_WAIT_MAX;
        let target_size = last_group_sizes[0].max(last_group_sizes[1]) / 2;
        let mut group = first;
        while group.count < target_size
            && let Ok(batch) =
                unsynced.recv_timeout(deadline.saturating_sub(driver.clock.elapsed()))
        {
            add(&mut group, batch);
        }
        unsynced.try_iter().for_each(|batch| add(&mut group, batch));
        last_group_sizes = [group.count, last_group_sizes[0]];
        // An empty synced write makes all earlier writes in the WAL durable.
        let is_synced = !planted(Bug::SyncSkipped);
        let sync = StoreRequest::Write { changes: Vec::new(), is_synced };
        let started_at = driver.clock.elapsed();
        let response = driver.syncs.track(|| driver.store.execute(&sync));
        {
            let (total, count) = &mut *driver.sync_durations.lock();
            *total += driver.clock.elapsed() - started_at;
            *count = count.saturating_add(1);
        }
        let completion = |ticket| Job::Input(Input::Stored { ticket, result: response.clone() });
        for (shard, tickets) in group.tickets {
            driver.shards[shard].lock.enqueue(tickets.into_iter().map(completion));
        }
        driver.process_inbox();
    }
}
