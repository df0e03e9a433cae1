//! The dictionaries of a blob file that is being written, and the search for the one that suits a
//! value.
//!
//! A value is compressed with the most recently used dictionary. The others are tried only if the
//! result is worse than usual, as when the type of the values changes with their keys.

use crate::format::blob::dictionary::encode_run;
use crate::format::compression::{Dictionary, DictionaryCompressor};
use crate::format::index::BlockHandle;

/// The number of dictionaries that stay available for new values.
const DICTIONARY_COUNT_MAX: usize = 16;
/// Each value earns 1 credit, and a search that gains nothing pays this much per compression. Such
/// searches therefore add at most 25% to the compressions.
const COMPRESSION_CREDITS: isize = 4;
const CREDITS_MAX: isize = 64 * COMPRESSION_CREDITS;
/// A smaller gain per value is not worth the read of a dictionary.
const GAIN_BYTES_MIN: usize = 32;

/// Returns true if `new_bytes` is enough of an improvement on `old_bytes`.
pub(super) fn is_gain(new_bytes: usize, old_bytes: usize) -> bool {
    new_bytes + (old_bytes / 8).max(GAIN_BYTES_MIN) <= old_bytes
}

/// The stored and the uncompressed size of some values.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Ratio {
    pub(super) stored_bytes: usize,
    pub(super) raw_bytes: usize,
}

impl Ratio {
    pub(super) fn add(&mut self, other: Ratio) {
        self.stored_bytes += other.stored_bytes;
        self.raw_bytes += other.raw_bytes;
    }

    /// Returns true if this ratio exceeds `other` by more than 1/6.
    pub(super) fn is_worse_than(self, other: Ratio) -> bool {
        6 * self.stored_bytes * other.raw_bytes > 7 * other.stored_bytes * self.raw_bytes
    }
}

/// How the compression ratio of a value compares with the usual one.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Fit {
    Usual,
    Unusual,
    /// The value takes half as much again as usual, so it is of a type that no dictionary suits.
    Foreign,
}

/// A dictionary and its location.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) dictionary: Dictionary,
    pub(super) run: BlockHandle,
    /// The result for the values of its trial that it suited.
    pub(super) usual_ratio: Ratio,
}

#[derive(Debug, Default)]
pub(super) struct DictionarySet {
    /// The most recently used comes first.
    entries: Vec<Entry>,
    compressor: DictionaryCompressor,
    /// The payload with the chosen dictionary, and that of the last attempt.
    payload: Vec<u8>,
    attempt: Vec<u8>,
    credits: isize,
}

impl DictionarySet {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.dictionary.memory_bytes()).sum()
    }

    /// Adds a dictionary, in place of the least recently used one if the set is full.
    pub(super) fn insert(&mut self, entry: Entry) {
        self.entries.truncate(DICTIONARY_COUNT_MAX - 1);
        self.entries.insert(0, entry);
        self.credits = CREDITS_MAX;
    }

    /// Returns the payload of the last value.
    pub(super) fn payload(&self) -> &[u8] {
        &self.payload
    }

    /// Compresses `value`, and compares the result with the usual one. The set must not be
    /// empty. With `must_search`, every dictionary is tried.
    pub(super) fn compress(&mut self, value: &[u8], must_search: bool) -> Fit {
        self.credits = (self.credits + 1).min(CREDITS_MAX);
        let count = if must_search || self.credits > 0 { self.entries.len() } else { 1 };
        let (mut chosen_index, mut is_usual) = (0, false);
        let (mut first_bytes, mut extra_count) = (0, 0);
        for (index, entry) in self.entries[..count].iter().enumerate() {
            compress_with(&mut self.compressor, entry, value, &mut self.attempt);
            match index {
                0 => first_bytes = self.attempt.len(),
                _ => extra_count += 1,
            }
            if index == 0 || self.attempt.len() < self.payload.len() {
                std::mem::swap(&mut self.payload, &mut self.attempt);
                let ratio = Ratio { stored_bytes: self.payload.len(), raw_bytes: value.len() };
                (chosen_index, is_usual) = (index, !ratio.is_worse_than(entry.usual_ratio));
            }
            if is_usual && !must_search {
                break;
            }
        }
        if !must_search && !is_gain(self.payload.len(), first_bytes) {
            self.credits -= extra_count * COMPRESSION_CREDITS;
        }
        self.entries[..=chosen_index].rotate_right(1);
        let usual = self.entries[0].usual_ratio;
        match 2 * self.payload.len() * usual.raw_bytes > 3 * usual.stored_bytes * value.len() {
            true => Fit::Foreign,
            false if is_usual => Fit::Usual,
            false => Fit::Unusual,
        }
    }

    /// Compresses `value` with a dictionary that is not in the set, and returns the payload's size.
    pub(super) fn try_candidate(&mut self, entry: &Entry, value: &[u8]) -> usize {
        compress_with(&mut self.compressor, entry, value, &mut self.attempt);
        self.attempt.len()
    }

    /// Makes the result of [`DictionarySet::try_candidate`] the payload of the last value.
    pub(super) fn accept_attempt(&mut self) {
        std::mem::swap(&mut self.payload, &mut self.attempt);
    }
}

fn compress_with(
    compressor: &mut DictionaryCompressor,
    entry: &Entry,
    value: &[u8],
    payload: &mut Vec<u8>,
) {
    payload.clear();
    encode_run(entry.run, payload);
    if compressor.compress(&entry.dictionary, value, payload).is_none() {
        // A payload that saves nothing is never stored.
        payload.resize(value.len() + 1, 0);
    }
}
