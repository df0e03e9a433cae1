//! The test harness of the `model` suite. It owns the database and the oracle, and implements the
//! operations that manage the database: keyspace and option changes, background work, snapshots and
//! restarts. Sibling modules add the reads, writes and transactions.

use super::blob_files::BlobModel;
use super::compaction_filter::{self, MarkFilter};
use super::coverage::Coverage;
use super::cursor::CheckedCursor;
use super::feed_consumer::{CHANGE_LOG_SIZES, FeedConsumer};
use super::oracle::{Entries, NOW, Oracle, Time};
use super::transactions::TrackedTransaction;
use crate::runner::{Counters, Random, TestFailure};
use crate::workload::{
    DIRECTORY, KeyGenerator, ScratchDir, keyspace_name, manual_environment,
    random_keyspace_options, read_files,
};
use std::sync::Arc;
use std::time::Duration;
use treering_lsm::base::clock::Clock as _;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    Db, Environment, Error, FormatVersion, Keyspace, KeyspaceOptions, Options, PinnedSlice,
    ReadOptions, Snapshot, WriteBatch,
};

/// The maximum number of keyspaces.
const KEYSPACES_MAX: usize = 5;
/// The maximum number of snapshots held at once.
const SNAPSHOTS_MAX: usize = 4;
/// The maximum number of cursors held at once.
pub(super) const CURSORS_MAX: usize = 3;
/// The maximum number of pinned values held at once.
const PINS_MAX: usize = 8;

/// The amount by which the simulated clock advances in one tick.
const TICK: Duration = Duration::from_millis(250);
/// The maximum number of ticks in one operation.
const TICKS_MAX: u64 = 8;
/// The limit on the simulated time that passes while the database is closed.
const CLOSED_SECONDS_MAX: u64 = 20;
/// The database starts with format version 3, and is raised after this many opens.
const OPENS_BEFORE_RAISE: u64 = 3;

/// A pinned value and a copy of it. The two must stay equal for as long as the pin is held.
pub(super) type PinnedValue = (PinnedSlice, Vec<u8>);

/// The state of one case: the database, the oracle, and all open snapshots, cursors and
/// transactions.
#[derive(Debug)]
pub(super) struct Harness {
    pub(super) random: Random,
    pub(super) keys: KeyGenerator,
    pub(super) oracle: Oracle,
    pub(super) blobs: BlobModel,
    pub(super) coverage: Coverage,
    pub(super) operation_count: u64,
    pub(super) keyspaces: Vec<Keyspace>,
    pub(super) snapshots: Vec<(Snapshot, Time)>,
    pub(super) cursors: Vec<CheckedCursor>,
    pub(super) transactions: Vec<TrackedTransaction>,
    /// The change feed consumer. Present if the database has a change log.
    pub(super) feed_consumer: Option<FeedConsumer>,
    pub(super) batch: WriteBatch,
    /// The compaction filters, by keyspace index.
    pub(super) filters: Vec<Option<Arc<MarkFilter>>>,
    /// True if this case may give keyspaces a TTL.
    has_ttls: bool,
    /// A reusable buffer for the key of the current operation.
    pub(super) key: Vec<u8>,
    pins: Vec<PinnedValue>,
    pub(super) disk: SimDisk,
    db: Option<Db>,
    open_count: u64,
    pub(super) options: Options,
    /// Only one in this many `BackgroundStep` operations does any work, so that a backlog can build
    /// up.
    step_one_in: u64,
}

pub(super) fn unexpected_error(error: Error) -> TestFailure {
    format!("unexpected error: {error}")
}

impl Harness {
    /// Creates a database with random options.
    pub(super) fn new(mut random: Random, blobs: BlobModel) -> Result<Harness, TestFailure> {
        let mut options = Options::default();
        let filters = compaction_filter::random_filters(&mut random, KEYSPACES_MAX);
        let has_ttls = random.one_in(3);
        for (keyspace_index, filter) in filters.iter().enumerate() {
            let Some(filter) = filter else { continue };
            options
                .compaction_filters
                .push((keyspace_name(keyspace_index), Arc::<MarkFilter>::clone(filter)));
        }
        options.format_version = Some(FormatVersion::V3);
        options.change_log_bytes = *random.pick(&CHANGE_LOG_SIZES);
        let mut harness = Harness {
            keys: KeyGenerator::new(
                *random.pick(&[600, 3_000, 8_000, 16_000]),
                *random.pick(&[30, 80, 200]),
            ),
            step_one_in: *random.pick(&[1, 1, 4, 20]),
            disk: SimDisk::new(random.next_u64()),
            random,
            oracle: Oracle::default(),
            blobs,
            coverage: Coverage::default(),
            operation_count: 0,
            keyspaces: Vec::new(),
            snapshots: Vec::new(),
            cursors: Vec::new(),
            transactions: Vec::new(),
            feed_consumer: (options.change_log_bytes > 0).then(FeedConsumer::new),
            batch: WriteBatch::new(),
            has_ttls,
            filters,
            key: Vec::new(),
            pins: Vec::new(),
            db: None,
            open_count: 0,
            options,
        };
        harness.options.default_keyspace = harness.random_options(0);
        harness.open()?;
        harness.oracle.add_keyspace(harness.options.default_keyspace.ttl);
        Ok(harness)
    }

