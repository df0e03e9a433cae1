//! Generates random lists of operations. Every key, value, bound and cursor move is explicit, so a
//! list has the same meaning under every configuration.
//!
//! A list is divided into phases. No snapshot or transaction is held across the end of a phase, so
//! a configuration may close or crash the database there.

use crate::drive::Random;
use crate::world::{Change, Keys, What, draw_keyspace_options, sorted};
use std::ops::Bound;
use treering_lsm::{Append, Counter, KeyspaceOptions};

/// The maximum number of snapshots held at once.
const SLOTS: u64 = 3;
/// The maximum number of transactions open at once.
pub(super) const TRANSACTIONS: usize = 2;
/// The maximum number of keyspaces. Reducing a list may remove a `CreateKeyspace`, and keyspace
/// indexes then wrap around (see `Runner::keyspace`). With at most 4 keyspaces, a write meant for
/// an append keyspace never wraps to a counter keyspace.
const KEYSPACES_MAX: usize = 4;
/// The size of a large batch. It exceeds the memtable size in some configurations but not in
/// others.
const LARGE_BATCH_BYTES: usize = 20 << 10;
/// The maximum number of changes in one ingest.
const INGESTED_MAX: u64 = 60;
/// The maximum number of accesses in one transaction step or indexed batch.
const ACTS_MAX: u64 = 8;

/// The target of a read: a keyspace and, optionally, the slot of the snapshot to read at.
#[derive(Clone, Copy, Debug)]
pub(super) struct Look {
    pub(super) at: usize,
    pub(super) slot: Option<u64>,
}

/// One cursor movement.
#[derive(Clone, Debug)]
pub(super) enum Move {
    First,
    Last,
    Seek(Vec<u8>),
    SeekForPrev(Vec<u8>),
    Next,
    Prev,
}

/// One read or write in a transaction or an indexed batch.
#[derive(Clone, Debug)]
pub(super) enum Act {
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
    IndexedBatch(Vec<Act>),
    /// Continues the transaction in the given slot, or begins one if the slot is empty.
    Transaction(usize, Vec<Act>),
    /// Commits the transaction in the given slot. Whether it conflicts depends only on the list.
    Commit(usize),
    /// Ingests external SST files that contain the given sorted puts and deletes.
    Ingest(usize, Vec<Change>),
    /// Exports a key range and ingests it into the given keyspace.
    Carry(Look, (Vec<u8>, Vec<u8>), usize),
    Get(Look, Vec<u8>),
    MultiGet(Look, Vec<Vec<u8>>),
    /// Iterates over a range. Each `true` takes an entry from the front, and each `false` takes one
    /// from the back.
    Range(Look, (Bound<Vec<u8>>, Bound<Vec<u8>>), Vec<bool>),
    Prefix(Look, Vec<u8>),
    Walk(Look, (Option<Vec<u8>>, Option<Vec<u8>>), Vec<Move>),
    /// Scans the whole keyspace forward and backward.
    Whole(Look),
    Snapshot(u64),
    Release(u64),
    CreateKeyspace,
    /// Drops the last keyspace.
    DropKeyspace,
    /// Changes the options of a keyspace. `None` restores those of the configuration.
    SetOptions(usize, Option<Box<KeyspaceOptions>>),
    /// Ends a phase.
    Rest,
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
pub(super) fn operator_of(at: usize) -> &'static str {
    if has_counters(at) { Counter::NAME } else { Append::NAME }
}

fn has_counters(at: usize) -> bool {
    !at.is_multiple_of(2)
}

/// Generates a random list that ends with a full scan of every keyspace.
pub(super) fn make_list(random: &mut Random) -> Vec<Step> {
    let length = *random.pick(&[300, 1_000, 3_000]);
    let count = *random.pick(&[20, 200, 1_000, 3_000]);
    let bytes = *random.pick(&[30, 200]);
    let chapter = *random.pick(&[50, 200, 1_000]);
    let mut maker = Maker { random, keys: Keys::new(count, bytes), keyspaces: 1, chapter };
    let mut operations: Vec<Operation> = (0..length).map(|_| maker.operation()).collect();
    operations.push(Operation::Rest);
    let all = (0..maker.keyspaces).map(|at| Operation::Whole(Look { at, slot: None }));
    operations.extend(all);
    let steps = operations.into_iter().enumerate();
    steps.map(|(id, operation)| Step { id: id as u64, operation }).collect()
}

struct Maker<'a> {
    random: &'a mut Random,
    keys: Keys,
    keyspaces: usize,
    /// The average number of operations per phase.
    chapter: u64,
}

