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
//! That keyspace is occasionally dropped and recreated.

use crate::drive::{Case, Random, Failure, Row, Tally};
use crate::world::{
    Aside, Change, History, Map, NAMES, Passing, Way, What, contents, draw_keyspace_options,
    make_commit, open, other_options, sorted, tiny_options,
};
use std::sync::Arc;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{Db, Durability, Environment, Error};

pub(super) const ROW: Row = Row {
    number: 2,
    name: "crash-random",
    promise: "After a crash at a random point of a long workload or of recovery, the database opens and holds a prefix of its commits that includes every durable one",
    unit: "images",
    ci_cases: 60,
    nightly: 500_000,
    parallel: true,
    run,
};

/// The number of crash cycles per case.
const LIVES: usize = 8;
/// The maximum number of consecutive crashes during one recovery.
const DEPTH_MAX: u64 = 3;
/// The number of crash images checked per cycle.
const IMAGES: u64 = 4;
/// The maximum number of random commits that are combined into one ingest.
const INGESTED_MAX: u64 = 12;
/// One in this many commits also writes to the keyspace with a TTL.
const PASSING_ONE_IN: u64 = 3;
/// A large batch has this many values, which together exceed a memtable. Their keys are chosen from
/// `LARGE_KEYS` distinct keys.
const LARGE_VALUES: usize = 8;
const LARGE_VALUE_BYTES: usize = 3_000;
const LARGE_KEYS: u64 = 300;

/// The kind of a random operation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Kind {
    Batch,
    LargeBatch,
    IndexedBatch,
    Transaction,
    Ingest,
    Step,
    Flush,
    Compact,
    SetOptions,
    Checkpoint,
    DropKeyspace,
    Wait,
}

/// The relative frequency of each operation.
const WEIGHTS: [(Kind, u64); 12] = [
    (Kind::Batch, 620),
    (Kind::LargeBatch, 8),
    (Kind::IndexedBatch, 60),
    (Kind::Transaction, 60),
    (Kind::Ingest, 16),
    (Kind::Step, 175),
    (Kind::Flush, 25),
    (Kind::Compact, 25),
    (Kind::SetOptions, 6),
    (Kind::Checkpoint, 5),
    (Kind::DropKeyspace, 4),
    (Kind::Wait, 8),
];

fn run(seed: u64, tally: &mut Tally) -> Result<Case, Failure> {
    let mut random = Random::scrambled(seed);
    let mut disk = SimDisk::new(seed);
    let (mut history, mut passing) = (History::default(), Passing::default());
    let db = open(&disk, &tiny_options()).map_err(|error| format!("initial open failed: {error}"))?;
    db.create_keyspace("other", other_options()).map_err(|error| error.to_string())?;
    drop(db);
    let length = if random.one_in(8) { 4_000 } else { 400 };
    for life in 0..LIVES {
        disk = live(disk, &mut random, &mut history, &mut passing, length, tally)
            .map_err(|failure| format!("cycle {life}: {failure}"))?;
    }
    let db = passing.open(&disk).map_err(|error| format!("final open failed: {error}"))?;
    passing.check_gone(&db)?;
    Ok(Case::Done)
}

/// Runs one crash cycle: executes operations until the power fails, then recovers and checks each
/// crash image. Returns the disk for the next cycle.
fn live(
    disk: SimDisk,
    random: &mut Random,
    history: &mut History,
    passing: &mut Passing,
    length: usize,
    tally: &mut Tally,
) -> Result<SimDisk, Failure> {
    let db = passing.open(&disk).map_err(|error| format!("open failed: {error}"))?;
    passing.make(&db).map_err(|error| error.to_string())?;
    let until_cut = random.below(1 + random.clone().below(length as u64 * 2));
    disk.cut_power_at(disk.io_count() + until_cut);
    let mut life = Life { disk: &disk, db: &db, history, passing, random };
    for _ in 0..length {
        let kind = life.random.weighted(&WEIGHTS);
        match life.operate(kind) {
            Ok(()) => tally.note(kind.counted_as(), 1),
            Err(_) if disk.power_is_cut() => break,
            Err(failure) => return Err(format!("{kind:?} failed before the power failure: {failure}")),
        }
    }
    tally.fired("cut", u64::from(disk.power_is_cut()));
    let mut next = None;
    for _ in 0..IMAGES {
        let power = !random.one_in(4);
        let model = *random.pick(&LossModel::ALL);
        let seed = random.next_u64();
        let image = if power { disk.after_power_cut(seed, model) } else { disk.after_kill() };
        let promised = if power { history.synced } else { history.acknowledged };
        let place = |failure| format!("power failure: {power}, loss model {model:?}: {failure}");
        let (disk, survived) =
            recover(image, random, (history, passing), promised, power, tally).map_err(place)?;
        next = Some((disk, survived));
    }
    drop(db);
    let (disk, survived) = next.expect("`IMAGES` is not zero");
    history.settle(survived);
    passing.settle(survived);
    Ok(disk)
}

impl Kind {
    fn counted_as(self) -> &'static str {
        match self {
            Kind::Batch => "batches",
            Kind::LargeBatch => "large_batches",
            Kind::IndexedBatch => "indexed_batches",
            Kind::Transaction => "transactions",
            Kind::Ingest => "ingests",
            Kind::Step => "steps",
            Kind::Flush => "flushes",
            Kind::Compact => "compactions",
            Kind::SetOptions => "options_changed",
            Kind::Checkpoint => "checkpoints",
            Kind::DropKeyspace => "keyspaces_dropped",
            Kind::Wait => "waits",
        }
    }
}

