//! The workloads of the I/O fault suites. Each is a short script that stresses one part of the
//! storage engine, plus the disk image on which it starts.
//!
//! Each workload has several variants, which differ in their random seed and their blob options. A
//! variant's disk image is built once and copied for every run. Two fault-free runs record its disk
//! calls and check that they are deterministic.

use super::blobs::BlobOptions;
use super::commit_tracker::{CommitTracker, CrashKind};
use super::consequence::TargetFile;
use super::options::tiny_options;
use super::probe::{FaultProbe, MAP_UNSUPPORTED_ERRNO};
use super::script::{ScriptBuilder, Step};
use super::script_runner::ScriptRunner;
use crate::runner::{Random, TestFailure};
use std::fmt;
use std::sync::OnceLock;
use treering_lsm::io::sim::{Call, Fault, LossModel, SimDisk};
use treering_lsm::{Durability, Options};

/// The maximum number of disk calls in a fault-free run.
const CALLS_MAX: usize = 100_000;

/// The number of variants of each workload.
pub const VARIANT_COUNT: u64 = 5;

/// The state in which the setup script leaves the disk.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum InitialState {
    /// There is no setup script, and the disk is empty.
    Empty,
    /// The database was closed.
    Closed,
    /// The process was killed.
    Killed,
}

struct WorkloadPlan {
    options: Options,
    /// True if the file system does not support shared mappings.
    no_shared_maps: bool,
    initial_state: InitialState,
    setup: Vec<Step>,
    steps: Vec<Step>,
}

/// A named generator of scripts.
#[derive(Clone, Copy)]
pub struct Workload {
    /// The workload's name in result lines.
    pub name: &'static str,
    plan: fn(&mut ScriptBuilder) -> WorkloadPlan,
}

impl fmt::Debug for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// All workloads. Their names appear in the counters of result lines.
pub const WORKLOADS: [Workload; 13] = [
    Workload { name: "birth", plan: creation },
    Workload { name: "synced", plan: synced },
    Workload { name: "buffered", plan: buffered },
    Workload { name: "compaction", plan: compaction },
    Workload { name: "reads", plan: reads },
    Workload { name: "keyspaces", plan: keyspaces },
    Workload { name: "recovery", plan: recovery },
    Workload { name: "snapshots", plan: snapshots },
    Workload { name: "batches", plan: batches },
    Workload { name: "direct", plan: direct },
    Workload { name: "manifest", plan: manifest },
    Workload { name: "reopening", plan: reopening },
    Workload { name: "plain_ring", plan: no_shared_maps },
];

impl WorkloadPlan {
    fn with_defaults(builder: &mut ScriptBuilder, setup: Vec<Step>) -> WorkloadPlan {
        let steps = builder.take_steps();
        WorkloadPlan {
            options: tiny_options(),
            no_shared_maps: false,
            initial_state: InitialState::Closed,
            setup,
            steps,
        }
    }
}

/// Returns a setup script that creates a few tables in both keyspaces.
fn setup_tables(builder: &mut ScriptBuilder) -> Vec<Step> {
    builder.add(Step::CreateKeyspace(1));
    for _ in 0..60 {
        builder.write_small(10);
    }
    builder.add(Step::Flush);
    builder.add(Step::WaitForCompactions);
    builder.take_steps()
}

/// Creates a database on an empty disk.
fn creation(builder: &mut ScriptBuilder) -> WorkloadPlan {
    builder.add(Step::CreateKeyspace(1));
    for _ in 0..30 {
        builder.write_small(4);
    }
    builder.add(Step::Reopen);
    for _ in 0..20 {
        builder.write_small(4);
    }
    builder.add(Step::Flush);
    builder.add(Step::Close);
    WorkloadPlan {
        initial_state: InitialState::Empty,
        ..WorkloadPlan::with_defaults(builder, Vec::new())
    }
}

/// Writes with frequent syncs: half of the commits are synced.
fn synced(builder: &mut ScriptBuilder) -> WorkloadPlan {
    let setup = setup_tables(builder);
    for _ in 0..120 {
        builder.write_small(2);
        if builder.random.one_in(4) {
            builder.add(Step::Background(1));
        }
    }
    WorkloadPlan::with_defaults(builder, setup)
}

