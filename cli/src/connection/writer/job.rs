//! The progress of the entries that are written together.

use crate::connection::writes::Write;
use std::cell::Cell;

/// How far one entry is written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    pub(crate) token: u64,
    /// The number of values that are not acknowledged.
    pub(crate) unwritten_count: usize,
    /// Whether the next value becomes a sibling of the current ones, instead of replacing them.
    pub(super) keeps_values: bool,
    /// Whether the next value may have been written.
    pub(crate) is_uncertain: bool,
}

/// Entries with distinct keys. Their progress stays valid if the writing is cancelled.
#[derive(Debug)]
pub(crate) struct Job {
    /// The node that receives the entries, if a restore writes a `local` keyspace.
    pub(super) node: Option<u64>,
    pub(crate) entries: Vec<Cell<Progress>>,
    /// The next writes get later timestamps than this. Each acknowledged write advances it.
    pub(crate) last_time: Cell<u64>,
    /// Once this is set, the writing ends after the current attempts.
    pub(crate) is_stopped: Cell<bool>,
}

impl Job {
    /// Takes for each entry its token, its number of values, and whether it keeps the current ones.
    pub(crate) fn new(node: Option<u64>, entries: impl Iterator<Item = (u64, usize, bool)>) -> Job {
        let entries = entries.map(|(token, unwritten_count, keeps_values)| {
            Cell::new(Progress { token, unwritten_count, keeps_values, is_uncertain: false })
        });
        Job { node, entries: entries.collect(), last_time: 0.into(), is_stopped: false.into() }
    }

    /// Records the last outcome of a write.
    pub(super) fn record(&self, write: &Write) {
        for entry in &self.entries[write.index..][..write.request.mutations.len()] {
            let mut progress = Progress { is_uncertain: write.is_uncertain(), ..entry.get() };
            if let Ok(receipt) = &write.outcome {
                progress.unwritten_count -= 1;
                progress.keeps_values = true;
                self.last_time.set(self.last_time.get().max(receipt.time));
            }
            entry.set(progress);
        }
    }
}
