//! Write throttling: reports the compaction backlog to the write controller and delays writers.

use crate::base::options::FilterPolicy;
use crate::base::perf;
use crate::db::state::inner::DbInner;
use crate::job::pick;
use crate::job::write_controller::Backlog;
use crate::version::set::VersionSet;

impl DbInner {
    /// Applies write throttling: sleeps for the delay that `bytes` incurs at the current rate.
    #[inline]
    pub(crate) fn throttle_write(&self, bytes: usize) {
        let room = || {
            let read_state = self.current.state();
            let capacity = read_state.active.capacity();
            // With `Background::Manual`, no flush progresses while a writer sleeps, so slowing down
            // as the memtable fills would gain nothing.
            let used = if self.is_manual() { 0 } else { read_state.active.used() };
            (capacity.saturating_sub(used), capacity)
        };
        if let Some(sleep) = self.write_controller.charge(bytes as u64, room) {
            self.environment.clock.sleep(sleep);
            // `pace_time` is the time spent throttled.
            perf::count(|counts| counts.pace_time += sleep);
        }
    }

    /// Returns true if tables are currently being read at a significant rate.
    pub(crate) fn reads_active(&self) -> bool {
        let cache = &self.jobs.cache;
        self.jobs.read_activity.update(cache.hits() + cache.misses(), self.environment.clock.now())
    }

    /// Recomputes the write delay from the compaction backlog, and updates the memtables' memory
    /// charge. Call it after the set of tables changes.
    pub(crate) fn update_write_throttle(&self, versions: &VersionSet) {
        let mut backlog = Backlog::default();
        let mut fill_max = 0.0;
        for keyspace in versions.keyspaces() {
            let options = &keyspace.record.options;
            // Exclude tables that are already being compacted. When reads start, that compaction
            // includes everything that accumulated in L0 during the write-only period.
            let level0 = keyspace.version.level(0).tables();
            let count = level0.iter().filter(|table| !table.is_busy()).count() as u64;
            let fill = count as f64 / f64::from(options.level0_tables);
            if fill > fill_max {
                fill_max = fill;
                backlog.level0_tables = count;
                backlog.level0_trigger = u64::from(options.level0_tables);
                let is_unfiltered = options.filter == FilterPolicy::None;
                backlog.unfiltered_compacting = is_unfiltered.then(|| level0.len() as u64 - count);
            }
            backlog.debt_bytes += pick::debt(&keyspace.version, options);
            backlog.debt_soft_bytes =
                backlog.debt_soft_bytes.saturating_add(options.level_base_bytes.saturating_mul(8));
        }
        backlog.reads_active = self.reads_active();
        self.write_controller.update(&backlog);
        self.notify_write_throttle();
        let resident = self.arenas.resident_bytes() as u64 + self.memtable_index_bytes();
        self.memtable_charge.lock().set(resident.max(self.options.memtable_bytes_max()));
    }

    /// Returns the heap bytes that the memtables use outside their arenas.
    pub(crate) fn memtable_index_bytes(&self) -> u64 {
        self.current.state().generations().map(|generation| generation.index_bytes() as u64).sum()
    }
}
