//! Suite 9: model-based testing. Runs random operations and compares every result with an oracle,
//! an in-memory multi-version sorted map.
//!
//! Each case runs 50,000 operations on one simulated disk. They cover:
//! - Writes of every kind and durability mode, including merges, batches larger than a memtable,
//!   file ingestion and optimistic transactions.
//! - Reads of every kind, with long-lived snapshots, cursors and pinned values.
//! - TTL expiry, compaction filters, option changes and a change feed consumer.
//! - Blob files, changes of their options, and reads of inline values.
//! - Clean closes and process crashes, some followed by a read-only open.
//! - A raise of the format version, which nothing else may change.
//!
//! Some cases leave out a random half of these. Every case ends with a load of a random shape,
//! after which the database must settle.
//!
//! Size limits are small enough to fill up to 7 levels. The suite also reports its coverage, such
//! as the levels that served reads, compactions, dropped tombstones and versions kept for
//! snapshots.

mod blob_files;
mod compaction_filter;
mod coverage;
mod cursor;
mod feed_consumer;
mod harness;
mod oracle;
mod reads;
mod span;
mod transactions;
mod ttl;
mod writes;

use crate::runner::{CaseStatus, Counters, Random, Suite, TestFailure};
use crate::workload::{
    BLOB_FLUSHES, BLOB_RELOCATIONS, check_settling, count_blob_jobs, swarm_weights,
};
use blob_files::BlobModel;
use harness::Harness;

pub(super) const SUITE: Suite = Suite {
    number: 9,
    name: "model",
    guarantee: "Every read returns what a multi-version sorted map would return, regardless of \
        flushes, compactions and restarts",
    unit: "operations",
    ci_cases: 24,
    nightly_units: 1_000_000_000,
    required_counters: &[BLOB_FLUSHES, BLOB_RELOCATIONS, "inline_prefixes"],
    parallel: true,
    run: |seed, counters| count_blob_jobs(counters, |counters| run(seed, counters)),
};

/// The number of operations per case. Each write, each key read and each cursor move counts as one.
const OPERATIONS_PER_CASE: u64 = 50_000;
/// The size of the load that follows. It must hold more long keys than the smallest memory limit
/// lets the index of one table have.
const SHAPE_BYTES: u64 = 4 << 20;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum OperationKind {
    Put,
    Delete,
    DeleteRange,
    Merge,
    Batch,
    LargeBatch,
    Ingest,
    Transaction,
    InvalidWrite,
    Get,
    MultiGet,
    Cursor,
    ResumeCursor,
    Range,
    PinValue,
    Snapshot,
    ConsumeFeed,
    BackgroundStep,
    WaitForCompactions,
    AdvanceTime,
    Flush,
    CompactRange,
    Compact,
    CreateKeyspace,
    DropKeyspace,
    SetGuardKeys,
    SetOptions,
    Checkpoint,
    Reopen,
}

/// The relative frequency of each operation.
const WEIGHTS: [(OperationKind, u64); 29] = [
    (OperationKind::Put, 34_000),
    (OperationKind::Delete, 9_000),
    (OperationKind::DeleteRange, 600),
    (OperationKind::Merge, 2_000),
    (OperationKind::Batch, 2_000),
    (OperationKind::LargeBatch, 10),
    (OperationKind::Ingest, 60),
    (OperationKind::Transaction, 1_500),
    (OperationKind::InvalidWrite, 20),
    (OperationKind::Get, 40_000),
    (OperationKind::MultiGet, 1_500),
    (OperationKind::Cursor, 1_500),
    (OperationKind::ResumeCursor, 600),
    (OperationKind::Range, 600),
    (OperationKind::PinValue, 100),
    (OperationKind::Snapshot, 200),
    (OperationKind::ConsumeFeed, 100),
    (OperationKind::BackgroundStep, 3_000),
    (OperationKind::WaitForCompactions, 10),
    (OperationKind::AdvanceTime, 150),
    (OperationKind::Flush, 60),
    (OperationKind::CompactRange, 12),
    (OperationKind::Compact, 3),
    (OperationKind::CreateKeyspace, 6),
    (OperationKind::DropKeyspace, 3),
    (OperationKind::SetGuardKeys, 6),
    (OperationKind::SetOptions, 6),
    (OperationKind::Checkpoint, 3),
    (OperationKind::Reopen, 15),
];

fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    let mut harness = Harness::new(Random::scrambled(seed), BlobModel::new(seed))?;
    let result = run_operations(&mut harness, &swarm_weights(seed, WEIGHTS));
    counters.record_checked(harness.operation_count);
    result.map_err(|(kind, failure)| {
        format!("operation {} ({kind:?}): {failure}", harness.operation_count)
    })?;
    harness.finish(counters)?;
    check_settling(&harness.disk, &harness.options, (seed, SHAPE_BYTES), counters)?;
    Ok(CaseStatus::Passed)
}

fn run_operations(
    harness: &mut Harness,
    weights: &[(OperationKind, u64)],
) -> Result<(), (OperationKind, TestFailure)> {
    while harness.operation_count < OPERATIONS_PER_CASE {
        let kind = harness.random.weighted(weights);
        harness.operation_count += 1;
        harness.execute(kind).map_err(|failure| (kind, failure))?;
    }
    Ok(())
}

impl Harness {
    fn execute(&mut self, kind: OperationKind) -> Result<(), TestFailure> {
        match kind {
            OperationKind::Put => self.put(),
            OperationKind::Delete => self.delete(),
            OperationKind::DeleteRange => self.delete_range(),
            OperationKind::Merge => self.merge(),
            OperationKind::Batch => self.write_batch(),
            OperationKind::LargeBatch => self.write_large_batch(),
            OperationKind::Ingest => self.ingest(),
            OperationKind::Transaction => self.transaction(),
            OperationKind::InvalidWrite => self.invalid_write(),
            OperationKind::Get => self.get(),
            OperationKind::MultiGet => self.multi_get(),
            OperationKind::Cursor => self.open_cursor(),
            OperationKind::ResumeCursor => self.resume_cursor(),
            OperationKind::Range => self.range(),
            OperationKind::PinValue => self.pin_value(),
            OperationKind::Snapshot => self.take_or_release_snapshot(),
            OperationKind::ConsumeFeed => self.consume_feed(),
            OperationKind::BackgroundStep => self.background_step(),
            OperationKind::WaitForCompactions => self.wait_for_compactions(),
            OperationKind::AdvanceTime => self.advance_time(),
            OperationKind::Flush => self.flush(),
            OperationKind::CompactRange => self.compact_range(),
            OperationKind::Compact => self.compact(),
            OperationKind::CreateKeyspace => self.create_keyspace(),
            OperationKind::DropKeyspace => self.drop_keyspace(),
            OperationKind::SetGuardKeys => self.set_random_guard_keys(),
            OperationKind::SetOptions => self.set_options(),
            OperationKind::Checkpoint => self.checkpoint(),
            OperationKind::Reopen => self.reopen(),
        }
    }
}