    pub(super) fn db(&self) -> &Db {
        self.db.as_ref().expect("the database is open between operations")
    }

    /// Returns random options for a keyspace. A keyspace with a compaction filter gets no TTL,
    /// because the oracle could not determine which of the two removed an entry.
    fn random_options(&mut self, keyspace_index: usize) -> KeyspaceOptions {
        let mut options = self.blobs.next_options().with(random_keyspace_options(&mut self.random));
        if self.has_ttls && self.filters.get(keyspace_index).is_some_and(Option::is_none) {
            let seconds = *self.random.pick(&[None, Some(1), Some(4), Some(12)]);
            options.ttl = seconds.map(Duration::from_secs);
        }
        options
    }

    /// Returns an environment with the current disk and the clock that persists across reopens.
    fn environment(&self) -> Environment {
        let clock = self.oracle.ttl_model.clock.clone();
        Environment { clock, ..manual_environment(&self.disk) }
    }

    fn try_open(&self) -> Result<Db, Error> {
        Db::open_in(self.environment(), DIRECTORY, self.options.clone())
    }

    /// Opens the database with new random values for the options that may change between opens.
    fn open(&mut self) -> Result<(), TestFailure> {
        let random = &mut self.random;
        self.options.write_buffer_bytes = Some(*random.pick(&[16 << 10, 32 << 10, 128 << 10]));
        self.options.memory_limit = *random.pick(&[4 << 20, 5 << 20, 16 << 20]);
        self.options.direct_io = random.one_in(4);
        let db = self.try_open().map_err(unexpected_error)?;
        let is_raised = self.open_count >= OPENS_BEFORE_RAISE;
        let expected = if is_raised { FormatVersion::NEWEST } else { FormatVersion::V3 };
        if db.format_version() != expected {
            return Err(format!("the format version is {}, not {expected}", db.format_version()));
        }
        self.open_count += 1;
        if self.open_count == OPENS_BEFORE_RAISE {
            db.raise_format_version(FormatVersion::NEWEST).map_err(unexpected_error)?;
        }
        self.keyspaces.clear();
        for name in db.keyspace_names() {
            self.keyspaces.push(db.keyspace(&name).map_err(unexpected_error)?);
        }
        self.db = Some(db);
        Ok(())
    }

    pub(super) fn create_keyspace(&mut self) -> Result<(), TestFailure> {
        let options = self.random_options(self.keyspaces.len());
        if self.keyspaces.len() >= KEYSPACES_MAX {
            return match self.db().create_keyspace(&self.keyspaces[1].name(), options) {
                Err(Error::KeyspaceExists { .. }) => Ok(()),
                other => Err(format!("creating a keyspace that already exists returned {other:?}")),
            };
        }
        let (name, ttl) = (keyspace_name(self.keyspaces.len()), options.ttl);
        let keyspace = self.db().create_keyspace(&name, options).map_err(unexpected_error)?;
        self.keyspaces.push(keyspace);
        self.oracle.add_keyspace(ttl);
        self.coverage.record("keyspaces_made", 1);
        Ok(())
    }

    /// Drops the last keyspace, whose name the next new keyspace reuses. If only the default
    /// keyspace exists, checks that it cannot be dropped.
    pub(super) fn drop_keyspace(&mut self) -> Result<(), TestFailure> {
        if self.keyspaces.len() == 1 {
            return match self.db().drop_keyspace("default") {
                Err(Error::InvalidOption { .. }) => Ok(()),
                other => Err(format!("dropping the default keyspace returned {other:?}")),
            };
        }
        let dropped = self.keyspaces.pop().expect("there are at least 2 keyspaces");
        let dropped_index = self.keyspaces.len();
        self.db().drop_keyspace(&dropped.name()).map_err(unexpected_error)?;
        self.check_transactions_after_drop(dropped_index)?;
        for cursor in self.cursors.extract_if(.., |cursor| cursor.keyspace_index() == dropped_index)
        {
            self.oracle.unpin(cursor.time());
        }
        self.oracle.drop_keyspace();
        match (dropped.get(b"key"), dropped.put(b"key", b"value")) {
            (Err(Error::KeyspaceDropped { .. }), Err(Error::KeyspaceDropped { .. })) => {}
            other => {
                return Err(format!("a get and a put on a dropped keyspace returned {other:?}"));
            }
        }
        self.coverage.record("keyspaces_dropped", 1);
        Ok(())
    }

