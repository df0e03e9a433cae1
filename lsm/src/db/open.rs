//! Opening: from a directory to a running engine.
//!
//! ```text
//! lock → CURRENT → manifest → replay the WAL into memtables, full ones into tables → new manifest (with those tables,
//! a higher epoch and a fresh log position) put in force → strays removed → new WAL → threads
//! ```
//!
//! Promises:
//! 1. Until the new manifest is in force nothing that was there is changed or removed, so a crash or an error at any point leaves the
//!    database as it was, and opening it again gives the same contents.
//! 2. Nothing of the old log is needed afterwards: bytes of an earlier epoch can never be taken for new ones.
//! 3. Opening read-only changes no byte and makes no file: what the log holds stays in memtables, which nobody flushes.
//! 4. A full disk is met with the reserve file first.
//!    If that is not enough, nothing that was made is left, and recovery is deferred until there is
//!    space (`db/deferred.rs`). Only a new database fails with `NoSpace`.

use crate::base::clock::Clock;
use crate::base::compaction_filter::CompactionFilters;
use crate::base::error::{Error, Result};
use crate::base::key::{FileNumber, KeyspaceId, SequenceNumber};
use crate::base::limits::NUMBER_SHARE_MAX;
use crate::base::merge::MergeOperators;
use crate::base::options::{IoChoice, MEMTABLE_COUNT_MAX, Options, WRITE_BUFFER_BYTES_MIN};
use crate::base::planted::{Bug, planted};
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::db::background::{core_count, job_count};
use crate::db::change_log::{Buffer, ChangeLog, Kept, look_at_files};
use crate::db::deferred::{self, Log};
use crate::db::engine::{Commit, Engine};
use crate::db::environment::{Background, Environment};
use crate::db::events::Events;
use crate::db::expiry::Expiry;
use crate::db::health::Health;
use crate::db::histograms::{Histograms, Timed};
use crate::db::reactor::Reactor;
use crate::db::replay::{Replay, SEQUENCE_JUMP, followed};
use crate::db::schedule::Schedule;
use crate::db::spans::span;
use crate::db::stats::WriteCounters;
use crate::db::strays::{
    change_files, check_tables, highest_number, remove_changes_after, remove_strays,
    remove_unfinished_tables,
};
use crate::file::name::{self, FileKind};
use crate::file::wal::{self, LogStart, Recovered, Wal, WalOptions};
use crate::format::edit::{KeyspaceRecord, LogMark};
use crate::format::log::LSN_MAX;
use crate::io::file_cache::CachingDisk;
use crate::io::sim::SimDisk;
use crate::io::{Disk, Lock};
use crate::job::counters::Counters;
use crate::job::headroom::Headroom;
use crate::job::output::{JobContext, remove_all};
use crate::job::pace::Pacer;
use crate::job::pool::Pool;
use crate::job::readers::Readers;
use crate::mem::arena::ArenaPool;
use crate::mem::budget::{MemoryBudget, Use};
use crate::mem::cache::BlockCache;
use crate::mem::generation::Generation;
use crate::version::set::VersionSet;
use crate::version::table::TableContext;
use crate::version::view::{Current, View};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// This share of the memory limit is left to the allocator's own pages and to what is too small to be counted.
const ALLOCATOR_SHARE: u64 = 32;

/// Name of the keyspace that every database has.
const DEFAULT_KEYSPACE: &str = "default";

/// What somebody opens a database for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Purpose {
    /// To read and write.
    Write,
    /// To read, without changing a byte of it.
    Read,
}

