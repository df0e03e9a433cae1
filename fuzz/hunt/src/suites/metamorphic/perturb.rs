//! Extra actions that a configuration inserts between operations and that must not change any
//! result: background work, flushes, compactions, changes of guard keys (keys at which tables are
//! split) and checkpoints.

use super::runner::Runner;
use crate::runner::Random;
use crate::workload::KeyGenerator;
use treering_lsm::{Db, Error, ReadOptions};

/// The maximum number of guard keys, and the number of distinct keys they are chosen from.
const GUARD_KEYS_MAX: u64 = 8;
const GUARD_KEY_CANDIDATES: u64 = 1_000;

impl Runner<'_> {
    /// Returns a generator that depends only on the configuration and `step_id`. The actions
    /// before a step therefore stay the same when other steps are removed from the list.
    pub(super) fn step_random(&self, step_id: u64) -> Random {
        Random::scrambled(self.config.seed.wrapping_mul(1_000_003) ^ step_id)
    }

    pub(super) fn perturb(&mut self, step_id: u64) -> Result<(), Error> {
        let (config, mut random) = (self.config, self.step_random(step_id));
        let mut is_due = |one_in: u64| one_in > 0 && random.one_in(one_in);
        let (step, flush) = (is_due(config.step_one_in), is_due(config.flush_one_in));
        let (compact, range) = (is_due(config.compact_one_in), is_due(config.compact_range_one_in));
        let (guards, checkpoint) = (is_due(config.guards_one_in), is_due(config.checkpoint_one_in));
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
            let keys = KeyGenerator::new(GUARD_KEY_CANDIDATES, 1);
            let mut guards = vec![Vec::new(); random.below(GUARD_KEYS_MAX + 1) as usize];
            guards.iter_mut().for_each(|guard| keys.random_key(&mut random, guard));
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
    let mut bytes = Vec::new();
    for name in db.keyspace_names() {
        bytes.extend_from_slice(name.as_bytes());
        for entry in db.keyspace(&name)?.range(.., &ReadOptions::default())? {
            let (key, value) = entry?;
            bytes.extend_from_slice(&key);
            bytes.extend_from_slice(&value);
        }
    }
    Ok(bytes)
}
