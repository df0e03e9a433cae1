//! Estimates the remaining time of rebalancing from the rate of tablet moves (migrations of a token
//! range to other nodes) that this node has observed. The tablets of a keyspace are about equal in
//! size, so the estimate counts tablets instead of bytes.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use treering_replication::base::ids::KeyspaceId;

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::RebalanceProgress as Moves;

/// The progress of one keyspace since its number of pending moves last increased.
#[derive(Clone, Copy, Debug)]
struct KeyspaceProgress {
    started_at: Duration,
    initial_count: usize,
    pending_count: usize,
}

/// Tracks the rebalancing progress of each keyspace.
#[derive(Debug, Default)]
pub struct RebalanceProgress(Mutex<BTreeMap<KeyspaceId, KeyspaceProgress>>);

impl RebalanceProgress {
    /// Records the number of pending moves of every keyspace. Keyspaces that are not in
    /// `pending_counts` are no longer tracked.
    pub fn record(
        &self,
        now: Duration,
        pending_counts: impl IntoIterator<Item = (KeyspaceId, usize)>,
    ) {
        let mut by_keyspace = self.0.lock();
        let next =
            pending_counts.into_iter().map(|(id, pending_count)| match by_keyspace.get(&id) {
                Some(progress) if pending_count <= progress.pending_count => {
                    (id, KeyspaceProgress { pending_count, ..*progress })
                }
                _ => (
                    id,
                    KeyspaceProgress {
                        started_at: now,
                        initial_count: pending_count,
                        pending_count,
                    },
                ),
            });
        *by_keyspace = next.collect();
    }

    /// Returns the estimated remaining time, or `None` until the first move completes. The estimate
    /// grows while no move completes.
    pub fn time_left(&self, now: Duration, keyspace: KeyspaceId) -> Option<Duration> {
        let KeyspaceProgress { started_at, initial_count, pending_count } =
            *self.0.lock().get(&keyspace)?;
        let time_per_move =
            now.saturating_sub(started_at).checked_div((initial_count - pending_count) as u32)?;
        Some(time_per_move.saturating_mul(pending_count as u32))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_restarts_when_moves_are_added() {
        let (progress, id) = (RebalanceProgress::default(), KeyspaceId(1));
        let time_left_s = |now_s, count| {
            progress.record(Duration::from_secs(now_s), [(id, count)]);
            progress.time_left(Duration::from_secs(now_s), id).map(|time_left| time_left.as_secs())
        };
        assert_eq!(
            [time_left_s(0, 0), time_left_s(100, 30), time_left_s(110, 20)],
            [None, None, Some(20)]
        );
        assert_eq!(time_left_s(120, 20), Some(40), "the estimate grows while moves are stalled");
        assert_eq!([time_left_s(130, 50), time_left_s(131, 25)], [None, Some(1)]);
    }
}
