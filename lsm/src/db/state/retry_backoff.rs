//! Retry backoff for keyspaces whose last compaction failed.
//!
//! A corrupt block makes the same compaction fail repeatedly. That compaction remains the most
//! urgent one, so with a single thread it would starve all other keyspaces. After each failure, the
//! keyspace therefore yields to a number of other compactions, and that number doubles each time.
//! If no other compaction is pending, the failed one is retried immediately.

use crate::base::key::KeyspaceId;

/// Maximum number of compactions to yield to. The limit ensures that a failed compaction is
/// eventually retried.
const TURNS_MAX: u32 = 64;

#[derive(Clone, Copy, Debug)]
struct Setback {
    keyspace: KeyspaceId,
    /// The number of compactions to yield to, as set after the last failure.
    given: u32,
    /// How many of those compactions have not been picked yet.
    left: u32,
}

/// The backoff state of each keyspace whose last compaction failed. Usually empty.
#[derive(Debug, Default)]
pub(crate) struct Setbacks(Vec<Setback>);

impl Setbacks {
    /// Records the outcome of a compaction in `keyspace`.
    pub(crate) fn note(&mut self, keyspace: KeyspaceId, is_failed: bool) {
        let at = self.0.iter().position(|setback| setback.keyspace == keyspace);
        match (at, is_failed) {
            (Some(at), false) => drop(self.0.swap_remove(at)),
            (Some(at), true) => {
                let turns = (self.0[at].given * 2).min(TURNS_MAX);
                (self.0[at].given, self.0[at].left) = (turns, turns);
            }
            (None, true) => self.0.push(Setback { keyspace, given: 1, left: 1 }),
            (None, false) => {}
        }
    }

    /// Picks the most urgent plan from `(urgency, keyspace, plan)` candidates. A keyspace that is
    /// backing off is picked only if there is no other.
    pub(crate) fn choose<P>(
        &mut self,
        due: impl Iterator<Item = (f64, KeyspaceId, P)>,
    ) -> Option<P> {
        let waits = |keyspace| self.0.iter().any(|it| it.keyspace == keyspace && it.left > 0);
        let due = due.map(|(urgency, keyspace, plan)| ((!waits(keyspace), urgency), plan));
        let ((goes_first, _), plan) =
            due.max_by(|((a, x), _), ((b, y), _)| a.cmp(b).then(x.total_cmp(y)))?;
        if goes_first {
            self.0.iter_mut().for_each(|setback| setback.left = setback.left.saturating_sub(1));
        }
        Some(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compaction_that_always_fails_holds_up_no_other_keyspace() {
        let [damaged, healthy] = [KeyspaceId(1), KeyspaceId(2)];
        let mut setbacks = Setbacks::default();
        let both = || [(9.0, damaged, damaged), (1.5, healthy, healthy)].into_iter();
        let mut tries = 0;
        for _ in 0..200 {
            let chosen = setbacks.choose(both()).unwrap();
            setbacks.note(chosen, chosen == damaged);
            tries += usize::from(chosen == damaged);
        }
        assert!((5..=10).contains(&tries), "the failing compaction was picked {tries} times out of 200");
        // It is retried when nothing else is pending, and a success restores its priority.
        assert_eq!(setbacks.choose(both().take(1)), Some(damaged));
        setbacks.note(damaged, false);
        assert_eq!(setbacks.choose(both()), Some(damaged));
    }
}
