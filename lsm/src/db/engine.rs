//! The engine: everything that the handles and the background threads of one open database share.
//!
//! Locks, in the order in which they may be taken: `commit` before `versions` before the change of the view before `schedule`.
//! Reads take none of them.

use crate::base::error::{Error, Result};
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::options::{FilterPolicy, Options};
use crate::base::sync::Mutex;

use crate::db::change_log::ChangeLog;
use crate::db::deferred::Log;
use crate::db::environment::{Background, Environment};
use crate::db::events::Events;
use crate::db::expiry::Expiry;
use crate::db::health::Health;
use crate::db::histograms::Histograms;
use crate::db::reactor::Reactor;
use crate::db::schedule::Schedule;
use crate::db::snapshot::Snapshots;
use crate::db::stats::WriteCounters;
use crate::file::name;
use crate::io::{Lock, OpenMode};
use crate::job::counters::Counters;
use crate::job::output::JobContext;
use crate::job::pace::{Backlog, Pacer};
use crate::job::pick;
use crate::job::pool::Pool;
use crate::mem::arena::ArenaPool;
use crate::mem::budget::{Charge, MemoryBudget};
use crate::mem::generation::Generation;
use crate::version::set::VersionSet;
use crate::version::table::TableContext;
use crate::version::view::Current;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// What the holder of the commit lock changes.
#[derive(Debug)]
pub(crate) struct Commit {
    /// The last sequence number given out.
    pub(crate) sequence: SequenceNumber,
    /// The generation that takes writes; the view holds the same one.
    pub(crate) active: Arc<Generation>,
    /// What it holds has larger sequence numbers.
    pub(crate) active_since: SequenceNumber,
    /// Keyspaces that take no writes any more.
    pub(crate) dropped: BTreeSet<KeyspaceId>,
}

/// See the head of the file.
#[derive(Debug)]
pub(crate) struct Engine {
    /// Tells this opening of the database from every other.
    pub(crate) identity: Arc<()>,
    pub(crate) directory: PathBuf,
    pub(crate) environment: Environment,
    pub(crate) options: Options,
    pub(crate) opened_at: Duration,
    pub(crate) tables: Arc<TableContext>,
    pub(crate) jobs: JobContext,
    pub(crate) budget: Arc<MemoryBudget>,
    pub(crate) arenas: Arc<ArenaPool>,
    pub(crate) memtable_charge: Mutex<Charge>,
    /// What jobs and the WAL may hold; charged as long as the database is open, so that the cache never grows into it.
    pub(crate) _job_charge: Charge,
    /// Number of this run's log.
    pub(crate) epoch: u64,
    pub(crate) wal: Log,
    /// The commits of the last while, if they are kept.
    pub(crate) changes: Option<Arc<ChangeLog>>,
    pub(crate) commit: Mutex<Commit>,
    pub(crate) current: Current,
    pub(crate) versions: Mutex<VersionSet>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) expiry: Expiry,
    pub(crate) schedule: Schedule,
    pub(crate) pacer: Pacer,
    pub(crate) counters: Counters,
    pub(crate) writes: WriteCounters,
    pub(crate) health: Health,
    pub(crate) events: Events,
    pub(crate) histograms: Option<Arc<Histograms>>,
    pub(crate) pool: Pool,
    /// Reads for asynchronous gets.
    pub(crate) reactor: Reactor,
    /// Held until the database is closed; its mutex is held for as long as that takes.
    pub(crate) lock: Mutex<Option<Box<dyn Lock>>>,
    /// How closing ended.
    pub(crate) close_result: OnceLock<Result<()>>,
}

impl Engine {
    /// True when background work is done by `step` only.
    pub(crate) fn is_manual(&self) -> bool {
        self.environment.background == Background::Manual
    }

    /// True if tables are being read at present.
    pub(crate) fn readers_about(&self) -> bool {
        let cache = &self.jobs.cache;
        self.jobs.readers.look(cache.hits() + cache.misses(), self.environment.clock.now())
    }

