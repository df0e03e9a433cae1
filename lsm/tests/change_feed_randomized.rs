//! Randomized tests of the change feed. A consumer maintains a copy of the default keyspace while
//! the database is subjected to full disks, I/O errors, process kills, power cuts, TTL expiry and
//! periods with the change log disabled.
//!
//! The copy must always match the database, unless the feed returns `Error::ChangesGone`. The
//! consumer then resynchronizes from a snapshot.
#![allow(clippy::unwrap_used, reason = "test code")]

mod common;

use common::{Random, tiny_options};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use treering_lsm::base::clock::{Clock, ManualClock};
use treering_lsm::io::Disk;
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::{
    Change, ChangeFeed, ChangeSet, Db, Durability, Environment, Error, IngestOptions,
    KeyspaceOptions, Options, ReadOptions, SortedFileWriter, WriteBatch, WriteOptions,
};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// The simulated environment of one database, and the generator of its random operations.
struct World {
    random: Random,
    clock: Arc<ManualClock>,
    disk: SimDisk,
    options: Options,
    files: u64,
    /// Enables I/O errors, power cuts, writes that skip the WAL, and a change log that is sometimes
    /// small or disabled.
    is_harsh: bool,
}

impl World {
    fn open(&self) -> Db {
        let environment = Environment {
            clock: self.clock.clone(),
            ..Environment::manual(Arc::new(self.disk.clone()))
        };
        let db = Db::open_in(environment, "/db", self.options.clone()).unwrap();
        let mut brief: KeyspaceOptions = tiny_options().default_keyspace;
        brief.ttl = Some(Duration::from_secs(16));
        // Expiry in this keyspace uses sequence numbers that belong to no commit.
        db.open_or_create_keyspace("brief", brief).unwrap();
        db
    }

    fn key(&mut self) -> Vec<u8> {
        format!("key{:03}", self.random.below(200)).into_bytes()
    }

    /// Runs one random operation, which may fail if a fault is injected.
    fn work(&mut self, db: &Db, number: u64) -> Result<(), Error> {
        let keyspace = db.default_keyspace().clone();
        let brief = db.keyspace("brief")?;
        let value = number.to_le_bytes().repeat(1 + self.random.below(20) as usize);
        let key = self.key();
        let classes = [Durability::Buffered, Durability::Sync, Durability::None];
        let class = classes[self.random.below(if self.is_harsh { 3 } else { 2 }) as usize];
        let class = WriteOptions { durability: Some(class) };
        match self.random.below(60) {
            0 => db.flush(),
            1..8 => db.step().map(drop),
            8 => {
                self.clock.sleep(Duration::from_millis(self.random.below(40_000)));
                Ok(())
            }
            9 if self.random.one_in(4) => db.compact(),
            10 | 11 => {
                self.files += 1;
                let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
                disk.create_directory(Path::new("/files"))
                    .map_err(|e| Error::io("", Path::new("/files"), e))?;
                let path = format!("/files/{}", self.files);
                let mut writer = SortedFileWriter::create_on(
                    &disk,
                    path.as_ref(),
                    &tiny_options().default_keyspace,
                )?;
                let mut keys = vec![key, self.key(), self.key()];
                keys.sort();
                keys.dedup();
                for key in keys {
                    if self.random.one_in(4) {
                        writer.delete(&key)?
                    } else {
                        writer.put(&key, &value)?
                    }
                }
                writer.finish()?;
                keyspace.ingest(&[path], &IngestOptions::default()).map(drop)
            }
            12 if self.random.one_in(4) => {
                let mut batch = WriteBatch::new();
                for n in 0..60 {
                    batch.put(&keyspace, &self.key(), &vec![n; 400])?;
                }
                db.write(&batch, &class)
            }
            13 | 14 => {
                let end = self.key();
                if key < end { keyspace.delete_range(&key[..]..&end[..]) } else { Ok(()) }
            }
            15..20 => keyspace.delete_with(&key, &class),
            20..26 => brief.put_with(&key, &value, &class),
            26 if self.random.one_in(4) => {
                self.files += 1;
                db.checkpoint(format!("/copy-{}", self.files)).map(drop)
            }
            _ => keyspace.put_with(&key, &value, &class),
        }
    }
}

fn contents(db: &Db, at: &ReadOptions) -> Map {
    let range = db.default_keyspace().range(.., at).unwrap();
    range.map(|entry| entry.unwrap()).map(|(key, value)| (key, value.to_vec())).collect()
}

#[derive(Default)]
struct Follower {
    map: Map,
    last: u64,
    /// The copy may contain changes up to this sequence number, which can be greater than `last`.
    /// This is because ingested ranges are read from the current state of the database.
    read_up_to: u64,
    feed: Option<ChangeFeed>,
    gone: u64,
    compared: u64,
}

impl Follower {
    fn begin_again(&mut self, db: &Db) {
        let snapshot = db.snapshot();
        self.last = snapshot.sequence();
        self.map =
            contents(db, &ReadOptions { snapshot: Some(snapshot), ..ReadOptions::default() });
        self.feed = None;
    }

