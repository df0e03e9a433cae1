//! The expected contents of a database whose process may be killed at any time. The ledger is a
//! memory-mapped file outside the database, with one 64-bit slot per key.
//!
//! ```text
//! slot    │ pending version │ committed version │   equal unless a write is in flight
//! version 0: never written; odd: put; even: deleted
//! ```
//! A value is a function of its keyspace, key and version.
//!
//! Each key belongs to one writer thread, and each thread has at most one operation in flight.
//! Before issuing an operation, the thread marks its keys by setting their pending versions. The
//! thread's phase records the operation's progress:
//!
//! | Phase | Version that the marked keys must have in the database |
//! | --- | --- |
//! | `IDLE` | Committed: the operation was not issued |
//! | `ISSUED` | Either all committed or all pending |
//! | `ACKNOWLEDGED` | Pending |

use super::options::KEYSPACE_NAMES;
use super::shared_words::SharedWords;
use crate::runner::TestFailure;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use treering_lsm::{Db, Keyspace, ReadOptions};

/// No operation has been issued, although its keys may already be marked.
const IDLE: u64 = 0;
/// The operation is in flight.
const ISSUED: u64 = 1;
/// The database has acknowledged the operation.
const ACKNOWLEDGED: u64 = 2;

/// The number of header words before the per-thread phases. The first holds the child's state, and
/// the rest are reserved.
const HEADER_WORDS: usize = 8;

/// The number of threads and keys, and the size of values.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LedgerLayout {
    /// The number of writer threads.
    pub threads: usize,
    /// The number of keys per thread in each keyspace.
    pub keys: usize,
    /// The typical value length. Lengths are uniform below twice this, and 1 in 64 is multiplied
    /// by 16.
    pub value_bytes: u64,
}

impl LedgerLayout {
    fn slot(&self, key_id: KeyId) -> usize {
        let block = key_id.thread * KEYSPACE_NAMES.len() + key_id.keyspace;
        HEADER_WORDS + self.threads + block * self.keys + key_id.key
    }

    /// Returns the bytes of a key.
    pub fn key(key_id: KeyId) -> Vec<u8> {
        format!("thread{}/key{:06}", key_id.thread, key_id.key).into_bytes()
    }

    /// Returns the value for a version of a key, or `None` if that version is deleted or unwritten.
    pub fn value(&self, key_id: KeyId, version: u32) -> Option<Vec<u8>> {
        if version.is_multiple_of(2) {
            return None;
        }
        let mut value = format!("{key_id:?} {version} ").into_bytes();
        let hash = (self.slot(key_id) as u64 + 1)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .wrapping_add(u64::from(version))
            .wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let length_factor = if hash >> 58 == 0 { 16 } else { 1 };
        let length = (hash >> 16) % (2 * self.value_bytes) * length_factor;
        let mut word = hash;
        for _ in 0..length / 8 {
            value.extend_from_slice(&word.to_le_bytes());
            // Repeat some of the words, so that the value is compressible.
            word = if word & 2 == 0 { word.wrapping_mul(hash | 1) } else { word ^ 2 };
        }
        Some(value)
    }
}

/// Identifies a key in the ledger.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct KeyId {
    /// The thread that owns the key.
    pub thread: usize,
    /// The keyspace's number.
    pub keyspace: usize,
    /// The key's index within its thread and keyspace.
    pub key: usize,
}

/// The two versions of a key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct KeyVersions {
    /// The last acknowledged version.
    pub committed: u32,
    /// The version being written, or `committed` if no write is in flight.
    pub pending: u32,
}

/// The expected version of every key, shared between the writing and the checking processes.
#[derive(Debug)]
pub struct Ledger {
    words: SharedWords,
    layout: LedgerLayout,
}

impl Ledger {
    /// Opens the ledger file, or creates one that describes an empty database.
    ///
    /// # Errors
    /// Returns an I/O error if the file cannot be created or mapped.
    pub fn open(path: &Path, layout: LedgerLayout) -> io::Result<Ledger> {
        let slots = layout.threads * KEYSPACE_NAMES.len() * layout.keys;
        let words = SharedWords::open(path, HEADER_WORDS + layout.threads + slots)?;
        Ok(Ledger { words, layout })
    }