    /// Sets random guard keys, which are keys at which tables are split.
    pub(super) fn set_random_guard_keys(&mut self) -> Result<(), TestFailure> {
        let keyspace_index = self.random_keyspace();
        let mut guards = Vec::new();
        for _ in 0..self.random.below(8) {
            self.keys.random_key(&mut self.random, &mut self.key);
            guards.push(self.key.clone());
        }
        self.keyspaces[keyspace_index].set_guard_keys(&guards).map_err(unexpected_error)?;
        guards.sort_unstable();
        guards.dedup();
        match self.keyspaces[keyspace_index].guard_keys() == guards {
            true => Ok(()),
            false => Err("the guard keys read back differ from those that were set".to_owned()),
        }
    }

    /// Gives a keyspace new random options. A TTL change must not alter the visible data
    /// immediately. It only determines what may expire later.
    pub(super) fn set_options(&mut self) -> Result<(), TestFailure> {
        let keyspace_index = self.random_keyspace();
        let (old, new) = (
            self.keyspaces[keyspace_index].options().map_err(unexpected_error)?,
            self.random_options(keyspace_index),
        );
        let ttl = new.ttl;
        if old.ttl != ttl {
            // The oracle keeps only the contents found after the change. Release all snapshots and
            // flush unlogged writes, so that no older version can be observed.
            self.release_readers();
            if self.oracle.first_unlogged().is_some() {
                self.flush()?;
            }
            self.invalidate_consumer();
        }
        self.keyspaces[keyspace_index].set_options(new.clone()).map_err(unexpected_error)?;
        if self.keyspaces[keyspace_index].options().map_err(unexpected_error)? != new {
            return Err("the options read back differ from those that were set".to_owned());
        }
        if old.ttl != ttl {
            let actual = contents(&self.keyspaces[keyspace_index..=keyspace_index])?.remove(0);
            self.oracle.set_ttl(keyspace_index, ttl, &actual)?;
            self.coverage.record("ttls_changed", 1);
        }
        self.coverage.record("options_changed", 1);
        Ok(())
    }

    /// Creates a checkpoint, checks its contents through a read-only open, and deletes it.
    pub(super) fn checkpoint(&mut self) -> Result<(), TestFailure> {
        let check_copy = |copy: &Db| {
            let keyspaces = copy.keyspace_names().into_iter().map(|name| copy.keyspace(&name));
            let keyspaces: Vec<Keyspace> =
                keyspaces.collect::<Result<_, _>>().map_err(unexpected_error)?;
            let actual = contents(&keyspaces)?;
            actual.iter().enumerate().try_for_each(|(keyspace_index, actual)| {
                self.oracle.check(keyspace_index, actual, NOW)
            })
        };
        let scratch = ScratchDir::on_sim_disk(&self.disk);
        let result = scratch.checkpoint(self.db(), self.environment(), &self.options, check_copy);
        result
            .map_err(unexpected_error)?
            .map_err(|failure| format!("in the checkpoint: {failure}"))?;
        self.oracle.record_flush();
        self.coverage.record("checkpoints", 1);
        Ok(())
    }

    /// Returns the size of a memtable.
    pub(super) fn write_buffer_bytes(&self) -> u64 {
        self.options.write_buffer_bytes()
    }

    /// Returns the size limit of the change log.
    pub(super) fn change_log_bytes(&self) -> u64 {
        self.options.change_log_bytes
    }

    /// Returns the index of a random keyspace. The first is favoured so that it fills the most
    /// levels.
    pub(super) fn random_keyspace(&mut self) -> usize {
        match self.random.one_in(4) {
            true => self.random.below(self.keyspaces.len() as u64) as usize,
            false => 0,
        }
    }

    pub(super) fn background_step(&mut self) -> Result<(), TestFailure> {
        if self.random.one_in(self.step_one_in) {
            self.db().step().map_err(unexpected_error)?;
            self.apply_filter_changes();
        }
        Ok(())
    }

