//! Generates random lists of operations. Every key, value, bound and cursor move is explicit, so a
//! list has the same meaning under every configuration.
//!
//! A list is divided into phases. No snapshot or transaction is held across the end of a phase, so
//! a configuration may close or crash the database there.

use crate::runner::Random;
use crate::workload::{
    Change, ChangeKind, KeyGenerator, ingestible_changes, random_keyspace_options,
};
use std::ops::Bound;
use treering_lsm::{Append, Counter, KeyspaceOptions};

/// The maximum number of snapshots held at once.
const SNAPSHOT_SLOTS: u64 = 3;
/// The maximum number of transactions open at once.
pub(super) const TRANSACTION_SLOTS: usize = 2;
/// The maximum number of keyspaces. Reducing a list may remove a `CreateKeyspace`, and keyspace
/// indexes then wrap around (see `Runner::keyspace`). With at most 4 keyspaces, a write meant for
/// an append keyspace never wraps to a counter keyspace.
const KEYSPACES_MAX: usize = 4;
/// The size of a large batch. It exceeds the memtable size in some configurations but not in
/// others.
const LARGE_BATCH_BYTES: usize = 20 << 10;
/// The maximum number of changes in one ingest.
const INGESTED_CHANGES_MAX: u64 = 60;
/// The maximum number of accesses in one transaction step or indexed batch.
const ACCESSES_MAX: u64 = 8;

/// The target of a read: a keyspace and, optionally, the slot of the snapshot to read at.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadTarget {
    pub(super) keyspace_index: usize,
    pub(super) slot: Option<u64>,
}

/// One cursor movement.
#[derive(Clone, Debug)]
pub(super) enum CursorMove {
    First,
    Last,
    Seek(Vec<u8>),
    SeekForPrev(Vec<u8>),
    Next,
    Prev,
}

/// One read or write in a transaction or an indexed batch.
#[derive(Clone, Debug)]
pub(super) enum Access {
    Write(Change),
    Get(usize, Vec<u8>),
    /// Reads from a start key to an exclusive end key. An empty end key means unbounded.
    Range(usize, (Vec<u8>, Vec<u8>)),
}

/// One database operation. Keyspaces are identified by index.
#[derive(Clone, Debug)]
pub(super) enum Operation {
    Write(Change),
    Batch(Vec<Change>),
    /// Builds an indexed batch, reads from it along the way, and writes it.
    IndexedBatch(Vec<Access>),
    /// Continues the transaction in the given slot, or begins one if the slot is empty.
    Transaction(usize, Vec<Access>),
    /// Commits the transaction in the given slot. Whether it conflicts depends only on the list.
    Commit(usize),
    /// Ingests external SST files that contain the given sorted puts and deletes.
    Ingest(usize, Vec<Change>),
    /// Exports a key range and ingests it into the given keyspace.
    ExportAndIngest(ReadTarget, (Vec<u8>, Vec<u8>), usize),
    Get(ReadTarget, Vec<u8>),
    MultiGet(ReadTarget, Vec<Vec<u8>>),
    /// Iterates over a range. Each `true` takes an entry from the front, and each `false` takes one
    /// from the back.
    Range(ReadTarget, (Bound<Vec<u8>>, Bound<Vec<u8>>), Vec<bool>),
    Prefix(ReadTarget, Vec<u8>),
    Cursor(ReadTarget, (Option<Vec<u8>>, Option<Vec<u8>>), Vec<CursorMove>),
    /// Scans the whole keyspace forward and backward.
    FullScan(ReadTarget),
    Snapshot(u64),
    Release(u64),
    CreateKeyspace,
    /// Drops the last keyspace.
    DropKeyspace,
    /// Changes the options of a keyspace. `None` restores those of the configuration.
    SetOptions(usize, Option<Box<KeyspaceOptions>>),
    /// Ends a phase.
    EndPhase,
}

/// An operation and its position in the original list. A configuration derives its extra actions
/// from `id`, so they do not change when the list is reduced.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) id: u64,
    pub(super) operation: Operation,
}

/// Returns the name of a keyspace's merge operator. Odd keyspaces hold counters, and even ones use
/// append.
pub(super) fn merge_operator_of(keyspace_index: usize) -> &'static str {
    if has_counters(keyspace_index) { Counter::NAME } else { Append::NAME }
}

