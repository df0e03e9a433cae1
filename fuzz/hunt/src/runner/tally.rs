//! The counters that a suite reports.

use std::collections::BTreeMap;
use std::time::Duration;

/// The budget that remained when a case started. Open-ended cases, such as the soak test, use it to
/// decide how long to run. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct RemainingBudget {
    /// The remaining time.
    pub time: Option<Duration>,
    /// The remaining number of units.
    pub units: Option<u64>,
}

/// The counters of one case, or their sum over a run.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Tally {
    /// The budget that remained when the case started.
    pub remaining: RemainingBudget,
    /// The number of units checked. The suite defines the unit: disk images, kills, bit flips, etc.
    pub n: u64,
    /// The number of injected faults that occurred, by kind.
    pub fired: BTreeMap<String, u64>,
    /// Other suite-specific counters, by name.
    pub counters: BTreeMap<String, u64>,
}

impl Tally {
    /// Adds `count` checked units.
    pub fn checked(&mut self, count: u64) {
        self.n += count;
    }

    /// Adds `count` faults of the given kind.
    pub fn fired(&mut self, kind: &str, count: u64) {
        if count > 0 {
            *self.fired.entry(kind.to_owned()).or_default() += count;
        }
    }

    /// Adds `count` to the named counter.
    pub fn record(&mut self, name: &str, count: u64) {
        if count > 0 {
            *self.counters.entry(name.to_owned()).or_default() += count;
        }
    }

    /// Raises the named counter to at least `value`. The name must start with `max_`.
    pub fn record_max(&mut self, name: &str, value: u64) {
        debug_assert!(
            name.starts_with("max_"),
            "the name must start with max_, or merging would sum it"
        );
        let entry = self.counters.entry(name.to_owned()).or_default();
        *entry = (*entry).max(value);
    }

    /// Returns the number of faults of all kinds.
    pub fn fired_total(&self) -> u64 {
        self.fired.values().sum()
    }

    /// Merges `other` into these counters. Those named `max_*` take the maximum; all others are
    /// summed.
    pub fn add(&mut self, other: &Tally) {
        self.n += other.n;
        for (kind, count) in &other.fired {
            self.fired(kind, *count);
        }
        for (name, count) in &other.counters {
            match name.starts_with("max_") {
                true => self.record_max(name, *count),
                false => self.record(name, *count),
            }
        }
    }
}
