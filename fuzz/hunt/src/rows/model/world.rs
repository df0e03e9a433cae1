//! The database of a case and what is known about it; its lives, and the work behind the scenes.

use super::coverage::Coverage;
use super::follower::{CHANGE_LOGS, Follower};
use super::marks::{self, Marks};
use super::oracle::{Entries, NOW, Oracle, Time};
use super::transactions::Session;
use super::walk::Walk;
use crate::drive::{Random, Failure, Tally};
use crate::world::{Aside, DIRECTORY, Keys, draw_keyspace_options, files_of, keyspace_name};
use std::sync::Arc;
use std::time::Duration;
use treering_lsm::base::clock::Clock as _;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    Db, Environment, Error, Keyspace, KeyspaceOptions, Options, PinnedSlice, ReadOptions, Snapshot,
    WriteBatch,
};

/// Keyspaces at most.
const KEYSPACES_MAX: usize = 5;
/// Snapshots held at most.
const SNAPSHOTS_MAX: usize = 4;
/// Cursors held at most.
pub(super) const WALKS_MAX: usize = 3;
/// Values held at most.
const PINS_MAX: usize = 8;

/// So long the clock moves at once.
const TICK: Duration = Duration::from_millis(250);
/// Ticks of one operation at most.
const TICKS_MAX: u64 = 8;
/// Seconds that the database may stay closed.
const CLOSED_SECONDS_MAX: u64 = 20;

/// A value that must not change while it is held, and a copy of it.
pub(super) type Pin = (PinnedSlice, Vec<u8>);

/// See the head of the file.
#[derive(Debug)]
pub(super) struct World {
    pub(super) random: Random,
    pub(super) keys: Keys,
    pub(super) oracle: Oracle,
    pub(super) coverage: Coverage,
    pub(super) operations: u64,
    pub(super) keyspaces: Vec<Keyspace>,
    pub(super) snapshots: Vec<(Snapshot, Time)>,
    pub(super) walks: Vec<Walk>,
    pub(super) sessions: Vec<Session>,
    /// There is one if the database keeps its changes.
    pub(super) follower: Option<Follower>,
    pub(super) batch: WriteBatch,
    /// Compaction filters, by keyspace.
    pub(super) filters: Vec<Option<Arc<Marks>>>,
    /// Some keyspaces have a time to live.
    has_ttls: bool,
    /// Scratch for the key of an operation.
    pub(super) key: Vec<u8>,
    pins: Vec<Pin>,
    pub(super) disk: SimDisk,
    db: Option<Db>,
    options: Options,
    /// Work behind the scenes comes once in so many tries.
    idle: u64,
}

pub(super) fn failed(error: Error) -> Failure {
    format!("an error: {error}")
}

impl World {
    /// A new database.
    pub(super) fn new(mut random: Random) -> Result<World, Failure> {
        let mut options = Options::default();
        let filters = marks::draw(&mut random, KEYSPACES_MAX);
        let has_ttls = random.one_in(3);
        for (at, marks) in filters.iter().enumerate() {
            let Some(marks) = marks else { continue };
            options.compaction_filters.push((keyspace_name(at), Arc::<Marks>::clone(marks)));
        }
        options.change_log_bytes = *random.pick(&CHANGE_LOGS);
        let mut world = World {
            keys: Keys::new(
                *random.pick(&[600, 3_000, 8_000, 16_000]),
                *random.pick(&[30, 80, 200]),
            ),
            idle: *random.pick(&[1, 1, 4, 20]),
            disk: SimDisk::new(random.next_u64()),
            random,
            oracle: Oracle::default(),
            coverage: Coverage::default(),
            operations: 0,
            keyspaces: Vec::new(),
            snapshots: Vec::new(),
            walks: Vec::new(),
            sessions: Vec::new(),
            follower: (options.change_log_bytes > 0).then(Follower::new),
            batch: WriteBatch::new(),
            has_ttls,
            filters,
            key: Vec::new(),
            pins: Vec::new(),
            db: None,
            options,
        };
        world.options.default_keyspace = world.draw_options(0);
        world.open()?;
        world.oracle.add_keyspace(world.options.default_keyspace.ttl);
        Ok(world)
    }

    pub(super) fn db(&self) -> &Db {
        self.db.as_ref().expect("the database is open between operations")
    }

    /// Options of a keyspace. One with a filter has no time to live: who has removed something would not be known.
    fn draw_options(&mut self, at: usize) -> KeyspaceOptions {
        let mut options = draw_keyspace_options(&mut self.random);
        if self.has_ttls && self.filters.get(at).is_some_and(Option::is_none) {
            let seconds = *self.random.pick(&[None, Some(1), Some(4), Some(12)]);
            options.ttl = seconds.map(Duration::from_secs);
        }
        options
    }

