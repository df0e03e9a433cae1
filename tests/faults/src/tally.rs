//! The faults that have fired in a run, and how the cluster coped with them.

use crate::schedule::Kinds;
use std::collections::BTreeMap;

pub(crate) struct Tally {
    /// How often each kind of fault has verifiably fired.
    fired: BTreeMap<String, u32>,
    /// The times that the trials have measured, as lines of the report.
    pub(crate) measurements: Vec<String>,
    pub(crate) violations: Vec<String>,
    /// The time limits that were missed while the machine was too busy to tell why.
    pub(crate) undecided: Vec<String>,
}

impl Tally {
    /// Creates the tally of a run that injects `kinds`.
    pub(crate) fn new(kinds: Kinds) -> Tally {
        Tally {
            fired: kinds.into_iter().map(|kind| (kind, 0)).collect(),
            measurements: Vec::new(),
            violations: Vec::new(),
            undecided: Vec::new(),
        }
    }

    pub(crate) fn count(&mut self, kind: String, has_fired: bool) {
        *self.fired.entry(kind).or_default() += u32::from(has_fired);
    }

    /// Returns true if the run injects this kind.
    pub(crate) fn includes(&self, kind: &str) -> bool {
        self.fired.contains_key(kind)
    }

    pub(crate) fn has_fired(&self, kind: &str) -> bool {
        self.fired.get(kind).is_some_and(|count| *count > 0)
    }

    /// Returns the reasons why the run would prove too little. A quick run needs only one fault.
    pub(crate) fn gaps(&self, is_quick: bool) -> Vec<String> {
        let mut gaps = self.undecided.clone();
        if !is_quick || self.fired.values().all(|count| *count == 0) {
            let unfired = self.fired.keys().filter(|kind| !self.has_fired(kind));
            gaps.extend(unfired.map(|kind| format!("{kind} never fired")));
        }
        gaps
    }

    /// Returns the lines of the report.
    pub(crate) fn summary(&self) -> Vec<String> {
        let fired: Vec<_> = self.fired.iter().map(|(kind, it)| format!("{kind} {it}")).collect();
        let fired = fired.chunks(5).map(|it| format!("fired: {}", it.join(", ")));
        fired.chain(self.measurements.iter().cloned()).collect()
    }
}