    pub(super) fn wait_for_compactions(&mut self) -> Result<(), TestFailure> {
        self.db().wait_for_compactions().map_err(unexpected_error)?;
        self.apply_filter_changes();
        Ok(())
    }

    /// Advances the clock if any keyspace has a TTL. All background work is completed before each
    /// tick, because the expiry deadline only holds if background work keeps up.
    pub(super) fn advance_time(&mut self) -> Result<(), TestFailure> {
        if !self.oracle.ttl_model.has_any_ttl() {
            return Ok(());
        }
        for _ in 0..1 + self.random.below(TICKS_MAX) {
            self.wait_for_compactions()?;
            self.oracle.ttl_model.clock.sleep(TICK);
        }
        self.coverage.record("passes", 1);
        Ok(())
    }

    pub(super) fn flush(&mut self) -> Result<(), TestFailure> {
        self.db().flush().map_err(unexpected_error)?;
        self.oracle.record_flush();
        Ok(())
    }

    pub(super) fn compact(&mut self) -> Result<(), TestFailure> {
        let release_all = self.random.one_in(2);
        if release_all {
            self.release_readers();
        }
        self.db().compact().map_err(unexpected_error)?;
        self.oracle.record_flush();
        self.apply_filter_changes();
        if release_all { self.check_filtered() } else { Ok(()) }
    }

    /// Releases all snapshots, cursors and transactions.
    fn release_readers(&mut self) {
        let snapshots = self.snapshots.drain(..).map(|(_, time)| time);
        let cursors = self.cursors.drain(..).map(|cursor| cursor.time());
        snapshots.chain(cursors).for_each(|time| self.oracle.unpin(time));
        self.drop_transactions();
    }

    pub(super) fn compact_range(&mut self) -> Result<(), TestFailure> {
        let keyspace_index = self.random_keyspace();
        let mut other_key = Vec::new();
        self.keys.random_key(&mut self.random, &mut self.key);
        self.keys.random_key(&mut self.random, &mut other_key);
        let (low, high) =
            (self.key.clone().min(other_key.clone()), self.key.clone().max(other_key));
        self.keyspaces[keyspace_index]
            .compact_range(Some((&low, &high)))
            .map_err(unexpected_error)?;
        self.oracle.record_flush();
        self.apply_filter_changes();
        Ok(())
    }

    /// Takes a snapshot, or releases one if the maximum is held.
    pub(super) fn take_or_release_snapshot(&mut self) -> Result<(), TestFailure> {
        if self.snapshots.len() < SNAPSHOTS_MAX {
            let now = self.oracle.now();
            self.oracle.pin(now);
            self.snapshots.push((self.db().snapshot(), now));
        } else {
            let index = self.random.below(SNAPSHOTS_MAX as u64) as usize;
            let (_, time) = self.snapshots.swap_remove(index);
            self.oracle.unpin(time);
        }
        Ok(())
    }

    /// Pins a value. If too many are pinned, releases one and checks that it has not changed.
    pub(super) fn pin_value(&mut self) -> Result<(), TestFailure> {
        let keyspace_index = self.random_keyspace();
        self.keys.random_key(&mut self.random, &mut self.key);
        if let Some(value) =
            self.keyspaces[keyspace_index].get(&self.key).map_err(unexpected_error)?
        {
            let copy = value.to_vec();
            self.pins.push((value, copy));
        }
        if self.pins.len() > PINS_MAX {
            let index = self.random.below(PINS_MAX as u64) as usize;
            self.unpin_value(index)?;
        }
        Ok(())
    }

    fn unpin_value(&mut self, index: usize) -> Result<(), TestFailure> {
        let (pinned, copy) = self.pins.swap_remove(index);
        if pinned != copy {
            return Err("a pinned value changed while it was held".to_owned());
        }
        self.coverage.record("values_held", 1);
        Ok(())
    }