/// Makes buffered writes, interleaved with background WAL draining and flushes.
fn buffered(builder: &mut ScriptBuilder) -> WorkloadPlan {
    let setup = setup_tables(builder);
    for _ in 0..110 {
        let count = 1 + builder.random.below(8);
        builder.write(Durability::Buffered, count, 5, 600);
        if builder.random.one_in(3) {
            builder.add(Step::Background(1));
        }
    }
    builder.write_small(1);
    WorkloadPlan::with_defaults(builder, setup)
}

/// Alternates writes, flushes and compactions.
fn compaction(builder: &mut ScriptBuilder) -> WorkloadPlan {
    let setup = setup_tables(builder);
    for round in 0..6 {
        for _ in 0..25 {
            builder.write_small(20);
        }
        builder.add(Step::Flush);
        builder.add(if round % 3 == 2 { Step::Compact } else { Step::WaitForCompactions });
    }
    builder.add(Step::Verify);
    WorkloadPlan::with_defaults(builder, setup)
}

/// Makes every kind of read with a cold cache, and few writes.
fn reads(builder: &mut ScriptBuilder) -> WorkloadPlan {
    builder.add(Step::CreateKeyspace(1));
    for _ in 0..5 {
        for _ in 0..40 {
            builder.write(Durability::Buffered, 4, 5, 300);
        }
        builder.add(Step::Flush);
    }
    builder.add(Step::WaitForCompactions);
    let setup = builder.take_steps();
    for round in 0..6 {
        builder.get(12);
        builder.multi_get(12);
        builder.scan(round == 0);
        builder.seek(4);
        builder.write_small(2);
        if round == 3 {
            // Reopen to empty the cache.
            builder.add(Step::Reopen);
        }
    }
    builder.add(Step::Verify);
    WorkloadPlan::with_defaults(builder, setup)
}

/// Creates keyspaces and writes to them.
fn keyspaces(builder: &mut ScriptBuilder) -> WorkloadPlan {
    let setup = setup_tables(builder);
    for number in 2..6 {
        builder.add(Step::CreateKeyspace(number));
        builder.keyspace_count = number + 1;
        for _ in 0..12 {
            builder.write_small(4);
        }
        if number % 2 == 0 {
            builder.add(Step::Flush);
        }
    }
    builder.add(Step::Reopen);
    builder.get(10);
    builder.add(Step::Compact);
    WorkloadPlan::with_defaults(builder, setup)
}

/// Recovers from a kill that left several memtables' worth of synced and unsynced data in the WAL.
fn recovery(builder: &mut ScriptBuilder) -> WorkloadPlan {
    let mut setup = setup_tables(builder);
    for _ in 0..150 {
        builder.write(Durability::Buffered, 3, 5, 400);
        if builder.random.one_in(20) {
            builder.write_small(1);
        }
    }
    setup.extend(builder.take_steps());
    builder.get(6);
    for _ in 0..10 {
        builder.write_small(3);
    }
    builder.add(Step::WaitForCompactions);
    builder.scan(true);
    builder.add(Step::Reopen);
    builder.multi_get(6);
    WorkloadPlan {
        initial_state: InitialState::Killed,
        ..WorkloadPlan::with_defaults(builder, setup)
    }
}

/// Compacts tombstones and old versions while snapshots are taken and released.
fn snapshots(builder: &mut ScriptBuilder) -> WorkloadPlan {
    let setup = setup_tables(builder);
    for round in 0..5 {
        for _ in 0..20 {
            builder.write(Durability::Buffered, 5, 2, 150);
        }
        builder.add(Step::TakeSnapshot);
        builder.add(Step::Flush);
        builder.add(if round % 2 == 0 { Step::WaitForCompactions } else { Step::Compact });
        builder.add(Step::ScanSnapshots);
        if round >= 2 {
            builder.add(Step::ReleaseSnapshot);
        }
    }
    builder.write_small(1);
    WorkloadPlan::with_defaults(builder, setup)
}

