//! Tracks which commits of several concurrent writers must survive a power failure, and checks them
//! after recovery.
//!
//! Each writer has its own key prefix, numbers its commits and generates them from its own seed, so
//! the parent process can regenerate them. Counters in shared memory record how many commits each
//! writer has attempted, how many were acknowledged, and how many are known to be durable.
//!
//! - The WAL orders all commits. An acknowledged `Sync` commit is therefore durable together with
//!   every commit, of any writer, that was acknowledged before it started.
//! - Every commit stores how many commits of each writer were acknowledged before it started. If it
//!   survives, those commits must survive too, because recovery yields a prefix of a single order.

use crate::runner::{Counters, Random, TestFailure};
use crate::workload::{Change, ChangeKind, Commit, Contents, History, random_commit};
use std::sync::atomic::{AtomicU64, Ordering};
use treering_lsm::Durability;

/// The number of shared words per writer, followed by the indexes of its counters.
const WORDS_PER_WRITER: usize = 8;
const ATTEMPTED: usize = 0;
const ACKNOWLEDGED: usize = 1;
const DURABLE: usize = 2;

/// The key, after the writer's prefix, under which a commit stores its own number and the
/// acknowledged counts that it observed.
const OBSERVED_KEY: &[u8] = b"~seen";

/// Returns the key prefix of a writer.
fn prefix(writer: usize) -> u8 {
    b'a' + writer as u8
}

/// Generates the commits of one writer in one crash cycle. The seed determines both their contents
/// and their durability modes.
pub(super) struct CommitGenerator {
    random: Random,
    number: usize,
}

impl CommitGenerator {
    pub(super) fn new(seed: u64, cycle: u64, writer: usize, number: usize) -> CommitGenerator {
        let seed = seed.wrapping_mul(1_000_003).wrapping_add(cycle * 16 + writer as u64);
        CommitGenerator { random: Random::scrambled(seed), number }
    }

    /// Returns the next commit, without the writer's key prefix, and its durability mode.
    pub(super) fn next_commit(&mut self) -> (Commit, Durability) {
        let commit = random_commit(&mut self.random, self.number);
        self.number += 1;
        let sync = self.random.one_in(5);
        (commit, if sync { Durability::Sync } else { Durability::Buffered })
    }
}

/// Publishes the progress of one writer in the child process through the shared counters.
pub(super) struct WriterProgress<'a> {
    words: &'a [AtomicU64],
    writer_count: usize,
    writer: usize,
    observed: Vec<u64>,
}

impl WriterProgress<'_> {
    pub(super) fn new(
        words: &[AtomicU64],
        writer_count: usize,
        writer: usize,
    ) -> WriterProgress<'_> {
        WriterProgress { words, writer_count, writer, observed: Vec::new() }
    }

    fn word(&self, writer: usize, index: usize) -> &AtomicU64 {
        &self.words[writer * WORDS_PER_WRITER + index]
    }

    /// Returns the number of commits attempted before this cycle. Call this before the first
    /// commit.
    pub(super) fn first_commit(&self) -> usize {
        self.word(self.writer, ATTEMPTED).load(Ordering::Acquire) as usize
    }

    /// Counts a commit as attempted. Returns it with the writer's key prefix and the observed
    /// counts added.
    pub(super) fn begin_commit(&mut self, commit: Commit) -> Commit {
        let number = self.word(self.writer, ATTEMPTED).fetch_add(1, Ordering::AcqRel);
        self.observed = (0..self.writer_count)
            .map(|writer| self.word(writer, ACKNOWLEDGED).load(Ordering::Acquire))
            .collect();
        let mut text = number.to_string();
        self.observed.iter().for_each(|count| text.push_str(&format!(" {count}")));
        let observed_put = Change::put(0, OBSERVED_KEY, text);
        commit
            .into_iter()
            .chain([observed_put])
            .map(|change| with_prefix(change, self.writer))
            .collect()
    }

    /// Counts the last attempted commit as acknowledged and, for `Sync`, updates the durable
    /// counts.
    pub(super) fn record_acknowledged(&self, durability: Durability) {
        let count = self.word(self.writer, ATTEMPTED).load(Ordering::Acquire);
        if durability == Durability::Sync {
            self.word(self.writer, DURABLE).fetch_max(count, Ordering::AcqRel);
            for (writer, observed) in self.observed.iter().enumerate() {
                self.word(writer, DURABLE).fetch_max(*observed, Ordering::AcqRel);
            }
        }
        self.word(self.writer, ACKNOWLEDGED).store(count, Ordering::Release);
    }
}

/// Adds a writer's prefix to the keys of a change. An unbounded range ends at the next writer's
/// prefix.
fn with_prefix(mut change: Change, writer: usize) -> Change {
    change.key.insert(0, prefix(writer));
    if let ChangeKind::DeleteRangeTo(end) = &mut change.kind {
        let end_prefix = if end.is_empty() { prefix(writer + 1) } else { prefix(writer) };
        end.insert(0, end_prefix);
    }
    change
}

/// Returns the number of shared words that `writer_count` writers need.
pub(super) fn word_count(writer_count: usize) -> usize {
    writer_count * WORDS_PER_WRITER
}