    /// Returns the ledger's layout.
    pub fn layout(&self) -> &LedgerLayout {
        &self.layout
    }

    /// Returns the word in which the child process publishes its state. The suite defines the
    /// values.
    pub fn state(&self) -> &AtomicU64 {
        &self.words[0]
    }

    fn phase(&self, thread: usize) -> &AtomicU64 {
        &self.words[HEADER_WORDS + thread]
    }

    /// Returns the committed and pending versions of a key.
    pub fn versions(&self, key_id: KeyId) -> KeyVersions {
        let slot = self.words[self.layout.slot(key_id)].load(Ordering::Acquire);
        KeyVersions { committed: slot as u32, pending: (slot >> 32) as u32 }
    }

    fn store(&self, key_id: KeyId, expected: KeyVersions) {
        let slot = u64::from(expected.committed) | u64::from(expected.pending) << 32;
        self.words[self.layout.slot(key_id)].store(slot, Ordering::Release);
    }

    /// Marks the keys of `thread`'s next operation with their new versions. Call this before
    /// issuing the operation.
    pub fn issue(&self, thread: usize, operation: &[(KeyId, u32)]) {
        for (key_id, version) in operation {
            let committed = self.versions(*key_id).committed;
            self.store(*key_id, KeyVersions { committed, pending: *version });
        }
        self.phase(thread).store(ISSUED, Ordering::Release);
    }

    /// Records that the database acknowledged the operation.
    pub fn acknowledge(&self, thread: usize, operation: &[(KeyId, u32)]) {
        self.phase(thread).store(ACKNOWLEDGED, Ordering::Release);
        for (key_id, version) in operation {
            self.store(*key_id, KeyVersions { committed: *version, pending: *version });
        }
        self.phase(thread).store(IDLE, Ordering::Release);
    }

    /// Compares the whole database with the ledger, then resolves in-flight operations to what was
    /// found. Returns the number of keys present.
    ///
    /// No thread may write during the call. It is safe to kill the process at any point and verify
    /// again.
    ///
    /// # Errors
    /// Fails on lost, partially applied or spurious writes, and on any storage engine error.
    pub fn verify(&self, db: &Db) -> Result<u64, TestFailure> {
        let mut key_count = 0;
        let mut outcomes = vec![WriteOutcome::Unknown; self.layout.threads];
        for (keyspace_number, name) in KEYSPACE_NAMES.iter().enumerate() {
            let keyspace = db.keyspace(name).map_err(|error| error.to_string())?;
            key_count += self.verify_keyspace(&keyspace, keyspace_number, &mut outcomes)?;
        }
        self.resolve_in_flight(&outcomes);
        Ok(key_count)
    }

    fn verify_keyspace(
        &self,
        keyspace: &Keyspace,
        keyspace_number: usize,
        outcomes: &mut [WriteOutcome],
    ) -> Result<u64, TestFailure> {
        let error = |error: treering_lsm::Error| {
            format!("scan of {}: {error}", KEYSPACE_NAMES[keyspace_number])
        };
        let mut range = keyspace.range(.., &ReadOptions::default()).map_err(error)?;
        let mut entry = range.next().transpose().map_err(error)?;
        let mut key_count = 0;
        for (thread, combined) in outcomes.iter_mut().enumerate() {
            for key in 0..self.layout.keys {
                let key_id = KeyId { thread, keyspace: keyspace_number, key };
                let bytes = LedgerLayout::key(key_id);
                let mut actual = None;
                if let Some((_, value)) = entry.take_if(|(key, _)| *key == bytes) {
                    key_count += 1;
                    actual = Some(value);
                    entry = range.next().transpose().map_err(error)?;
                }
                let outcome = self.classify(key_id, actual.as_deref())?;
                *combined = combined.combine(outcome).ok_or_else(|| {
                    format!("the operation of thread {thread} was partially applied, at {key_id:?}")
                })?;
            }
        }
        match entry {
            None => Ok(key_count),
            Some((key, _)) => Err(format!(
                "{}: unexpected or out-of-order key {}",
                KEYSPACE_NAMES[keyspace_number],
                key.escape_ascii()
            )),
        }
    }