/// Writes batches that are larger than a memtable, and larger than half of the WAL ring buffer.
fn batches(builder: &mut ScriptBuilder) -> WorkloadPlan {
    let setup = setup_tables(builder);
    for round in 0..12 {
        let durability = if round % 3 == 0 { Durability::Sync } else { Durability::Buffered };
        let value_bytes = [2_000, 8_000, 600][round % 3];
        builder.write(durability, 30, 8, value_bytes);
        builder.write_small(4);
        builder.add(Step::Background(1));
    }
    builder.add(Step::Flush);
    builder.get(6);
    WorkloadPlan::with_defaults(builder, setup)
}

/// Reads and writes tables with direct I/O.
fn direct(builder: &mut ScriptBuilder) -> WorkloadPlan {
    let setup = setup_tables(builder);
    for _ in 0..4 {
        for _ in 0..20 {
            builder.write_small(6);
        }
        builder.add(Step::Flush);
        builder.get(6);
        builder.multi_get(8);
    }
    builder.add(Step::Compact);
    builder.scan(true);
    builder.add(Step::Reopen);
    builder.seek(3);
    let mut plan = WorkloadPlan::with_defaults(builder, setup);
    plan.options.direct_io = true;
    plan
}

/// Forces a manifest rollover with very long keys. Compactions are held off, because they would
/// shrink the manifest.
fn manifest(builder: &mut ScriptBuilder) -> WorkloadPlan {
    builder.key_prefix = vec![b'k'; 60_000];
    builder.keyspace_count = 1;
    let mut plan = WorkloadPlan::with_defaults(builder, Vec::new());
    plan.options.default_keyspace.level0_tables = 64;
    for _ in 0..11 {
        builder.write(Durability::Buffered, 1, 50, 100);
        builder.write_small(3);
        builder.add(Step::Flush);
    }
    builder.add(Step::Reopen);
    builder.get(2);
    plan.steps = builder.take_steps();
    plan
}

/// Closes and reopens the database repeatedly.
fn reopening(builder: &mut ScriptBuilder) -> WorkloadPlan {
    let setup = setup_tables(builder);
    for _ in 0..4 {
        for _ in 0..10 {
            builder.write_small(8);
        }
        builder.add(Step::Background(1));
        builder.add(Step::Reopen);
    }
    builder.write_small(3);
    builder.add(Step::Close);
    WorkloadPlan::with_defaults(builder, setup)
}

/// Runs on a file system without shared mappings, so every commit is written directly to its WAL
/// segment.
fn no_shared_maps(builder: &mut ScriptBuilder) -> WorkloadPlan {
    let setup = setup_tables(builder);
    for _ in 0..80 {
        builder.write_small(5);
        if builder.random.one_in(6) {
            builder.add(Step::Background(1));
        }
    }
    builder.write(Durability::Buffered, 30, 8, 8_000);
    builder.add(Step::Reopen);
    builder.write_small(2);
    WorkloadPlan { no_shared_maps: true, ..WorkloadPlan::with_defaults(builder, setup) }
}

/// One variant of a workload, with its initial disk image and the trace of a fault-free run.
#[derive(Debug)]
pub struct PreparedWorkload {
    /// The workload's name.
    pub name: &'static str,
    /// The options with which to open the database.
    pub options: Options,
    /// The script.
    pub steps: Vec<Step>,
    /// Every disk call of a fault-free run.
    pub trace: Vec<(Call, TargetFile)>,
    /// The first marker number that the script does not use.
    pub next_marker_number: usize,
    tracker: CommitTracker,
    disk: SimDisk,
    no_shared_maps: bool,
}

