//! [`DbInner`], the state that all handles and background threads of one open database share.
//!
//! Lock order: `commit`, then `versions`, then the lock that `current` takes to replace the read
//! state, then `schedule`. A successful get takes none of these locks. A scan uses them only to
//! clean up after it has skipped many tombstones.

use crate::base::error::{Error, Result};
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::options::Options;
use crate::base::sync::Mutex;
use crate::db::async_read::Reactor;
use crate::db::observability::{EventQueue, Histograms, TimedOperation, WriteCounters};
use crate::db::snapshot::Snapshots;
use crate::db::state::ballast::Ballast;
use crate::db::state::change_log::ChangeLog;
use crate::db::state::environment::{Background, Environment};
use crate::db::state::expiry_state::ExpiryState;
use crate::db::state::failed_attempts::FailedAttempts;
use crate::db::state::health::Health;
use crate::db::state::resources::Resources;
use crate::db::state::schedule::{FileOperationGuard, Schedule};
use crate::db::state::space_accounts::SpaceAccounts;
use crate::db::state::wal_handle::WalHandle;
use crate::db::workers::Workers;
use crate::io::Lock;
use crate::job::counters::JobCounters;
use crate::job::output::JobContext;
use crate::job::pool::Pool;
use crate::job::write_controller::WriteController;
use crate::mem::arena::ArenaPool;
use crate::mem::budget::{Charge, MemoryBudget};
use crate::mem::generation::Generation;
use crate::version::read_state::CurrentReadState;
use crate::version::set::VersionSet;
use crate::version::table::TableContext;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The state that the commit lock protects.
#[derive(Debug)]
pub(crate) struct CommitState {
    /// The last sequence number assigned.
    pub(crate) last_sequence: SequenceNumber,
    /// The last one of a write that had a range delete and bypassed the WAL, or 0.
    pub(crate) unlogged_range_delete_sequence: SequenceNumber,
    /// The generation (one memtable per keyspace) that receives writes. The current read state
    /// references the same one.
    pub(crate) active: Arc<Generation>,
    /// All entries in `active` have sequence numbers above this one.
    pub(crate) active_base_sequence: SequenceNumber,
    /// The bytes that may be written before the disk space is measured again.
    pub(crate) space_credit_bytes: u64,
    /// The number of writers that wait because the database is above its space target.
    pub(crate) target_waiter_count: u64,
    /// The time at which a write was last checked against the space target and proceeded.
    pub(crate) target_passed_at: Duration,
    pub(crate) failed_attempts: FailedAttempts,
}

/// The shared state of an open database. The other parts of `db` add methods to this type.
#[derive(Debug)]
pub(crate) struct DbInner {
    /// A token whose address distinguishes this open database from every other instance.
    pub(crate) identity: Arc<()>,
    pub(crate) directory: PathBuf,
    pub(crate) environment: Environment,
    pub(crate) options: Options,
    pub(crate) opened_at: Duration,
    pub(crate) table_context: Arc<TableContext>,
    pub(crate) jobs: JobContext,
    pub(crate) resources: Resources,
    pub(crate) memory_budget: Arc<MemoryBudget>,
    pub(crate) arenas: Arc<ArenaPool>,
    pub(crate) memtable_charge: Mutex<Charge>,
    /// Reserves memory for the WAL ring buffer, so that the block cache never grows into it.
    pub(crate) _wal_charge: Charge,
    /// The WAL epoch, which increases each time the database is opened for writing.
    pub(crate) epoch: u64,
    pub(crate) wal: WalHandle,
    /// The recent commits for change feeds, or `None` if the change log is disabled.
    pub(crate) change_log: Option<Arc<ChangeLog>>,
    pub(crate) commit: Mutex<CommitState>,
    /// The current read state and the last sequence number that is visible to readers.
    pub(crate) current: CurrentReadState,
    /// The manifest and the current set of tables of each keyspace.
    pub(crate) versions: Mutex<VersionSet>,
    pub(crate) snapshots: Arc<Snapshots>,
    /// Each checkpoint holds a clone while it is being captured.
    pub(crate) checkpoint_token: Arc<()>,
    pub(crate) expiry: ExpiryState,
    pub(crate) schedule: Schedule,
    pub(crate) write_controller: WriteController,
    pub(crate) space: Arc<SpaceAccounts>,
    pub(crate) ballast: Ballast,
    /// The number of flush and compaction threads.
    pub(crate) job_count: usize,
    pub(crate) job_counters: JobCounters,
    pub(crate) write_counters: WriteCounters,
    pub(crate) health: Health,
    pub(crate) events: EventQueue,
    pub(crate) histograms: Option<Arc<Histograms>>,
    pub(crate) thread_pool: Pool,
    /// Reads blocks for asynchronous gets.
    pub(crate) reactor: Reactor,
    pub(crate) workers: Workers,
    /// The file lock on the directory, held until the database is closed. `close` holds the mutex
    /// while it runs.
    pub(crate) directory_lock: Mutex<Option<Box<dyn Lock>>>,
    /// The result of the first `close`, which later calls also return.
    pub(crate) close_result: OnceLock<Result<()>>,
}

