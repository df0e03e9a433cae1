//! Counts the engine states that a case exercised, based on the database's statistics and on where
//! reads found their keys.

use crate::runner::Tally;
use treering_lsm::{KeyLocation, Stats};

/// The coverage counters of one case.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    tally: Tally,
}

impl Coverage {
    pub(super) fn note(&mut self, name: &str, count: u64) {
        self.tally.record(name, count);
    }

    pub(super) fn fired(&mut self, kind: &str) {
        self.tally.fired(kind, 1);
    }

    /// Counts a sampled read by the memtable or level that served it.
    pub(super) fn record_read(&mut self, location: Option<KeyLocation>) {
        match location {
            Some(KeyLocation::Memtable) => self.note("read_memtable", 1),
            Some(KeyLocation::Frozen) => self.note("read_frozen", 1),
            Some(KeyLocation::Level(level)) => self.note(&format!("read_L{level}"), 1),
            None => self.note("read_nothing", 1),
        }
    }

    /// Adds the database's statistics. Call this once per open, just before the database stops.
    pub(super) fn add(&mut self, stats: &Stats) {
        self.note("cache_hits", stats.block_cache_hits);
        self.note("cache_misses", stats.block_cache_misses);
        for keyspace in &stats.keyspaces {
            let last = keyspace.levels.len() - 1;
            let nonempty_levels = keyspace.levels.iter().filter(|level| level.files > 0).count();
            self.tally.record_max("max_levels", nonempty_levels as u64);
            for (index, level) in keyspace.levels.iter().enumerate() {
                let rewrites = level.compactions - level.moves;
                match index {
                    0 => self.note("flushes", rewrites),
                    _ => self.note(&format!("merges_L{index}"), rewrites),
                }
                self.note("moves", level.moves);
                self.note("versions_hidden_dropped", level.keys_dropped - level.tombstones_dropped);
                self.note("versions_kept_for_a_snapshot", level.versions_kept);
                match index {
                    _ if index == last => {
                        self.note("tombstones_dropped_last_level", level.tombstones_dropped);
                        // There is no data below the last level, so only a snapshot can keep a
                        // tombstone there.
                        self.note("tombstones_kept_for_a_snapshot", level.tombstones_kept);
                    }
                    0 => self.note("tombstones_flushed", level.tombstones_kept),
                    _ => {
                        self.note("tombstones_dropped_above", level.tombstones_dropped);
                        self.note("tombstones_kept_above", level.tombstones_kept);
                    }
                }
            }
        }
    }

    pub(super) fn finish(&self, tally: &mut Tally) {
        tally.add(&self.tally);
    }
}
