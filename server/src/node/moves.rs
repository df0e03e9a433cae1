//! How long tablets will still be on the move, by the pace that this node has seen. Tablets of a keyspace hold about as much each, so they are counted.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use treering_replication::base::ids::KeyspaceId;

/// The moves of a keyspace since they last became more.
#[derive(Clone, Copy, Debug)]
struct Run {
    since: Duration,
    first_count: usize,
    left_count: usize,
}

/// By keyspace.
#[derive(Debug, Default)]
pub struct Moves(Mutex<BTreeMap<KeyspaceId, Run>>);

impl Moves {
    /// So many moves are left now, of each keyspace that there is.
    pub fn note(&self, now: Duration, left: impl IntoIterator<Item = (KeyspaceId, usize)>) {
        let mut runs = self.0.lock();
        let next = left.into_iter().map(|(id, left_count)| match runs.get(&id) {
            Some(run) if left_count <= run.left_count => (id, Run { left_count, ..*run }),
            _ => (id, Run { since: now, first_count: left_count, left_count }),
        });
        *runs = next.collect();
    }

    /// `None` until the first tablet has arrived. While none arrives it grows.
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
        assert_eq!(left_s(120, 20), Some(40), "they are stuck");
        assert_eq!([left_s(130, 50), left_s(131, 25)], [None, Some(1)]);
    }
}
