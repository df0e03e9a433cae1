//! [`EventListener`] and the events that it receives.
//!
//! The `events!` macro generates a struct and a listener method for each event. The
//! [`event_queue`](crate::db::observability::event_queue) module implements the delivery guarantees
//! that the trait documents.

use crate::base::error::Error;
use crate::base::key::KeyspaceId;
use crate::format::table_info::TableInfo;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

/// The maximum number of events queued for a slow [`EventListener`]. Further events are dropped and
/// counted in [`EventsMissed`].
pub const PENDING_EVENTS_MAX: usize = 4096;

/// Describes a table (SST file) in an event.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct EventTable {
    /// The keyspace that the table belongs to.
    pub keyspace: KeyspaceId,
    /// The table's file number.
    pub number: u64,
    /// The table's level, from 0 to 6.
    pub level: usize,
    /// The file size in bytes.
    pub file_bytes: u64,
    /// The number of entries, including tombstones.
    pub entries: u64,
    /// The number of tombstones.
    pub tombstones: u64,
}

impl EventTable {
    pub(crate) fn new(keyspace: KeyspaceId, level: usize, info: &TableInfo) -> EventTable {
        EventTable {
            keyspace,
            number: info.table_id,
            level,
            file_bytes: info.file_bytes,
            entries: info.entry_count,
            tombstones: info.tombstone_count,
        }
    }
}

/// The reason for a compaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum CompactionReason {
    /// L0 has too many tables or bytes, or the database is idle and compacting L0 is cheap.
    Level0,
    /// A level exceeds its target size or should be empty, or the database is idle and compacting
    /// the level is cheap.
    LevelSize,
    /// The application requested the compaction.
    Manual,
    /// Range tombstones cover the input tables entirely, so the tables are dropped without being
    /// read.
    Deleted,
    /// Values are relocated out of blob files, so that those files can be deleted.
    BlobGarbageCollection,
}

/// A type of background job.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Job {
    /// A flush, which writes memtables to tables.
    Flush,
    /// A compaction, which merges tables.
    Compaction,
}

/// How heavily writes are throttled. Throttling delays each write in proportion to its size.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum WriteThrottle {
    /// Writes are not throttled.
    #[default]
    Free,
    /// The delay is less than 100 ns per byte, which allows more than 10 MB/s.
    Slowed,
    /// The delay is 100 ns per byte or more, which allows at most 10 MB/s.
    Crawling,
}

impl WriteThrottle {
    /// Returns the throttle level for a write delay of `nanos_per_byte`.
    pub fn from_delay(nanos_per_byte: f64) -> WriteThrottle {
        match nanos_per_byte {
            delay if delay <= 0.0 => WriteThrottle::Free,
            delay if delay < 100.0 => WriteThrottle::Slowed,
            _ => WriteThrottle::Crawling,
        }
    }
}