impl PreparedWorkload {
    /// Builds the initial disk image for a variant, and runs the script twice without faults.
    ///
    /// # Errors
    /// Fails if a run fails, or if the two runs make different disk calls.
    pub fn new(
        workload: &Workload,
        variant: u64,
        blobs: BlobOptions,
    ) -> Result<PreparedWorkload, TestFailure> {
        let with_context = |failure| format!("{} without faults: {failure}", workload.name);
        let mut builder = ScriptBuilder::new(Random::scrambled(variant));
        let mut plan = (workload.plan)(&mut builder);
        blobs.apply_to(&mut plan.options.default_keyspace);
        let next_marker_number = builder.next_marker_number();
        let disk = SimDisk::new(variant);
        let mut prepared = PreparedWorkload {
            name: workload.name,
            options: plan.options,
            steps: plan.steps,
            trace: Vec::new(),
            next_marker_number,
            tracker: CommitTracker::default(),
            disk: disk.clone(),
            no_shared_maps: plan.no_shared_maps,
        };
        if plan.initial_state != InitialState::Empty {
            let probe = FaultProbe::arm(&disk, None, CALLS_MAX);
            let tracker = CommitTracker::default();
            let mut runner = ScriptRunner::new(&disk, &probe, None, &prepared.options, tracker);
            runner.run(&plan.setup).map_err(with_context)?;
            prepared.disk = disk.after_kill();
            if plan.initial_state == InitialState::Closed {
                runner.run_step(&Step::Close).map_err(with_context)?;
                prepared.disk = disk.after_power_cut(variant, LossModel::DropAll);
            }
            prepared.tracker = runner.tracker.clone();
        }
        let (trace, hash) = prepared.run_without_faults().map_err(with_context)?;
        let (_, second_hash) = prepared.run_without_faults().map_err(with_context)?;
        if hash != second_hash {
            return Err(with_context("the second run made different disk calls".to_owned()));
        }
        prepared.trace = trace;
        Ok(prepared)
    }

    /// Returns copies of the initial disk and its commit tracker, for one run.
    pub fn fresh_copy(&self) -> (SimDisk, CommitTracker) {
        (self.disk.after_kill(), self.tracker.clone())
    }

    /// Disables shared mappings on `disk` if the workload requires it. Call this after arming the
    /// probe.
    pub fn restrict_disk(&self, disk: &SimDisk) {
        if self.no_shared_maps {
            disk.fail_matching(
                |call, _| call == Call::Map,
                Fault::Error(MAP_UNSUPPORTED_ERRNO),
                false,
            );
        }
    }

    fn run_without_faults(&self) -> Result<(Vec<(Call, TargetFile)>, u64), TestFailure> {
        let (disk, tracker) = self.fresh_copy();
        let probe = FaultProbe::arm(&disk, None, CALLS_MAX);
        self.restrict_disk(&disk);
        let mut runner = ScriptRunner::new(&disk, &probe, None, &self.options, tracker);
        runner.run(&self.steps)?;
        let (trace, hash) = (probe.trace(), disk.trace());
        if let Some(contents) = runner.contents()? {
            runner.tracker.check(&contents, CrashKind::Kill)?;
        }
        Ok((trace, hash))
    }
}

/// Returns the blob options of a variant. Every workload runs with each of the three. The
/// `io-error` regression seeds that predate blob files select variants without them.
fn blob_options(workload_index: usize, variant: u64) -> BlobOptions {
    match (workload_index as u64 + variant) % 3 {
        0 => BlobOptions::OFF,
        1 => BlobOptions::SMALLEST,
        _ => BlobOptions { min_bytes: Some(100), inline_bytes: 8, is_uncompressed: false },
    }
}

/// Returns all workloads of variant `number`, building them on first use. `number` must be below
/// [`VARIANT_COUNT`].
///
/// # Errors
/// Returns the errors of [`PreparedWorkload::new`].
pub fn workloads_of_variant(number: u64) -> Result<&'static [PreparedWorkload], TestFailure> {
    type PreparedVariant = Result<Vec<PreparedWorkload>, TestFailure>;
    static PREPARED: [OnceLock<PreparedVariant>; VARIANT_COUNT as usize] =
        [const { OnceLock::new() }; VARIANT_COUNT as usize];
    let prepare =
        |(index, workload)| PreparedWorkload::new(workload, number, blob_options(index, number));
    let prepare_all = || WORKLOADS.iter().enumerate().map(prepare).collect();
    match PREPARED[number as usize].get_or_init(prepare_all) {
        Ok(workloads) => Ok(workloads),
        Err(failure) => Err(failure.clone()),
    }
}
