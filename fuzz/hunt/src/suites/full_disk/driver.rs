//! Calls the database, keeps the model in step with it, and recovers it after crashes.

use super::config::{Config, KEYSPACES};
use super::model::Model;
use super::pin::Pin;
use super::volume::Volume;
use super::{KILL, POWER_CUT, Stop};
use crate::runner::{Counters, Random, TestFailure};
use crate::workload::{
    Change, ChangeKind, Commit, CrashKind, DIRECTORY, bounds, check_settling, manual_environment,
    scan_named,
};
use std::path::Path;
use std::sync::Arc;
use treering_lsm::io::Disk;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    Background, Clock, Db, Durability, Environment, Error, IngestOptions, Keyspace, ManualClock,
    ReadOptions, SstFileWriter, SystemClock, WriteBatch, WriteOptions,
};

/// The directory of the files to ingest. They take no space on the volume.
const INGEST_DIRECTORY: &str = "/ingest";

/// The API through which a commit is written.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Api {
    /// A batch, or the call for a single change.
    Plain,
    /// A batch with [`WriteBatch::allow_reserve`].
    Marked,
    /// An ingest of the file with this number.
    Ingest(usize),
}

pub(super) struct Driver<'a> {
    pub(super) config: &'a Config,
    pub(super) volume: Volume,
    pub(super) model: Model,
    pub(super) random: Random,
    pub(super) counters: &'a mut Counters,
    pub(super) clock: Arc<dyn Clock>,
    pins: Vec<Pin>,
    db: Option<Db>,
    /// The keyspaces that exist, by number.
    keyspaces: [Option<Keyspace>; KEYSPACES.len()],
    /// Whether each keyspace existed when the last database was dropped.
    existed: [bool; KEYSPACES.len()],
    /// True while the model's last commit is not acknowledged.
    is_committing: bool,
    /// The keyspace that is being created or dropped.
    changing_keyspace: Option<u8>,
}