macro_rules! events {
    ($($(#[$doc:meta])* $method:ident $event:ident {
        $($(#[$field_doc:meta])* $field:ident: $type:ty,)*
    })*) => {
        $(
            $(#[$doc])*
            #[derive(Clone, Debug)]
            #[non_exhaustive]
            pub struct $event {
                $($(#[$field_doc])* pub $field: $type,)*
            }

            impl From<$event> for Event {
                fn from(event: $event) -> Event {
                    Event::$event(event)
                }
            }
        )*

        /// Receives notifications of flushes, compactions, write stalls, failures and other
        /// database events. Every method does nothing by default.
        ///
        /// Register a listener with
        /// [`Environment::with_listener`](crate::Environment::with_listener). The database drops it
        /// on close. A listener that owns a handle to the database keeps the database open, so
        /// [`Db::close`](crate::Db::close) must then be called explicitly.
        ///
        /// # Delivery
        /// - No database lock is held during a callback. A listener may read, write, request
        ///   statistics or close the database.
        /// - Events are delivered one at a time, in the order in which they occurred.
        /// - With [`Background::Threads`], callbacks run on a dedicated thread named
        ///   `treering-events` and never delay database operations.
        /// - With [`Background::Manual`], callbacks run on the caller's thread, at the end of the
        ///   step, flush, compaction, open or close that raised the event, or of the next such
        ///   call. The same sequence of calls produces the same events.
        /// - A panic in a callback is caught and affects only that event.
        /// - At most [`PENDING_EVENTS_MAX`] events are queued. Further events are dropped and
        ///   counted in [`EventsMissed`].
        ///
        /// [`Background::Threads`]: crate::Background::Threads
        /// [`Background::Manual`]: crate::Background::Manual
        ///
        /// # Cost
        /// Without a listener, an event costs one comparison. Reads raise no events, nor do writes
        /// that fit in the active memtable.
        ///
        /// # Examples
        ///
        /// ```
        /// use std::sync::Arc;
        /// use std::sync::atomic::{AtomicU64, Ordering};
        /// use treering_lsm::{Db, Environment, EventListener, FlushEnded, Options};
        ///
        /// #[derive(Default)]
        /// struct Flushed(AtomicU64);
        ///
        /// impl EventListener for Flushed {
        ///     fn flush_ended(&self, event: &FlushEnded) {
        ///         self.0.fetch_add(event.written_bytes, Ordering::Relaxed);
        ///     }
        /// }
        ///
        /// # let directory = tempfile::tempdir()?;
        /// # let path = directory.path();
        /// let (flushed, options) = (Arc::new(Flushed::default()), Options::default());
        /// let environment = Environment::system(options.io)?.with_listener(flushed.clone());
        /// let db = Db::open_in(environment, path, options)?;
        /// db.put(b"oak", b"600 years")?;
        /// db.flush()?;
        /// db.close()?; // Waits until all events have been delivered.
        /// assert!(flushed.0.load(Ordering::Relaxed) > 0);
        /// # Ok::<(), Box<dyn std::error::Error>>(())
        /// ```
        pub trait EventListener: Send + Sync {
            $($(#[$doc])* fn $method(&self, event: &$event) { let _unused = event; })*
        }

        /// An event of any type, as stored in the queue.
        #[derive(Clone, Debug)]
        pub(crate) enum Event {
            $($event($event),)*
        }

        impl Event {
            pub(crate) fn deliver(&self, listener: &dyn EventListener) {
                match self {
                    $(Event::$event(event) => listener.$method(event),)*
                }
            }
        }
    };
}

events! {
    /// The database was opened.
    opened Opened {
        /// The database directory.
        path: PathBuf,
        /// Whether this open created the database.
        is_new: bool,
        /// The number of commits replayed from the WAL.
        records_replayed: u64,
        /// The time that the open took.
        duration: Duration,
    }
    /// The database was closed. This is the last event.
    closed Closed {
        /// The error that [`Db::close`](crate::Db::close) returns, if any.
        error: Option<Error>,
    }
    /// A flush started.
    flush_begun FlushBegun {
        /// The number of the generation being flushed. A generation is the set of memtables, one
        /// per keyspace, that are flushed together. Later generations have higher numbers.
        generation: u64,
        /// The size of the generation's keys and values in bytes.
        bytes: u64,
    }
    /// A flush finished or failed. A failed flush is retried.
    flush_ended FlushEnded {
        /// The generation number from the matching [`FlushBegun`].
        generation: u64,
        /// The tables written. Keyspaces with an empty memtable produce none.
        tables: Vec<EventTable>,
        /// The total size of `tables` in bytes.
        written_bytes: u64,
        /// The wall-clock time that the flush took.
        duration: Duration,
        /// The error, if the flush failed.
        error: Option<Error>,
    }
    /// A compaction started.
    compaction_begun CompactionBegun {
        /// The keyspace being compacted.
        keyspace: KeyspaceId,
        /// The reason for the compaction.
        reason: CompactionReason,
        /// The input tables.
        inputs: Vec<EventTable>,
        /// The level that receives the output.
        output_level: usize,
        /// Whether this is a trivial move, which reassigns the inputs to the output level without
        /// reading or rewriting them.
        is_move: bool,
    }
    /// A compaction finished or failed. A failed compaction changes nothing.
    compaction_ended CompactionEnded {
        /// The keyspace that was compacted.
        keyspace: KeyspaceId,
        /// The reason for the compaction.
        reason: CompactionReason,
        /// The input tables.
        inputs: Vec<EventTable>,
        /// The output tables. For a trivial move, these are the inputs at their new level.
        outputs: Vec<EventTable>,
        /// The level that received the output.
        output_level: usize,
        /// Whether this was a trivial move.
        is_move: bool,
        /// The number of bytes read, which is 0 for a trivial move.
        read_bytes: u64,
        /// The number of bytes written, which is 0 for a trivial move.
        written_bytes: u64,
        /// The wall-clock time that the compaction took.
        duration: Duration,
        /// The error, if the compaction failed.
        error: Option<Error>,
    }
    /// External SST files were ingested.
    ingested Ingested {
        /// The sequence number assigned to all ingested entries.
        sequence: u64,
        /// The ingested tables.
        tables: Vec<EventTable>,
    }
    /// A table was added to the manifest and is readable. Tables that recovery writes from the WAL
    /// are not reported.
    table_created TableCreated {
        /// The new table.
        table: EventTable,
    }
    /// An obsolete table file was deleted after its last reader released it.
    table_deleted TableDeleted {
        /// The table's file number.
        number: u64,
    }
    /// The WAL switched to a new segment.
    log_segment_started LogSegmentStarted {
        /// The log sequence number (LSN) at which the segment starts. An LSN is a byte offset in
        /// the WAL, counted from the creation of the database.
        lsn: u64,
    }
    /// All WAL records before `lsn` have been flushed to tables, so their segments can be recycled.
    log_released LogReleased {
        /// The WAL offset of the first byte that is still needed.
        lsn: u64,
    }
    /// A write stall began: a writer is waiting for a free memtable or for disk space.
    stall_begun StallBegun {
        /// The number of immutable memtables waiting to be flushed.
        memtables_waiting: u64,
    }
    /// A write stall ended: the waiting writer resumed or failed.
    stall_ended StallEnded {
        /// The length of the stall.
        duration: Duration,
    }
    /// Write throttling changed to a different [`WriteThrottle`] level.
    pace_changed WriteThrottleChanged {
        /// The new throttle level.
        pace: WriteThrottle,
        /// The new write delay in nanoseconds per byte.
        nanos_per_byte: f64,
    }
    /// A type of background job started failing. The job is retried, and further failures are not
    /// reported until it has succeeded again.
    background_failed BackgroundFailed {
        /// The type of job that failed.
        job: Job,
        /// The cause of the failure.
        error: Error,
    }
    /// A type of background job that had been failing succeeded.
    background_recovered BackgroundRecovered {
        /// The type of job that recovered.
        job: Job,
    }
    /// The disk is full. Writes are rejected until space is available.
    disk_full DiskFull {
        /// The file that could not be written.
        path: PathBuf,
    }
    /// Disk space is available again, and writes are accepted.
    disk_has_space DiskHasSpace {
        /// The approximate free space of the file system in bytes.
        free_bytes: u64,
    }
    /// The WAL or the manifest failed. Writes are rejected until the database is reopened.
    poisoned Poisoned {
        /// The failure that poisoned the database.
        error: Error,
    }
    /// Events were dropped because the listener was too slow.
    events_missed EventsMissed {
        /// The number of events dropped since the previous delivered event.
        count: u64,
    }
}

impl fmt::Debug for dyn EventListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EventListener")
    }
}
