//! The methods of [`Db`] that report statistics, health and latencies.

use crate::base::perf::{self, PerfContext};
use crate::db::api::database::Db;
use crate::db::stats::{HealthReport, Latencies, Stats};
use std::sync::Arc;

impl Db {
    /// What the database has done and holds.
    pub fn stats(&self) -> Stats {
        self.engine().stats()
    }

    /// How the database is: healthy, degraded (and by what), poisoned or closed. For a health check, or to shed load.
    ///
    /// Answers also when nothing else does. Takes two short locks that no I/O is done under but the manifest's: while an edit of the
    /// manifest is written, it waits for that.
    ///
    /// ```
    /// use treering_lsm::{Db, HealthState};
    /// # let directory = tempfile::tempdir()?;
    /// let db = Db::open(directory.path(), Default::default())?;
    /// let health = db.health();
    /// assert!(matches!(health.state, HealthState::Healthy) && health.takes_writes());
    /// assert_eq!(health.to_string(), "healthy (debt 0.0 MiB, 2 of 2 spare memtables free)");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn health(&self) -> HealthReport {
        self.engine().health_report()
    }

    /// True if a write may have to sleep now, because compaction is behind or the last memtable is in use. It takes no lock, so an event loop can ask
    /// before each write, and leave that to a thread which may wait. It is advice: the answer can change at any time.
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// assert!(!db.is_slowing_writes());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[inline]
    pub fn is_slowing_writes(&self) -> bool {
        self.engine().pacer.is_slowing()
    }

    /// Does `work` and says what its operations did, as far as the calling thread did it: why a get was slow.
    ///
    /// Counts operations on any database. Without it counting costs nothing that could be measured; with it some nanoseconds a count, and
    /// two looks at the clock for each read and wait. What is not counted: blocks that a `multi_get` or a seek reads together, and
    /// `get_async`.
    ///
    /// ```
    /// use treering_lsm::Db;
    /// # let directory = tempfile::tempdir()?;
    /// let db = Db::open(directory.path(), Default::default())?;
    /// db.put(b"oak", b"600 years")?;
    /// db.flush()?;
    /// let (value, cost) = db.measure(|| db.get(b"oak"));
    /// assert!(value?.is_some());
    /// assert_eq!((cost.memtables_passed, cost.tables_considered, cost.blocks_read), (1, 1, 1));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn measure<T>(&self, work: impl FnOnce() -> T) -> (T, PerfContext) {
        perf::measure(Arc::clone(&self.engine().environment.clock), work)
    }

    /// How long operations took; `None` unless [`Options::histograms`](crate::base::options::Options::histograms) is set. Other threads go on meanwhile.
    ///
    /// ```
    /// use treering_lsm::{Db, Options};
    /// # let directory = tempfile::tempdir()?;
    /// let mut options = Options::default();
    /// options.histograms = true;
    /// let db = Db::open(directory.path(), options)?;
    /// db.put(b"oak", b"600 years")?;
    /// db.get(b"oak")?;
    /// let times = db.histograms().expect("switched on");
    /// assert_eq!((times.write.count, times.get.count), (1, 1));
    /// assert!(times.get.p99 <= times.get.max);
    /// println!("{times}");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn histograms(&self) -> Option<Latencies> {
        self.engine().latencies()
    }

    /// Starts the counters of [`Db::stats`] and the histograms over.
    pub fn reset_stats(&self) {
        if !self.engine().is_forked() {
            self.engine().reset_stats();
        }
    }
}
