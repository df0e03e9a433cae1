//! The database: the public API, and the code that connects the WAL, memtables, tables and
//! background jobs.
//!
//! The table lists the parts of this module in dependency order. Each part imports and calls only
//! the parts listed before it.
//!
//! | part | contents |
//! | --- | --- |
//! | `observability` | Event listeners, latency histograms, write counters and tracing spans |
//! | `snapshot` | Snapshots and the list of live snapshots |
//! | `lookup` | The search for one key in memtables and tables |
//! | `workers` | The threads of asynchronous writes and scans |
//! | `async_read` | The threads and futures of asynchronous reads |
//! | `state` | The state that all handles and threads of a database share |
//! | `install` | Memtable inserts, memtable switches and version edits |
//! | `recovery` | WAL replay, orphaned files, resuming after a full disk, secondaries |
//! | `background` | Flushes, compactions, TTL expiry and their threads |
//! | `write` | Commits, including batches larger than a memtable |
//! | `read` | Point reads, multi-gets, cursors and size estimates |
//! | `bulk` | Checkpoints, exports, ingests, loads and SST files |
//! | `admin` | Keyspace options, dropping keyspaces, the high-water mark |
//! | `stats` | Statistics, health reports and level summaries |
//! | `open` | Opening, closing and destroying a database |
//! | `change_feed` | The stream of committed changes |
//! | `api` | `Db`, `Keyspace`, `WriteBatch` and `Range` |
//! | `transaction` | Optimistic transactions and indexed batches |
//! | `backup` | Incremental backups |

mod admin;
mod api;
mod async_read;
mod background;
mod backup;
mod bulk;
mod change_feed;
mod install;
mod lookup;
#[cfg(all(test, loom))]
mod loom_models;
mod observability;
mod open;
mod read;
mod recovery;
mod snapshot;
mod state;
mod stats;
mod transaction;
mod workers;
mod write;

pub use api::{
    AsyncRange, CorruptRange, Db, InlineValues, Keyspace, Range, WriteBatch, WriteFuture,
};
pub use async_read::{GetFuture, MultiGetFuture};
pub use backup::{BackupEngine, BackupInfo, UnreadableBackup};
pub use bulk::{IngestOptions, SstFile, SstFileWriter};
pub use change_feed::{Change, ChangeFeed, ChangeSet};
pub use observability::{
    BackgroundFailed, BackgroundRecovered, Closed, CompactionBegun, CompactionEnded,
    CompactionReason, DiskFull, DiskHasSpace, EventListener, EventTable, EventsMissed, FlushBegun,
    FlushEnded, Ingested, Job, LogReleased, LogSegmentStarted, Opened, PENDING_EVENTS_MAX,
    Poisoned, StallBegun, StallEnded, TableCreated, TableDeleted, WriteThrottle,
    WriteThrottleChanged,
};
pub use read::{Cached, Cursor, Estimate, KeyLocation, ReadOptions};
pub use snapshot::Snapshot;
pub use state::{Background, Environment};
pub use stats::{
    Degradation, HealthReport, HealthState, KeyspaceStats, Latencies, LevelInfo, LevelStats,
    LevelSummary, Stats,
};
pub use transaction::{IndexedBatch, Isolation, OverlayRange, Transaction};
pub use write::WriteOptions;
