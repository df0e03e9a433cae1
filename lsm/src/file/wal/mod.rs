//! The write-ahead log (WAL). Commits are appended here before they are acknowledged.
//!
//! The WAL is one byte stream, addressed by log sequence number (LSN). New bytes go into a *ring
//! buffer*, which is a memory-mapped file, and are later *drained* to *segment* files. The byte
//! layout is in [`format::log`](crate::format::log).
//!
//! ```text
//! append ──► ring buffer ──────────drain──────────► segment files
//!            (survives kill -9)                     (survive power loss once synced)
//!
//!   LSN:  │ segment 4, released │ segment 5 │ segment 6 ··written··│··ring buffer only··│
//!                                                 durable ▲  drained ▲          appended ▲
//! ```
//!
//! An append is a copy into the ring buffer, with no system call or heap allocation. A write per
//! append would cost 10 times as much, and mapping the segment files would cost a page fault per
//! page. Whole 4 KiB blocks are drained later: in the background (`drain`), by the appender when
//! the ring buffer is full, or by a sync.
//!
//! Segments use buffered I/O until the first sync is requested, and direct I/O from then on. A
//! workload that never syncs therefore does not stall while the device flushes its cache, and
//! bytes that are overwritten before the kernel's periodic writeback never reach the disk at all.
//!
//! # Guarantees
//! 1. Once `append` returns, the record survives a process crash. If the ring buffer is not mapped,
//!    each append writes to the ring buffer file, or failing that to its segment, before it
//!    returns.
//! 2. Once `sync(upto)` returns, everything below `upto` survives power loss. The surviving records
//!    are always a prefix of the appends, because recovery stops at the first gap.
//! 3. Where possible, a sync overwrites existing file blocks, because growing a file costs a file
//!    system journal commit. Segments are recycled, and while small syncs are requested, `drain`
//!    preallocates space by writing zeros.
//! 4. Invalid data below the *durable LSN* is reported as corruption. Above it, it is a torn tail.
//!    The durable LSN is recorded in the WAL itself (a *sync mark* before the next append), in the
//!    ring buffer's header, and in the manifest (the `durable_lsn` argument of [`recover()`]).
//! 5. Starting a segment fixes its LSN range and needs no I/O. Its header block is written with its
//!    first bytes and synced by the first sync, along with the directory if the file is new.
//!
//! # Write failures
//! - Any write error other than a full disk, such as EIO, *poisons* the WAL. That call, every
//!   member of its sync group and all later appends and syncs return the same error, and nothing
//!   more is written or synced. Reopening the database can still recover the contents of the ring
//!   buffer.
//! - A failed `sync_data` or `sync_directory` always poisons, even on a full disk. The kernel may
//!   have dropped the dirty pages, so a retry could falsely succeed. A writeback error after a
//!   buffered write also poisons; each later write checks for one first.
//! - A full disk during a write or file creation does not poison. The bytes stay in the ring
//!   buffer, so acknowledged `Buffered` writes remain safe, and the next drain writes them again. A
//!   sync returns `NoSpace`: its records are in the WAL but not durable, and a later sync may
//!   succeed.
//! - On a full disk, appends continue until the ring buffer is full, apart from a reserve for the
//!   deletes of the next open. They then return `NoSpace` and
//!   have no effect. A record of up to half the ring buffer is rejected before its first byte is
//!   copied. A longer one is left incomplete, and recovery skips it. With an unmapped ring buffer
//!   the record may be partly written already, so a Cancel fragment is appended to revoke it.
//!
//! # Locking
//! The lock order is appender, writer, layout. The caller's commit lock already serializes appends.
//! The appender lock ensures that a violation of this rule is merely slow, rather than undefined
//! behaviour.
//!
//! Records are not compressed. A database has a single WAL, which gives commits a total order.

mod appender;
#[cfg(test)]
mod crash_tests;
mod group;
#[cfg(all(test, loom))]
mod loom_models;
mod order;
mod recover;
mod ring;
mod segment;
#[cfg(test)]
mod tests;
mod writer;

