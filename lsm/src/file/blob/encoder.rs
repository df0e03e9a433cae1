//! Compresses the values of one blob file, with dictionaries where they help.
//!
//! Values such as JSON documents resemble each other much more than they repeat themselves, so they
//! compress poorly alone. The encoder finds that out by trial:
//!
//! ```text
//!     ┌─> Sampling: stores about 4 KiB of values alone. They form a candidate dictionary.
//!     │   Trial:    compresses up to 16 values with and without it, and keeps it if it gains 1/8.
//!     └── Steady:   uses the dictionaries that were kept, if any, until a sample is due.
//! ```
//!
//! A file of uniform values thus has one dictionary, and a file of unrelated values has none.

use super::dictionary_set::{DictionarySet, Entry, Fit, Ratio, is_gain};
use super::sample_schedule::SampleSchedule;
use crate::base::options::Compression;
use crate::format::blob::dictionary::{
    DICTIONARY_BYTES_MAX, DICTIONARY_PREFIX, frame_type_with_dictionary,
};
use crate::format::blob::{LENGTH_BYTES, PADDING_BYTES_MAX};
use crate::format::block::frame::TRAILER_BYTES;
use crate::format::compression::{Compressor, Dictionary, payload_bytes_max};
use crate::format::index::BlockHandle;
use crate::mem::budget::{Charge, MemoryBudget, MemoryCategory};
use std::sync::Arc;

/// Larger values gain little from a dictionary, and are always stored alone.
const VALUE_BYTES_MAX: usize = 32 << 10;
/// A sample ends once its records would take this much uncompressed. Four times as much makes JSON
/// documents of 1 KB only 5% smaller, and every dictionary needs room in the block cache.
const SAMPLE_BYTES: usize = 4 << 10;
const RECORD_OVERHEAD_BYTES: usize = LENGTH_BYTES + TRAILER_BYTES;
/// The number of values in a trial.
const TRIAL_VALUES: usize = 16;
/// A trial whose outcome is clear ends after this many.
const CLEAR_TRIAL_VALUES: usize = 4;
/// Otherwise a candidate must suit this many values. Fewer may be duplicates of its own, and with a
/// useless dictionary a file recompresses every value that is relocated to it.
const WIN_COUNT_MIN: usize = 3;
/// A trial ends early if the candidate has suited none of 2 or more values of this total size.
const FUTILE_TRIAL_BYTES: usize = 8 << 10;

const _: () = assert!(
    SAMPLE_BYTES + VALUE_BYTES_MAX + RECORD_OVERHEAD_BYTES + 2 * PADDING_BYTES_MAX
        < DICTIONARY_BYTES_MAX
);

/// Returns false if a value of this size is stored alone in every file with this compression.
pub(crate) fn may_use_dictionary(kind: Compression, value_bytes: usize) -> bool {
    kind != Compression::None && value_bytes <= VALUE_BYTES_MAX
}

#[derive(Debug)]
enum Phase {
    /// `None` until the first value of the sample.
    Sampling(Option<Sample>),
    Trial(Trial),
    Steady,
}

#[derive(Debug)]
struct Sample {
    /// The offset of the first record.
    offset: u32,
    content: Vec<u8>,
    value_count: usize,
}

#[derive(Debug)]
struct Trial {
    candidate: Entry,
    value_count: usize,
    /// The number of values that the candidate suited.
    win_count: usize,
    without_candidate: Ratio,
    saved_bytes: usize,
    /// The candidate is kept. The rest of the trial only measures its usual ratio.
    is_success: bool,
}

impl Trial {
    fn is_over(&self) -> bool {
        let is_futile = self.win_count == 0
            && self.value_count >= 2
            && self.without_candidate.raw_bytes >= FUTILE_TRIAL_BYTES;
        is_futile
            || self.value_count == TRIAL_VALUES
            || self.is_clear() && self.win_count >= CLEAR_TRIAL_VALUES
    }

