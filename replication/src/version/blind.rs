//! Orders blind writes (those without a causal context) against records that a substitute held.
//!
//! A blind write replaces the earlier values on the nodes that acknowledge it. With a sloppy quorum
//! the two may not meet until a handback, so timestamps decide then. A value is replaced only if it
//! is older by [`CLOCK_MARGIN_MS`]. Otherwise both stay as siblings.

use super::record::{Record, Sibling};
use crate::base::time::Timestamp;

/// Two nodes with a confirmed cluster time disagree about it by less than this.
pub(crate) const CLOCK_MARGIN_MS: u64 = 1500;

impl Record {
    /// Completes the merge of `held` into a replica's record. A blind write in `held` replaces the
    /// values from before `replaces_before`, and a blind delete here replaces older held values.
    pub(crate) fn order_blind_writes(&mut self, held: &Record, replaces_before: Timestamp) {
        let deletes = self.siblings.iter().filter(|sibling| self.is_blind_delete(sibling));
        let deleted_ms = deletes.map(|sibling| sibling.time.millis()).max().unwrap_or(0);
        let deletes_before = Timestamp::from_millis(deleted_ms.saturating_sub(CLOCK_MARGIN_MS));
        let is_replaced = |sibling: &Sibling| {
            sibling.time < replaces_before
                || sibling.time < deletes_before
                    && held.siblings.iter().any(|it| it.dot == sibling.dot)
        };
        if !self.siblings.iter().all(is_replaced) {
            let removed = self.remove_siblings(is_replaced);
            self.record_superseded(&removed, None);
        }
    }

    /// Returns true for a tombstone whose causal context was certainly absent or empty.
    /// [`Record::put`] lists the operations of a context as superseded, under the dot of the write
    /// or of another attempt of it.
    fn is_blind_delete(&self, sibling: &Sibling) -> bool {
        let may_have_context = |attempt: &Sibling| {
            self.evicted.covers(attempt.dot)
                || self.superseded.iter().any(|entry| entry.dot == attempt.dot)
        };
        let mut attempts = self.siblings.iter().filter(|it| it.operation == sibling.operation);
        sibling.value.is_none() && !attempts.any(may_have_context)
    }
}