use crate::base::clock::Clock;
use crate::base::error::{Error, Result};
use crate::base::histogram::Histogram;
use crate::base::planted::{Bug, planted};
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::format::log;
use crate::io::Disk;
use appender::Appender;
use group::SyncGroup;
use log::{FRAME_BYTES, frame_ceil};
use ring::RingBuffer;
use segment::SegmentLayout;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use writer::Writer;

pub use log::Lsn;
pub use order::RecordOrder;
pub use recover::tail::{TailEnd, TailRecord, WalTail};
pub use recover::{Apply, Recovered, recover, walk};

/// Minimum ring buffer size. Draining one chunk must free enough room for appends to continue.
const RING_BYTES_MIN: u64 = if cfg!(loom) { 32 << 10 } else { 128 << 10 };
/// Maximum ring buffer size: enough to absorb full-speed writes during a 250 ms device stall. In an
/// overwrite benchmark, the worst put latency was 159 to 196 ms with 4 MiB and 26 to 88 ms with 32
/// MiB.
const RING_BYTES_MAX: u64 = 32 << 20;
/// Number of undrained bytes at which a background drain is worthwhile.
const DRAIN_BYTES: u64 = 2 << 20;

/// Options of a [`Wal`].
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// Size of the ring buffer. A multiple of 32 KiB, at least 128 KiB.
    pub ring_bytes: u64,
    /// Capacity of a segment file, excluding its header. A multiple of 32 KiB.
    pub segment_bytes: u64,
    /// Number of free segment files to keep for reuse.
    pub spare_slots: usize,
    /// Clock that bounds the wait for a sync group to fill, and times syncs.
    pub clock: Arc<dyn Clock>,
}

impl WalOptions {
    /// Returns options for memtables of `bytes`: one segment per memtable, and a ring buffer of
    /// half that size, up to 32 MiB.
    pub fn for_write_buffer(bytes: u64, clock: Arc<dyn Clock>) -> WalOptions {
        WalOptions {
            ring_bytes: frame_ceil((bytes / 2).clamp(RING_BYTES_MIN, RING_BYTES_MAX)),
            segment_bytes: frame_ceil(bytes.clamp(256 << 10, 1 << 30)),
            spare_slots: 2,
            clock,
        }
    }

    /// Returns the options with a ring buffer of at most about `bytes`.
    pub fn with_ring_bytes_max(self, bytes: u64) -> WalOptions {
        let bytes_max = frame_ceil(bytes.clamp(RING_BYTES_MIN, RING_BYTES_MAX));
        WalOptions { ring_bytes: self.ring_bytes.min(bytes_max), ..self }
    }
}

/// The position at which the live part of the WAL starts. Stored in the manifest.
pub type WalStart = crate::format::edit::WalPosition;

/// Statistics of a WAL since it was created.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct WalStats {
    /// Bytes appended, including framing.
    pub appended_bytes: u64,
    /// Appended bytes that are durable.
    pub durable_bytes: u64,
    /// Number of syncs to disk. One sync can serve many callers.
    pub syncs: u64,
    /// Number of segments in use.
    pub segments: u64,
    /// Whether the ring buffer is memory-mapped.
    pub shared_ring: bool,
}

/// Gives a value its own cache lines, to avoid false sharing.
#[derive(Debug)]
#[repr(align(128))]
struct CachePadded<T>(T);

/// The write-ahead log of an open database.
#[derive(Debug)]
pub struct Wal {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    options: WalOptions,
    start: WalStart,
    ring: RingBuffer,
    /// True if the WAL writes no segments, and `drained` is unused. See `recover::resume`.
    is_resumed: bool,
    layout: SegmentLayout,
    appender: Mutex<Appender>,
    writer: Mutex<Writer>,
    group: SyncGroup,
    /// End LSN of the appended data.
    appended: CachePadded<AtomicU64>,
    /// Everything below this block-aligned LSN has been written to segments, so its ring buffer
    /// space can be reused.
    drained: CachePadded<AtomicU64>,
    /// Everything below this LSN is on stable storage.
    durable: AtomicU64,
    /// The error that poisoned the WAL, or `Closed`.
    failure: OnceLock<Error>,
    sync_requested: AtomicBool,
    /// Set when `drain` should preallocate space for future syncs.
    needs_preallocation: AtomicBool,
    /// Set while disk space is short. Segments are then neither preallocated nor kept for reuse.
    is_space_tight: AtomicBool,
    /// Larger segment files are not kept for reuse.
    spare_bytes_max: AtomicU64,
    /// The size of the segment files.
    segment_file_bytes: AtomicU64,
    syncs: AtomicU64,
    /// Histogram of sync latencies, if enabled.
    sync_times: OnceLock<Arc<Histogram>>,
}