impl DbInner {
    /// Returns true if there are no background threads (see [`Background::Manual`]).
    pub(crate) fn is_manual(&self) -> bool {
        self.environment.background == Background::Manual
    }

    /// Returns false if asynchronous operations block the calling thread instead of using others.
    pub(crate) fn has_async_threads(&self) -> bool {
        !self.is_manual() && !cfg!(any(loom, shuttle))
    }

    /// Fails in a forked child. Call it before taking any lock, because a fork may have left the
    /// lock held.
    #[inline]
    pub(crate) fn check_process(&self) -> Result<()> {
        self.health.process.check()
    }

    /// Resolves a path given by the caller, so that a `chdir` during the call has no effect.
    pub(crate) fn absolute_path(&self, path: &Path) -> Result<PathBuf> {
        self.check_process()?;
        crate::io::absolute(&*self.environment.disk, path)
    }

    /// Returns true in a forked child of the process that opened the database.
    pub(crate) fn is_forked(&self) -> bool {
        !self.health.process.is_current()
    }

    /// Returns an error if the database does not accept writes that add data.
    #[inline]
    pub(crate) fn check_writable(&self) -> Result<()> {
        self.health.check_writable()
    }

    /// Like `check_writable`, for operations that free space or take little. They may use the
    /// reserve, so a full disk is not an error.
    pub(crate) fn check_modifiable(&self) -> Result<()> {
        match self.check_writable() {
            Err(Error::NoSpace { .. }) if !self.health.is_recovery_deferred() => Ok(()),
            result => result,
        }
    }

    /// Like `check_modifiable`, for deletes and syncs, which need only the WAL.
    pub(crate) fn check_loggable(&self) -> Result<()> {
        match self.check_modifiable() {
            Err(Error::NoSpace { .. }) if self.health.has_resumed_wal => Ok(()),
            result => result,
        }
    }

    /// Runs `work`, and records its latency if histograms are enabled.
    #[inline]
    pub(crate) fn timed<T>(&self, operation: TimedOperation, work: impl FnOnce() -> T) -> T {
        match &self.histograms {
            None => work(),
            Some(histograms) => histograms.timed(operation, work),
        }
    }

    /// Records a duration that the caller has already measured, if histograms are enabled.
    pub(crate) fn record_duration(&self, operation: TimedOperation, duration: Duration) {
        if let Some(histograms) = &self.histograms {
            histograms.get(operation).record(duration);
        }
    }

    /// Registers an operation that creates or removes files on the caller's thread. `close` waits
    /// until the returned guard is dropped. Must not be called under the `commit` or `versions`
    /// lock.
    pub(crate) fn begin_file_operation(&self) -> Result<FileOperationGuard<'_>> {
        let mut state = self.schedule.state.lock();
        if state.closing {
            return Err(Error::Closed);
        }
        state.file_operations += 1;
        Ok(FileOperationGuard { schedule: &self.schedule })
    }

    /// Returns the error for an operation on a dropped keyspace.
    #[cold]
    pub(crate) fn keyspace_dropped_error(&self, id: KeyspaceId) -> Error {
        let name = (!self.is_forked()).then(|| self.table_context.dropped_names.get(id));
        Error::KeyspaceDropped { name: name.unwrap_or_default() }
    }

    /// Returns the name of a keyspace, as `VersionSet::keyspace_name` does, or an empty string in a
    /// forked child.
    pub(crate) fn keyspace_name(&self, id: KeyspaceId) -> String {
        if self.is_forked() {
            return String::new();
        }
        self.versions.lock().keyspace_name(id)
    }
}