/// The open database and its expected state during one cycle.
struct Life<'a> {
    disk: &'a SimDisk,
    db: &'a Db,
    history: &'a mut History,
    passing: &'a mut Passing,
    random: &'a mut Random,
}

impl Life<'_> {
    fn operate(&mut self, kind: Kind) -> Result<(), Failure> {
        let failed = |error: Error| error.to_string();
        match kind {
            Kind::Step => self.db.step().map(drop).map_err(failed),
            Kind::Flush => {
                self.db.flush().map_err(failed)?;
                // A flush makes all acknowledged commits durable.
                self.history.synced = self.history.acknowledged;
                Ok(())
            }
            Kind::Compact => self.db.compact().map_err(failed),
            Kind::SetOptions => {
                let keyspace =
                    self.db.keyspace(NAMES[self.random.below(2) as usize]).map_err(failed)?;
                keyspace.set_options(draw_keyspace_options(self.random)).map_err(failed)
            }
            Kind::Checkpoint => self.checkpoint(),
            Kind::DropKeyspace => self.passing.drop_and_make(self.db).map_err(failed),
            Kind::Wait => {
                self.passing.wait();
                Ok(())
            }
            Kind::Batch => self.write(Way::Batch).map_err(failed),
            Kind::LargeBatch => self.write(Way::LargeBatch).map_err(failed),
            Kind::IndexedBatch => self.write(Way::IndexedBatch).map_err(failed),
            Kind::Transaction => self.write(Way::Transaction).map_err(failed),
            Kind::Ingest => self.write(Way::Ingest(&Aside::on(self.disk))).map_err(failed),
        }
    }

    fn write(&mut self, way: Way<'_>) -> Result<(), Error> {
        let number = self.history.commits.len();
        let mut commit = make_commit(self.random, number);
        match way {
            Way::Ingest(_) => {
                for _ in 0..self.random.below(INGESTED_MAX) {
                    commit.extend(make_commit(self.random, number));
                }
                commit.retain(|change| change.keyspace == 0);
                commit = sorted(commit);
            }
            Way::LargeBatch => {
                let (random, value) = (&mut *self.random, vec![b'x'; LARGE_VALUE_BYTES]);
                let large = (0..LARGE_VALUES).map(|_| {
                    let key = format!("key{:03}", random.below(LARGE_KEYS));
                    Change::put(random.below(2) as u8, key, &value[..])
                });
                commit.retain(|change| !matches!(change.what, What::Merge(_)));
                // Insert at the front, because the commit counter must be the last write.
                commit.splice(0..0, large);
            }
            Way::Batch | Way::IndexedBatch | Way::Transaction => {
                if self.random.one_in(PASSING_ONE_IN) {
                    commit.insert(0, self.passing.change(number));
                }
            }
        }
        let sync = self.random.one_in(5);
        let durability = if sync { Durability::Sync } else { Durability::Buffered };
        way.write(self.db, self.history, commit, durability)
    }

    /// Creates a checkpoint and checks that it opens and contains every acknowledged commit.
    fn checkpoint(&mut self) -> Result<(), Failure> {
        let environment = Environment::manual(Arc::new(self.disk.clone()));
        let aside = Aside::on(self.disk);
        let found = aside.checkpoint(self.db, environment, &tiny_options(), contents);
        let found = found.and_then(|found| found).map_err(|error| error.to_string())?;
        self.history.check_prefix(&found, self.history.acknowledged)?;
        Ok(())
    }
}

/// Recovers a crash image, injecting further crashes during recovery, and checks the result.
/// Returns the cleanly closed disk and the number of commits that survived.
fn recover(
    image: SimDisk,
    random: &mut Random,
    (history, passing): (&History, &Passing),
    promised: usize,
    power: bool,
    tally: &mut Tally,
) -> Result<(SimDisk, usize), Failure> {
    let mut disk = image;
    // Everything that survives a power failure is durable, so every recovery of the image must
    // produce the same contents.
    let reference = match power {
        true => Some(state_of(&disk.after_kill(), passing)?),
        false => None,
    };
    for _ in 0..random.below(DEPTH_MAX + 1) {
        disk.cut_power_at(disk.io_count() + random.below(60));
        let opened = passing.open(&disk);
        if let (Err(error), false) = (&opened, disk.power_is_cut()) {
            return Err(format!("recovery failed without a power failure: {error}"));
        }
        if disk.power_is_cut() {
            tally.fired("cut_in_recovery", 1);
        }
        let model = *random.pick(&LossModel::ALL);
        let next =
            if power { disk.after_power_cut(random.next_u64(), model) } else { disk.after_kill() };
        drop(opened);
        disk = next;
        tally.checked(1);
        tally.note("images_in_recovery", 1);
    }
    let db = passing.open(&disk).map_err(|error| format!("recovery failed: {error}"))?;
    let found = contents(&db).map_err(|error| format!("scan failed: {error}"))?;
    let survived = history.check_prefix(&found, promised)?;
    passing.check(&db, survived)?;
    if reference.is_some_and(|reference| reference != found) {
        return Err("two recoveries of the same crash image produced different contents".to_owned());
    }
    db.verify().map_err(|error| format!("verify failed: {error}"))?;
    db.close().map_err(|error| format!("close failed: {error}"))?;
    tally.checked(1);
    Ok((disk, survived))
}

fn state_of(disk: &SimDisk, passing: &Passing) -> Result<Map, Failure> {
    let db = passing.open(disk).map_err(|error| format!("recovery failed: {error}"))?;
    contents(&db).map_err(|error| format!("scan failed: {error}"))
}
