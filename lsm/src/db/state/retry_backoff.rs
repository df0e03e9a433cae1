//! Keyspaces whose last compaction has failed, and how long the others go first.
//!
//! A damaged block makes the same compaction fail again and again. It stays the most urgent one, and with one thread nothing else would ever be compacted. So after each failure the keyspace lets others go before it,
//! twice as many as the last time. Where no other compaction is due it is tried at once.

use crate::base::key::KeyspaceId;

/// Others go first so many times at most: what failed may work again.
const TURNS_MAX: u32 = 64;

#[derive(Clone, Copy, Debug)]
struct Setback {
    keyspace: KeyspaceId,
    /// Others that went first after the last failure.
    given: u32,
    /// Others that may still do so.
    left: u32,
}

/// See the head of the file. Mostly there are none.
#[derive(Debug, Default)]
pub(crate) struct Setbacks(Vec<Setback>);

impl Setbacks {
    /// A compaction of the keyspace has ended.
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

    /// The most urgent of what is due: urgency, keyspace and plan.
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
        assert!((5..=10).contains(&tries), "tried {tries} times of 200");
        // With nothing else to do it is tried again, and once it works all is as before.
        assert_eq!(setbacks.choose(both().take(1)), Some(damaged));
        setbacks.note(damaged, false);
        assert_eq!(setbacks.choose(both()), Some(damaged));
    }
}
