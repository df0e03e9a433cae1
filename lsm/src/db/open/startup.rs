//! Opens a database: recovers its state from the directory and starts its threads.
//!
//! ```text
//! lock the directory → read CURRENT and the manifest
//!   → replay the WAL into memtables and flush them to tables
//!   → switch to a new manifest (with those tables, a higher WAL epoch and a new WAL start)
//!   → remove orphaned files → create a new WAL → start the threads
//! ```
//!
//! Guarantees:
//! 1. The live tables, the WAL and the old manifest are not modified or removed until the new
//!    manifest is current. A crash or an error at any point leaves the database as it was, and
//!    reopening it gives the same contents.
//! 2. The old WAL is not needed afterwards, and records from an earlier epoch can never be mistaken
//!    for new ones.
//! 3. A read-only open modifies no file and creates none. The contents of the WAL stay in memtables
//!    that are never flushed.
//! 4. If the disk is full, recovery first deletes the ballast (a reserve file) and retries. If that
//!    is not enough, it removes the files that it created and is deferred until there is space (see
//!    `recovery::deferred`). Only a new database, or one whose WAL does not fit in memory, fails
//!    with `NoSpace` at that stage.

use crate::base::compaction_filter::CompactionFilters;
use crate::base::error::{Error, IoContext, Result};
use crate::base::key::{KeyspaceId, SEQUENCE_MAX};
use crate::base::merge::MergeOperators;
use crate::base::options::{MEMTABLE_COUNT_MAX, Options, WRITE_BUFFER_BYTES_MIN};
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, AtomicU64};
use crate::db::async_read::Reactor;
use crate::db::background::{core_count, job_count};
use crate::db::observability::{EventQueue, Histograms, TimedOperation, WriteCounters, span};
use crate::db::open::close::DbHandle;
use crate::db::open::directory::{AccessMode, database_exists, lock, lock_shared};
use crate::db::recovery::{
    DeferredState, RecoveredState, Secondary, check_tables, deferred, highest_file_number,
    intact_change_files, recover, replay_into_memory,
};
use crate::db::snapshot::Snapshots;
use crate::db::state::Ballast;
use crate::db::state::{
    Background, ChangeLog, CommitState, DbInner, Environment, ExpiryState, Health, Resources,
    Schedule, WalHandle,
};
use crate::db::workers::Workers;
use crate::format::edit::KeyspaceRecord;
use crate::io::Disk;
use crate::io::file_cache::CachingDisk;
use crate::job::counters::JobCounters;
use crate::job::cpu_throttle::CpuThrottle;
use crate::job::output::JobContext;
use crate::job::pool::Pool;
use crate::job::read_activity::ReadActivity;
use crate::job::write_controller::WriteController;
use crate::mem::arena::ArenaPool;
use crate::mem::budget::MemoryCategory;
use crate::mem::generation::Generation;
use crate::version::read_state::{CurrentReadState, ReadState};
use crate::version::set::VersionSet;
use crate::version::table::TableContext;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The name of the keyspace that every database has.
const DEFAULT_KEYSPACE: &str = "default";

/// The number of times that a secondary lists the directory before it concludes that there is no
/// database. A listing can miss `CURRENT` while the primary replaces it.
const LISTINGS_MAX: usize = 4;

/// Opens a database, creating it if the options allow.
pub(crate) fn open(
    environment: Environment,
    directory: &Path,
    options: Options,
    mode: AccessMode,
) -> Result<DbHandle> {
    start(environment, directory, options, mode, false)
}

/// Opens a database as a secondary (see `recovery::secondary`).
pub(crate) fn open_secondary(
    environment: Environment,
    directory: &Path,
    options: Options,
) -> Result<DbHandle> {
    start(environment, directory, options, AccessMode::ReadOnly, true)
}

