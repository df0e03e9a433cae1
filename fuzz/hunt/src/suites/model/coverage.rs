//! Counts the engine states that a case exercised, based on the database's statistics and on where
//! reads found their keys.

use crate::runner::Counters;
use treering_lsm::{KeyLocation, Stats};

/// The coverage counters of one case.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    counters: Counters,
}

impl Coverage {
    pub(super) fn record(&mut self, name: &str, count: u64) {
        self.counters.record(name, count);
    }

    pub(super) fn record_fault(&mut self, kind: &str) {
        self.counters.record_fault(kind, 1);
    }

    /// Counts a sampled read by the memtable or level that served it.
    pub(super) fn record_read(&mut self, location: Option<KeyLocation>) {
        match location {
            Some(KeyLocation::Memtable) => self.record("read_memtable", 1),
            Some(KeyLocation::Frozen) => self.record("read_frozen", 1),
            Some(KeyLocation::Level(level)) => self.record(&format!("read_L{level}"), 1),
            None => self.record("read_nothing", 1),
        }
    }

    /// Adds the database's statistics. Call this once per open, just before the database stops.
    pub(super) fn record_stats(&mut self, stats: &Stats) {
        self.record("cache_hits", stats.block_cache_hits);
        self.record("cache_misses", stats.block_cache_misses);
        for keyspace in &stats.keyspaces {
            let last_level = keyspace.levels.len() - 1;
            let nonempty_levels = keyspace.levels.iter().filter(|level| level.files > 0).count();
            self.counters.record_max("max_levels", nonempty_levels as u64);
            for (index, level) in keyspace.levels.iter().enumerate() {
                let rewrites = level.compactions - level.moves;
                match index {
                    0 => self.record("flushes", rewrites),
                    _ => self.record(&format!("merges_L{index}"), rewrites),
                }
                self.record("moves", level.moves);
                self.record(
                    "versions_hidden_dropped",
                    level.keys_dropped - level.tombstones_dropped,
                );
                self.record("versions_kept_for_a_snapshot", level.versions_kept);
                match index {
                    _ if index == last_level => {
                        self.record("tombstones_dropped_last_level", level.tombstones_dropped);
                        // There is no data below the last level, so only a snapshot can keep a
                        // tombstone there.
                        self.record("tombstones_kept_for_a_snapshot", level.tombstones_kept);
                    }
                    0 => self.record("tombstones_flushed", level.tombstones_kept),
                    _ => {
                        self.record("tombstones_dropped_above", level.tombstones_dropped);
                        self.record("tombstones_kept_above", level.tombstones_kept);
                    }
                }
            }
        }
    }

    pub(super) fn finish(&self, counters: &mut Counters) {
        counters.merge(&self.counters);
    }
}
