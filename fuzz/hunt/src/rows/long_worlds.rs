//! Row 2: power cuts and deaths at random I/Os of long lives, also inside recovery.
//!
//! One case is one disk with several lives. Each life works until it is cut, then the image of every kind of loss is opened
//! and compared. One of these images is the next life. Every opening may itself be cut, up to three times in a row.
//!
//! The commits (puts, merges, deletes, range deletes) take every way into the database: batches, batches larger than a memtable, batches that can be
//! read, transactions, ingested files. Between them come flushes, compactions, other options for a keyspace, and checkpoints. Some have an entry in a keyspace with a time to live, a compaction
//! filter and guard keys, which now and then is dropped and made anew.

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
    name: "long-worlds",
    promise: "after a cut the database opens and is a prefix of its commits that holds every promised one",
    unit: "images",
    ci_cases: 60,
    nightly: 500_000,
    parallel: true,
    run,
};

/// Lives on one disk.
const LIVES: usize = 8;
/// Cuts inside one recovery, one after the other.
const DEPTH_MAX: u64 = 3;
/// Images of one cut.
const IMAGES: u64 = 4;
/// Random commits that are ingested as one, at most.
const INGESTED_MAX: u64 = 12;
/// One commit in so many has an entry that goes by itself.
const PASSING_ONE_IN: u64 = 3;
/// Values of a large batch, more than a memtable holds; and the number of their keys.
const LARGE_VALUES: usize = 8;
const LARGE_VALUE_BYTES: usize = 3_000;
const LARGE_KEYS: u64 = 300;

/// What is done in a life.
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

/// How often each kind is drawn.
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
    let db = open(&disk, &tiny_options()).map_err(|error| format!("first open: {error}"))?;
    db.create_keyspace("other", other_options()).map_err(|error| error.to_string())?;
    drop(db);
    let length = if random.one_in(8) { 4_000 } else { 400 };
    for life in 0..LIVES {
        disk = live(disk, &mut random, &mut history, &mut passing, length, tally)
            .map_err(|failure| format!("life {life}: {failure}"))?;
    }
    let db = passing.open(&disk).map_err(|error| format!("last open: {error}"))?;
    passing.check_gone(&db)?;
    Ok(Case::Done)
}

/// One life: work, die, recover each image, compare. Returns the disk of the next life.
fn live(
    disk: SimDisk,
    random: &mut Random,
    history: &mut History,
    passing: &mut Passing,
    length: usize,
    tally: &mut Tally,
) -> Result<SimDisk, Failure> {
    let db = passing.open(&disk).map_err(|error| format!("open: {error}"))?;
    passing.make(&db).map_err(|error| error.to_string())?;
    let until_cut = random.below(1 + random.clone().below(length as u64 * 2));
    disk.cut_power_at(disk.io_count() + until_cut);
    let mut life = Life { disk: &disk, db: &db, history, passing, random };
    for _ in 0..length {
        let kind = life.random.weighted(&WEIGHTS);
        match life.operate(kind) {
            Ok(()) => tally.note(kind.counted_as(), 1),
            Err(_) if disk.power_is_cut() => break,
            Err(failure) => return Err(format!("{kind:?} before the cut: {failure}")),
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
        let place = |failure| format!("power {power} model {model:?}: {failure}");
        let (disk, survived) =
            recover(image, random, (history, passing), promised, power, tally).map_err(place)?;
        next = Some((disk, survived));
    }
    drop(db);
    let (disk, survived) = next.expect("there is at least one image");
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

/// A database at work.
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
                // What is in tables survives everything that what is synced does.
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
                // The counter stays the last.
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

    /// A checkpoint opens and is equal to the database.
    fn checkpoint(&mut self) -> Result<(), Failure> {
        let environment = Environment::manual(Arc::new(self.disk.clone()));
        let aside = Aside::on(self.disk);
        let found = aside.checkpoint(self.db, environment, &tiny_options(), contents);
        let found = found.and_then(|found| found).map_err(|error| error.to_string())?;
        self.history.check_prefix(&found, self.history.acknowledged)?;
        Ok(())
    }
}

/// Opens an image, dying a few more times on the way, and compares. Returns the disk, cleanly closed.
fn recover(
    image: SimDisk,
    random: &mut Random,
    (history, passing): (&History, &Passing),
    promised: usize,
    power: bool,
    tally: &mut Tally,
) -> Result<(SimDisk, usize), Failure> {
    let mut disk = image;
    // After a power cut everything that is left is durable, so every recovery of it must come to the same.
    let reference = match power {
        true => Some(state_of(&disk.after_kill(), passing)?),
        false => None,
    };
    for _ in 0..random.below(DEPTH_MAX + 1) {
        disk.cut_power_at(disk.io_count() + random.below(60));
        let opened = passing.open(&disk);
        if let (Err(error), false) = (&opened, disk.power_is_cut()) {
            return Err(format!("open: {error}"));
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
    let db = passing.open(&disk).map_err(|error| format!("does not open: {error}"))?;
    let found = contents(&db).map_err(|error| format!("scan: {error}"))?;
    let survived = history.check_prefix(&found, promised)?;
    passing.check(&db, survived)?;
    if reference.is_some_and(|reference| reference != found) {
        return Err("two recoveries of one image came to different contents".to_owned());
    }
    db.verify().map_err(|error| format!("verify: {error}"))?;
    db.close().map_err(|error| format!("close: {error}"))?;
    tally.checked(1);
    Ok((disk, survived))
}

fn state_of(disk: &SimDisk, passing: &Passing) -> Result<Map, Failure> {
    let db = passing.open(disk).map_err(|error| format!("does not open: {error}"))?;
    contents(&db).map_err(|error| format!("scan: {error}"))
}
