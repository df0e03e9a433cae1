//! The result of checking the histories of a run.

use crate::check::Verdict;
use std::fmt::Display;

/// How often a kind of operation succeeds, which determines how many a run needs.
#[derive(Clone, Copy)]
pub(crate) enum Frequency {
    High,
    Low,
    Rare,
}

#[derive(Default)]
pub(crate) struct Findings {
    /// True if the run is short, and needs fewer successes.
    pub(crate) is_quick: bool,
    pub(crate) violations: Vec<String>,
    /// The reasons why the run would prove too little.
    pub(crate) gaps: Vec<String>,
    /// The operation counts, as lines of the report.
    pub(crate) statistics: Vec<String>,
    /// The history of the first key with a violation.
    pub(crate) evidence: String,
    /// The histories of all keys.
    pub(crate) history: String,
}

impl Findings {
    /// Adds the history of one key or key set.
    pub(crate) fn add(&mut self, key: impl Display, operations: &[impl Display], verdict: Verdict) {
        let lines = operations.iter().enumerate().map(|(id, it)| format!("{id:4} {it}\n"));
        let history = format!("History of {key}:\n{}", lines.collect::<String>());
        self.history.push_str(&history);
        match verdict {
            Verdict::Valid => {}
            Verdict::Undecided => self.gaps.push(format!("the check of {key} did not finish")),
            Verdict::Violated(check, description) => {
                if self.evidence.is_empty() {
                    self.evidence = history;
                }
                self.violations.push(format!("{check:?}: {key}: {description}"));
            }
        }
    }

    /// Requires enough successful operations of one kind.
    pub(crate) fn require_successes(
        &mut self,
        kind: impl Display,
        frequency: Frequency,
        count: usize,
    ) {
        let count_min = match (frequency, self.is_quick) {
            (Frequency::High, _) | (Frequency::Low, false) => 50,
            (Frequency::Low, true) | (Frequency::Rare, false) => 10,
            (Frequency::Rare, true) => 1,
        };
        if count < count_min {
            self.gaps.push(format!("too few {kind} succeeded"));
        }
    }
}