    /// Closes or crashes the database, reopens it and checks the recovered contents.
    pub(super) fn reopen(&mut self) -> Result<(), TestFailure> {
        if self.random.one_in(4) && self.try_open().is_ok() {
            return Err("a second open succeeded while the database was open".to_owned());
        }
        self.coverage.record_stats(&self.db().stats());
        let is_clean_close = self.random.one_in(2);
        if is_clean_close {
            self.close()?;
            self.coverage.record_fault("close");
        } else {
            self.disk = self.disk.after_kill();
            self.snapshots.clear();
            self.cursors.clear();
            self.drop_transactions();
            self.update_consumer_after_shutdown();
            self.keyspaces.clear();
            self.db = None;
            self.coverage.record_fault("kill");
        }
        self.batch.clear();
        if self.has_ttls && self.random.one_in(4) {
            let seconds = self.random.below(CLOSED_SECONDS_MAX);
            self.oracle.ttl_model.clock.sleep(Duration::from_secs(seconds));
        }
        self.oracle.ttl_model.record_reopen(!is_clean_close);
        let read_only_contents =
            self.random.one_in(2).then(|| self.check_read_only()).transpose()?;
        self.open()?;
        self.update_consumer_after_open();
        let actual = self.contents()?;
        if read_only_contents.is_some_and(|read_only_contents| read_only_contents != actual) {
            return Err(
                "a read-write open recovered different contents than a read-only open".to_owned()
            );
        }
        self.oracle.check_recovery(&actual)?;
        self.coverage.record("recoveries", 1);
        Ok(())
    }

    /// Opens the database read-only and returns its contents. Also checks that writes are rejected
    /// and that no file changes.
    fn check_read_only(&mut self) -> Result<Vec<Entries>, TestFailure> {
        let files = read_files(&self.disk).map_err(|error| error.to_string())?;
        let open = || {
            Db::open_read_only_in(self.environment(), DIRECTORY, self.options.clone())
                .map_err(unexpected_error)
        };
        let (db, second_db) = (open()?, open()?);
        let names = db.keyspace_names().into_iter();
        let keyspaces: Result<Vec<_>, _> = names.map(|name| db.keyspace(&name)).collect();
        let actual = contents(&keyspaces.map_err(unexpected_error)?)?;
        match (
            db.put(b"key", b"value"),
            db.flush(),
            db.create_keyspace("new", random_keyspace_options(&mut self.random)),
        ) {
            (Err(Error::ReadOnly), Err(Error::ReadOnly), Err(Error::ReadOnly)) => {}
            other => return Err(format!("writes to a read-only database returned {other:?}")),
        }
        if second_db.get(&self.key).map_err(unexpected_error)?.as_deref()
            != actual[0].get(&self.key).map(Vec::as_slice)
        {
            return Err("two concurrent read-only opens returned different values".to_owned());
        }
        db.close().map_err(unexpected_error)?;
        drop(second_db);
        if read_files(&self.disk).map_err(|error| error.to_string())? != files {
            return Err("a read-only open modified a file".to_owned());
        }
        self.coverage.record("read_only", 1);
        Ok(actual)
    }

    /// Closes the database. Checks that other handles then return `Error::Closed` and that open
    /// cursors keep working.
    fn close(&mut self) -> Result<(), TestFailure> {
        let db = self.db.take().expect("the database is open between operations");
        db.close().map_err(unexpected_error)?;
        match self.keyspaces[0].get(b"key") {
            Err(Error::Closed) => {}
            other => return Err(format!("a get after close returned {other:?}")),
        }
        self.check_transactions_after_close()?;
        self.update_consumer_after_shutdown();
        self.snapshots.clear();
        self.keyspaces.clear();
        for mut cursor in std::mem::take(&mut self.cursors) {
            cursor.move_randomly(8, &mut self.random, &self.keys, &self.oracle)?;
            self.coverage.record("cursors_after_close", 1);
        }
        Ok(())
    }

    /// Returns the contents of each keyspace.
    pub(super) fn contents(&self) -> Result<Vec<Entries>, TestFailure> {
        contents(&self.keyspaces)
    }

    /// Runs the final checks and adds the coverage counters to `counters`.
    pub(super) fn finish(&mut self, counters: &mut Counters) -> Result<(), TestFailure> {
        for (keyspace_index, actual) in self.contents()?.iter().enumerate() {
            self.oracle
                .check(keyspace_index, actual, NOW)
                .map_err(|failure| format!("final check: {failure}"))?;
        }
        self.drain_feed().map_err(|failure| format!("final check: {failure}"))?;
        self.db().verify().map_err(unexpected_error)?;
        self.coverage.record_stats(&self.db().stats());
        while !self.pins.is_empty() {
            self.unpin_value(0)?;
        }
        self.coverage.finish(counters);
        Ok(())
    }
}

/// Scans each of `keyspaces` and returns their contents.
fn contents(keyspaces: &[Keyspace]) -> Result<Vec<Entries>, TestFailure> {
    let scan = |keyspace: &Keyspace| {
        let range = keyspace.range(.., &ReadOptions::default()).map_err(unexpected_error)?;
        range
            .map(|entry| entry.map(|(key, value)| (key, value.to_vec())).map_err(unexpected_error))
            .collect()
    };
    keyspaces.iter().map(scan).collect()
}
