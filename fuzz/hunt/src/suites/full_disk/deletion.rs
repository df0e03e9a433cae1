//! The second phase of a cycle: deletes data by one means until the database accepts writes again.

use super::Stop;
use super::driver::{Api, Driver};
use super::generator::random_bytes;
use super::model::Key;
use crate::workload::{Change, Commit};
use std::time::Duration;
use treering_lsm::Db;

/// The keys are divided into about this many ranges at most. Each one slows down every compaction.
const RANGE_COUNT_MAX: usize = 4_000;

/// How the data is deleted.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Means {
    /// Point deletes of keys in no order, in batches of this many.
    Scattered(usize),
    /// Point deletes of adjacent keys, in batches of this many.
    Adjacent(usize),
    /// Range deletes of this many keys each, or more if there are many keys.
    Ranges(usize),
    /// Dropping keyspaces, and range deletes once only the default keyspace has data.
    DropKeyspace,
}

const MEANS: [Means; 9] = [
    Means::Scattered(1),
    Means::Scattered(1),
    Means::Scattered(100),
    Means::Adjacent(1),
    Means::Adjacent(100),
    Means::Ranges(1),
    Means::Ranges(10),
    Means::Ranges(usize::MAX),
    Means::DropKeyspace,
];

/// The plan for getting a full database back to accepting writes.
#[derive(Debug)]
pub(super) struct Deletion {
    means: Means,
    reopens_before: bool,
    reopens_after: bool,
    compacts: bool,
    /// The live data of the full database.
    full_bytes: u64,
}

impl Deletion {
    pub(super) fn random(driver: &mut Driver<'_>) -> Deletion {
        let random = &mut driver.random;
        Deletion {
            means: *random.pick(&MEANS),
            reopens_before: random.one_in(4),
            reopens_after: random.one_in(6),
            compacts: random.one_in(4),
            full_bytes: driver.model.live_bytes(),
        }
    }

    /// Deletes until writes resume. After a crash, it continues with the data that is left.
    pub(super) fn run(&self, driver: &mut Driver<'_>) -> Result<(), Stop> {
        if self.reopens_before {
            driver.reopen()?;
        }
        let is_marked_accepted =
            driver.commit(&[Change::put(0, "marked", "value")], Api::Marked)?;
        driver.counters.record("marked_commits_while_full", is_marked_accepted.into());
        if driver.has_pins() || driver.volume.is_reserve_taken() {
            // Deletes may be rejected now, but the attempt must not lead into a dead end.
            self.delete_down_to(driver, self.full_bytes * 7 / 8)?;
            let has_resumed = resumes(driver, false)?;
            driver.counters.record("resumed_while_obstructed", has_resumed.into());
            driver.release_pins()?;
            if driver.volume.is_reserve_taken() {
                driver.volume.return_space()?;
            }
        }
        // A flush or recovery that has failed for lack of space is retried after a delay.
        let flush = |driver: &mut Driver<'_>| Ok(driver.call("flush", Db::flush)?.is_some());
        if driver.config.has_other_program && !succeeds_soon(driver, true, flush)? {
            return Err("flushes fail although the reserve is free".to_owned().into());
        }
        for (percent, is_last) in [(80, false), (50, true)] {
            if !self.delete_down_to(driver, self.full_bytes * percent / 100)? {
                return Err("a delete was rejected".to_owned().into());
            }
            if self.reopens_after {
                driver.reopen()?;
            }
            if self.compacts && driver.call("compact", Db::compact)?.is_none() {
                return Err("a manual compaction has no space".to_owned().into());
            }
            if resumes(driver, is_last)? {
                driver.counters.record(&format!("resumed_at_{percent}_percent"), 1);
                return Ok(());
            }
        }
        Err(format!("writes do not resume with {} live bytes", driver.model.live_bytes()).into())
    }