impl<'a> Driver<'a> {
    /// Creates the volume, a file for each of `ingests`, and the database.
    pub(super) fn new(
        config: &'a Config,
        ingests: &[Commit],
        mut random: Random,
        counters: &'a mut Counters,
    ) -> Result<Driver<'a>, TestFailure> {
        let disk = SimDisk::new(random.next_u64());
        write_ingest_files(&disk, config, ingests).map_err(|error| error.to_string())?;
        let mut driver = Driver {
            config,
            volume: Volume::new(disk, config).map_err(|error| error.to_string())?,
            model: Model::default(),
            random,
            counters,
            clock: match config.has_threads {
                true => Arc::new(SystemClock::new()),
                false => Arc::new(ManualClock::default()),
            },
            pins: Vec::new(),
            db: None,
            keyspaces: Default::default(),
            existed: Default::default(),
            is_committing: false,
            changing_keyspace: Some(0),
        };
        driver.open(/* has_crashed */ false, 0).map_err(|stop| format!("first open: {stop:?}"))?;
        Ok(driver)
    }

    pub(super) fn db(&self) -> &Db {
        self.db.as_ref().expect("the database is open, except during recovery")
    }

    /// Runs `phase` until it completes without a crash. Returns the number of crashes.
    pub(super) fn run_phase(
        &mut self,
        mut phase: impl FnMut(&mut Self) -> Result<(), Stop>,
    ) -> Result<u64, TestFailure> {
        let mut crash_count = 0;
        loop {
            let delay = self.random.below(1 << 15) >> self.random.below(12);
            self.volume.schedule_crash((!self.random.one_in(3)).then_some(delay));
            match phase(self) {
                Ok(()) if !self.volume.disk.power_is_cut() => return Ok(crash_count),
                Ok(()) | Err(Stop::Crashed) => self.recover()?,
                Err(Stop::Failed(failure)) => {
                    let stats = self.db.as_ref().map_or(String::new(), |db| db.stats().to_string());
                    return Err(format!("{failure}\n{stats}"));
                }
            }
            crash_count += 1;
        }
    }

    /// Crashes a last time, and checks the contents and the checksums. Then fills the volume with a
    /// load of a random shape.
    pub(super) fn finish(mut self) -> Result<(), TestFailure> {
        self.recover()?;
        self.volume.disk.clear_faults();
        self.db().verify().map_err(|error| format!("verify failed: {error}"))?;
        self.volume.return_space().map_err(|stop| format!("{stop:?}"))?;
        let load = (self.random.next_u64(), 2 * self.config.capacity_bytes);
        check_settling(&self.volume.disk, &self.config.options(), load, self.counters)
    }

    /// Takes a crash image and opens it. The recovery may crash too.
    fn recover(&mut self) -> Result<(), TestFailure> {
        let mut lost_count_max = usize::from(self.is_committing);
        loop {
            let kind = *self.random.pick(&[CrashKind::Kill, CrashKind::PowerCut]);
            if kind == CrashKind::PowerCut {
                lost_count_max = usize::MAX;
            }
            self.counters.record_fault(if kind == CrashKind::Kill { KILL } else { POWER_CUT }, 1);
            self.counters.record("enospc_errors", self.volume.disk.fault_count());
            self.volume.crash(kind, &mut self.random)?;
            let delay = self.random.below(100);
            self.volume.schedule_crash(self.random.one_in(4).then_some(delay));
            match self.open(/* has_crashed */ true, lost_count_max) {
                Ok(()) => return Ok(()),
                Err(Stop::Crashed) => self.counters.record("crashes_in_recovery", 1),
                Err(Stop::Failed(failure)) => return Err(format!("after {kind:?}: {failure}")),
            }
        }
    }

    /// Closes the database and opens it again.
    pub(super) fn reopen(&mut self) -> Result<(), Stop> {
        self.pins.clear();
        match self.call("close", |db| db.clone().close())? {
            Some(()) => self.model.record_durable(),
            None if self.volume.is_reserve_taken() => {}
            None => return Err("close failed for lack of space".to_owned().into()),
        }
        self.counters.record("reopens", 1);
        self.open(/* has_crashed */ false, 0)
    }

    /// Opens the database and compares it with the model.
    fn open(&mut self, has_crashed: bool, lost_count_max: usize) -> Result<(), Stop> {
        self.pins.clear();
        if self.db.take().is_some() {
            // The handles would keep the files of the old database open, and their space in use.
            self.existed = std::mem::take(&mut self.keyspaces).map(|keyspace| keyspace.is_some());
        }
        let background =
            if self.config.has_threads { Background::Threads } else { Background::Manual };
        let clock = Arc::clone(&self.clock);
        let environment =
            Environment { clock, background, ..manual_environment(&self.volume.disk) };
        self.volume.begin_call()?;
        let result = Db::open_in(environment, DIRECTORY, self.config.options())
            .and_then(|db| Ok((scan_named(&db, &KEYSPACES, &ReadOptions::default())?, db)));
        if has_crashed {
            // Orphaned files take space until recovery has written its own, and removes them.
            self.volume.excuse_space();
        }
        let opened = self.outcome("open", result)?;
        let (contents, db) = opened.ok_or_else(|| "open failed for lack of space".to_owned())?;
        if self.volume.disk.power_is_cut() {
            return Err(Stop::Crashed);
        }
        for (number, name) in (0..).zip(KEYSPACES) {
            let keyspace = db.keyspace(name).ok();
            let is_changing = self.changing_keyspace == Some(number);
            if keyspace.is_some() != self.existed[usize::from(number)] && !is_changing {
                return Err(format!("keyspace {name:?} is lost or has reappeared").into());
            }
            if keyspace.is_none() {
                self.model.drop_keyspace(number);
            }
            self.keyspaces[usize::from(number)] = keyspace;
        }
        self.db = Some(db);
        (self.is_committing, self.changing_keyspace) = (false, None);
        let lost_count = self.model.check_recovered(&contents, lost_count_max, self.clock.now())?;
        self.counters.record("lost_unsynced_commits", lost_count);
        Ok(())
    }

    /// Calls the database. Returns `None` for `NoSpace`, and fails on any other error.
    pub(super) fn call<T>(
        &mut self,
        name: &str,
        call: impl FnOnce(&Db) -> Result<T, Error>,
    ) -> Result<Option<T>, Stop> {
        self.volume.begin_call()?;
        let result = call(self.db());
        self.outcome(name, result)
    }

    fn outcome<T>(&mut self, name: &str, result: Result<T, Error>) -> Result<Option<T>, Stop> {
        let with_name = |failure| format!("{name}: {failure}");
        self.volume.end_call().map_err(with_name)?;
        // A database that cannot measure its disk is about to crash.
        if !self.volume.disk.power_is_cut() {
            self.volume.check_space(self.counters).map_err(with_name)?;
        }
        match result {
            Ok(value) => Ok(Some(value)),
            Err(_) if self.volume.disk.power_is_cut() => Err(Stop::Crashed),
            Err(Error::NoSpace { .. }) => Ok(None),
            Err(error) => Err(with_name(error.to_string()).into()),
        }
    }

    /// Writes a commit, after creating its keyspaces. Returns false if the database rejects it.
    pub(super) fn commit(&mut self, commit: &[Change], api: Api) -> Result<bool, Stop> {
        for change in commit {
            if !self.create_keyspace(change.keyspace)? {
                return Ok(false);
            }
        }
        let is_sync = self.random.one_in(self.config.sync_one_in);
        let fault_count = self.volume.disk.fault_count();
        self.volume.begin_call()?;
        self.model.apply(commit, self.clock.now());
        self.is_committing = true;
        let result = self.write(commit, api, is_sync);
        let is_accepted = self.outcome("write", result)?.is_some();
        if !is_accepted {
            self.check_rejected(is_sync && self.volume.disk.fault_count() > fault_count)?;
        } else if is_sync || matches!(api, Api::Ingest(_)) {
            self.model.record_durable();
        }
        self.is_committing = false;
        self.counters.record(if is_accepted { "commits" } else { "rejected_commits" }, 1);
        Ok(is_accepted)
    }

    fn write(&self, commit: &[Change], api: Api, is_sync: bool) -> Result<(), Error> {
        let durability = if is_sync { Durability::Sync } else { Durability::Buffered };
        let options = &WriteOptions { durability: Some(durability) };
        match (api, commit) {
            (Api::Ingest(number), _) => {
                let mut options = IngestOptions::default();
                options.copy = true;
                self.keyspace(0).ingest(&[ingest_path(number)], &options).map(drop)
            }
            (Api::Plain, [Change { keyspace, key, kind }]) => {
                let keyspace = self.keyspace(*keyspace);
                match kind {
                    ChangeKind::Put(value) => keyspace.put_with(key, value, options),
                    ChangeKind::Merge(operand) => keyspace.merge_with(key, operand, options),
                    ChangeKind::Delete => keyspace.delete_with(key, options),
                    ChangeKind::DeleteRangeTo(end) => {
                        keyspace.delete_range_with(bounds(key, end), options)
                    }
                }
            }
            _ => {
                let mut batch = WriteBatch::new();
                for change in commit {
                    change.add_to(&mut batch, self.keyspace(change.keyspace))?;
                }
                if api == Api::Marked {
                    batch.allow_reserve();
                }
                self.db().write(&batch, options)
            }
        }
    }

    /// Checks that the model's last commit had no effect, and undoes it. If `may_be_applied` is
    /// set, it may also have been applied completely.
    fn check_rejected(&mut self, may_be_applied: bool) -> Result<(), Stop> {
        let keys = self.model.last_keys();
        let values = keys.iter().map(|(keyspace, key)| self.keyspace(*keyspace).get(key));
        let values = values.collect::<Result<Vec<_>, Error>>();
        let values = self.outcome("get", values)?.ok_or_else(|| "get needs space".to_owned())?;
        let now = self.clock.now();
        let matches = |model: &Model| {
            keys.iter().zip(&values).all(|(key, value)| model.allows(key, value.as_deref(), now))
        };
        if may_be_applied && matches(&self.model) {
            self.counters.record("applied_unsynced_commits", 1);
            return Ok(());
        }
        self.model.undo();
        if matches(&self.model) {
            Ok(())
        } else {
            Err("a rejected write is visible".to_owned().into())
        }
    }

    fn keyspace(&self, number: u8) -> &Keyspace {
        self.keyspaces[usize::from(number)].as_ref().expect("a commit creates its keyspaces")
    }

    /// Creates a keyspace unless it exists. Returns false if there is no space for that.
    fn create_keyspace(&mut self, number: u8) -> Result<bool, Stop> {
        let index = usize::from(number);
        if self.keyspaces[index].is_none() {
            let options = self.config.keyspace_options(number);
            self.changing_keyspace = Some(number);
            self.keyspaces[index] =
                self.call("create_keyspace", |db| db.create_keyspace(KEYSPACES[index], options))?;
            self.changing_keyspace = None;
        }
        Ok(self.keyspaces[index].is_some())
    }

    /// Drops a keyspace. Returns false if there is no space for that.
    pub(super) fn drop_keyspace(&mut self, number: u8) -> Result<bool, Stop> {
        let index = usize::from(number);
        self.changing_keyspace = Some(number);
        let is_dropped = self.call("drop_keyspace", |db| db.drop_keyspace(KEYSPACES[index]))?;
        if is_dropped.is_some() {
            self.keyspaces[index] = None;
            self.model.drop_keyspace(number);
        }
        self.changing_keyspace = None;
        Ok(is_dropped.is_some())
    }

    pub(super) fn has_pins(&self) -> bool {
        !self.pins.is_empty()
    }

    /// Opens a snapshot or a cursor.
    pub(super) fn add_pin(&mut self) -> Result<(), Stop> {
        let is_snapshot = self.random.one_in(2);
        self.volume.begin_call()?;
        let result = Pin::new(self.db(), &self.model, is_snapshot);
        let pin = self.outcome("opening a reader", result)?;
        self.pins.extend(pin);
        Ok(())
    }

    /// Checks and closes all snapshots and cursors.
    pub(super) fn release_pins(&mut self) -> Result<(), Stop> {
        while let Some(pin) = self.pins.pop() {
            if self.call("reading old data", |db| pin.release(db))? != Some(true) {
                return Err("a snapshot or cursor has lost an entry".to_owned().into());
            }
            self.counters.record("pins", 1);
        }
        Ok(())
    }
}

fn ingest_path(number: usize) -> String {
    format!("{INGEST_DIRECTORY}/{number}.sst")
}

fn write_ingest_files(disk: &SimDisk, config: &Config, ingests: &[Commit]) -> Result<(), Error> {
    let (disk, directory): (Arc<dyn Disk>, _) =
        (Arc::new(disk.clone()), Path::new(INGEST_DIRECTORY));
    disk.create_directory(directory).map_err(|error| Error::io("create", directory, error))?;
    for (number, commit) in ingests.iter().enumerate() {
        let mut writer = SstFileWriter::create_on(
            &disk,
            Path::new(&ingest_path(number)),
            &config.keyspace_options(0),
        )?;
        for change in commit {
            let ChangeKind::Put(value) = &change.kind else { unreachable!("ingests only put") };
            writer.put(&change.key, value)?;
        }
        writer.finish()?;
    }
    disk.sync_directory(directory).map_err(|error| Error::io("sync", directory, error))
}