    /// Returns true if the candidate has suited every value so far, and has saved 1/3 of their
    /// size. Duplicates of the sample would save nearly all of it, and prove nothing about other
    /// values.
    fn is_clear(&self) -> bool {
        let old_bytes = self.without_candidate.stored_bytes;
        self.win_count == self.value_count
            && (old_bytes / 3..old_bytes / 10 * 9).contains(&self.saved_bytes)
    }

    /// Counts a value, whose payload has `new_bytes` with the candidate. Returns true if that
    /// payload should be stored. No value may need a dictionary that is then rejected.
    fn add(&mut self, old: Ratio, new_bytes: usize) -> bool {
        self.value_count += 1;
        self.without_candidate.add(old);
        if !is_gain(new_bytes, old.stored_bytes) {
            return false;
        }
        self.candidate.usual_ratio.add(Ratio { stored_bytes: new_bytes, ..old });
        self.win_count += 1;
        self.saved_bytes += old.stored_bytes - new_bytes;
        let old_bytes = self.without_candidate.stored_bytes;
        self.is_success |= self.is_clear()
            || self.win_count >= WIN_COUNT_MIN && is_gain(old_bytes - self.saved_bytes, old_bytes);
        self.is_success
    }
}

/// The stored form of a value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Encoded<'a> {
    pub(super) frame_type: u8,
    pub(super) payload: &'a [u8],
    pub(super) role: Role,
}

/// What a value has to do with dictionaries.
#[derive(Clone, Copy, Debug)]
pub(super) enum Role {
    Alone,
    /// It is part of the sample at this offset, which may become a dictionary.
    Sample(u32),
    /// It has shown that the latest sample is worth keeping as a dictionary.
    Confirming,
}

impl Encoded<'_> {
    pub(super) fn alone((kind, payload): (Compression, &[u8])) -> Encoded<'_> {
        Encoded { frame_type: kind as u8, payload, role: Role::Alone }
    }
}

/// Chooses the stored form of each value. It must see every record of the file, in order.
#[derive(Debug)]
pub(super) struct Encoder {
    kind: Compression,
    /// Compresses values alone.
    pub(super) compressor: Compressor,
    dictionaries: DictionarySet,
    phase: Phase,
    schedule: SampleSchedule,
    /// The result of the last trial without its candidate.
    usual_ratio: Ratio,
    charge: Charge,
}

impl Encoder {
    pub(super) fn new(kind: Compression, budget: &Arc<MemoryBudget>) -> Encoder {
        Encoder {
            kind,
            compressor: Compressor::new(kind),
            dictionaries: DictionarySet::default(),
            phase: Phase::Sampling(None),
            schedule: SampleSchedule::default(),
            usual_ratio: Ratio::default(),
            charge: budget.charge(MemoryCategory::Jobs, 0),
        }
    }

    /// Returns true if the next value would simply be compressed alone, so that a stored form from
    /// another file is as good.
    pub(super) fn stores_alone(&self, value_bytes: usize) -> bool {
        !may_use_dictionary(self.kind, value_bytes)
            || matches!(self.phase, Phase::Steady) && self.dictionaries.is_empty()
    }

    /// Takes note of a record at `offset` whose payload does not come from [`Encoder::encode`].
    pub(super) fn skip(&mut self, offset: u32, ratio: Ratio) {
        // The records of a sample must be contiguous.
        self.end_sample(offset);
        if matches!(self.phase, Phase::Steady)
            && may_use_dictionary(self.kind, ratio.raw_bytes)
            && self.schedule.advance(ratio.raw_bytes, compare(ratio, self.usual_ratio))
        {
            self.phase = Phase::Sampling(None);
        }
    }