impl Wal {
    /// Creates an empty WAL at `start`. `reusable` lists the obsolete segment files, as returned by
    /// [`recover()`]. They and the ring buffer file are overwritten in place, so call this only
    /// after the manifest has durably recorded `start`, including its epoch.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] for an invalid size. [`Error::Io`] or [`Error::NoSpace`] if a file
    /// cannot be opened.
    pub fn create(
        disk: &Arc<dyn Disk>,
        directory: &Path,
        options: WalOptions,
        start: WalStart,
        reusable: &[u64],
    ) -> Result<Wal> {
        let check_size = |bytes: u64, min: u64, name: &'static str| {
            if bytes < min || !bytes.is_multiple_of(FRAME_BYTES as u64) || bytes > 1 << 31 {
                let detail =
                    format!("{bytes} bytes is out of range or not a multiple of {FRAME_BYTES}");
                return Err(Error::invalid_option(name, detail));
            }
            Ok(())
        };
        check_size(options.ring_bytes, RING_BYTES_MIN, "ring_bytes")?;
        check_size(options.segment_bytes, FRAME_BYTES as u64, "segment_bytes")?;
        let start = WalStart { lsn: frame_ceil(start.lsn), ..start };
        let (appender, capacity) =
            (Appender::new(start.lsn, &options), options.ring_bytes as usize);
        let ring = || RingBuffer::new(&**disk, directory, start.epoch, capacity);
        Wal::with_ring(disk, directory, options, start, reusable, appender, ring)
    }

    fn with_ring(
        disk: &Arc<dyn Disk>,
        directory: &Path,
        options: WalOptions,
        start: WalStart,
        reusable: &[u64],
        appender: Appender,
        ring: impl FnOnce() -> RingBuffer,
    ) -> Result<Wal> {
        // This frees the surplus segments, whose space the ring buffer may need.
        let writer = Writer::open(&**disk, directory, &options, reusable)?;
        Ok(Wal {
            disk: disk.clone(),
            directory: directory.to_owned(),
            start,
            ring: ring(),
            is_resumed: false,
            layout: SegmentLayout::new(start.lsn, options.segment_bytes),
            appender: Mutex::new(appender),
            segment_file_bytes: AtomicU64::new(writer.file_bytes()),
            writer: Mutex::new(writer),
            is_space_tight: AtomicBool::new(false),
            spare_bytes_max: AtomicU64::new(u64::MAX),
            group: SyncGroup::new(),
            appended: CachePadded(AtomicU64::new(start.lsn)),
            drained: CachePadded(AtomicU64::new(start.lsn)),
            durable: AtomicU64::new(start.lsn),
            failure: OnceLock::new(),
            sync_requested: AtomicBool::new(false),
            needs_preallocation: AtomicBool::new(false),
            syncs: AtomicU64::new(0),
            sync_times: OnceLock::new(),
            options,
        })
    }

    /// Makes everything below `upto`, an LSN returned by `append`, survive power loss. Call it from
    /// any thread, without the commit lock. Concurrent callers share one write.
    ///
    /// # Errors
    /// [`Error::NoSpace`], or the error that poisoned the WAL. See "Write failures" in the module
    /// documentation.
    pub fn sync(&self, upto: Lsn) -> Result<()> {
        let upto = upto.min(self.appended_lsn());
        if self.durable_lsn() >= upto {
            return Ok(());
        }
        self.sync_requested.store(true, Ordering::Relaxed);
        let mut result = Ok(());
        self.group.run(&*self.options.clock, || result = self.make_durable_timed());
        if self.durable_lsn() >= upto {
            return Ok(());
        }
        self.check_usable()?;
        result?;
        // This thread was a follower, and its leader hit a full disk.
        Err(Error::NoSpace { path: self.directory.clone() })
    }

    /// Records the latency of every later sync in `times`.
    pub fn time_syncs(&self, times: &Arc<Histogram>) {
        self.sync_times.get_or_init(|| Arc::clone(times));
    }

    fn make_durable_timed(&self) -> Result<()> {
        let Some(histogram) = self.sync_times.get() else { return self.make_durable() };
        let start = self.options.clock.now();
        let result = self.make_durable();
        histogram.record(self.options.clock.now().saturating_sub(start));
        result
    }

    /// Returns true if [`drain`](Wal::drain) has enough work to justify waking a background thread.
    /// Costs only a few atomic loads.
    #[inline]
    pub fn needs_drain(&self) -> bool {
        self.undrained_bytes() >= DRAIN_BYTES.min(self.ring.capacity() / 4)
            || self.needs_preallocation.load(Ordering::Relaxed)
    }

    /// Returns the end LSN of the appended records.
    #[inline]
    pub fn appended_lsn(&self) -> Lsn {
        self.appended.0.load(Ordering::Acquire)
    }

    /// Returns the LSN below which everything survives power loss. It is safe to record in the
    /// manifest.
    #[inline]
    pub fn durable_lsn(&self) -> Lsn {
        self.durable.load(Ordering::Acquire)
    }

    /// Syncs everything and closes the WAL. A second call does nothing.
    ///
    /// # Errors
    /// Same as [`sync`](Wal::sync). The WAL is closed even on error.
    pub fn close(&self) -> Result<()> {
        if matches!(self.failure.get(), Some(Error::Closed)) {
            return Ok(());
        }
        let result = self.sync(self.appended_lsn());
        if result.is_ok() {
            self.free_preallocated_space();
        }
        self.abandon();
        result
    }

    /// Closes the WAL without any I/O. Callers still waiting for a sync get an error. Afterwards
    /// this WAL touches no file, so the database can be reopened.
    pub fn abandon(&self) {
        // Take the writer lock: another thread may have finished the last sync but not yet stored
        // the durable LSN in the ring buffer's header.
        let _writer_guard = self.writer.lock();
        let _keeps_first_error = self.failure.set(Error::Closed);
    }

    /// Returns the size of the segment files, including the spares.
    pub fn segment_file_bytes(&self) -> u64 {
        self.segment_file_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size of the ring buffer.
    pub fn ring_bytes(&self) -> u64 {
        self.options.ring_bytes
    }

    /// Returns the number of appended bytes that are not in a segment file yet.
    #[inline]
    pub fn undrained_bytes(&self) -> u64 {
        self.appended_lsn().saturating_sub(self.drained.0.load(Ordering::Relaxed))
    }

    /// Sets whether disk space is too short for spare segments and preallocation, and the size of
    /// the largest segment file that is otherwise kept for reuse.
    pub fn limit_space(&self, is_tight: bool, spare_bytes_max: u64) {
        self.is_space_tight.store(is_tight, Ordering::Relaxed);
        self.spare_bytes_max.store(spare_bytes_max, Ordering::Relaxed);
    }

    /// Returns the current statistics.
    pub fn stats(&self) -> WalStats {
        WalStats {
            appended_bytes: self.appended_lsn() - self.start.lsn,
            durable_bytes: self.durable_lsn() - self.start.lsn,
            syncs: self.syncs.load(Ordering::Relaxed),
            segments: self.layout.len() as u64,
            shared_ring: self.ring.is_mapped(),
        }
    }

    /// Fails if the WAL is poisoned or closed.
    #[inline]
    fn check_usable(&self) -> Result<()> {
        self.failure.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Poisons the WAL with `error`, unless it has already failed. Returns the first error.
    fn poison(&self, error: Error) -> Error {
        self.failure.get_or_init(|| error).clone()
    }

    /// Poisons the WAL after a failed write, unless the error is a full disk, which is retryable.
    fn handle_write_error(&self, error: Error) -> Error {
        let is_retryable = error.is_retry_safe() || planted(Bug::WalErrorIgnored);
        if is_retryable { error } else { self.poison(error) }
    }
}