/// The parent process's record of all writers' commits.
pub(super) struct Writers {
    histories: Vec<History>,
    /// The number of commits of each writer at the start of this cycle.
    commits_at_start: Vec<usize>,
}

impl Writers {
    pub(super) fn new(count: usize) -> Writers {
        Writers { histories: vec![History::default(); count], commits_at_start: vec![0; count] }
    }

    pub(super) fn count(&self) -> usize {
        self.histories.len()
    }

    /// Starts a cycle by resetting the shared counters to the number of commits that survived so
    /// far.
    pub(super) fn begin_cycle(&mut self, words: &[AtomicU64]) {
        self.commits_at_start =
            self.histories.iter().map(|history| history.commits.len()).collect();
        for (history, words) in self.histories.iter().zip(words.chunks(WORDS_PER_WRITER)) {
            let count = history.commits.len() as u64;
            for word in [ATTEMPTED, ACKNOWLEDGED, DURABLE] {
                words[word].store(count, Ordering::Release);
            }
        }
    }

    /// Ends a cycle by regenerating its commits and reading the acknowledged and durable counts.
    pub(super) fn end_cycle(
        &mut self,
        seed: u64,
        cycle: u64,
        words: &[AtomicU64],
    ) -> Result<(), TestFailure> {
        for (writer, history) in self.histories.iter_mut().enumerate() {
            let word = |index: usize| {
                words[writer * WORDS_PER_WRITER + index].load(Ordering::Acquire) as usize
            };
            let mut generator = CommitGenerator::new(seed, cycle, writer, history.commits.len());
            while history.commits.len() < word(ATTEMPTED) {
                history.commits.push(generator.next_commit().0);
            }
            history.acknowledged = word(ACKNOWLEDGED);
            history.synced = word(DURABLE);
            if history.synced > history.commits.len() {
                return Err(format!(
                    "writer {writer} has more durable commits than attempted ones"
                ));
            }
        }
        Ok(())
    }

    /// Checks the contents found after a recovery. The surviving commits count as durable from then
    /// on.
    pub(super) fn check(
        &mut self,
        recovered: &Contents,
        counters: &mut Counters,
    ) -> Result<(), TestFailure> {
        let mut writer_maps = vec![Contents::new(); self.count()];
        for ((keyspace, key), value) in recovered {
            let writer = key[0].wrapping_sub(b'a') as usize;
            let writer_map = writer_maps
                .get_mut(writer)
                .ok_or_else(|| format!("found key {key:?}, which belongs to no writer"))?;
            writer_map.insert((*keyspace, key[1..].to_vec()), value.clone());
        }
        let observed_values: Vec<_> = writer_maps
            .iter_mut()
            .map(|writer_map| writer_map.remove(&(0, OBSERVED_KEY.to_vec())))
            .collect();
        let mut surviving_counts = Vec::new();
        for (writer, writer_map) in writer_maps.iter().enumerate() {
            let history = &mut self.histories[writer];
            let count = history.check_prefix(writer_map, history.synced).map_err(|failure| {
                format!("writer {writer} of {}: {failure}", writer_maps.len())
            })?;
            surviving_counts.push(count as u64);
        }
        for (writer, observed_value) in observed_values.into_iter().enumerate() {
            self.check_observed(writer, &surviving_counts, observed_value)?;
        }
        for (writer, history) in self.histories.iter_mut().enumerate() {
            let count = surviving_counts[writer] as usize;
            counters.record("commits_kept", (count - self.commits_at_start[writer]) as u64);
            // If no buffered commit is ever lost, the device is more durable than required and the
            // suite proves less.
            counters.record("buffered_lost", history.acknowledged.saturating_sub(count) as u64);
            history.reset_after_recovery(count);
        }
        Ok(())
    }

    /// Checks that all commits observed by the last surviving commit of `writer` also survived.
    fn check_observed(
        &self,
        writer: usize,
        surviving_counts: &[u64],
        observed_value: Option<Vec<u8>>,
    ) -> Result<(), TestFailure> {
        let Some(observed_value) = observed_value else {
            return match surviving_counts[writer] {
                0 => Ok(()),
                count => Err(format!(
                    "writer {writer}: {count} commits survived, but the key with their observed \
                     counts is missing"
                )),
            };
        };
        let text = String::from_utf8_lossy(&observed_value);
        let numbers: Vec<u64> = text.split(' ').filter_map(|word| word.parse().ok()).collect();
        if numbers.len() != 1 + surviving_counts.len() || numbers[0] + 1 != surviving_counts[writer]
        {
            return Err(format!(
                "writer {writer}: the surviving counts {surviving_counts:?} contradict the \
                 observed counts {text:?}"
            ));
        }
        let violator =
            (0..surviving_counts.len()).find(|other| surviving_counts[*other] < numbers[1 + other]);
        match violator {
            None => Ok(()),
            Some(other) => Err(format!(
                "commit {} of writer {writer} survived, but earlier acknowledged commits of writer \
                 {other} did not: survived {surviving_counts:?}, observed {text:?}",
                numbers[0]
            )),
        }
    }
}