    /// The disk as it is now, under the one clock of all openings.
    fn environment(&self) -> Environment {
        let clock = self.oracle.lifetimes.clock.clone();
        Environment { clock, ..Environment::manual(Arc::new(self.disk.clone())) }
    }

    fn try_open(&self) -> Result<Db, Error> {
        Db::open_in(self.environment(), DIRECTORY, self.options.clone())
    }

    /// Opens the database with what an opening may change drawn anew.
    fn open(&mut self) -> Result<(), Failure> {
        let random = &mut self.random;
        self.options.write_buffer_bytes = Some(*random.pick(&[16 << 10, 32 << 10, 128 << 10]));
        self.options.memory_limit = *random.pick(&[4 << 20, 5 << 20, 16 << 20]);
        self.options.direct_io = random.one_in(4);
        let db = self.try_open().map_err(failed)?;
        self.keyspaces.clear();
        for name in db.keyspace_names() {
            self.keyspaces.push(db.keyspace(&name).map_err(failed)?);
        }
        self.db = Some(db);
        Ok(())
    }

    pub(super) fn create_keyspace(&mut self) -> Result<(), Failure> {
        let options = self.draw_options(self.keyspaces.len());
        if self.keyspaces.len() >= KEYSPACES_MAX {
            return match self.db().create_keyspace(&self.keyspaces[1].name(), options) {
                Err(Error::KeyspaceExists { .. }) => Ok(()),
                other => Err(format!("a keyspace was made twice: {other:?}")),
            };
        }
        let (name, ttl) = (keyspace_name(self.keyspaces.len()), options.ttl);
        let keyspace = self.db().create_keyspace(&name, options).map_err(failed)?;
        self.keyspaces.push(keyspace);
        self.oracle.add_keyspace(ttl);
        self.coverage.note("keyspaces_made", 1);
        Ok(())
    }

    /// Drops the last keyspace, unless it is the default one; the next one that is made has its name.
    pub(super) fn drop_keyspace(&mut self) -> Result<(), Failure> {
        if self.keyspaces.len() == 1 {
            return match self.db().drop_keyspace("default") {
                Err(Error::InvalidOption { .. }) => Ok(()),
                other => Err(format!("the default keyspace was dropped: {other:?}")),
            };
        }
        let gone = self.keyspaces.pop().expect("there are two");
        let left = self.keyspaces.len();
        self.db().drop_keyspace(&gone.name()).map_err(failed)?;
        self.refuse_sessions_with(left)?;
        for walk in self.walks.extract_if(.., |walk| walk.keyspace() == left) {
            self.oracle.unpin(walk.time());
        }
        self.oracle.drop_keyspace();
        match (gone.get(b"key"), gone.put(b"key", b"value")) {
            (Err(Error::KeyspaceDropped { .. }), Err(Error::KeyspaceDropped { .. })) => {}
            other => return Err(format!("a dropped keyspace answers {other:?}")),
        }
        self.coverage.note("keyspaces_dropped", 1);
        Ok(())
    }

    /// Says anew where tables are cut.
    pub(super) fn guard_keys(&mut self) -> Result<(), Failure> {
        let at = self.which();
        let mut guards = Vec::new();
        for _ in 0..self.random.below(8) {
            self.keys.draw(&mut self.random, &mut self.key);
            guards.push(self.key.clone());
        }
        self.keyspaces[at].set_guard_keys(&guards).map_err(failed)?;
        guards.sort_unstable();
        guards.dedup();
        match self.keyspaces[at].guard_keys() == guards {
            true => Ok(()),
            false => Err("the guard keys are not those that were set".to_owned()),
        }
    }

    /// Gives a keyspace other options. A change of its time to live shows nothing else now, and decides what may expire later.
    pub(super) fn set_options(&mut self) -> Result<(), Failure> {
        let at = self.which();
        let (old, new) = (self.keyspaces[at].options().map_err(failed)?, self.draw_options(at));
        let ttl = new.ttl;
        if old.ttl != ttl {
            // What is found now is all that the oracle goes on with. So nobody may look at an older moment, and no death may take anything back.
            self.let_go();
            if self.oracle.first_unlogged().is_some() {
                self.flush()?;
            }
            self.follower_is_lost();
        }
        self.keyspaces[at].set_options(new.clone()).map_err(failed)?;
        if self.keyspaces[at].options().map_err(failed)? != new {
            return Err("the options are not those that were set".to_owned());
        }
        if old.ttl != ttl {
            let found = contents(&self.keyspaces[at..=at])?.remove(0);
            self.oracle.set_ttl(at, ttl, &found)?;
            self.coverage.note("ttls_changed", 1);
        }
        self.coverage.note("options_changed", 1);
        Ok(())
    }