    /// Determines from one key's value whether the in-flight operation was applied. Fails if the
    /// value matches no allowed version.
    fn classify(&self, key_id: KeyId, actual: Option<&[u8]>) -> Result<WriteOutcome, TestFailure> {
        let KeyVersions { committed, pending } = self.versions(key_id);
        let has_version = |version| self.layout.value(key_id, version).as_deref() == actual;
        if committed == pending {
            return match has_version(committed) {
                true => Ok(WriteOutcome::Unknown),
                false => Err(self.describe_mismatch(key_id, actual)),
            };
        }
        let (matches_committed, matches_pending) =
            match self.phase(key_id.thread).load(Ordering::Acquire) {
                IDLE => (has_version(committed), false),
                ACKNOWLEDGED => (false, has_version(pending)),
                _ => (has_version(committed), has_version(pending)),
            };
        match (matches_committed, matches_pending) {
            (true, true) => Ok(WriteOutcome::Unknown),
            (true, false) => Ok(WriteOutcome::NotApplied),
            (false, true) => Ok(WriteOutcome::Applied),
            (false, false) => Err(self.describe_mismatch(key_id, actual)),
        }
    }

    /// Describes how a key's value differs from the ledger.
    pub(super) fn describe_mismatch(&self, key_id: KeyId, actual: Option<&[u8]>) -> TestFailure {
        let description = actual.map_or("nothing".to_owned(), |value| {
            format!(
                "{} bytes, {:?}",
                value.len(),
                value[..value.len().min(60)].escape_ascii().to_string()
            )
        });
        format!(
            "{} {key_id:?}: found {description}, but the ledger has {:?} in phase {}",
            KEYSPACE_NAMES[key_id.keyspace],
            self.versions(key_id),
            self.phase(key_id.thread).load(Ordering::Acquire)
        )
    }

    /// Checks a read of one of the calling thread's keys. The thread may have a failed operation
    /// that is waiting to be retried.
    ///
    /// # Errors
    /// Fails if the value matches no allowed version.
    pub fn check(&self, key_id: KeyId, actual: Option<&[u8]>) -> Result<(), TestFailure> {
        self.classify(key_id, actual).map(|_| ())
    }

    fn resolve_in_flight(&self, outcomes: &[WriteOutcome]) {
        for (thread, outcome) in outcomes.iter().enumerate() {
            // If the outcome is unknown, both versions read the same, so either choice is correct.
            let is_applied = match self.phase(thread).load(Ordering::Acquire) {
                IDLE => false,
                ACKNOWLEDGED => true,
                _ => *outcome == WriteOutcome::Applied,
            };
            for keyspace in 0..KEYSPACE_NAMES.len() {
                for key in 0..self.layout.keys {
                    let key_id = KeyId { thread, keyspace, key };
                    let KeyVersions { committed, pending } = self.versions(key_id);
                    if committed != pending {
                        let version = if is_applied { pending } else { committed };
                        self.store(key_id, KeyVersions { committed: version, pending: version });
                    }
                }
            }
            self.phase(thread).store(IDLE, Ordering::Release);
        }
    }
}

/// Whether an in-flight operation was applied.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum WriteOutcome {
    Unknown,
    Applied,
    NotApplied,
}

impl WriteOutcome {
    /// Combines the outcomes of two keys of one operation. Returns `None` if they conflict.
    fn combine(self, other: WriteOutcome) -> Option<WriteOutcome> {
        match (self, other) {
            (WriteOutcome::Unknown, outcome) | (outcome, WriteOutcome::Unknown) => Some(outcome),
            (first, second) => (first == second).then_some(first),
        }
    }
}
