//! Suite 2: power failures and process crashes at random I/O calls of long random workloads,
//! including during recovery.
//!
//! Each case puts one simulated disk through several crash cycles. A cycle runs random operations
//! until the power fails. It then builds several crash images, which are disk states that a power
//! failure or a process crash could leave, and recovers and checks each one. The last image becomes
//! the disk of the next cycle. Each recovery may itself crash, up to 3 times in a row.
//!
//! Commits contain puts, merges, deletes and range deletes. They use every write path: batches,
//! batches larger than a memtable, indexed batches, transactions and ingested files. Flushes,
//! compactions, option changes and checkpoints run between them. Some commits also write to a
//! keyspace that has a TTL, a compaction filter and guard keys (keys at which tables are split).
//! That keyspace is occasionally dropped and recreated. In 3 cases of 4, values are stored in blob
//! files, whose options also change.
//!
//! Some cases leave out a random half of the operations. Every case ends with a load of a random
//! shape, after which the database must settle.

use crate::runner::{CaseStatus, Counters, Random, Suite, TestFailure};
use crate::workload::{
    BLOB_FLUSHES, BLOB_RELOCATIONS, BlobOptions, Change, ChangeKind, Contents, ExpiringKeyspace,
    History, KEYSPACE_NAMES, ScratchDir, WritePath, check_settling, contents, count_blob_jobs,
    ingestible_changes, open, other_keyspace_options, random_commit, random_keyspace_options,
    swarm_weights, tiny_options,
};
use std::sync::Arc;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{Db, Durability, Environment, Error};

pub(super) const SUITE: Suite = Suite {
    number: 2,
    name: "crash-random",
    guarantee: "After a crash at a random point of a long workload or of recovery, the database \
        opens and holds a prefix of its commits that includes every durable one",
    unit: "images",
    ci_cases: 60,
    nightly_units: 500_000,
    required_counters: &[BLOB_FLUSHES, BLOB_RELOCATIONS],
    parallel: true,
    run: |seed, counters| count_blob_jobs(counters, |counters| run(seed, counters)),
};

/// The number of crash cycles per case.
const CYCLE_COUNT: usize = 8;
/// The maximum number of consecutive crashes during one recovery.
const RECOVERY_CRASHES_MAX: u64 = 3;
/// The number of crash images checked per cycle.
const IMAGES_PER_CYCLE: u64 = 4;
/// The maximum number of random commits that are combined into one ingest.
const INGESTED_COMMITS_MAX: u64 = 12;
/// One in this many commits also writes to the keyspace with a TTL.
const EXPIRING_ONE_IN: u64 = 3;
/// A large batch has this many values, which together exceed a memtable. Their keys are chosen from
/// `LARGE_KEY_COUNT` distinct keys.
const LARGE_VALUE_COUNT: usize = 8;
const LARGE_VALUE_BYTES: usize = 3_000;
const LARGE_KEY_COUNT: u64 = 300;

/// The size of the load that ends a case.
const SHAPE_BYTES: u64 = 512 << 10;

/// The kind of a random operation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum OperationKind {
    Batch,
    LargeBatch,
    IndexedBatch,
    Transaction,
    Ingest,
    BackgroundStep,
    Flush,
    Compact,
    SetOptions,
    Checkpoint,
    DropKeyspace,
    AdvanceClock,
}

/// The relative frequency of each operation.
const WEIGHTS: [(OperationKind, u64); 12] = [
    (OperationKind::Batch, 620),
    (OperationKind::LargeBatch, 8),
    (OperationKind::IndexedBatch, 60),
    (OperationKind::Transaction, 60),
    (OperationKind::Ingest, 16),
    (OperationKind::BackgroundStep, 175),
    (OperationKind::Flush, 25),
    (OperationKind::Compact, 25),
    (OperationKind::SetOptions, 6),
    (OperationKind::Checkpoint, 5),
    (OperationKind::DropKeyspace, 4),
    (OperationKind::AdvanceClock, 8),
];

/// The choices that apply to every cycle of a case.
#[derive(Clone, Copy, Debug)]
struct CaseParameters {
    /// The maximum number of operations per cycle.
    operation_count: usize,
    has_blob_files: bool,
    weights: [(OperationKind, u64); WEIGHTS.len()],
}

fn random_blob_options(random: &mut Random, has_blob_files: bool) -> BlobOptions {
    if has_blob_files { BlobOptions::random_or_off(random) } else { BlobOptions::OFF }
}

fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    let mut random = Random::scrambled(seed);
    let mut disk = SimDisk::new(seed);
    let (mut history, mut expiring) = (History::default(), ExpiringKeyspace::default());
    let has_blob_files = !seed.is_multiple_of(4);
    let mut options = tiny_options();
    random_blob_options(&mut random, has_blob_files).apply_to(&mut options.default_keyspace);
    let db = open(&disk, &options).map_err(|error| format!("initial open failed: {error}"))?;
    let other = random_blob_options(&mut random, has_blob_files).with(other_keyspace_options());
    db.create_keyspace("other", other).map_err(|error| error.to_string())?;
    drop(db);
    let operation_count = if random.one_in(8) { 4_000 } else { 400 };
    let parameters =
        CaseParameters { operation_count, has_blob_files, weights: swarm_weights(seed, WEIGHTS) };
    for cycle in 0..CYCLE_COUNT {
        disk = run_cycle(disk, &mut random, &mut history, &mut expiring, parameters, counters)
            .map_err(|failure| format!("cycle {cycle}: {failure}"))?;
    }
    let db = expiring.open(&disk).map_err(|error| format!("final open failed: {error}"))?;
    expiring.check_all_expired(&db)?;
    check_settling(&disk, &options, (seed, SHAPE_BYTES), counters)?;
    Ok(CaseStatus::Passed)
}

/// Runs one crash cycle: executes operations until the power fails, then recovers and checks each
/// crash image. Returns the disk for the next cycle.
fn run_cycle(
    disk: SimDisk,
    random: &mut Random,
    history: &mut History,
    expiring: &mut ExpiringKeyspace,
    CaseParameters { operation_count, has_blob_files, weights }: CaseParameters,
    counters: &mut Counters,
) -> Result<SimDisk, TestFailure> {
    let db = expiring.open(&disk).map_err(|error| format!("open failed: {error}"))?;
    expiring.create(&db).map_err(|error| error.to_string())?;
    let ios_until_failure = random.below(1 + random.clone().below(operation_count as u64 * 2));
    disk.cut_power_at(disk.io_count() + ios_until_failure);
    let mut cycle = Cycle { disk: &disk, db: &db, history, expiring, random, has_blob_files };
    for _ in 0..operation_count {
        let kind = cycle.random.weighted(&weights);
        match cycle.execute(kind) {
            Ok(()) => counters.record(kind.counter_name(), 1),
            Err(_) if disk.power_is_cut() => break,
            Err(failure) => {
                return Err(format!("{kind:?} failed before the power failure: {failure}"));
            }
        }
    }
    counters.record_fault("cut", u64::from(disk.power_is_cut()));
    let mut last_recovery = None;
    for _ in 0..IMAGES_PER_CYCLE {
        let is_power_failure = !random.one_in(4);
        let model = *random.pick(&LossModel::ALL);
        let seed = random.next_u64();
        let image =
            if is_power_failure { disk.after_power_cut(seed, model) } else { disk.after_kill() };
        let commits_min = if is_power_failure { history.synced } else { history.acknowledged };
        let with_context =
            |failure| format!("power failure: {is_power_failure}, loss model {model:?}: {failure}");
        let (disk, surviving_commits) =
            recover(image, random, (history, expiring), commits_min, is_power_failure, counters)
                .map_err(with_context)?;
        last_recovery = Some((disk, surviving_commits));
    }
    drop(db);
    let (disk, surviving_commits) = last_recovery.expect("`IMAGES_PER_CYCLE` is not zero");
    history.reset_after_recovery(surviving_commits);
    expiring.reset_after_recovery(surviving_commits);
    Ok(disk)
}

impl OperationKind {
    fn counter_name(self) -> &'static str {
        match self {
            OperationKind::Batch => "batches",
            OperationKind::LargeBatch => "large_batches",
            OperationKind::IndexedBatch => "indexed_batches",
            OperationKind::Transaction => "transactions",
            OperationKind::Ingest => "ingests",
            OperationKind::BackgroundStep => "steps",
            OperationKind::Flush => "flushes",
            OperationKind::Compact => "compactions",
            OperationKind::SetOptions => "options_changed",
            OperationKind::Checkpoint => "checkpoints",
            OperationKind::DropKeyspace => "keyspaces_dropped",
            OperationKind::AdvanceClock => "waits",
        }
    }
}

/// The open database and its expected state during one cycle.
struct Cycle<'a> {
    disk: &'a SimDisk,
    db: &'a Db,
    history: &'a mut History,
    expiring: &'a mut ExpiringKeyspace,
    random: &'a mut Random,
    has_blob_files: bool,
}

