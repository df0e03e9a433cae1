//! Write throttling: reports the compaction backlog to the write controller and delays writers.

use crate::base::options::FilterPolicy;
use crate::base::perf;
use crate::db::state::inner::Engine;
use crate::job::pace::Backlog;
use crate::job::pick;
use crate::version::set::VersionSet;

impl Engine {
    /// Waits as long as so many bytes cost now.
    #[inline]
    pub(crate) fn pace(&self, bytes: usize) {
        let room = || {
            let view = self.current.view();
            let all = view.active.capacity();
            // Without threads no flush ends while a writer sleeps: there is no time to be won.
            let used = if self.is_manual() { 0 } else { view.active.used() };
            (all.saturating_sub(used), all)
        };
        if let Some(sleep) = self.pacer.charge(bytes as u64, room) {
            self.environment.clock.sleep(sleep);
            perf::count(|counts| counts.pace_time += sleep);
        }
    }

    /// True if tables are being read at present.
    pub(crate) fn readers_about(&self) -> bool {
        let cache = &self.jobs.cache;
        self.jobs.readers.look(cache.hits() + cache.misses(), self.environment.clock.now())
    }

    /// Sets the price of a written byte from the shapes, after they changed.
    pub(crate) fn update_pace(&self, versions: &VersionSet) {
        let mut backlog = Backlog::default();
        let mut worst = 0.0;
        for keyspace in versions.keyspaces() {
            let options = &keyspace.record.options;
            // Those that are being merged are on their way out: when readers come, they are all that L0 has gathered.
            let level0 = keyspace.shape.level(0).tables();
            let count = level0.iter().filter(|table| !table.is_busy()).count() as u64;
            let fill = count as f64 / f64::from(options.level0_tables);
            if fill > worst {
                worst = fill;
                backlog.level0_tables = count;
                backlog.level0_trigger = u64::from(options.level0_tables);
                let is_unfiltered = options.filter == FilterPolicy::None;
                backlog.unfiltered_merging = is_unfiltered.then(|| level0.len() as u64 - count);
            }
            backlog.debt_bytes += pick::debt(&keyspace.shape, options);
            backlog.debt_soft_bytes =
                backlog.debt_soft_bytes.saturating_add(options.level_base_bytes.saturating_mul(8));
        }
        backlog.readers_about = self.readers_about();
        self.pacer.update(&backlog);
        self.tell_pace();
        let resident = self.arenas.resident_bytes() as u64 + self.memtable_index_bytes();
        self.memtable_charge.lock().set(resident.max(self.options.memtable_bytes_max()));
    }

    /// What the memtables hold beside their arenas.
    pub(crate) fn memtable_index_bytes(&self) -> u64 {
        self.current.view().generations().map(|generation| generation.index_bytes() as u64).sum()
    }
}