fn start(
    mut environment: Environment,
    directory: &Path,
    options: Options,
    mode: AccessMode,
    is_secondary: bool,
) -> Result<DbHandle> {
    options.validate()?;
    let operators = MergeOperators::with_custom(&options.merge_operators)?;
    let filters = CompactionFilters::new(&options.compaction_filters)?;
    let job_count = job_count(&options);
    let resources = Resources::acquire(&options, job_count)?;
    let _span = span!("open", directory = %directory.display());
    let open_started_at = environment.clock.now();
    let is_manual = environment.background == Background::Manual;
    let events = EventQueue::new(environment.listener.take(), is_manual);
    let disk = Arc::clone(&environment.disk);
    let directory = &disk.resolve(directory).context("resolve", directory)?;
    let exists = || database_exists(&disk, directory, &options, mode);
    let lock = if is_secondary {
        (1..LISTINGS_MAX).fold(exists(), |result, _| result.or_else(|_| exists()))?;
        None
    } else {
        if !exists()? {
            operators.find(options.default_keyspace.merge_operator.as_deref())?;
            disk.create_directory(directory).context("create", directory)?;
        }
        let lock = match mode {
            AccessMode::ReadWrite => Some(lock(&disk, directory)?),
            AccessMode::ReadOnly => lock_shared(&disk, directory)?,
        };
        // Check again, because the previous lock holder may have created or destroyed the database.
        exists()?;
        lock
    };
    let memory_budget = Arc::clone(resources.cache.budget());
    let is_table = |path: &Path| {
        path.extension().is_some_and(|extension| extension == "sst" || extension == "blob")
    };
    let caching_disk = Arc::new(CachingDisk::new(
        Arc::clone(&disk),
        resources.file_cache(),
        options.max_open_files,
        is_table,
    ));
    let table_context = Arc::new(TableContext {
        direct: options.direct_io,
        ..TableContext::with_cache(
            Arc::clone(&caching_disk) as Arc<dyn Disk>,
            directory.to_owned(),
            Arc::clone(&resources.cache),
            Arc::clone(&memory_budget),
        )
    });
    let arenas =
        ArenaPool::new(options.write_buffer_bytes() as usize, MEMTABLE_COUNT_MAX as usize - 1);
    let clock = &environment.clock;
    let (mut versions, is_new, secondary) = if is_secondary {
        let disk = Arc::clone(&caching_disk);
        let mut secondary =
            Secondary::open(disk, &table_context, &arenas, &options, operators, clock)?;
        (secondary.copy_versions(), false, Some(secondary))
    } else {
        let (mut versions, is_new) = recover_versions(&table_context, &options)?;
        versions.set_callbacks(operators, filters)?;
        versions.timeline().set_clock(clock);
        check_tables(&disk, directory, &versions)?;
        (versions, is_new, None)
    };
    let timeline = Arc::clone(versions.timeline());
    let highest_existing_number = highest_file_number(&disk, directory)?;
    let jobs = JobContext {
        disk: caching_disk,
        directory: directory.to_owned(),
        direct: options.direct_io,
        cache: Arc::clone(&table_context.cache),
        read_activity: ReadActivity::default(),
        blob_read_activity: ReadActivity::default(),
        uncompressed_runs: Default::default(),
        cpu_throttle: CpuThrottle::for_process(
            Arc::clone(&environment.clock),
            options.throttle_background_cpu,
            core_count(),
        ),
        table_metadata_bytes_max: options.table_metadata_bytes_max(job_count),
        blob_inline_length: options.blob_inline_length,
        format_version: Mutex::new(versions.format_version()),
        next_file_number: AtomicU64::new(
            versions.next_file_number().max(highest_existing_number + 1),
        ),
        closing: AtomicBool::new(false),
    };
    let write_buffer_bytes = options.write_buffer_bytes() as usize;
    let (started, health) = match (mode, &secondary) {
        (_, Some(secondary)) => {
            let (epoch, sequence) = (versions.wal_start().epoch, secondary.last_sequence());
            let (records, frozen) = (secondary.replayed_records(), secondary.generations());
            (
                RecoveredState::in_memory(epoch, sequence, records, frozen, clock)?,
                Health::read_only(),
            )
        }
        (AccessMode::ReadOnly, None) => {
            (replay_into_memory(&jobs, &arenas, &options, &versions, clock)?.0, Health::read_only())
        }
        (AccessMode::ReadWrite, None) => {
            match recover(
                &jobs,
                &arenas,
                &options,
                &mut versions,
                is_new,
                &DeferredState::default(),
                clock,
            ) {
                // Defer only if no new manifest is open for writing. Once one is, the old WAL is
                // invalid.
                Err(Error::NoSpace { path }) if !is_new && versions.manifest_number().is_none() => {
                    deferred::start(&jobs, &arenas, &options, &mut versions, clock, &path)?
                }
                started => (started?, Health::default()),
            }
        }
    };
    let RecoveredState { wal, ring_bytes, epoch, last_sequence, replayed_records, frozen } =
        started;

    // Simplify the range tombstones that WAL replay added.
    versions.prune_range_tombstones(&[]);
    let histograms = options.histograms.then(|| Arc::new(Histograms::new(Arc::clone(clock))));
    histograms
        .iter()
        .for_each(|histograms| wal.time_syncs(histograms.get(TimedOperation::WalSync)));

    let active = Arc::new(Generation::new(
        frozen.len() as u64 + 1,
        arenas.take(match mode {
            AccessMode::ReadWrite => write_buffer_bytes,
            AccessMode::ReadOnly => WRITE_BUFFER_BYTES_MIN as usize,
        })?,
        versions.keyspaces().ids(),
    ));
    let change_log = match options.change_log_bytes {
        bytes_max if bytes_max > 0 && mode == AccessMode::ReadWrite => {
            let files = match health.is_recovery_deferred() {
                true => BTreeMap::new(),
                false => intact_change_files(&disk, directory, &versions)?,
            };
            let (disk, active) = (Arc::clone(&disk), active.number());
            Some(Arc::new(ChangeLog::new(disk, directory, bytes_max, files, active)))
        }
        _ => None,
    };
    let read_state =
        ReadState { active: Arc::clone(&active), frozen, versions: versions.versions() };
    let current = CurrentReadState::new(read_state, last_sequence);
    let db = Arc::new(DbInner {
        identity: Arc::default(),
        directory: directory.to_owned(),
        opened_at: environment.clock.now(),
        memtable_charge: Mutex::new(
            memory_budget.charge(MemoryCategory::Memtables, options.memtable_bytes_max()),
        ),
        _wal_charge: memory_budget.charge(MemoryCategory::Jobs, ring_bytes),
        workers: Workers::new(&options),
        environment,
        options,
        table_context,
        jobs,
        resources,
        memory_budget,
        arenas,
        epoch,
        wal: WalHandle::new(wal),
        change_log,
        commit: Mutex::new(CommitState {
            last_sequence,
            unlogged_range_delete_sequence: 0,
            active,
            // A secondary's commits bypass `active`, so scans must not cache empty ranges there.
            active_base_sequence: if is_secondary { SEQUENCE_MAX } else { last_sequence },
            space_credit_bytes: 0,
            target_waiter_count: 0,
            target_passed_at: Duration::ZERO,
            failed_attempts: Default::default(),
        }),
        current: if is_secondary { current.into_secondary() } else { current },
        versions: Mutex::new(versions),
        checkpoint_token: Arc::default(),
        snapshots: Arc::new(Snapshots::new(Arc::clone(&timeline))),
        expiry: ExpiryState { last_run: Mutex::default(), timeline },
        schedule: Schedule::default(),
        write_controller: WriteController::default(),
        space: Arc::default(),
        ballast: Ballast::new(disk, directory),
        job_count,
        job_counters: JobCounters::default(),
        write_counters: WriteCounters::default(),
        health,
        events,
        histograms,
        thread_pool: Pool::default(),
        reactor: Reactor::default(),
        directory_lock: Mutex::new(lock),
        close_result: OnceLock::new(),
    });
    db.notify_opened(is_new, replayed_records, open_started_at);
    db.schedule.state.lock().activity.reviewed_at = db.opened_at;
    db.update_data_size(&db.versions.lock());
    if db.health.is_recovery_deferred() {
        db.notify_health_error();
    } else if mode == AccessMode::ReadWrite {
        let space = db.assess_space();
        db.ballast.resize(Ballast::size_for(&space, 0));
        if space.capacity.headroom_bytes.saturating_add_unsigned(space.usage.data.garbage_bytes) < 0
        {
            db.reject_writes(directory);
        }
        db.update_write_throttle(&db.versions.lock());
    }
    let started = match mode {
        _ if db.is_manual() => Ok(()),
        AccessMode::ReadWrite => db.start_threads(),
        AccessMode::ReadOnly => db.events.start(),
    };
    if let Err(error) = started {
        // Threads that did start hold a reference to the database, and with it the directory lock.
        // Close it to stop them.
        let _close_result = db.close();
        return Err(error);
    }
    db.events.dispatch_pending();
    Ok(DbHandle::new(db, secondary))
}

/// Reads the manifest, or creates the state of a new database. Returns true in the second case.
fn recover_versions(context: &Arc<TableContext>, options: &Options) -> Result<(VersionSet, bool)> {
    if let Some(versions) = VersionSet::recover(Arc::clone(context))? {
        return Ok((versions, false));
    }
    let (name, options) = (DEFAULT_KEYSPACE.to_owned(), options.default_keyspace.clone());
    let record = KeyspaceRecord { id: KeyspaceId(0), name, options, expires_from: 0 };
    Ok((VersionSet::new(Arc::clone(context), record), true))
}