    /// Makes a checkpoint, reads all of it without changing it, and removes it.
    pub(super) fn checkpoint(&mut self) -> Result<(), Failure> {
        let look = |copy: &Db| {
            let keyspaces = copy.keyspace_names().into_iter().map(|name| copy.keyspace(&name));
            let keyspaces: Vec<Keyspace> = keyspaces.collect::<Result<_, _>>().map_err(failed)?;
            let found = contents(&keyspaces)?;
            found.iter().enumerate().try_for_each(|(at, found)| self.oracle.check(at, found, NOW))
        };
        let aside = Aside::on(&self.disk);
        let seen = aside.checkpoint(self.db(), self.environment(), &self.options, look);
        seen.map_err(failed)?.map_err(|failure| format!("the copy: {failure}"))?;
        self.oracle.flush();
        self.coverage.note("checkpoints", 1);
        Ok(())
    }

    /// Bytes of a memtable.
    pub(super) fn write_buffer_bytes(&self) -> u64 {
        self.options.write_buffer_bytes()
    }

    /// Bytes that are kept of the changes.
    pub(super) fn change_log_bytes(&self) -> u64 {
        self.options.change_log_bytes
    }

    /// A keyspace: mostly the first, which is the deepest.
    pub(super) fn which(&mut self) -> usize {
        match self.random.one_in(4) {
            true => self.random.below(self.keyspaces.len() as u64) as usize,
            false => 0,
        }
    }

    pub(super) fn step(&mut self) -> Result<(), Failure> {
        if self.random.one_in(self.idle) {
            self.db().step().map_err(failed)?;
            self.note_filtered();
        }
        Ok(())
    }

    pub(super) fn settle(&mut self) -> Result<(), Failure> {
        self.db().wait_for_compactions().map_err(failed)?;
        self.note_filtered();
        Ok(())
    }