    fn apply(&mut self, set: &ChangeSet, db: &Db) {
        assert!(set.first() > self.last);
        self.last = set.last();
        for change in set.changes() {
            match change.unwrap() {
                Change::Put { keyspace, .. }
                | Change::Delete { keyspace, .. }
                | Change::DeleteRange { keyspace, .. }
                    if keyspace.0 != 0 => {}
                Change::Put { key, value, .. } => {
                    drop(self.map.insert(key.to_vec(), value.to_vec()))
                }
                Change::Delete { key, .. } => drop(self.map.remove(key)),
                Change::DeleteRange { start, end, .. } => {
                    self.map.retain(|key, _| {
                        &key[..] < start || end.is_some_and(|end| &key[..] >= end)
                    });
                }
                Change::Ingest { smallest, largest, .. } => {
                    self.map.retain(|key, _| &key[..] < smallest || &key[..] > largest);
                    self.read_up_to = db.snapshot().sequence();
                    let range = (Bound::Included(smallest), Bound::Included(largest));
                    for entry in
                        db.default_keyspace().range(range, &ReadOptions::default()).unwrap()
                    {
                        let (key, value) = entry.unwrap();
                        self.map.insert(key, value.to_vec());
                    }
                }
                other => panic!("{other:?}"),
            }
        }
    }

    fn follow(&mut self, db: &Db, commits: u64, place: &str) {
        if self.feed.is_none() {
            match db.changes(self.last) {
                Ok(feed) => self.feed = Some(feed),
                Err(Error::ChangesGone { .. }) => {
                    self.gone += 1;
                    return self.begin_again(db);
                }
                Err(Error::InvalidOption { .. }) => return,
                Err(error) => panic!("{place}: {error}"),
            }
        }
        for _ in 0..commits {
            match self.feed.as_mut().unwrap().next() {
                Ok(Some(set)) => self.apply(&set, db),
                Ok(None) => {
                    let found = contents(db, &ReadOptions::default());
                    assert!(self.map == found, "{place}: the consumer's copy at sequence number {} differs from the database", self.last);
                    self.compared += 1;
                    return;
                }
                Err(Error::ChangesGone { .. }) => {
                    self.gone += 1;
                    return self.begin_again(db);
                }
                Err(error) => panic!("{place}: {error}"),
            }
        }
    }
}

/// Runs a database through 12 restarts. Returns how often the consumer had to resynchronize, and
/// how often its copy was compared with the database.
fn run(seed: u64, is_harsh: bool) -> (u64, u64) {
    let options = |random: &mut Random| {
        let mut options = tiny_options();
        options.memory_limit = 8 << 20;
        options.change_log_bytes = match random.below(6) {
            0 if is_harsh => 0,
            1 if is_harsh => 20 << 10,
            _ => 1 << 30,
        };
        options
    };
    let mut random = Random::new(seed);
    let first = options(&mut random);
    let mut world = World {
        random,
        clock: Arc::default(),
        disk: SimDisk::new(seed),
        options: first,
        files: 0,
        is_harsh,
    };
    let mut db = world.open();
    let mut follower = Follower::default();
    let mut number = 0;
    for life in 0..12 {
        for _ in 0..world.random.below(300) {
            number += 1;
            let place = format!("seed {seed}, session {life}, operation {number}");
            if is_harsh && world.random.one_in(25) {
                let code = [libc::ENOSPC, libc::EIO][world.random.below(2) as usize];
                let left = AtomicU64::new(world.random.below(6));
                let at = move |call: Call, _: &Path| {
                    call != Call::Read && left.fetch_sub(1, Ordering::Relaxed) == 0
                };
                world.disk.fail_matching(at, code, true);
            }
            let done = world.work(&db, number);
            world.disk.clear_faults();
            if let Err(error) = done {
                assert!(is_harsh, "{place}: {error}");
                let _resumes = db.step();
                if !db.health().takes_writes() {
                    break;
                }
            }
            if world.random.one_in(6) {
                let commits =
                    if world.random.one_in(3) { world.random.below(20) } else { u64::MAX };
                follower.follow(&db, commits, &place);
            }
        }
        world.disk.clear_faults();
        follower.feed = None;
        let is_ahead = follower.last < follower.read_up_to;
        let model_seed = world.random.next_u64();
        match world.random.below(if is_harsh { 4 } else { 2 }) {
            0 => {
                let _it_may_be_poisoned = db.clone().close();
            }
            1 => world.disk = world.disk.after_kill(),
            _ => {
                let model = LossModel::ALL[world.random.below(7) as usize];
                world.disk = world.disk.after_power_cut(model_seed, model);
            }
        }
        drop(db);
        if is_harsh {
            world.options = options(&mut world.random);
        }
        db = world.open();
        let place = format!("seed {seed}, session {life}, after reopening");
        if is_ahead {
            follower.begin_again(&db);
        }
        if world.random.one_in(2) {
            follower.follow(&db, u64::MAX, &place);
        }
    }
    (follower.gone, follower.compared)
}

/// Returns the seeds to run: 12 by default, or the number in `TREERING_SEEDS`.
fn seeds() -> std::ops::Range<u64> {
    let said = std::env::var("TREERING_SEEDS").ok().and_then(|text| text.parse().ok());
    0..said.unwrap_or(12)
}

#[test]
fn a_follower_is_right_or_told_so_whatever_happens() {
    // The consumer's copy must never silently diverge from the database.
    let (mut gone, mut compared) = (0, 0);
    for seed in seeds() {
        let found = run(seed, true);
        (gone, compared) = (gone + found.0, compared + found.1);
    }
    assert!(gone > 0 && compared > 100, "too little coverage: {gone} resyncs, {compared} comparisons");
}

#[test]
fn a_follower_of_a_database_that_loses_nothing_is_never_sent_away() {
    // A clean close, a process kill and TTL expiry must not force a resynchronization.
    for seed in seeds() {
        let (gone, compared) = run(seed, false);
        assert!(compared > 0);
        assert_eq!(gone, 0, "seed {seed}");
    }
}
