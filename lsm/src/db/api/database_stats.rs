//! The methods of [`Db`] that report statistics, health and latencies.

use crate::base::perf::{self, PerfContext};
use crate::db::api::database::Db;
use crate::db::stats::{HealthReport, Latencies, Stats};
use std::sync::Arc;

impl Db {
    /// Returns the database's current statistics: I/O and compaction counters, memory usage, and
    /// the size of each level.
    pub fn stats(&self) -> Stats {
        self.inner().stats()
    }

    /// Returns the health of the database: healthy, read-only, degraded (with the reasons),
    /// poisoned or closed. Use it for health checks and load shedding.
    ///
    /// This call works in every state. It does no I/O and takes two locks briefly, but it waits for
    /// a manifest write that is in progress.
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, HealthState};
    /// # let directory = tempfile::tempdir()?;
    /// let db = Db::open(directory.path(), Default::default())?;
    /// let health = db.health();
    /// assert!(matches!(health.state, HealthState::Healthy) && health.accepts_writes());
    /// assert_eq!(
    ///     health.to_string(),
    ///     "healthy (compaction debt 0.0 MiB, 2 of 2 spare memtables free)"
    /// );
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn health(&self) -> HealthReport {
        self.inner().health_report()
    }

    /// Returns `true` if a write may block because writes are being throttled: compaction is
    /// behind, or the last free memtable is in use.
    ///
    /// This call takes no lock, so an event loop can make it before each write and pass the write
    /// to a worker thread if necessary. The result is only a hint and can change at any time.
    ///
    /// # Examples
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// assert!(!db.is_slowing_writes());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[inline]
    pub fn is_slowing_writes(&self) -> bool {
        self.inner().write_controller.is_throttling()
    }

    /// Runs `work` and returns its result together with a [`PerfContext`] that profiles the
    /// database operations in it. Use it to find out why an operation is slow.
    ///
    /// The profile covers work done on the calling thread, on any database. It omits
    /// [`get_async`](crate::Keyspace::get_async), and the blocks that a `multi_get` or a seek reads
    /// in parallel.
    ///
    /// # Cost
    /// A few nanoseconds per counter update, and two clock reads for each block read or wait.
    /// Outside `measure`, the overhead is negligible.
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::Db;
    /// # let directory = tempfile::tempdir()?;
    /// let db = Db::open(directory.path(), Default::default())?;
    /// db.put(b"oak", b"600 years")?;
    /// db.flush()?;
    /// let (value, perf) = db.measure(|| db.get(b"oak"));
    /// assert!(value?.is_some());
    /// // The get skipped one memtable, then read one block from one table.
    /// assert_eq!((perf.memtables_passed, perf.tables_considered, perf.blocks_read), (1, 1, 1));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn measure<T>(&self, work: impl FnOnce() -> T) -> (T, PerfContext) {
        perf::measure(Arc::clone(&self.inner().environment.clock), work)
    }

    /// Returns the latency distribution of each type of operation, or `None` unless
    /// [`Options::histograms`](crate::Options::histograms) is set. This call does not block other
    /// threads.
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, Options};
    /// # let directory = tempfile::tempdir()?;
    /// let mut options = Options::default();
    /// options.histograms = true;
    /// let db = Db::open(directory.path(), options)?;
    /// db.put(b"oak", b"600 years")?;
    /// db.get(b"oak")?;
    /// let latencies = db.histograms().expect("histograms are enabled");
    /// assert_eq!((latencies.write.count, latencies.get.count), (1, 1));
    /// assert!(latencies.get.p99 <= latencies.get.max);
    /// println!("{latencies}");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn histograms(&self) -> Option<Latencies> {
        self.inner().latencies()
    }

    /// Resets the latency histograms, and the write, flush, compaction and stall counters of
    /// [`Db::stats`]. The WAL and block cache counters are not reset.
    pub fn reset_stats(&self) {
        if !self.inner().is_forked() {
            self.inner().reset_stats();
        }
    }
}
