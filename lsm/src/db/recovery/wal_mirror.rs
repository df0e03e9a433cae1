//! A secondary's copy of the primary's unflushed commits.
//!
//! Records are first read into a queue, which is fast and needs no manifest. They enter the
//! memtables once the caller has a manifest that matches them. The memtables are switched where the
//! primary switched its own, so a flush makes whole generations obsolete.

use crate::base::error::{Error, Result};
use crate::base::key::SequenceNumber;
use crate::base::options::Options;
use crate::db::install::{apply_batch, batch_cost};
use crate::db::recovery::replay::validate_record;
use crate::file::wal::{Lsn, RecordOrder, TailEnd, TailRecord, WalStart, WalTail};
use crate::format::batch::BatchSummary;
use crate::io::Disk;
use crate::mem::arena::ArenaPool;
use crate::mem::generation::Generation;
use crate::mem::memtable::Memtable;
use crate::version::set::VersionSet;
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

/// A record that has been read but not inserted. See [`TailRecord`].
struct QueuedRecord {
    lsn: Lsn,
    sealed_lsn: Lsn,
    time_millis: Option<u64>,
    sequence: SequenceNumber,
    count: u32,
    batch: Box<[u8]>,
}

impl QueuedRecord {
    fn bytes(&self) -> u64 {
        (size_of::<QueuedRecord>() + self.batch.len()) as u64
    }
}

/// A generation, with the LSNs of its first and last record.
struct MirroredGeneration {
    generation: Arc<Generation>,
    first_lsn: Lsn,
    last_lsn: Lsn,
}

/// The records from the start of the primary's WAL up to the last read.
pub(super) struct WalMirror {
    arenas: Arc<ArenaPool>,
    memtable_bytes: usize,
    bytes_max: u64,
    tail: WalTail,
    queue: VecDeque<QueuedRecord>,
    /// Oldest first.
    generations: Vec<MirroredGeneration>,
    order: RecordOrder,
    /// The last sequence number that was inserted.
    pub(super) last_sequence: SequenceNumber,
    pub(super) inserted_records: u64,
}

impl WalMirror {
    pub(super) fn new(arenas: Arc<ArenaPool>, options: &Options) -> WalMirror {
        WalMirror {
            arenas,
            memtable_bytes: options.write_buffer_bytes() as usize,
            bytes_max: options.own_memory_limit(),
            tail: WalTail::new(WalStart { epoch: 0, lsn: 0 }),
            queue: VecDeque::new(),
            generations: Vec::new(),
            order: RecordOrder::default(),
            last_sequence: 0,
            inserted_records: 0,
        }
    }

    /// Discards all records. The next read begins at `start`.
    pub(super) fn restart(&mut self, start: WalStart) {
        self.tail = WalTail::new(start);
        self.queue.clear();
        self.generations.clear();
        (self.order, self.last_sequence) = (RecordOrder::default(), 0);
    }

    /// Discards the records before `start`, which are in tables now.
    pub(super) fn discard_before(&mut self, start: WalStart) {
        self.queue.retain(|record| record.lsn >= start.lsn);
        self.generations.retain(|generation| generation.last_lsn >= start.lsn);
        // A memtable switch at the very end of a WAL frame leaves no Seal.
        let is_partly_flushed = self.generations.first().is_some_and(|it| it.first_lsn < start.lsn);
        if start.epoch != self.tail.epoch() || start.lsn > self.tail.lsn() || is_partly_flushed {
            self.restart(start);
        }
    }

    /// Queues the records up to the end of the WAL.
    ///
    /// # Errors
    /// Those of [`WalTail::read`], and [`Error::InvalidOption`] if the records exceed the memory
    /// limit. The mirror must then be restarted.
    pub(super) fn read(&mut self, disk: &dyn Disk, directory: &Path) -> Result<TailEnd> {
        let inserted = self.generations.iter().map(|it| it.generation.used_bytes() as u64);
        let mut bytes: u64 = inserted.chain(self.queue.iter().map(QueuedRecord::bytes)).sum();
        let end = self.tail.read(disk, directory, &mut |found| {
            let TailRecord { record, sealed_lsn, time_millis } = found;
            let (lsn, sequence, count) = (record.lsn, record.sequence, record.count);
            let batch = record.batch.into();
            let record = QueuedRecord { lsn, sealed_lsn, time_millis, sequence, count, batch };
            bytes += record.bytes();
            self.queue.push_back(record);
            if bytes > self.bytes_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if bytes > self.bytes_max {
            let detail = format!(
                "{} bytes is too small to hold the primary's unflushed writes; use at least the \
                 primary's limit",
                self.bytes_max
            );
            return Err(Error::invalid_option("memory_limit", detail));
        }
        Ok(end)
    }

    /// Inserts the queued records that precede `end_lsn` or the last sequence number of `versions`.
    /// Published read states share the newest memtables, but do not see the new sequence numbers.
    ///
    /// # Errors
    /// [`Error::Corruption`] for an invalid record. The mirror must then be restarted.
    pub(super) fn insert(
        &mut self,
        end_lsn: Lsn,
        versions: &VersionSet,
        directory: &Path,
    ) -> Result<()> {
        if let Some(MirroredGeneration { generation, .. }) = self.generations.last_mut() {
            for id in versions.keyspaces().ids() {
                if generation.memtable(id).is_none() {
                    *generation = Arc::new(generation.with_keyspace(id));
                }
            }
        }
        let is_due =
            |it: &&QueuedRecord| it.lsn < end_lsn || it.sequence <= versions.last_sequence();
        for _ in 0..self.queue.iter().take_while(is_due).count() {
            let Some(record) = self.queue.pop_front() else { break };
            let QueuedRecord { sequence, count, ref batch, .. } = record;
            let last_keyspace_id = versions.last_keyspace_id();
            validate_record(&mut self.order, last_keyspace_id, directory, sequence, count, batch)?;
            apply_batch(self.generation_for(&record, versions)?, batch, count, sequence);
            self.last_sequence = sequence + u64::from(count) - 1;
            self.inserted_records += 1;
            if let Some(millis) = record.time_millis {
                versions.timeline().add_wal_mark(millis, self.last_sequence);
            }
        }
        self.queue.shrink_to_fit();
        Ok(())
    }

    /// Assigns `record` to the newest generation, or to a new one.
    fn generation_for(
        &mut self,
        record: &QueuedRecord,
        versions: &VersionSet,
    ) -> Result<&Generation> {
        let cost = batch_cost(&BatchSummary::read(&record.batch, record.count));
        let newest = self.generations.last();
        if newest.is_none_or(|it| it.first_lsn < record.sealed_lsn || !it.generation.has_room(cost))
        {
            let number = newest.map_or(1, |newest| newest.generation.number() + 1);
            let arena =
                self.arenas.take(self.memtable_bytes.max(cost + Memtable::insert_cost(0, 0)))?;
            let generation = Arc::new(Generation::new(number, arena, versions.keyspaces().ids()));
            let first_lsn = record.lsn;
            self.generations.push(MirroredGeneration {
                generation,
                first_lsn,
                last_lsn: first_lsn,
            });
        }
        let newest = self.generations.last_mut().expect("a generation exists now");
        newest.last_lsn = record.lsn;
        Ok(&newest.generation)
    }

    /// Returns the generations, newest first.
    pub(super) fn generations(&self) -> Vec<Arc<Generation>> {
        self.generations.iter().rev().map(|it| Arc::clone(&it.generation)).collect()
    }
}
