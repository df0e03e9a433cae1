//! Determines how far a stored replica has applied its log.
//!
//! A replica does not store its applied position with every entry. An entry's receipts are written
//! atomically with its other effects, so they prove that it was applied. The position is stored:
//!
//! - after an entry that has no receipt or starts a generation, or that exceeds [`UnsavedEntries`];
//! - until a snapshot is consistent, because its receipts may be ahead of its records;
//! - with any deletion of applied entries or of receipts.

use super::batch::Batch;
use super::layout::{Applied, Inherited, ReplicaState, receipt_key};
use super::resident::Resident;
use crate::base::ids::RangeId;
use crate::base::planted::{Bug, planted};
use crate::raft::consensus::{Entry, StoredLog};
use crate::storage::Keys;
use bytes::Bytes;

/// These are part of the stored format, and may only be raised.
const UNSAVED_COUNT_MAX: u64 = 32;
const UNSAVED_BYTES_MAX: usize = 64 << 10;

/// Counts the applied entries after the stored position, to bound the reads of a restart.
#[derive(Debug, Default)]
pub(crate) struct UnsavedEntries {
    count: u64,
    bytes: usize,
}

impl UnsavedEntries {
    /// Counts an entry. Returns false if the position must be stored with it.
    pub(crate) fn add(&mut self, entry: &Entry) -> bool {
        (self.count, self.bytes) = (self.count + 1, self.bytes + entry.data.len());
        self.count <= UNSAVED_COUNT_MAX && self.bytes <= UNSAVED_BYTES_MAX
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }
}

/// A replica that is being read from the store.
#[derive(Debug, Default)]
pub(crate) struct Opening {
    pub(crate) state: ReplicaState,
    pub(crate) log: StoredLog,
    pub(crate) inherited: Inherited,
    pub(crate) applied: Applied,
    pub(crate) resident: Resident,
    /// The entries after `applied`.
    pub(crate) entries: Vec<Entry>,
    pub(crate) unsaved: UnsavedEntries,
    pub(crate) is_corrupt: bool,
    /// Those of the first entries, while their receipts are being read.
    pub(crate) proofs: Vec<Proof>,
}

/// The last receipt of an entry, and the state after that entry.
#[derive(Debug)]
pub(crate) struct Proof {
    key: Bytes,
    result: Bytes,
    applied: Applied,
}

impl Opening {
    pub(crate) fn next_index(&self) -> u64 {
        self.applied.position.index + self.entries.len() as u64 + 1
    }

    /// Returns a proof for each of the first entries that may have been applied.
    fn find_proofs(&self, range: RangeId) -> Vec<Proof> {
        let Applied { position, generation, .. } = self.applied;
        let is_consistent = !self.state.lacks_data && position.index >= self.state.consistent_index;
        if !is_consistent || planted(Bug::RaftAppliedNotRecovered) {
            return Vec::new();
        }
        let mut unsaved = UnsavedEntries::default();
        let proof = |entry: &Entry| {
            (!entry.is_config && unsaved.add(entry)).then_some(())?;
            let batch = Batch::decode(&entry.data)?;
            let (operation, result) = batch.proof(generation)?;
            let key = Bytes::copy_from_slice(&receipt_key(range, generation, operation));
            let mut applied =
                Applied { position: entry.position, version: batch.version, ..self.applied };
            applied.note_receipt();
            Some(Proof { key, result: entry.data.slice_ref(result), applied })
        };
        self.entries.iter().map_while(proof).collect()
    }

    /// Returns the keys whose values [`Opening::on_receipts`] needs.
    pub(crate) fn receipt_keys(&mut self, range: RangeId) -> Keys {
        self.proofs = self.find_proofs(range);
        self.proofs.iter().map(|proof| proof.key.clone()).collect()
    }

    /// Advances past the entries whose receipts are stored.
    pub(crate) fn on_receipts(&mut self, stored: &[Option<Bytes>]) {
        // After a recovery, a lost attempt of the operation may have left another result.
        let is_proven =
            |(proof, stored): &(Proof, &Option<Bytes>)| stored.as_ref() == Some(&proof.result);
        for (proof, _) in self.proofs.drain(..).zip(stored).take_while(is_proven) {
            self.applied = proof.applied;
            self.unsaved.add(&self.entries.remove(0));
        }
    }

    /// Treats the data like a snapshot that may include any of the entries in question.
    pub(crate) fn on_corrupt_receipts(&mut self) {
        self.state.consistent_index = self.applied.position.index + self.proofs.len() as u64;
        self.is_corrupt = true;
    }
}