/// Opens or makes a database.
pub(crate) fn open(
    mut environment: Environment,
    directory: &Path,
    options: Options,
    purpose: Purpose,
) -> Result<Arc<Engine>> {
    options.validate()?;
    let operators = MergeOperators::with(&options.merge_operators)?;
    let filters = CompactionFilters::with(&options.compaction_filters)?;
    let _span = span!("open", directory = %directory.display());
    let began = environment.clock.now();
    let is_manual = environment.background == Background::Manual;
    let events = Events::new(environment.listener.take(), is_manual);
    let disk = Arc::clone(&environment.disk);
    let directory = &disk.resolve(directory).map_err(|e| Error::io("resolve", directory, e))?;
    if !is_there(&disk, directory, &options, purpose)? {
        operators.find(options.default_keyspace.merge_operator.as_deref())?;
        disk.create_directory(directory).map_err(|e| Error::io("create", directory, e))?;
    }
    let lock = match purpose {
        Purpose::Write => Some(lock(&disk, directory)?),
        Purpose::Read => lock_shared(&disk, directory)?,
    };
    // Whoever had the lock may have removed the database, or made it.
    is_there(&disk, directory, &options, purpose)?;
    let budget = MemoryBudget::new(options.memory_limit);
    let is_table = |path: &Path| path.extension().is_some_and(|extension| extension == "sst");
    let caching_disk: Arc<dyn Disk> =
        Arc::new(CachingDisk::new(Arc::clone(&disk), options.max_open_files, is_table));
    let tables = Arc::new(TableContext {
        disk: Arc::clone(&caching_disk),
        directory: directory.to_owned(),
        direct: options.direct_io,
        cache: BlockCache::new(Arc::clone(&budget)),
        budget: Arc::clone(&budget),
        graveyard: Mutex::default(),
    });
    let (mut versions, is_new) = match VersionSet::recover(Arc::clone(&tables))? {
        Some(versions) => (versions, false),
        None => {
            let options = options.default_keyspace.clone();
            let record = KeyspaceRecord {
                id: KeyspaceId(0),
                name: DEFAULT_KEYSPACE.to_owned(),
                options,
                expires_from: 0,
            };
            (VersionSet::new(Arc::clone(&tables), record), true)
        }
    };
    versions.supply(operators, filters)?;
    check_tables(&disk, directory, &versions)?;
    let arenas =
        ArenaPool::new(options.write_buffer_bytes() as usize, MEMTABLE_COUNT_MAX as usize - 1);
    let highest = highest_number(&disk, directory)?;
    let jobs = JobContext {
        disk: caching_disk,
        directory: directory.to_owned(),
        direct: options.direct_io,
        cache: Arc::clone(&tables.cache),
        readers: Readers::default(),
        headroom: Headroom::new(Arc::clone(&environment.clock), core_count()),
        next_file: AtomicU64::new(versions.next_file().max(highest + 1)),
        closing: AtomicBool::new(false),
    };
    let write_buffer = options.write_buffer_bytes() as usize;
    let clock = &environment.clock;
    let (started, health) = match purpose {
        Purpose::Read => {
            (read_log(&jobs, &arenas, &options, &versions, clock)?, Health::read_only())
        }
        Purpose::Write => match recover(&jobs, &arenas, &options, &mut versions, is_new, clock) {
            // A manifest that is open for writing means that the old log is no longer valid.
            Err(Error::NoSpace { path }) if !is_new && versions.manifest_number().is_none() => {
                let started = deferred::start(&jobs, &arenas, &options, &versions, clock, &path)?;
                (started, Health::recovery_deferred(&path))
            }
            started => (started?, Health::default()),
        },
    };
    let Started { wal, ring_bytes, epoch, sequence, records, frozen } = started;

    // What the log has added.
    versions.tidy_ranges(&[]);
    let kept = options.histograms;
    let histograms = kept.then(|| Arc::new(Histograms::new(Arc::clone(&environment.clock))));
    histograms.iter().for_each(|histograms| wal.time_syncs(histograms.of(Timed::WalSync)));

    let dropped = versions.keyspaces().iter().filter(|keyspace| keyspace.is_dropped);
    let dropped = dropped.map(|keyspace| keyspace.record.id).collect();
    let prefixes = vec![Vec::new(); versions.keyspaces().len()];
    let active = Arc::new(Generation::new(
        frozen.len() as u64 + 1,
        arenas.take(match health.is_read_only() {
            false => write_buffer,
            true => WRITE_BUFFER_BYTES_MIN as usize,
        })?,
        &prefixes,
    ));
    let changes = match options.change_log_bytes {
        bytes_max if bytes_max > 0 && purpose == Purpose::Write => {
            let files = match health.is_recovery_deferred() {
                true => BTreeMap::new(),
                false => intact_change_files(&disk, directory, &versions)?,
            };
            let (disk, active) = (Arc::clone(&disk), active.number());
            Some(Arc::new(ChangeLog::new(disk, directory, bytes_max, files, active)))
        }
        _ => None,
    };
    let view = View { active: Arc::clone(&active), frozen, shapes: versions.shapes() };
    let engine = Arc::new(Engine {
        identity: Arc::default(),
        directory: directory.to_owned(),
        opened_at: environment.clock.now(),
        memtable_charge: Mutex::new(budget.charge(Use::Memtables, options.memtable_bytes_max())),
        _job_charge: budget.charge(
            Use::Jobs,
            ring_bytes
                + options.job_bytes_max(job_count(&options))
                + options.memory_limit / ALLOCATOR_SHARE,
        ),
        environment,
        options,
        tables,
        jobs,
        budget,
        arenas,
        epoch,
        wal: Log::new(wal),
        changes,
        commit: Mutex::new(Commit { sequence, active, active_since: sequence, dropped }),
        current: Current::new(view, sequence),
        versions: Mutex::new(versions),
        snapshots: Arc::default(),
        expiry: Expiry::default(),
        schedule: Schedule::default(),
        pacer: Pacer::default(),
        counters: Counters::default(),
        writes: WriteCounters::default(),
        health,
        events,
        histograms,
        pool: Pool::default(),
        reactor: Reactor::new(),
        lock: Mutex::new(lock),
        close_result: OnceLock::new(),
    });
    engine.tell_opened(is_new, records, began);
    if engine.health.is_recovery_deferred() {
        engine.tell_trouble();
    } else if purpose == Purpose::Write {
        engine.make_ballast();
        engine.update_pace(&engine.versions.lock());
    }
    let started = match purpose {
        _ if engine.is_manual() => Ok(()),
        Purpose::Write => engine.start_threads(),
        Purpose::Read => engine.events.start(),
    };
    if let Err(error) = started {
        // Those that did start hold the engine, and with it the lock.
        let _the_first_error_counts = engine.close();
        return Err(error);
    }
    engine.events.tell();
    Ok(engine)
}