fn has_counters(keyspace_index: usize) -> bool {
    !keyspace_index.is_multiple_of(2)
}

/// Generates a random list that ends with a full scan of every keyspace.
pub(super) fn generate_list(random: &mut Random) -> Vec<Step> {
    let length = *random.pick(&[300, 1_000, 3_000]);
    let key_count = *random.pick(&[20, 200, 1_000, 3_000]);
    let value_bytes = *random.pick(&[30, 200]);
    let phase_length = *random.pick(&[50, 200, 1_000]);
    let mut generator = Generator {
        random,
        keys: KeyGenerator::new(key_count, value_bytes),
        keyspace_count: 1,
        phase_length,
    };
    let mut operations: Vec<Operation> =
        (0..length).map(|_| generator.random_operation()).collect();
    operations.push(Operation::EndPhase);
    let final_scans = (0..generator.keyspace_count)
        .map(|keyspace_index| Operation::FullScan(ReadTarget { keyspace_index, slot: None }));
    operations.extend(final_scans);
    let steps = operations.into_iter().enumerate();
    steps.map(|(id, operation)| Step { id: id as u64, operation }).collect()
}

struct Generator<'a> {
    random: &'a mut Random,
    keys: KeyGenerator,
    keyspace_count: usize,
    /// The average number of operations per phase.
    phase_length: u64,
}

