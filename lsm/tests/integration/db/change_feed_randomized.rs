//! Randomized tests of the change feed. A consumer maintains a copy of the default keyspace while
//! the database is subjected to full disks, I/O errors, process kills, power cuts, TTL expiry and
//! periods with the change log disabled.
//!
//! The copy must always match the database, unless the feed returns `Error::ChangesGone`. The
//! consumer then resynchronizes from a snapshot.

use crate::common::{Random, tiny_options};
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
    KeyspaceOptions, Options, ReadOptions, SstFileWriter, WriteBatch, WriteOptions,
};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// The simulated environment of one database, and the generator of its random operations.
struct Scenario {
    random: Random,
    clock: Arc<ManualClock>,
    disk: SimDisk,
    options: Options,
    file_counter: u64,
    /// Enables I/O errors, power cuts, writes that skip the WAL, and a change log that is sometimes
    /// small or disabled.
    has_faults: bool,
}

impl Scenario {
    fn open(&self) -> Db {
        let environment = Environment {
            clock: self.clock.clone(),
            ..Environment::manual(Arc::new(self.disk.clone()))
        };
        let db = Db::open_in(environment, "/db", self.options.clone()).unwrap();
        let mut expiring: KeyspaceOptions = tiny_options().default_keyspace;
        expiring.ttl = Some(Duration::from_secs(16));
        // Expiry in this keyspace uses sequence numbers that belong to no commit.
        db.open_or_create_keyspace("brief", expiring).unwrap();
        db
    }

    fn random_key(&mut self) -> Vec<u8> {
        format!("key{:03}", self.random.below(200)).into_bytes()
    }

    /// Runs one random operation, which may fail if a fault is injected.
    fn run_operation(&mut self, db: &Db, number: u64) -> Result<(), Error> {
        let keyspace = db.default_keyspace().clone();
        let expiring = db.keyspace("brief")?;
        let value = number.to_le_bytes().repeat(1 + self.random.below(20) as usize);
        let key = self.random_key();
        let modes = [Durability::Buffered, Durability::Sync, Durability::None];
        let mode = modes[self.random.below(if self.has_faults { 3 } else { 2 }) as usize];
        let mode = WriteOptions { durability: Some(mode) };
        match self.random.below(60) {
            0 => db.flush(),
            1..8 => db.step().map(drop),
            8 => {
                self.clock.sleep(Duration::from_millis(self.random.below(40_000)));
                Ok(())
            }
            9 if self.random.one_in(4) => db.compact(),
            10 | 11 => {
                self.file_counter += 1;
                let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
                disk.create_directory(Path::new("/files"))
                    .map_err(|e| Error::io("", Path::new("/files"), e))?;
                let path = format!("/files/{}", self.file_counter);
                let mut writer = SstFileWriter::create_on(
                    &disk,
                    path.as_ref(),
                    &tiny_options().default_keyspace,
                )?;
                let mut keys = vec![key, self.random_key(), self.random_key()];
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
                    batch.put(&keyspace, &self.random_key(), &vec![n; 400])?;
                }
                db.write(&batch, &mode)
            }
            13 | 14 => {
                let end = self.random_key();
                if key < end { keyspace.delete_range(&key[..]..&end[..]) } else { Ok(()) }
            }
            15..20 => keyspace.delete_with(&key, &mode),
            20..26 => expiring.put_with(&key, &value, &mode),
            26 if self.random.one_in(4) => {
                self.file_counter += 1;
                db.checkpoint(format!("/copy-{}", self.file_counter)).map(drop)
            }
            _ => keyspace.put_with(&key, &value, &mode),
        }
    }
}

fn contents(db: &Db, options: &ReadOptions) -> Map {
    let range = db.default_keyspace().range(.., options).unwrap();
    range.map(|entry| entry.unwrap()).map(|(key, value)| (key, value.to_vec())).collect()
}

#[derive(Default)]
struct Consumer {
    map: Map,
    last_sequence: u64,
    /// The copy may contain changes up to this sequence number, which can be greater than
    /// `last_sequence`, because ingested ranges are read from the current state of the database.
    read_up_to: u64,
    feed: Option<ChangeFeed>,
    resyncs: u64,
    comparisons: u64,
}

impl Consumer {
    fn resync(&mut self, db: &Db) {
        let snapshot = db.snapshot();
        self.last_sequence = snapshot.sequence();
        self.map =
            contents(db, &ReadOptions { snapshot: Some(snapshot), ..ReadOptions::default() });
        self.feed = None;
    }

