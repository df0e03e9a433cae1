//! Estimates the remaining time of rebalancing from the rate of tablet moves that this node has
//! observed. The tablets of a keyspace are about equal in size, so the estimate counts tablets
//! instead of bytes.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use treering_replication::base::ids::KeyspaceId;

/// The progress of one keyspace since its number of pending moves last increased.
#[derive(Clone, Copy, Debug)]
struct Run {
    since: Duration,
    first_count: usize,
    left_count: usize,
}

/// Tracks the rebalancing progress of each keyspace.
#[derive(Debug, Default)]
pub struct Moves(Mutex<BTreeMap<KeyspaceId, Run>>);

impl Moves {
    /// Records the number of pending moves of every keyspace. Keyspaces not in `left` are dropped.
    pub fn note(&self, now: Duration, left: impl IntoIterator<Item = (KeyspaceId, usize)>) {
        let mut runs = self.0.lock();
        let next = left.into_iter().map(|(id, left_count)| match runs.get(&id) {
            Some(run) if left_count <= run.left_count => (id, Run { left_count, ..*run }),
            _ => (id, Run { since: now, first_count: left_count, left_count }),
        });
        *runs = next.collect();
    }

    /// Returns the estimated remaining time, or `None` until the first move completes. The estimate
    /// grows while no move completes.
    pub fn time_left(&self, now: Duration, keyspace: KeyspaceId) -> Option<Duration> {
        let Run { since, first_count, left_count } = *self.0.lock().get(&keyspace)?;
        let each = now.saturating_sub(since).checked_div((first_count - left_count) as u32)?;
        Some(each.saturating_mul(left_count as u32))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_goes_by_these_moves_and_not_by_earlier_ones() {
        let (moves, id) = (Moves::default(), KeyspaceId(1));
        let left_s = |now_s, count| {
            moves.note(Duration::from_secs(now_s), [(id, count)]);
            moves.time_left(Duration::from_secs(now_s), id).map(|left| left.as_secs())
        };
        assert_eq!([left_s(0, 0), left_s(100, 30), left_s(110, 20)], [None, None, Some(20)]);
        assert_eq!(left_s(120, 20), Some(40), "the estimate grows while moves are stalled");
        assert_eq!([left_s(130, 50), left_s(131, 25)], [None, Some(1)]);
    }
}
