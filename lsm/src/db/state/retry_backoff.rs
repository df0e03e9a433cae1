//! Retry backoff for keyspaces whose last compaction failed.
//!
//! A corrupt block makes the same compaction fail repeatedly. That compaction remains the most
//! urgent one, so with a single thread it would starve all other keyspaces. After each failure, the
//! keyspace therefore yields to a number of other compactions, and that number doubles each time.
//! If no other compaction is pending, the failed one is retried immediately.

use crate::base::key::KeyspaceId;

/// Maximum number of compactions to yield to. The limit ensures that a failed compaction is
/// eventually retried.
const SKIPS_MAX: u32 = 64;

#[derive(Clone, Copy, Debug)]
struct KeyspaceBackoff {
    keyspace: KeyspaceId,
    /// The number of compactions to yield to, as set after the last failure.
    skips: u32,
    /// How many of those compactions have not been picked yet.
    remaining_skips: u32,
}

/// The backoff state of each keyspace whose last compaction failed. Usually empty.
#[derive(Debug, Default)]
pub(crate) struct RetryBackoff(Vec<KeyspaceBackoff>);

impl RetryBackoff {
    /// Records the outcome of a compaction in `keyspace`.
    pub(crate) fn record_outcome(&mut self, keyspace: KeyspaceId, is_failed: bool) {
        let index = self.0.iter().position(|entry| entry.keyspace == keyspace);
        match (index, is_failed) {
            (Some(index), false) => drop(self.0.swap_remove(index)),
            (Some(index), true) => {
                let skips = (self.0[index].skips * 2).min(SKIPS_MAX);
                (self.0[index].skips, self.0[index].remaining_skips) = (skips, skips);
            }
            (None, true) => self.0.push(KeyspaceBackoff { keyspace, skips: 1, remaining_skips: 1 }),
            (None, false) => {}
        }
    }

    /// Picks the most urgent plan from `(urgency, keyspace, plan)` candidates. A keyspace that is
    /// backing off is picked only if there is no other.
    pub(crate) fn choose<P>(
        &mut self,
        candidates: impl Iterator<Item = (f64, KeyspaceId, P)>,
    ) -> Option<P> {
        let is_backing_off = |keyspace| {
            self.0.iter().any(|entry| entry.keyspace == keyspace && entry.remaining_skips > 0)
        };
        let candidates = candidates
            .map(|(urgency, keyspace, plan)| ((!is_backing_off(keyspace), urgency), plan));
        // Compare by (not backing off, urgency).
        let ((is_eligible, _), plan) = candidates.max_by(
            |((left_is_eligible, left_urgency), _), ((right_is_eligible, right_urgency), _)| {
                left_is_eligible.cmp(right_is_eligible).then(left_urgency.total_cmp(right_urgency))
            },
        )?;
        if is_eligible {
            self.0
                .iter_mut()
                .for_each(|entry| entry.remaining_skips = entry.remaining_skips.saturating_sub(1));
        }
        Some(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_compaction_does_not_starve_other_keyspaces() {
        let [corrupt, healthy] = [KeyspaceId(1), KeyspaceId(2)];
        let mut backoff = RetryBackoff::default();
        let candidates = || [(9.0, corrupt, corrupt), (1.5, healthy, healthy)].into_iter();
        let mut attempts = 0;
        for _ in 0..200 {
            let chosen = backoff.choose(candidates()).unwrap();
            backoff.record_outcome(chosen, chosen == corrupt);
            attempts += usize::from(chosen == corrupt);
        }
        assert!(
            (5..=10).contains(&attempts),
            "the failing compaction was picked {attempts} times out of 200"
        );
        // It is retried when nothing else is pending, and a success restores its priority.
        assert_eq!(backoff.choose(candidates().take(1)), Some(corrupt));
        backoff.record_outcome(corrupt, false);
        assert_eq!(backoff.choose(candidates()), Some(corrupt));
    }
}