/// What a running engine begins with.
pub(super) struct Started {
    pub(super) wal: Wal,
    pub(super) ring_bytes: u64,
    pub(super) epoch: u64,
    pub(super) sequence: SequenceNumber,
    /// Commits that the log held.
    records: u64,
    /// What the log held, where it was not written to tables; newest first.
    frozen: Vec<Arc<Generation>>,
}

/// Writes the old log to tables, switches to a new manifest and starts a new log.
pub(super) fn recover(
    jobs: &JobContext,
    arenas: &Arc<ArenaPool>,
    options: &Options,
    versions: &mut VersionSet,
    is_new: bool,
    clock: &Arc<dyn Clock>,
) -> Result<Started> {
    let (disk, directory) = (&jobs.disk, &jobs.directory);
    // Every file from before this attempt has a number up to here.
    let highest = jobs.next_file.load(Ordering::Relaxed) - 1;
    // Begun by a flush that did not come to its end, before this opening writes its own.
    let counted = versions.changes();
    remove_changes_after(disk, directory, counted)?;
    let bring_up = |versions: &mut VersionSet| {
        put_log_into_tables(jobs, arenas, options, versions, is_new)
            .inspect_err(|error| remove_attempt(error, disk, directory, highest, counted))
    };
    let InForce { manifest, start, sequence, slots, records } = match bring_up(versions) {
        Err(error @ Error::NoSpace { .. }) => {
            // The reserve is there for this.
            let had_ballast = disk.remove(&directory.join(name::BALLAST)).is_ok();
            let had_orphans = !is_new && remove_unfinished_tables(disk, directory)?;
            if !had_ballast && !had_orphans {
                return Err(error);
            }
            bring_up(versions)?
        }
        other => other?,
    };
    let wal_options = WalOptions::for_write_buffer(options.write_buffer_bytes(), Arc::clone(clock));
    let ring_bytes = wal_options.ring_bytes;
    // First, so that an opening that fails after this leaves no more files than it found.
    remove_strays(disk, directory, versions, manifest)?;
    if options.change_log_bytes == 0 {
        // The commits of this run will be missing behind them.
        remove_changes_after(disk, directory, 0)?;
    }
    let wal = Wal::create(disk, directory, wal_options, start, &slots)?;
    Ok(Started { wal, ring_bytes, epoch: start.epoch, sequence, records, frozen: Vec::new() })
}