impl Maker<'_> {
    fn operation(&mut self) -> Operation {
        if self.random.one_in(self.chapter) {
            return Operation::Rest;
        }
        if self.random.one_in(200) {
            return Operation::Whole(self.look());
        }
        if self.random.one_in(400) && self.keyspaces < KEYSPACES_MAX {
            self.keyspaces += 1;
            return Operation::CreateKeyspace;
        }
        if self.random.one_in(600) && self.keyspaces > 1 {
            self.keyspaces -= 1;
            return Operation::DropKeyspace;
        }
        if self.random.one_in(200) {
            return self.rare();
        }
        match self.random.below(100) {
            0..=39 => Operation::Write(self.write()),
            40..=47 => {
                let count = self.random.below(10);
                Operation::Batch((0..count).map(|_| self.write()).collect())
            }
            48..=67 => Operation::Get(self.look(), self.key()),
            68..=73 => {
                let count = self.random.below(20);
                Operation::MultiGet(self.look(), (0..count).map(|_| self.key()).collect())
            }
            74..=79 => {
                let (low, high) = self.two_keys();
                let ends = (0..self.random.below(50)).map(|_| self.random.one_in(2)).collect();
                Operation::Range(self.look(), (self.bound(low), self.bound(high)), ends)
            }
            80..=82 => {
                let mut prefix = Vec::new();
                self.keys.prefix(self.random, &mut prefix);
                Operation::Prefix(self.look(), prefix)
            }
            83..=90 => {
                let (low, high) = self.two_keys();
                let low = self.random.one_in(3).then_some(low);
                let high = self.random.one_in(3).then_some(high);
                let count = self.random.below(24);
                let moves = (0..count).map(|_| self.a_move()).collect();
                Operation::Walk(self.look(), (low, high), moves)
            }
            91 | 92 => Operation::Snapshot(self.random.below(SLOTS)),
            93 => Operation::Release(self.random.below(SLOTS)),
            94 | 95 => Operation::Transaction(self.transaction(), self.acts()),
            96 => Operation::Commit(self.transaction()),
            97 => Operation::IndexedBatch(self.acts()),
            _ => Operation::Get(self.look(), self.key()),
        }
    }

    /// Returns one of the expensive operations, which are generated rarely.
    fn rare(&mut self) -> Operation {
        match self.random.below(8) {
            0 | 1 => self.large_batch(),
            2..=4 => {
                let at = self.keyspace();
                let changes = (0..self.random.below(INGESTED_MAX)).map(|_| self.write_to(at));
                let is_possible = |change: &Change| !change.key.is_empty();
                Operation::Ingest(at, sorted(changes.filter(is_possible)))
            }
            5 | 6 => {
                let (from, to) = (self.look(), self.keyspace());
                // Counter values may only be ingested into a counter keyspace.
                let to = if has_counters(from.at) || has_counters(to) { from.at } else { to };
                Operation::Carry(from, self.keys.range(self.random), to)
            }
            _ => {
                let drawn = Box::new(draw_keyspace_options(self.random));
                Operation::SetOptions(self.keyspace(), self.random.one_in(2).then_some(drawn))
            }
        }
    }

    /// Returns a large batch. It has no merges, because a batch with merges never bypasses the
    /// memtable.
    fn large_batch(&mut self) -> Operation {
        let (mut changes, mut bytes) = (Vec::new(), 0);
        while bytes < LARGE_BATCH_BYTES {
            let change = self.write();
            bytes += change.key.len();
            match &change.what {
                What::Merge(_) => continue,
                What::Put(value) => bytes += value.len(),
                What::Delete | What::DeleteTo(_) => {}
            }
            changes.push(change);
        }
        Operation::Batch(changes)
    }

    fn transaction(&mut self) -> usize {
        self.random.below(TRANSACTIONS as u64) as usize
    }

    fn acts(&mut self) -> Vec<Act> {
        let count = 1 + self.random.below(ACTS_MAX);
        let act = |_| match self.random.below(6) {
            0..=2 => Act::Write(self.write()),
            3 | 4 => Act::Get(self.keyspace(), self.key()),
            _ => Act::Range(self.keyspace(), self.keys.range(self.random)),
        };
        (0..count).map(act).collect()
    }

    fn key(&mut self) -> Vec<u8> {
        let mut key = Vec::new();
        self.keys.draw(self.random, &mut key);
        key
    }

    fn two_keys(&mut self) -> (Vec<u8>, Vec<u8>) {
        let (a, b) = (self.key(), self.key());
        if a < b { (a, b) } else { (b, a) }
    }

    /// Returns a random write. A few have an empty key, which the database must reject.
    fn write(&mut self) -> Change {
        let at = self.keyspace();
        self.write_to(at)
    }

    fn write_to(&mut self, at: usize) -> Change {
        let keyspace = at as u8;
        if self.random.one_in(30) {
            let (start, end) = self.keys.range(self.random);
            return Change::delete_range(keyspace, start, end);
        }
        let key = if self.random.one_in(500) { Vec::new() } else { self.key() };
        let number = Counter::add(self.random.next_u64() as i64);
        match self.random.below(10) {
            0 | 1 => Change::delete(keyspace, key),
            2 if has_counters(at) => Change::merge(keyspace, key, number),
            2 => Change::merge(keyspace, key, &number[..3]),
            _ if has_counters(at) => Change::put(keyspace, key, number),
            _ => Change::put(keyspace, key, self.keys.value(self.random)),
        }
    }

    fn keyspace(&mut self) -> usize {
        self.random.below(self.keyspaces as u64) as usize
    }

    fn look(&mut self) -> Look {
        let slot = self.random.one_in(3).then(|| self.random.below(SLOTS));
        Look { at: self.keyspace(), slot }
    }

    fn bound(&mut self, key: Vec<u8>) -> Bound<Vec<u8>> {
        match self.random.below(3) {
            0 => Bound::Included(key),
            1 => Bound::Excluded(key),
            _ => Bound::Unbounded,
        }
    }

    fn a_move(&mut self) -> Move {
        match self.random.below(16) {
            0 => Move::First,
            1 => Move::Last,
            2 | 3 => Move::Seek(self.key()),
            4 | 5 => Move::SeekForPrev(self.key()),
            6..=10 => Move::Next,
            _ => Move::Prev,
        }
    }
}
