//! The thread that syncs the log, for all writes that wait for it at once.
//!
//! Writes come in waves: most clients wait for an answer before they write again. So a sync waits until half as many writes have come as the larger of the last two syncs was for, but not for long. Two cores then take a sixth more writes of 8 or of 64 clients on
//! one node, and a twentieth more on three nodes, than if each sync waited for as long as the last one took. Waiting for all of the last wave costs as much as it saves.

use super::{Driver, Input};
use std::sync::Weak;
use std::sync::mpsc::Receiver;
use std::time::Duration;
use treering_replication::engine::Ticket;
use treering_replication::node::Event;
use treering_replication::store::{Call, Store};

/// A sync waits no longer for others to take part.
const GATHER_MAX: Duration = Duration::from_millis(1);

/// Syncs whatever comes until the driver is gone.
pub(super) fn run(driver: &Weak<Driver>, unsynced: &Receiver<Vec<Ticket>>) {
    let mut last_counts = [0; 2];
    while let Ok(mut tickets) = unsynced.recv() {
        let Some(driver) = driver.upgrade() else { return };
        let until = driver.clock.elapsed() + GATHER_MAX;
        let wanted_count = last_counts[0].max(last_counts[1]) / 2;
        while tickets.len() < wanted_count
            && let Ok(more) = unsynced.recv_timeout(until.saturating_sub(driver.clock.elapsed()))
        {
            tickets.extend(more);
        }
        tickets.extend(unsynced.try_iter().flatten());
        last_counts = [tickets.len(), last_counts[0]];
        // Whatever was begun before this is in the log that is synced now.
        let reply = driver.store.carry_out(&Call::Write { changes: Vec::new(), is_synced: true });
        let stored = |ticket| Input::Event(Event::Stored { ticket, reply: reply.clone() });
        driver.submit(tickets.into_iter().map(stored));
    }
}