    /// Deletes until at most `live_bytes` are left. Returns false if a delete is rejected.
    fn delete_down_to(&self, driver: &mut Driver<'_>, live_bytes: u64) -> Result<bool, Stop> {
        while self.means == Means::DropKeyspace && driver.model.live_bytes() > live_bytes {
            let last = driver.model.entries().last().map(|((keyspace, _), _)| *keyspace);
            let Some(keyspace) = last.filter(|keyspace| *keyspace > 0) else { break };
            if !driver.drop_keyspace(keyspace)? {
                return Ok(false);
            }
            driver.counters.record("dropped_keyspaces", 1);
        }
        for commit in self.commits(driver, live_bytes) {
            if !driver.commit(&commit, Api::Plain)? {
                return Ok(false);
            }
            if !driver.config.has_threads && driver.random.below(1_000) < driver.config.step_weight
            {
                driver.call("step", Db::step)?;
            }
        }
        Ok(true)
    }

    /// Returns the commits that leave at most `live_bytes`.
    fn commits(&self, driver: &mut Driver<'_>, live_bytes: u64) -> Vec<Commit> {
        let (model, random) = (&driver.model, &mut driver.random);
        let entries: Vec<(&Key, &[u8])> = model.entries().collect();
        let run_length = match self.means {
            Means::Scattered(_) => 1,
            Means::Ranges(count) => {
                count.max(entries.len() / RANGE_COUNT_MAX).min(1 + entries.len() / 3)
            }
            Means::Adjacent(_) | Means::DropKeyspace => 1 + entries.len() / 3,
        };
        let keyspaces = entries.chunk_by(|(a, _), (b, _)| a.0 == b.0);
        let mut runs: Vec<_> = keyspaces.flat_map(|entries| entries.chunks(run_length)).collect();
        runs.sort_by_cached_key(|_| random.next_u64());

        let (mut changes, mut left_bytes) = (Vec::new(), model.live_bytes());
        for run in runs {
            let needed = run.iter().take_while(|((_, key), value)| {
                let is_needed = left_bytes > live_bytes;
                left_bytes = left_bytes.saturating_sub((key.len() + value.len()) as u64);
                is_needed
            });
            let keys: Vec<&Key> = needed.map(|(key, _)| *key).collect();
            let (Some(first), Some(last)) = (keys.first(), keys.last()) else { break };
            match self.means {
                Means::Scattered(_) | Means::Adjacent(_) => {
                    changes.extend(keys.iter().map(|key| Change::delete(key.0, &key.1[..])));
                }
                Means::Ranges(_) | Means::DropKeyspace => {
                    let end = [&last.1[..], &[0]].concat();
                    changes.push(Change::delete_range(first.0, &first.1[..], end));
                }
            }
        }
        let batch_length = match self.means {
            Means::Scattered(count) | Means::Adjacent(count) => count,
            Means::Ranges(_) | Means::DropKeyspace => 1,
        };
        changes.chunks(batch_length).map(<[Change]>::to_vec).collect()
    }
}

fn resumes(driver: &mut Driver<'_>, is_patient: bool) -> Result<bool, Stop> {
    let commit = [Change::put(0, "probe", random_bytes(&mut driver.random, 1_000))];
    succeeds_soon(driver, is_patient, |driver| driver.commit(&commit, Api::Plain))
}

/// Lets background work run, and returns true if `call` then succeeds. Unless `is_patient` is set,
/// it does not wait for the periodic checks of background threads.
fn succeeds_soon(
    driver: &mut Driver<'_>,
    is_patient: bool,
    call: impl Fn(&mut Driver<'_>) -> Result<bool, Stop>,
) -> Result<bool, Stop> {
    for attempt in 0..if is_patient { 9 } else { 3 } {
        if driver.config.has_threads {
            driver.clock.sleep(Duration::from_millis(10 << attempt));
            driver.call("wait_for_compactions", Db::wait_for_compactions)?;
        } else {
            driver.clock.sleep(Duration::from_secs(attempt.min(1)));
            driver.call("background work", |db| {
                while db.step()? {}
                Ok(())
            })?;
        }
        if call(driver)? {
            return Ok(true);
        }
    }
    Ok(false)
}
