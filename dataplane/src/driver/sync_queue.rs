//! The requests that wait for the next sync of the WAL.
//!
//! The sync thread is woken at most twice for a group: by its first request, and when it has enough
//! writes. A channel would wake it for each request, and would spin before each wait.

use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::time::Duration;
use treering_replication::protocol::Ticket;

/// A request for a sync, with the index of its shard.
pub(super) type ShardTicket = (usize, Ticket);

#[derive(Default)]
struct Group {
    tickets: Vec<ShardTicket>,
    /// About how many writes wait for the tickets.
    write_count: usize,
    /// The count at which the receiver is woken.
    awaited_count: usize,
    is_closed: bool,
}

/// Adds requests to the queue, and closes it when dropped.
pub(super) struct SyncSender(Arc<(Mutex<Group>, Condvar)>);

/// Takes the requests from the queue.
pub(super) struct SyncReceiver(Arc<(Mutex<Group>, Condvar)>);

/// Creates an empty queue.
pub(super) fn open() -> (SyncSender, SyncReceiver) {
    let shared = Arc::default();
    (SyncSender(Arc::clone(&shared)), SyncReceiver(shared))
}

impl SyncSender {
    /// Adds the requests for which `write_count` writes wait, which must be at least 1.
    pub(super) fn send(&self, tickets: impl Iterator<Item = ShardTicket>, write_count: usize) {
        let (group, changed) = &*self.0;
        let mut group = group.lock();
        tickets.for_each(|ticket| group.tickets.push(ticket));
        group.write_count += write_count;
        if group.write_count >= group.awaited_count {
            drop(group);
            changed.notify_one();
        }
    }
}

impl Drop for SyncSender {
    fn drop(&mut self) {
        let (group, changed) = &*self.0;
        group.lock().is_closed = true;
        changed.notify_one();
    }
}

impl SyncReceiver {
    /// Waits for a request, and then for up to `wait_max` until there are `target_count` writes.
    /// Appends the requests to `tickets`, and returns their number of writes, or `None` once the
    /// queue is closed.
    pub(super) fn take(
        &self,
        target_count: usize,
        wait_max: Duration,
        tickets: &mut Vec<ShardTicket>,
    ) -> Option<usize> {
        let is_short = |it: &mut Group| it.write_count < it.awaited_count && !it.is_closed;
        let (group, changed) = &*self.0;
        let mut group = group.lock();
        group.awaited_count = 1;
        changed.wait_while(&mut group, is_short);
        group.awaited_count = target_count;
        if is_short(&mut group) {
            changed.wait_while_for(&mut group, is_short, wait_max);
        }
        tickets.append(&mut group.tickets);
        (!group.is_closed).then(|| std::mem::take(&mut group.write_count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticket(token: u64) -> ShardTicket {
        (1, Ticket { keyspace: None, token })
    }

    #[test]
    fn group_ends_at_its_target_or_its_timeout_or_when_the_queue_closes() {
        let (sender, receiver) = open();
        let (report, groups) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for (target_count, wait_max) in
                [(6, Duration::MAX), (7, Duration::ZERO), (9, Duration::MAX)]
            {
                let mut tickets = Vec::new();
                let count = receiver.take(target_count, wait_max, &mut tickets);
                report.send(count.map(|count| (count, tickets))).unwrap();
            }
        });
        let next_group = || groups.recv_timeout(Duration::from_secs(60)).unwrap();
        let send = |token| sender.send([ticket(token)].into_iter(), 2);
        for token in 0..3 {
            assert!(groups.recv_timeout(Duration::from_millis(10)).is_err());
            send(token);
        }
        assert_eq!(next_group(), Some((6, (0..3).map(ticket).collect())));
        send(3);
        assert_eq!(next_group(), Some((2, vec![ticket(3)])));
        drop(sender);
        assert_eq!(next_group(), None);
    }
}