impl Cycle<'_> {
    fn execute(&mut self, kind: OperationKind) -> Result<(), TestFailure> {
        let to_failure = |error: Error| error.to_string();
        match kind {
            OperationKind::BackgroundStep => self.db.step().map(drop).map_err(to_failure),
            OperationKind::Flush => {
                self.db.flush().map_err(to_failure)?;
                // A flush makes all acknowledged commits durable.
                self.history.synced = self.history.acknowledged;
                Ok(())
            }
            OperationKind::Compact => self.db.compact().map_err(to_failure),
            OperationKind::SetOptions => {
                let keyspace = self
                    .db
                    .keyspace(KEYSPACE_NAMES[self.random.below(2) as usize])
                    .map_err(to_failure)?;
                let blobs = random_blob_options(self.random, self.has_blob_files);
                let options = blobs.with(random_keyspace_options(self.random));
                keyspace.set_options(options).map_err(to_failure)
            }
            OperationKind::Checkpoint => self.checkpoint(),
            OperationKind::DropKeyspace => self.expiring.recreate(self.db).map_err(to_failure),
            OperationKind::AdvanceClock => {
                self.expiring.advance_clock();
                Ok(())
            }
            OperationKind::Batch => self.write(WritePath::Batch).map_err(to_failure),
            OperationKind::LargeBatch => self.write(WritePath::LargeBatch).map_err(to_failure),
            OperationKind::IndexedBatch => self.write(WritePath::IndexedBatch).map_err(to_failure),
            OperationKind::Transaction => self.write(WritePath::Transaction).map_err(to_failure),
            OperationKind::Ingest => self
                .write(WritePath::Ingest(&ScratchDir::on_sim_disk(self.disk)))
                .map_err(to_failure),
        }
    }

    fn write(&mut self, write_path: WritePath<'_>) -> Result<(), Error> {
        let commit_number = self.history.commits.len();
        let mut commit = random_commit(self.random, commit_number);
        match write_path {
            WritePath::Ingest(_) => {
                for _ in 0..self.random.below(INGESTED_COMMITS_MAX) {
                    commit.extend(random_commit(self.random, commit_number));
                }
                commit.retain(|change| change.keyspace == 0);
                commit = ingestible_changes(commit);
            }
            WritePath::LargeBatch => {
                let (random, value) = (&mut *self.random, vec![b'x'; LARGE_VALUE_BYTES]);
                let large_puts = (0..LARGE_VALUE_COUNT).map(|_| {
                    let key = format!("key{:03}", random.below(LARGE_KEY_COUNT));
                    Change::put(random.below(2) as u8, key, &value[..])
                });
                commit.retain(|change| !matches!(change.kind, ChangeKind::Merge(_)));
                // Insert at the front, because the commit counter must be the last write.
                commit.splice(0..0, large_puts);
            }
            WritePath::Batch | WritePath::IndexedBatch | WritePath::Transaction => {
                if self.random.one_in(EXPIRING_ONE_IN) {
                    commit.insert(0, self.expiring.next_change(commit_number));
                }
            }
        }
        let sync = self.random.one_in(5);
        let durability = if sync { Durability::Sync } else { Durability::Buffered };
        write_path.write(self.db, self.history, commit, durability)
    }

    /// Creates a checkpoint and checks that it opens and contains every acknowledged commit.
    fn checkpoint(&mut self) -> Result<(), TestFailure> {
        let environment = Environment::manual(Arc::new(self.disk.clone()));
        let scratch = ScratchDir::on_sim_disk(self.disk);
        let checkpoint_contents =
            scratch.checkpoint(self.db, environment, &tiny_options(), contents);
        let checkpoint_contents = checkpoint_contents
            .and_then(|checkpoint_contents| checkpoint_contents)
            .map_err(|error| error.to_string())?;
        self.history.check_prefix(&checkpoint_contents, self.history.acknowledged)?;
        Ok(())
    }
}

/// Recovers a crash image, injecting further crashes during recovery, and checks the result.
/// Returns the cleanly closed disk and the number of commits that survived.
fn recover(
    image: SimDisk,
    random: &mut Random,
    (history, expiring): (&History, &ExpiringKeyspace),
    commits_min: usize,
    is_power_failure: bool,
    counters: &mut Counters,
) -> Result<(SimDisk, usize), TestFailure> {
    let mut disk = image;
    // Everything that survives a power failure is durable, so every recovery of the image must
    // produce the same contents.
    let reference = match is_power_failure {
        true => Some(recovered_contents(&disk.after_kill(), expiring)?),
        false => None,
    };
    for _ in 0..random.below(RECOVERY_CRASHES_MAX + 1) {
        disk.cut_power_at(disk.io_count() + random.below(60));
        let opened = expiring.open(&disk);
        if let (Err(error), false) = (&opened, disk.power_is_cut()) {
            return Err(format!("recovery failed without a power failure: {error}"));
        }
        if disk.power_is_cut() {
            counters.record_fault("cut_in_recovery", 1);
        }
        let model = *random.pick(&LossModel::ALL);
        let next_disk = if is_power_failure {
            disk.after_power_cut(random.next_u64(), model)
        } else {
            disk.after_kill()
        };
        drop(opened);
        disk = next_disk;
        counters.record_checked(1);
        counters.record("images_in_recovery", 1);
    }
    let db = expiring.open(&disk).map_err(|error| format!("recovery failed: {error}"))?;
    let recovered = contents(&db).map_err(|error| format!("scan failed: {error}"))?;
    let surviving_commits = history.check_prefix(&recovered, commits_min)?;
    expiring.check(&db, surviving_commits)?;
    if reference.is_some_and(|reference| reference != recovered) {
        return Err("two recoveries of the same crash image produced different contents".to_owned());
    }
    db.verify().map_err(|error| format!("verify failed: {error}"))?;
    db.close().map_err(|error| format!("close failed: {error}"))?;
    counters.record_checked(1);
    Ok((disk, surviving_commits))
}

fn recovered_contents(
    disk: &SimDisk,
    expiring: &ExpiringKeyspace,
) -> Result<Contents, TestFailure> {
    let db = expiring.open(disk).map_err(|error| format!("recovery failed: {error}"))?;
    contents(&db).map_err(|error| format!("scan failed: {error}"))
}
