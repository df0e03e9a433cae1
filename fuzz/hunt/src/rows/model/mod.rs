//! Suite 9: model-based testing. Runs random operations and compares every result with an oracle,
//! an in-memory multi-version sorted map.
//!
//! Each case runs 50,000 operations on one simulated disk. They cover:
//! - Writes of every kind and durability mode, including merges, batches larger than a memtable,
//!   file ingestion and optimistic transactions.
//! - Reads of every kind, with long-lived snapshots, cursors and pinned values.
//! - TTL expiry, compaction filters, option changes and a change feed consumer.
//! - Clean closes and process crashes, some followed by a read-only open.
//!
//! Size limits are small enough to fill up to 7 levels. The suite also reports its coverage, such
//! as the levels that served reads, compactions, dropped tombstones and versions kept for
//! snapshots.

mod coverage;
mod follower;
mod lifetimes;
mod marks;
mod oracle;
mod reads;
mod span;
mod transactions;
mod walk;
mod world;
mod writes;

use crate::drive::{Case, Random, Failure, Row, Tally};
use world::World;

pub(super) const ROW: Row = Row {
    number: 9,
    name: "model",
    promise: "Every read returns what a multi-version sorted map would return, regardless of flushes, compactions and restarts",
    unit: "operations",
    ci_cases: 24,
    nightly: 1_000_000_000,
    parallel: true,
    run,
};

/// The number of operations per case. Each write, each key read and each cursor move counts as one.
const OPERATIONS: u64 = 50_000;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Kind {
    Put,
    Delete,
    DeleteRange,
    Merge,
    Batch,
    LargeBatch,
    Ingest,
    Transaction,
    Refused,
    Get,
    MultiGet,
    Walk,
    WalkOn,
    Range,
    Pin,
    Snapshot,
    Follow,
    Step,
    Settle,
    Pass,
    Flush,
    CompactRange,
    Compact,
    CreateKeyspace,
    DropKeyspace,
    GuardKeys,
    SetOptions,
    Checkpoint,
    Reopen,
}

/// The relative frequency of each operation.
const WEIGHTS: [(Kind, u64); 29] = [
    (Kind::Put, 34_000),
    (Kind::Delete, 9_000),
    (Kind::DeleteRange, 600),
    (Kind::Merge, 2_000),
    (Kind::Batch, 2_000),
    (Kind::LargeBatch, 10),
    (Kind::Ingest, 60),
    (Kind::Transaction, 1_500),
    (Kind::Refused, 20),
    (Kind::Get, 40_000),
    (Kind::MultiGet, 1_500),
    (Kind::Walk, 1_500),
    (Kind::WalkOn, 600),
    (Kind::Range, 600),
    (Kind::Pin, 100),
    (Kind::Snapshot, 200),
    (Kind::Follow, 100),
    (Kind::Step, 3_000),
    (Kind::Settle, 10),
    (Kind::Pass, 150),
    (Kind::Flush, 60),
    (Kind::CompactRange, 12),
    (Kind::Compact, 3),
    (Kind::CreateKeyspace, 6),
    (Kind::DropKeyspace, 3),
    (Kind::GuardKeys, 6),
    (Kind::SetOptions, 6),
    (Kind::Checkpoint, 3),
    (Kind::Reopen, 15),
];

fn run(seed: u64, tally: &mut Tally) -> Result<Case, Failure> {
    let mut world = World::new(Random::scrambled(seed))?;
    let result = live(&mut world);
    tally.checked(world.operations);
    result.map_err(|(kind, failure)| {
        format!("operation {} ({kind:?}): {failure}", world.operations)
    })?;
    world.finish(tally)?;
    Ok(Case::Done)
}

fn live(world: &mut World) -> Result<(), (Kind, Failure)> {
    while world.operations < OPERATIONS {
        let kind = world.random.weighted(&WEIGHTS);
        world.operations += 1;
        world.operate(kind).map_err(|failure| (kind, failure))?;
    }
    Ok(())
}

impl World {
    fn operate(&mut self, kind: Kind) -> Result<(), Failure> {
        match kind {
            Kind::Put => self.put(),
            Kind::Delete => self.delete(),
            Kind::DeleteRange => self.delete_range(),
            Kind::Merge => self.merge(),
            Kind::Batch => self.batch(),
            Kind::LargeBatch => self.large_batch(),
            Kind::Ingest => self.ingest(),
            Kind::Transaction => self.transaction(),
            Kind::Refused => self.refused(),
            Kind::Get => self.get(),
            Kind::MultiGet => self.multi_get(),
            Kind::Walk => self.walk(),
            Kind::WalkOn => self.walk_on(),
            Kind::Range => self.range(),
            Kind::Pin => self.pin(),
            Kind::Snapshot => self.snapshot(),
            Kind::Follow => self.follow(),
            Kind::Step => self.step(),
            Kind::Settle => self.settle(),
            Kind::Pass => self.pass(),
            Kind::Flush => self.flush(),
            Kind::CompactRange => self.compact_range(),
            Kind::Compact => self.compact(),
            Kind::CreateKeyspace => self.create_keyspace(),
            Kind::DropKeyspace => self.drop_keyspace(),
            Kind::GuardKeys => self.guard_keys(),
            Kind::SetOptions => self.set_options(),
            Kind::Checkpoint => self.checkpoint(),
            Kind::Reopen => self.reopen(),
        }
    }
}
