//! Extra actions that a configuration inserts between operations and that must not change any
//! result: background work, flushes, compactions, changes of guard keys (keys at which tables are
//! split) and checkpoints.

use super::runner::Runner;
use crate::runner::Random;
use crate::workload::KeyGenerator;
use treering_lsm::{Db, Error, ReadOptions};

/// The maximum number of guard keys, and the number of distinct keys they are chosen from.
const GUARDS_MAX: u64 = 8;
const GUARD_KEYS: u64 = 1_000;

impl Runner<'_> {
    /// Returns a generator that depends only on the configuration and `step_id`. The actions
    /// before a step therefore stay the same when other steps are removed from the list.
    pub(super) fn random(&self, id: u64) -> Random {
        Random::scrambled(self.config.seed.wrapping_mul(1_000_003) ^ id)
    }

    pub(super) fn perturb(&mut self, id: u64) -> Result<(), Error> {
        let (config, mut random) = (self.config, self.random(id));
        let mut due = |one_in: u64| one_in > 0 && random.one_in(one_in);
        let (step, flush) = (due(config.step_one_in), due(config.flush_one_in));
        let (compact, range) = (due(config.compact_one_in), due(config.compact_range_one_in));
        let (guards, checkpoint) = (due(config.guards_one_in), due(config.checkpoint_one_in));
        if step && config.is_deterministic() {
            for _ in 0..config.background_steps {
                self.db().step()?;
            }
        }
        if flush {
            self.db().flush()?;
        }
        if compact {
            self.db().compact()?;
        }
        let keyspace_index = random.below(self.keyspaces.len() as u64) as usize;
        if range {
            let (a, b) = ([random.below(256) as u8], [random.below(256) as u8]);
            self.keyspaces[keyspace_index].compact_range(Some((&a.min(b), &a.max(b))))?;
        }
        if guards {
            let keys = KeyGenerator::new(GUARD_KEYS, 1);
            let mut guards = vec![Vec::new(); random.below(GUARDS_MAX + 1) as usize];
            guards.iter_mut().for_each(|guard| keys.draw(&mut random, guard));
            self.keyspaces[keyspace_index].set_guard_keys(&guards)?;
        }
        if checkpoint { self.check_checkpoint() } else { Ok(()) }
    }

    /// Creates a checkpoint and compares it with the database. A mismatch is appended to the step's
    /// output, where it shows up as a difference between configurations.
    fn check_checkpoint(&mut self) -> Result<(), Error> {
        let (scratch, environment) = (self.scratch_directory()?, self.environment()?);
        let copy = scratch.checkpoint(self.db(), environment, &self.config.options, contents)??;
        if copy != contents(self.db())? {
            self.output.extend_from_slice(b"a checkpoint is not equal to the original\n");
        }
        Ok(())
    }
}

/// Returns the names, keys and values of all keyspaces, concatenated.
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