/// Returns the change files that the manifest counts, after removing the corrupt ones.
pub(super) fn intact_change_files(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    versions: &VersionSet,
) -> Result<BTreeMap<SequenceNumber, Kept>> {
    let firsts = change_files(disk, directory)?;
    let files = look_at_files(disk, directory, &firsts, versions.changes())?;
    let damaged = files.damaged.iter().map(|first| name::changes(directory, *first));
    remove_all(&**disk, &damaged.collect::<Vec<_>>());
    Ok(files.kept)
}

/// Reads the log into memtables that stay, and changes nothing. The engine's own log, which nobody will write to, is in memory.
pub(super) fn read_log(
    jobs: &JobContext,
    arenas: &Arc<ArenaPool>,
    options: &Options,
    versions: &VersionSet,
    clock: &Arc<dyn Clock>,
) -> Result<Started> {
    let mut replay = Replay::new(jobs, arenas, options.write_buffer_bytes() as usize, versions);
    replay.kept_bytes_max = Some(options.memory_limit);
    let LogMark { epoch, lsn } = versions.log();
    let apply = &mut |sequence, count, batch: &[u8]| replay.apply(sequence, count, batch);
    let start = LogStart { epoch, lsn };
    wal::recover(&jobs.disk, &jobs.directory, start, versions.promised(), apply)?;
    let (records, last) = (replay.records, replay.last_sequence);
    let frozen = replay.kept()?;
    let scratch: Arc<dyn Disk> = Arc::new(SimDisk::new(0));
    let wal_options = WalOptions::for_write_buffer(WRITE_BUFFER_BYTES_MIN, Arc::clone(clock));
    let (ring_bytes, place) = (wal_options.ring_bytes, Path::new("/"));
    let wal = Wal::create(&scratch, place, wal_options, LogStart { epoch: 1, lsn: 0 }, &[])?;
    let sequence = last.max(versions.last_sequence());
    Ok(Started { wal, ring_bytes, epoch, sequence, records, frozen })
}

/// Where the database stands once the new manifest is in force.
struct InForce {
    manifest: FileNumber,
    /// The new log.
    start: LogStart,
    sequence: SequenceNumber,
    /// Segments of the old log, for reuse.
    slots: Vec<u64>,
    /// Commits that the old log held.
    records: u64,
}

