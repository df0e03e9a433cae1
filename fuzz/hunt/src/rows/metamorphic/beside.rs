//! What a setting does beside the list: background work, other guard keys, and copies that must be equal to the original.

use super::play::Player;
use crate::drive::Random;
use crate::world::Keys;
use treering_lsm::{Db, Error, ReadOptions};

/// Guard keys at most, and how many keys they are drawn from.
const GUARDS_MAX: u64 = 8;
const GUARD_KEYS: u64 = 1_000;

impl Player<'_> {
    /// What is done before the operation `id` is the same whatever else is in the list.
    pub(super) fn random(&self, id: u64) -> Random {
        Random::scrambled(self.setting.seed.wrapping_mul(1_000_003) ^ id)
    }

    pub(super) fn interfere(&mut self, id: u64) -> Result<(), Error> {
        let (setting, mut random) = (self.setting, self.random(id));
        let mut due = |one_in: u64| one_in > 0 && random.one_in(one_in);
        let (step, flush) = (due(setting.step_one_in), due(setting.flush_one_in));
        let (compact, range) = (due(setting.compact_one_in), due(setting.compact_range_one_in));
        let (guards, copy) = (due(setting.guards_one_in), due(setting.checkpoint_one_in));
        if step && setting.is_deterministic() {
            for _ in 0..setting.steps {
                self.db().step()?;
            }
        }
        if flush {
            self.db().flush()?;
        }
        if compact {
            self.db().compact()?;
        }
        let at = random.below(self.keyspaces.len() as u64) as usize;
        if range {
            let (a, b) = ([random.below(256) as u8], [random.below(256) as u8]);
            self.keyspaces[at].compact_range(Some((&a.min(b), &a.max(b))))?;
        }
        if guards {
            let keys = Keys::new(GUARD_KEYS, 1);
            let mut guards = vec![Vec::new(); random.below(GUARDS_MAX + 1) as usize];
            guards.iter_mut().for_each(|guard| keys.draw(&mut random, guard));
            self.keyspaces[at].set_guard_keys(&guards)?;
        }
        if copy { self.copy() } else { Ok(()) }
    }

    /// A checkpoint that is not equal to the original is an answer that no other setting gives.
    fn copy(&mut self) -> Result<(), Error> {
        let (aside, environment) = (self.aside()?, self.environment()?);
        let copy = aside.checkpoint(self.db(), environment, &self.setting.options, contents)??;
        if copy != contents(self.db())? {
            self.answer.extend_from_slice(b"a checkpoint is not equal to the original\n");
        }
        Ok(())
    }
}

/// All that a database shows.
pub(super) fn contents(db: &Db) -> Result<Vec<u8>, Error> {
    let mut all = Vec::new();
    for name in db.keyspace_names() {
        all.extend_from_slice(name.as_bytes());
        for entry in db.keyspace(&name)?.range(.., &ReadOptions::default())? {
            let (key, value) = entry?;
            all.extend_from_slice(&key);
            all.extend_from_slice(&value);
        }
    }
    Ok(all)
}
