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
pub struct Counters {
    /// The budget that remained when the case started.
    pub remaining_budget: RemainingBudget,
    /// The number of units checked. The suite defines the unit: disk images, kills, bit flips, etc.
    pub units_checked: u64,
    /// The number of injected faults that occurred, by kind.
    pub faults: BTreeMap<String, u64>,
    /// Other suite-specific counters, by name.
    pub by_name: BTreeMap<String, u64>,
}

impl Counters {
    /// Adds `count` checked units.
    pub fn record_checked(&mut self, count: u64) {
        self.units_checked += count;
    }

    /// Adds `count` faults of the given kind.
    pub fn record_fault(&mut self, kind: &str, count: u64) {
        if count > 0 {
            *self.faults.entry(kind.to_owned()).or_default() += count;
        }
    }

    /// Adds `count` to the named counter.
    pub fn record(&mut self, name: &str, count: u64) {
        if count > 0 {
            *self.by_name.entry(name.to_owned()).or_default() += count;
        }
    }

    /// Raises the named counter to at least `value`. The name must start with `max_`.
    pub fn record_max(&mut self, name: &str, value: u64) {
        debug_assert!(
            name.starts_with("max_"),
            "the name must start with max_, or merging would sum it"
        );
        let entry = self.by_name.entry(name.to_owned()).or_default();
        *entry = (*entry).max(value);
    }

    /// Returns the number of faults of all kinds.
    pub fn fault_count(&self) -> u64 {
        self.faults.values().sum()
    }

    /// Merges `other` into these counters. Those named `max_*` take the maximum; all others are
    /// summed.
    pub fn merge(&mut self, other: &Counters) {
        self.units_checked += other.units_checked;
        for (kind, count) in &other.faults {
            self.record_fault(kind, *count);
        }
        for (name, count) in &other.by_name {
            match name.starts_with("max_") {
                true => self.record_max(name, *count),
                false => self.record(name, *count),
            }
        }
    }
}
