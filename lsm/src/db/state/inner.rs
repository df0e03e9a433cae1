//! The engine: everything that the handles and the background threads of one open database share.
//!
//! Locks, in the order in which they may be taken: `commit` before `versions` before the change of the view before `schedule`.
//! Reads take none of them.

use crate::base::error::{Error, Result};
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::options::Options;
use crate::base::sync::Mutex;
use crate::db::async_read::Reactor;
use crate::db::observability::{Events, Histograms, Timed, WriteCounters};
use crate::db::snapshot::Snapshots;
use crate::db::state::change_log::ChangeLog;
use crate::db::state::environment::{Background, Environment};
use crate::db::state::expiry_state::Expiry;
use crate::db::state::health::Health;
use crate::db::state::schedule::{Caller, Schedule};
use crate::db::state::wal_handle::Log;
use crate::io::Lock;
use crate::job::counters::Counters;
use crate::job::output::JobContext;
use crate::job::pace::Pacer;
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

    /// Does the work of an operation, and times it if times are kept.
    #[inline]
    pub(crate) fn timed<T>(&self, what: Timed, work: impl FnOnce() -> T) -> T {
        match &self.histograms {
            None => work(),
            Some(histograms) => histograms.timed(what, work),
        }
    }

    /// Counts a duration that was measured anyway.
    pub(crate) fn note_time(&self, what: Timed, duration: Duration) {
        if let Some(histograms) = &self.histograms {
            histograms.of(what).record(duration);
        }
    }

    /// For callers that make or remove files: the database is not closed before they are done. Never under the lock of the commits or of the versions.
    pub(crate) fn begin_call(&self) -> Result<Caller<'_>> {
        let mut state = self.schedule.state.lock();
        if state.closing {
            return Err(Error::Closed);
        }
        state.callers += 1;
        Ok(Caller { schedule: &self.schedule })
    }

    /// What a handle of a keyspace that is no more gets.
    #[cold]
    pub(crate) fn dropped(&self, id: KeyspaceId) -> Error {
        Error::KeyspaceDropped { name: self.keyspace_name(id) }
    }

    /// The name of a keyspace.
    pub(crate) fn keyspace_name(&self, id: KeyspaceId) -> String {
        if self.is_forked() {
            return String::new();
        }
        let versions = self.versions.lock();
        versions.keyspaces().get(id.0 as usize).map_or_else(String::new, |k| k.record.name.clone())
    }
}