    /// Returns the stored form of `value`, whose record starts at `offset`.
    pub(super) fn encode<'a>(&'a mut self, offset: u32, value: &'a [u8]) -> Encoded<'a> {
        let may_use_dictionary = may_use_dictionary(self.kind, value.len());
        // A phase ends only when another value follows, so a file's last sample is never indexed.
        match &self.phase {
            Phase::Sampling(Some(sample))
                if !may_use_dictionary
                    || sample.content.len() + sample.value_count * RECORD_OVERHEAD_BYTES
                        >= SAMPLE_BYTES =>
            {
                self.end_sample(offset)
            }
            Phase::Trial(trial) if trial.is_over() => self.end_trial(),
            _ => {}
        }
        let Encoder { kind, compressor, dictionaries, phase, schedule, usual_ratio, .. } = self;
        let mut alone = None;
        let is_sampling = matches!(phase, Phase::Sampling(_));
        let is_trial = matches!(phase, Phase::Trial(_));
        if is_trial {
            // Any candidate would gain against a value that was skipped.
            compressor.stop_skipping();
        }
        let fit = if !may_use_dictionary || is_sampling || dictionaries.is_empty() {
            let (_, payload) = alone.insert(compressor.compress(value));
            compare(Ratio { stored_bytes: payload.len(), raw_bytes: value.len() }, *usual_ratio)
        } else {
            dictionaries.compress(value, is_trial)
        };
        let mut role = Role::Alone;
        match phase {
            _ if !may_use_dictionary => {}
            Phase::Sampling(sample) => {
                let content = || DICTIONARY_PREFIX.to_vec();
                let sample = sample.get_or_insert_with(|| Sample {
                    offset,
                    content: content(),
                    value_count: 0,
                });
                sample.content.extend_from_slice(value);
                sample.value_count += 1;
                role = Role::Sample(sample.offset);
            }
            Phase::Trial(trial) => {
                let old_payload = alone.map_or(dictionaries.payload(), |(_, payload)| payload);
                let stored_bytes = old_payload.len().min(value.len());
                let new_bytes = dictionaries.try_candidate(&trial.candidate, value);
                if trial.add(Ratio { stored_bytes, raw_bytes: value.len() }, new_bytes) {
                    dictionaries.accept_attempt();
                    role = Role::Confirming;
                    alone = None;
                }
            }
            Phase::Steady if schedule.advance(value.len(), fit) => *phase = Phase::Sampling(None),
            Phase::Steady => {}
        }
        match (alone, dictionaries.payload()) {
            (Some(stored), _) => Encoded { role, ..Encoded::alone(stored) },
            (None, payload) if payload.len() <= payload_bytes_max(value.len()) => {
                Encoded { frame_type: frame_type_with_dictionary(*kind), payload, role }
            }
            (None, _) => Encoded { role, ..Encoded::alone((Compression::None, value)) },
        }
    }

    /// Starts the trial of the sample, if there is one. Its last record ends at `end`.
    fn end_sample(&mut self, end: u32) {
        let Phase::Sampling(sample) = &mut self.phase else { return };
        let Some(Sample { offset, content, .. }) = sample.take() else { return };
        // After a failed allocation, the next values form another sample.
        let Some(dictionary) = Dictionary::new(self.kind, content) else { return };
        self.charge.set((self.dictionaries.memory_bytes() + dictionary.memory_bytes()) as u64);
        let run = BlockHandle { offset, bytes: end - offset };
        self.phase = Phase::Trial(Trial {
            candidate: Entry { dictionary, run, usual_ratio: Ratio::default() },
            value_count: 0,
            win_count: 0,
            without_candidate: Ratio::default(),
            saved_bytes: 0,
            is_success: false,
        });
    }

    fn end_trial(&mut self) {
        let Phase::Trial(trial) = std::mem::replace(&mut self.phase, Phase::Steady) else { return };
        if trial.is_success {
            self.dictionaries.insert(trial.candidate);
        }
        self.usual_ratio = trial.without_candidate;
        self.schedule.restart(trial.is_success, self.dictionaries.len());
        self.charge.set(self.dictionaries.memory_bytes() as u64);
    }
}

/// Without a dictionary, a change of the ratio in either direction suggests other values.
fn compare(ratio: Ratio, usual: Ratio) -> Fit {
    if ratio.is_worse_than(usual) || usual.is_worse_than(ratio) { Fit::Unusual } else { Fit::Usual }
}