    /// Time passes, if anything expires. The database gets all its background work done at every tick, or it could not be held to its promise.
    pub(super) fn pass(&mut self) -> Result<(), Failure> {
        if !self.oracle.lifetimes.end_anywhere() {
            return Ok(());
        }
        for _ in 0..1 + self.random.below(TICKS_MAX) {
            self.settle()?;
            self.oracle.lifetimes.clock.sleep(TICK);
        }
        self.coverage.note("passes", 1);
        Ok(())
    }

    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        self.db().flush().map_err(failed)?;
        self.oracle.flush();
        Ok(())
    }

    pub(super) fn compact(&mut self) -> Result<(), Failure> {
        let is_alone = self.random.one_in(2);
        if is_alone {
            self.let_go();
        }
        self.db().compact().map_err(failed)?;
        self.oracle.flush();
        self.note_filtered();
        if is_alone { self.check_filtered() } else { Ok(()) }
    }

    /// Nobody looks at an older moment any more.
    fn let_go(&mut self) {
        let snapshots = self.snapshots.drain(..).map(|(_, time)| time);
        let walks = self.walks.drain(..).map(|walk| walk.time());
        snapshots.chain(walks).for_each(|time| self.oracle.unpin(time));
        self.forget_sessions();
    }

    pub(super) fn compact_range(&mut self) -> Result<(), Failure> {
        let at = self.which();
        let mut other = Vec::new();
        self.keys.draw(&mut self.random, &mut self.key);
        self.keys.draw(&mut self.random, &mut other);
        let (low, high) = (self.key.clone().min(other.clone()), self.key.clone().max(other));
        self.keyspaces[at].compact_range(Some((&low, &high))).map_err(failed)?;
        self.oracle.flush();
        self.note_filtered();
        Ok(())
    }

    /// Takes a snapshot, or lets one go.
    pub(super) fn snapshot(&mut self) -> Result<(), Failure> {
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

    /// Holds a value, and looks whether an older one has changed.
    pub(super) fn pin(&mut self) -> Result<(), Failure> {
        let at = self.which();
        self.keys.draw(&mut self.random, &mut self.key);
        if let Some(value) = self.keyspaces[at].get(&self.key).map_err(failed)? {
            let copy = value.to_vec();
            self.pins.push((value, copy));
        }
        if self.pins.len() > PINS_MAX {
            let index = self.random.below(PINS_MAX as u64) as usize;
            self.unpin(index)?;
        }
        Ok(())
    }

    fn unpin(&mut self, index: usize) -> Result<(), Failure> {
        let (pinned, copy) = self.pins.swap_remove(index);
        if pinned != copy {
            return Err("a pinned value has changed".to_owned());
        }
        self.coverage.note("values_held", 1);
        Ok(())
    }

    /// Ends the process, by its will or not, and begins another.
    pub(super) fn reopen(&mut self) -> Result<(), Failure> {
        if self.random.one_in(4) && self.try_open().is_ok() {
            return Err("a database was opened twice".to_owned());
        }
        self.coverage.add(&self.db().stats());
        let is_closed = self.random.one_in(2);
        if is_closed {
            self.close()?;
            self.coverage.fired("close");
        } else {
            self.disk = self.disk.after_kill();
            self.snapshots.clear();
            self.walks.clear();
            self.forget_sessions();
            self.follower_after_end();
            self.keyspaces.clear();
            self.db = None;
            self.coverage.fired("kill");
        }
        self.batch.clear();
        if self.has_ttls && self.random.one_in(4) {
            let seconds = self.random.below(CLOSED_SECONDS_MAX);
            self.oracle.lifetimes.clock.sleep(Duration::from_secs(seconds));
        }
        self.oracle.lifetimes.reopened(!is_closed);
        let shown = self.random.one_in(2).then(|| self.read_only()).transpose()?;
        self.open()?;
        self.follower_after_opening();
        let found = self.contents()?;
        if shown.is_some_and(|shown| shown != found) {
            return Err("opened for writing it shows something else than read-only".to_owned());
        }
        self.oracle.settle(&found)?;
        self.coverage.note("recoveries", 1);
        Ok(())
    }

    /// Everything that the database shows to somebody who may not change it, and does not.
    fn read_only(&mut self) -> Result<Vec<Entries>, Failure> {
        let files = files_of(&self.disk).map_err(|error| error.to_string())?;
        let open = || {
            Db::open_read_only_in(self.environment(), DIRECTORY, self.options.clone())
                .map_err(failed)
        };
        let (db, another) = (open()?, open()?);
        let names = db.keyspace_names().into_iter();
        let keyspaces: Result<Vec<_>, _> = names.map(|name| db.keyspace(&name)).collect();
        let found = contents(&keyspaces.map_err(failed)?)?;
        match (
            db.put(b"key", b"value"),
            db.flush(),
            db.create_keyspace("new", draw_keyspace_options(&mut self.random)),
        ) {
            (Err(Error::ReadOnly), Err(Error::ReadOnly), Err(Error::ReadOnly)) => {}
            other => return Err(format!("read-only it takes writes: {other:?}")),
        }
        if another.get(&self.key).map_err(failed)?.as_deref()
            != found[0].get(&self.key).map(Vec::as_slice)
        {
            return Err("two read-only openings show different things".to_owned());
        }
        db.close().map_err(failed)?;
        drop(another);
        if files_of(&self.disk).map_err(|error| error.to_string())? != files {
            return Err("opening read-only changed a file".to_owned());
        }
        self.coverage.note("read_only", 1);
        Ok(found)
    }

    /// Closes the database. Who holds a handle is told so; who holds a cursor reads on.
    fn close(&mut self) -> Result<(), Failure> {
        let db = self.db.take().expect("the database is open between operations");
        db.close().map_err(failed)?;
        match self.keyspaces[0].get(b"key") {
            Err(Error::Closed) => {}
            other => return Err(format!("a closed database answers {other:?}")),
        }
        self.refuse_sessions_closed()?;
        self.follower_after_end();
        self.snapshots.clear();
        self.keyspaces.clear();
        for mut walk in std::mem::take(&mut self.walks) {
            walk.wander(8, &mut self.random, &self.keys, &self.oracle)?;
            self.coverage.note("cursors_after_close", 1);
        }
        Ok(())
    }

    /// Everything that scans find, by keyspace.
    pub(super) fn contents(&self) -> Result<Vec<Entries>, Failure> {
        contents(&self.keyspaces)
    }

    /// Compares everything once more.
    pub(super) fn finish(&mut self, tally: &mut Tally) -> Result<(), Failure> {
        for (at, found) in self.contents()?.iter().enumerate() {
            self.oracle
                .check(at, found, NOW)
                .map_err(|failure| format!("at the end: {failure}"))?;
        }
        self.follow_to_the_end().map_err(|failure| format!("at the end: {failure}"))?;
        self.db().verify().map_err(failed)?;
        self.coverage.add(&self.db().stats());
        while !self.pins.is_empty() {
            self.unpin(0)?;
        }
        self.coverage.finish(tally);
        Ok(())
    }
}

/// Everything that scans of keyspaces find.
fn contents(keyspaces: &[Keyspace]) -> Result<Vec<Entries>, Failure> {
    let scan = |keyspace: &Keyspace| {
        let range = keyspace.range(.., &ReadOptions::default()).map_err(failed)?;
        range.map(|entry| entry.map(|(key, value)| (key, value.to_vec())).map_err(failed)).collect()
    };
    keyspaces.iter().map(scan).collect()
}