/// Writes what the log holds to tables, and puts a new manifest in force that names them.
fn put_log_into_tables(
    jobs: &JobContext,
    arenas: &Arc<ArenaPool>,
    options: &Options,
    versions: &mut VersionSet,
    is_new: bool,
) -> Result<InForce> {
    let _span = span!("recovery");
    let (disk, directory) = (&jobs.disk, &jobs.directory);
    let mut replay = Replay::new(jobs, arenas, options.write_buffer_bytes() as usize, versions);
    replay.changes = (options.change_log_bytes > 0).then(Buffer::default);
    if replay.changes.is_some() {
        replay.followed = followed(disk, directory, versions, is_new)?;
    }
    replay.jump = match replay.changes.is_some() || versions.changes() > 0 {
        // Nothing was told yet. The file that says so has the manifest say, from the first edit on, that there may be followers.
        true if is_new => 1,
        // Of a run without the log, too: it must not give out again what the one before has told.
        true => SEQUENCE_JUMP,
        false => 0,
    };
    let log = versions.log();
    let recovered = if is_new {
        Recovered::default()
    } else {
        let start = LogStart { epoch: log.epoch, lsn: log.lsn };
        let apply = &mut |sequence, count, batch: &[u8]| replay.apply(sequence, count, batch);
        wal::recover(disk, directory, start, versions.promised(), apply)?
    };
    if recovered.max_lsn > LSN_MAX / NUMBER_SHARE_MAX {
        let detail = format!("a log up to LSN {}, which no database reaches", recovered.max_lsn);
        return Err(Error::corruption(directory, 0, detail));
    }
    let records = replay.records;
    let mut edit = replay.finish(versions.last_sequence())?;
    if planted(Bug::StraysRemovedEarly) {
        remove_strays(disk, directory, versions, FileNumber(0))?;
    }
    let sequence = edit.last_sequence.unwrap_or(0).max(versions.last_sequence());
    let start = LogStart { epoch: log.epoch + 1, lsn: recovered.max_lsn.max(log.lsn) };
    let again = planted(Bug::EpochNotRaised) && !is_new;
    let start = if again { LogStart { epoch: log.epoch, lsn: log.lsn } } else { start };
    edit.log = Some(LogMark { epoch: start.epoch, lsn: start.lsn });
    edit.last_sequence = Some(sequence);
    if options.change_log_bytes == 0 && versions.changes() > 0 {
        // The change log ends here: no file that is left over may look as if it went on to the last commit.
        edit.changes = Some(sequence);
    }
    versions.tidy_ranges(&[]);
    let manifest = jobs.new_file();
    edit.next_file = Some(jobs.next_file.load(Ordering::Relaxed));
    versions.rewrite(manifest, &edit)?;
    Ok(InForce { manifest, start, sequence, slots: recovered.slots, records })
}

/// After a full disk: removes what this opening has made, so that it does not itself hold the space that is missing. No other
/// error gets an answer: the next open removes the same as strays.
fn remove_attempt(
    error: &Error,
    disk: &Arc<dyn Disk>,
    directory: &Path,
    highest: u64,
    changes: SequenceNumber,
) {
    // NoSpace says that the old manifest is in force; see `ManifestWriter::create`.
    let Error::NoSpace { .. } = error else { return };
    let made = |name: &&String| match name::parse(name) {
        Some(FileKind::Table(number) | FileKind::Manifest(number)) => number.0 > highest,
        Some(FileKind::Changes(first)) => first > changes,
        Some(FileKind::Temporary) => true,
        _ => false,
    };
    // Without a list they stay until the next open.
    let names = disk.list(directory).unwrap_or_default();
    let paths: Vec<PathBuf> = names.iter().filter(made).map(|name| directory.join(name)).collect();
    remove_all(&**disk, &paths);
}

/// What a directory holds.
enum Found {
    Database,
    /// Nothing, or what a crash left of making a database.
    Nothing,
    /// Something that must not be touched, and why.
    Foreign(String),
}

/// True if a database is there, false if one is to be made.
///
/// # Errors
/// The options or the purpose do not allow either.
fn is_there(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    options: &Options,
    purpose: Purpose,
) -> Result<bool> {
    let path = || directory.to_owned();
    match look(disk, directory)? {
        Found::Database if options.error_if_exists && purpose == Purpose::Write => {
            Err(Error::DatabaseExists { path: path() })
        }
        Found::Database => Ok(true),
        Found::Nothing if purpose == Purpose::Read => {
            let detail = "there is none, and opening read-only makes none".to_owned();
            Err(Error::NotADatabase { path: path(), detail })
        }
        Found::Nothing if !options.create_if_missing => {
            let detail =
                "there is none; check the path, or have it made (create_if_missing)".to_owned();
            Err(Error::NotADatabase { path: path(), detail })
        }
        Found::Nothing => Ok(false),
        Found::Foreign(detail) => Err(Error::NotADatabase { path: path(), detail }),
    }
}