    fn apply(&mut self, change_set: &ChangeSet, db: &Db) {
        assert!(change_set.first() > self.last_sequence);
        self.last_sequence = change_set.last();
        for change in change_set.changes() {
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

    fn consume(&mut self, db: &Db, max_commits: u64, context: &str) {
        if self.feed.is_none() {
            match db.changes(self.last_sequence) {
                Ok(feed) => self.feed = Some(feed),
                Err(Error::ChangesGone { .. }) => {
                    self.resyncs += 1;
                    return self.resync(db);
                }
                Err(Error::InvalidOption { .. }) => return,
                Err(error) => panic!("{context}: {error}"),
            }
        }
        for _ in 0..max_commits {
            match self.feed.as_mut().unwrap().next() {
                Ok(Some(change_set)) => self.apply(&change_set, db),
                Ok(None) => {
                    let db_contents = contents(db, &ReadOptions::default());
                    assert!(
                        self.map == db_contents,
                        "{context}: the consumer's copy at sequence number {} differs from the \
                         database",
                        self.last_sequence
                    );
                    self.comparisons += 1;
                    return;
                }
                Err(Error::ChangesGone { .. }) => {
                    self.resyncs += 1;
                    return self.resync(db);
                }
                Err(error) => panic!("{context}: {error}"),
            }
        }
    }
}

/// Runs a database through 12 restarts. Returns how often the consumer had to resynchronize, and
/// how often its copy was compared with the database.
fn run(seed: u64, has_faults: bool) -> (u64, u64) {
    let random_options = |random: &mut Random| {
        let mut random_options = tiny_options();
        random_options.memory_limit = 8 << 20;
        random_options.change_log_bytes = match random.below(6) {
            0 if has_faults => 0,
            1 if has_faults => 20 << 10,
            _ => 1 << 30,
        };
        random_options
    };
    let mut random = Random::new(seed);
    let initial_options = random_options(&mut random);
    let mut scenario = Scenario {
        random,
        clock: Arc::default(),
        disk: SimDisk::new(seed),
        options: initial_options,
        file_counter: 0,
        has_faults,
    };
    let mut db = scenario.open();
    let mut consumer = Consumer::default();
    let mut number = 0;
    for session in 0..12 {
        for _ in 0..scenario.random.below(300) {
            number += 1;
            let context = format!("seed {seed}, session {session}, operation {number}");
            if has_faults && scenario.random.one_in(25) {
                let code = [libc::ENOSPC, libc::EIO][scenario.random.below(2) as usize];
                let calls_left = AtomicU64::new(scenario.random.below(6));
                let is_faulty_call = move |call: Call, _: &Path| {
                    call != Call::Read && calls_left.fetch_sub(1, Ordering::Relaxed) == 0
                };
                scenario.disk.fail_matching(is_faulty_call, code, true);
            }
            let result = scenario.run_operation(&db, number);
            scenario.disk.clear_faults();
            if let Err(error) = result {
                assert!(has_faults, "{context}: {error}");
                let _result = db.step();
                if !db.health().accepts_writes() {
                    break;
                }
            }
            if scenario.random.one_in(6) {
                let max_commits =
                    if scenario.random.one_in(3) { scenario.random.below(20) } else { u64::MAX };
                consumer.consume(&db, max_commits, &context);
            }
        }
        scenario.disk.clear_faults();
        consumer.feed = None;
        let is_ahead = consumer.last_sequence < consumer.read_up_to;
        let model_seed = scenario.random.next_u64();
        match scenario.random.below(if has_faults { 4 } else { 2 }) {
            0 => {
                let _result = db.clone().close();
            }
            1 => scenario.disk = scenario.disk.after_kill(),
            _ => {
                let model = LossModel::ALL[scenario.random.below(7) as usize];
                scenario.disk = scenario.disk.after_power_cut(model_seed, model);
            }
        }
        drop(db);
        if has_faults {
            scenario.options = random_options(&mut scenario.random);
        }
        db = scenario.open();
        let context = format!("seed {seed}, session {session}, after reopening");
        if is_ahead {
            consumer.resync(&db);
        }
        if scenario.random.one_in(2) {
            consumer.consume(&db, u64::MAX, &context);
        }
    }
    (consumer.resyncs, consumer.comparisons)
}

/// Returns the seeds to run: 12 by default, or the number in `TREERING_SEEDS`.
fn seeds() -> std::ops::Range<u64> {
    let configured = std::env::var("TREERING_SEEDS").ok().and_then(|text| text.parse().ok());
    0..configured.unwrap_or(12)
}

#[test]
#[ignore = "ci"]
fn consumer_never_silently_diverges_under_faults() {
    // The consumer's copy must never silently diverge from the database.
    let (mut resyncs, mut comparisons) = (0, 0);
    for seed in seeds() {
        let counts = run(seed, true);
        (resyncs, comparisons) = (resyncs + counts.0, comparisons + counts.1);
    }
    assert!(
        resyncs > 0 && comparisons > 100,
        "too little coverage: {resyncs} resyncs, {comparisons} comparisons"
    );
}

#[test]
#[ignore = "ci"]
fn consumer_never_resyncs_without_data_loss() {
    // A clean close, a process kill and TTL expiry must not force a resynchronization.
    for seed in seeds() {
        let (resyncs, comparisons) = run(seed, false);
        assert!(comparisons > 0);
        assert_eq!(resyncs, 0, "seed {seed}");
    }
}