    /// Sets the price of a written byte from the shapes, after they changed.
    pub(crate) fn update_pace(&self, versions: &VersionSet) {
        let mut backlog = Backlog::default();
        let mut worst = 0.0;
        for keyspace in versions.keyspaces() {
            let options = &keyspace.record.options;
            // Those that are being merged are on their way out: when readers come, they are all that L0 has gathered.
            let level0 = keyspace.shape.level(0).tables();
            let count = level0.iter().filter(|table| !table.is_busy()).count() as u64;
            let fill = count as f64 / f64::from(options.level0_tables);
            if fill > worst {
                worst = fill;
                backlog.level0_tables = count;
                backlog.level0_trigger = u64::from(options.level0_tables);
                let is_unfiltered = options.filter == FilterPolicy::None;
                backlog.unfiltered_merging = is_unfiltered.then(|| level0.len() as u64 - count);
            }
            backlog.debt_bytes += pick::debt(&keyspace.shape, options);
            backlog.debt_soft_bytes =
                backlog.debt_soft_bytes.saturating_add(options.level_base_bytes.saturating_mul(8));
        }
        backlog.readers_about = self.readers_about();
        self.pacer.update(&backlog);
        self.tell_pace();
        let resident = self.arenas.resident_bytes() as u64 + self.memtable_index_bytes();
        self.memtable_charge.lock().set(resident.max(self.options.memtable_bytes_max()));
    }

    /// What the memtables hold beside their arenas.
    pub(crate) fn memtable_index_bytes(&self) -> u64 {
        self.current.view().generations().map(|generation| generation.index_bytes() as u64).sum()
    }

    /// Writes the reserve that is given up when the disk is full. Without it (disk already full) the database still works.
    pub(crate) fn make_ballast(&self) {
        let bytes = (self.options.write_buffer_bytes() / 4).clamp(4096, 16 << 20);
        let path = self.directory.join(name::BALLAST);
        let disk = &self.environment.disk;
        let mode = OpenMode { exclusive: false, ..OpenMode::CREATE };
        let Ok(file) = disk.open(&path, mode) else { return };
        if file.size().is_ok_and(|size| size == bytes) {
            return;
        }
        let zeros = vec![0; 64 << 10];
        let mut offset = 0;
        while offset < bytes {
            let piece = &zeros[..zeros.len().min((bytes - offset) as usize)];
            if crate::io::write_full(&*file, offset, piece, false).is_err() {
                let _ = disk.remove(&path);
                return;
            }
            offset += piece.len() as u64;
        }
    }

    /// Records a failure of the WAL or the manifest and returns what the caller should answer. Wakes everybody: somebody must
    /// look at a full disk until there is space, and nobody may wait for work that a poisoned database no longer does.
    pub(crate) fn fail(&self, error: Error) -> Error {
        let error = self.health.poison(error);
        if let Error::NoSpace { .. } = error {
            self.drop_ballast();
        }
        self.tell_trouble();
        self.schedule.alarm();
        error
    }

    /// Gives the reserve up, unless the database is closed or closing.
    pub(crate) fn drop_ballast(&self) {
        if let Some(lock) = self.lock.try_lock()
            && lock.is_some()
        {
            self.remove_ballast();
        }
    }

    /// As `drop_ballast`, for whoever holds the lock of the directory.
    pub(crate) fn remove_ballast(&self) {
        let _there_may_be_none = self.environment.disk.remove(&self.directory.join(name::BALLAST));
    }

    /// Records a failed job: a full disk is waited out, everything else is told to whoever waits.
    pub(crate) fn note_job_error(&self, error: &Error) {
        if let Error::NoSpace { path } = error {
            self.health.set_no_space(path);
            self.tell_trouble();
            self.drop_ballast();
            // All threads may be asleep, and one has to look at the disk again.
            self.schedule.alarm();
        }
    }

    /// After NoSpace: takes writes again if there is room for a memtable and the ballast. True if so.
    pub(crate) fn try_resume(&self) -> bool {
        let needed = self.options.write_buffer_bytes() * 2;
        let free = self.environment.disk.free_bytes(&self.directory).unwrap_or(0);
        if free < needed {
            return false;
        }
        if self.health.is_recovery_deferred() {
            if free < self.deferred_recovery_bytes() {
                return false;
            }
            // The health records the error, and writers get it from there.
            if self.complete_recovery().is_err() {
                self.tell_trouble();
                return false;
            }
        }
        self.make_ballast();
        self.health.clear_no_space();
        self.tell_space(free);
        true
    }

    /// Fails in a forked child. Must come before any lock, which a fork may have left held.
    #[inline]
    pub(crate) fn check_process(&self) -> Result<()> {
        self.health.process.check()
    }

    /// Resolves a path given by the caller, so that a `chdir` during the call has no effect.
    pub(crate) fn absolute(&self, path: &Path) -> Result<PathBuf> {
        self.check_process()?;
        let resolved = crate::io::absolute(&*self.environment.disk, path);
        resolved.map_err(|error| Error::io("resolve", path, error))
    }

    /// True in a forked child of the process that opened the database.
    pub(crate) fn is_forked(&self) -> bool {
        !self.health.process.is_current()
    }

    /// The error that a caller gets when the database takes no writes.
    pub(crate) fn check_writable(&self) -> Result<()> {
        self.health.check()
    }
}