fn look(disk: &Arc<dyn Disk>, directory: &Path) -> Result<Found> {
    let names = match disk.list(directory) {
        Ok(names) => names,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Found::Nothing),
        Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => {
            return Ok(Found::Foreign("it is a file; give a directory".to_owned()));
        }
        Err(error) => return Err(Error::io("list", directory, error)),
    };
    if names.iter().any(|name| name == name::CURRENT) {
        return Ok(Found::Database);
    }
    for name in names.iter().filter(|name| !name::is_ignored(name)) {
        match name::parse(name) {
            // Making a database writes these before CURRENT, and nothing else.
            Some(FileKind::Lock | FileKind::Manifest(_) | FileKind::Temporary) => {}
            Some(FileKind::Changes(1)) => {}
            Some(FileKind::Notes) => {}
            Some(_) => {
                return Ok(Found::Foreign(format!(
                    "{name} is there but CURRENT is missing; `treering-tool repair` makes a new one for a database that has lost it; a checkpoint that was cut off is to be made anew"
                )));
            }
            None => {
                return Ok(Found::Foreign(format!(
                    "it holds {name:?}, which is not ours; choose an empty directory"
                )));
            }
        }
    }
    Ok(Found::Nothing)
}

fn lock(disk: &Arc<dyn Disk>, directory: &Path) -> Result<Box<dyn Lock>> {
    let path = directory.join(name::LOCK);
    disk.lock(&path).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => Error::Locked { path: directory.to_owned() },
        _ => Error::io("lock", &path, error),
    })
}

/// The lock of a reader. A database that nobody has ever opened (a checkpoint) has no lock file, and none is made.
fn lock_shared(disk: &Arc<dyn Disk>, directory: &Path) -> Result<Option<Box<dyn Lock>>> {
    let path = directory.join(name::LOCK);
    match disk.lock_shared(&path) {
        Ok(lock) => Ok(Some(lock)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
            Err(Error::Locked { path: directory.to_owned() })
        }
        Err(error) => Err(Error::io("lock", &path, error)),
    }
}

/// Removes a database.
pub(crate) fn destroy(directory: &Path) -> Result<()> {
    let environment = Environment::system(IoChoice::Posix)?;
    let disk = environment.disk;
    let directory = &disk.resolve(directory).map_err(|e| Error::io("resolve", directory, e))?;
    let must_be_there = || match look(&disk, directory)? {
        Found::Database => Ok(()),
        Found::Nothing => {
            let detail = "there is none".to_owned();
            Err(Error::NotADatabase { path: directory.to_owned(), detail })
        }
        Found::Foreign(detail) => Err(Error::NotADatabase { path: directory.to_owned(), detail }),
    };
    // First without a lock, for it makes a file; then as it is while nobody else changes it.
    must_be_there()?;
    let lock = lock(&disk, directory)?;
    must_be_there()?;
    let mut names = disk.list(directory).map_err(|e| Error::io("list", directory, e))?;
    names.retain(|name| !name::is_ignored(name));
    if let Some(foreign) = names.iter().find(|name| name::parse(name).is_none()) {
        let detail = format!("it also holds {foreign:?}, which is not ours; nothing was removed");
        return Err(Error::NotADatabase { path: directory.to_owned(), detail });
    }
    // CURRENT goes last but for the lock: a crash in between leaves a database with missing tables, which says so.
    let order = |name: &&String| (name.as_str() == name::LOCK, name.as_str() == name::CURRENT);
    let mut names: Vec<&String> = names.iter().collect();
    names.sort_by_key(order);
    for file in names {
        let path = directory.join(file);
        disk.remove(&path).map_err(|e| Error::io("remove", &path, e))?;
    }
    drop(lock);
    Ok(())
}