impl Generator<'_> {
    fn random_operation(&mut self) -> Operation {
        if self.random.one_in(self.phase_length) {
            return Operation::EndPhase;
        }
        if self.random.one_in(200) {
            return Operation::FullScan(self.random_read_target());
        }
        if self.random.one_in(400) && self.keyspace_count < KEYSPACES_MAX {
            self.keyspace_count += 1;
            return Operation::CreateKeyspace;
        }
        if self.random.one_in(600) && self.keyspace_count > 1 {
            self.keyspace_count -= 1;
            return Operation::DropKeyspace;
        }
        if self.random.one_in(200) {
            return self.expensive_operation();
        }
        match self.random.below(100) {
            0..=39 => Operation::Write(self.random_write()),
            40..=47 => {
                let count = self.random.below(10);
                Operation::Batch((0..count).map(|_| self.random_write()).collect())
            }
            48..=67 => Operation::Get(self.random_read_target(), self.random_key()),
            68..=73 => {
                let count = self.random.below(20);
                Operation::MultiGet(
                    self.random_read_target(),
                    (0..count).map(|_| self.random_key()).collect(),
                )
            }
            74..=79 => {
                let (low, high) = self.random_key_pair();
                let take_from_front =
                    (0..self.random.below(50)).map(|_| self.random.one_in(2)).collect();
                Operation::Range(
                    self.random_read_target(),
                    (self.random_bound(low), self.random_bound(high)),
                    take_from_front,
                )
            }
            80..=82 => {
                let mut prefix = Vec::new();
                self.keys.random_prefix(self.random, &mut prefix);
                Operation::Prefix(self.random_read_target(), prefix)
            }
            83..=90 => {
                let (low, high) = self.random_key_pair();
                let low = self.random.one_in(3).then_some(low);
                let high = self.random.one_in(3).then_some(high);
                let count = self.random.below(24);
                let moves = (0..count).map(|_| self.random_cursor_move()).collect();
                Operation::Cursor(self.random_read_target(), (low, high), moves)
            }
            91 | 92 => Operation::Snapshot(self.random.below(SNAPSHOT_SLOTS)),
            93 => Operation::Release(self.random.below(SNAPSHOT_SLOTS)),
            94 | 95 => {
                Operation::Transaction(self.random_transaction_slot(), self.random_accesses())
            }
            96 => Operation::Commit(self.random_transaction_slot()),
            97 => Operation::IndexedBatch(self.random_accesses()),
            _ => Operation::Get(self.random_read_target(), self.random_key()),
        }
    }

    /// Returns one of the expensive operations, which are generated rarely.
    fn expensive_operation(&mut self) -> Operation {
        match self.random.below(8) {
            0 | 1 => self.large_batch(),
            2..=4 => {
                let keyspace_index = self.random_keyspace();
                let changes = (0..self.random.below(INGESTED_CHANGES_MAX))
                    .map(|_| self.random_write_to(keyspace_index));
                let is_valid = |change: &Change| !change.key.is_empty();
                Operation::Ingest(keyspace_index, ingestible_changes(changes.filter(is_valid)))
            }
            5 | 6 => {
                let (from, to) = (self.random_read_target(), self.random_keyspace());
                // Counter values may only be ingested into a counter keyspace.
                let to = if has_counters(from.keyspace_index) || has_counters(to) {
                    from.keyspace_index
                } else {
                    to
                };
                Operation::ExportAndIngest(from, self.keys.random_range(self.random), to)
            }
            _ => {
                let options = Box::new(random_keyspace_options(self.random));
                Operation::SetOptions(
                    self.random_keyspace(),
                    self.random.one_in(2).then_some(options),
                )
            }
        }
    }

    /// Returns a large batch. It has no merges, because a batch with merges never bypasses the
    /// memtable.
    fn large_batch(&mut self) -> Operation {
        let (mut changes, mut bytes) = (Vec::new(), 0);
        while bytes < LARGE_BATCH_BYTES {
            let change = self.random_write();
            bytes += change.key.len();
            match &change.kind {
                ChangeKind::Merge(_) => continue,
                ChangeKind::Put(value) => bytes += value.len(),
                ChangeKind::Delete | ChangeKind::DeleteRangeTo(_) => {}
            }
            changes.push(change);
        }
        Operation::Batch(changes)
    }

    fn random_transaction_slot(&mut self) -> usize {
        self.random.below(TRANSACTION_SLOTS as u64) as usize
    }

    fn random_accesses(&mut self) -> Vec<Access> {
        let count = 1 + self.random.below(ACCESSES_MAX);
        let access = |_| match self.random.below(6) {
            0..=2 => Access::Write(self.random_write()),
            3 | 4 => Access::Get(self.random_keyspace(), self.random_key()),
            _ => Access::Range(self.random_keyspace(), self.keys.random_range(self.random)),
        };
        (0..count).map(access).collect()
    }

    fn random_key(&mut self) -> Vec<u8> {
        let mut key = Vec::new();
        self.keys.random_key(self.random, &mut key);
        key
    }

    fn random_key_pair(&mut self) -> (Vec<u8>, Vec<u8>) {
        let (a, b) = (self.random_key(), self.random_key());
        if a < b { (a, b) } else { (b, a) }
    }

    /// Returns a random write. A few have an empty key, which the database must reject.
    fn random_write(&mut self) -> Change {
        let keyspace_index = self.random_keyspace();
        self.random_write_to(keyspace_index)
    }

    fn random_write_to(&mut self, keyspace_index: usize) -> Change {
        let keyspace = keyspace_index as u8;
        if self.random.one_in(30) {
            let (start, end) = self.keys.random_range(self.random);
            return Change::delete_range(keyspace, start, end);
        }
        let key = if self.random.one_in(500) { Vec::new() } else { self.random_key() };
        let operand = Counter::add(self.random.next_u64() as i64);
        match self.random.below(10) {
            0 | 1 => Change::delete(keyspace, key),
            2 if has_counters(keyspace_index) => Change::merge(keyspace, key, operand),
            2 => Change::merge(keyspace, key, &operand[..3]),
            _ if has_counters(keyspace_index) => Change::put(keyspace, key, operand),
            _ => Change::put(keyspace, key, self.keys.random_value(self.random)),
        }
    }

    fn random_keyspace(&mut self) -> usize {
        self.random.below(self.keyspace_count as u64) as usize
    }

    fn random_read_target(&mut self) -> ReadTarget {
        let slot = self.random.one_in(3).then(|| self.random.below(SNAPSHOT_SLOTS));
        ReadTarget { keyspace_index: self.random_keyspace(), slot }
    }

    fn random_bound(&mut self, key: Vec<u8>) -> Bound<Vec<u8>> {
        match self.random.below(3) {
            0 => Bound::Included(key),
            1 => Bound::Excluded(key),
            _ => Bound::Unbounded,
        }
    }

    fn random_cursor_move(&mut self) -> CursorMove {
        match self.random.below(16) {
            0 => CursorMove::First,
            1 => CursorMove::Last,
            2 | 3 => CursorMove::Seek(self.random_key()),
            4 | 5 => CursorMove::SeekForPrev(self.random_key()),
            6..=10 => CursorMove::Next,
            _ => CursorMove::Prev,
        }
    }
}
