//! The result of checking the histories of a run.

use crate::check::Verdict;
use std::fmt::Display;

/// A run is inconclusive if a workload has fewer successful reads or writes than this.
const SUCCESS_COUNT_MIN: usize = 50;

#[derive(Default)]
pub(crate) struct Findings {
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
    /// Adds the history of one key or partition.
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
    pub(crate) fn require_successes(&mut self, kind: impl Display, count: usize) {
        if count < SUCCESS_COUNT_MIN {
            self.gaps.push(format!("too few {kind} succeeded"));
        }
    }
}
