//! Write throttling: reports the compaction backlog to the write controller and delays writers.

use crate::base::options::FilterPolicy;
use crate::base::perf;
use crate::db::state::inner::DbInner;
use crate::job::fan_in::mergeable_count;
use crate::job::pick;
use crate::job::write_controller::Backlog;
use crate::version::set::VersionSet;
use std::time::Duration;

impl DbInner {
    /// Applies write throttling: sleeps for the delay that `bytes` incurs at the current rate.
    #[inline]
    pub(crate) fn throttle_write(&self, bytes: usize) {
        if let Some(delay) = self.write_delay(bytes) {
            self.sleep_throttled(delay);
        }
    }

    /// Accounts for a write of `bytes`, and returns the delay that its writer must sleep, if any.
    #[inline]
    pub(crate) fn write_delay(&self, bytes: usize) -> Option<Duration> {
        let free_and_total_bytes = || {
            let read_state = self.current.state();
            let capacity = read_state.active.capacity();
            // With `Background::Manual`, no flush progresses while a writer sleeps, so slowing down
            // as the memtable fills would gain nothing.
            let used_bytes = if self.is_manual() { 0 } else { read_state.active.used_bytes() };
            (capacity.saturating_sub(used_bytes), capacity)
        };
        self.write_controller.charge(bytes as u64, free_and_total_bytes)
    }

    /// Sleeps for a delay that `write_delay` has returned.
    #[cold]
    pub(crate) fn sleep_throttled(&self, delay: Duration) {
        self.environment.clock.sleep(delay);
        // `pace_time` is the time spent throttled.
        perf::count(|counts| counts.pace_time += delay);
    }

    /// Samples the reads of tables and of blob files. Returns true if their rate is significant.
    pub(crate) fn reads_active(&self) -> bool {
        let (cache, now) = (&self.jobs.cache, self.environment.clock.now());
        self.jobs.blob_read_activity.update(cache.blob_lookups(), now);
        self.jobs.read_activity.update(cache.weighted_lookups(), now)
    }

    /// Recomputes the write delay from the compaction backlog, and updates the memtables' memory
    /// charge. Call it after the set of tables changes.
    pub(crate) fn update_write_throttle(&self, versions: &VersionSet) {
        let mut backlog = Backlog { reads_active: self.reads_active(), ..Backlog::default() };
        let mut level0_ratio_max = 0.0;
        for keyspace in versions.keyspaces().iter() {
            let options = &keyspace.record.options;
            // Exclude tables that are already being compacted. When reads start, that compaction
            // includes everything that accumulated in L0 during the write-only period.
            let level0 = keyspace.version.level(0).tables();
            let waiting_tables = level0.iter().filter(|table| !table.is_busy()).count() as u64;
            let mut trigger = u64::from(options.level0_tables);
            let mergeable =
                mergeable_count(level0, options, self.merge_bytes_max(versions.keyspaces().len()));
            if mergeable < level0.len() && !backlog.reads_active {
                // Memory has lowered the write-only trigger, and the limits follow it.
                let factor = u64::from(pick::WRITE_ONLY_TRIGGER_FACTOR);
                trigger = trigger.min(mergeable as u64 / factor).max(1);
            }
            let level0_ratio = waiting_tables as f64 / trigger as f64;
            if level0_ratio > level0_ratio_max {
                level0_ratio_max = level0_ratio;
                backlog.level0_tables = waiting_tables;
                backlog.level0_trigger = trigger;
                let is_unfiltered = options.filter == FilterPolicy::None;
                backlog.unfiltered_compacting =
                    is_unfiltered.then(|| level0.len() as u64 - waiting_tables);
            }
            backlog.debt_bytes += pick::compaction_debt(&keyspace.version, options);
            backlog.debt_soft_bytes =
                backlog.debt_soft_bytes.saturating_add(options.level_base_bytes.saturating_mul(8));
        }
        self.write_controller.update(&backlog);
        self.notify_write_throttle();
        self.update_memtable_charge();
    }

    /// Charges the memtables to the memory budget, at no less than their configured size.
    pub(crate) fn update_memtable_charge(&self) {
        let resident_bytes = self.arenas.resident_bytes() as u64 + self.memtable_index_bytes();
        self.memtable_charge.lock().set(resident_bytes.max(self.options.memtable_bytes_max()));
    }

    /// Returns the heap bytes that the memtables use outside their arenas.
    pub(crate) fn memtable_index_bytes(&self) -> u64 {
        self.current.state().generations().map(|generation| generation.index_bytes() as u64).sum()
    }
}
