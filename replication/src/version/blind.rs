//! Orders blind writes (those without a causal context) against records that a substitute held.
//!
//! A blind write replaces the earlier values on the nodes that acknowledge it. With a sloppy quorum
//! the two may not meet until a handback, so timestamps decide then. A value is replaced only if it
//! is older by [`CLOCK_MARGIN_MS`]. Otherwise both stay as siblings.

use super::dot::{Dot, OperationId};
use super::record::{Record, Sibling, Superseded};
use crate::base::time::Timestamp;
use xxhash_rust::xxh3::xxh3_64;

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

    /// Returns the earliest known timestamp of a replaced operation and of its successors among the
    /// siblings of the two records. Returns `None` if it cannot tell which siblings those are.
    pub(super) fn time_of_replaced(
        &self,
        operation: OperationId,
        remote: &Record,
    ) -> Option<Timestamp> {
        let entries = || self.superseded.iter().chain(&remote.superseded);
        let siblings = || self.siblings.iter().chain(&remote.siblings);
        let (mut chain, mut index) = (vec![operation], 0);
        while let Some(&current) = chain.get(index) {
            index += 1;
            let successors = entries().filter(|it| it.operation.is(current));
            let mut successors: Vec<_> = successors.map(|it| it.superseded_by).collect();
            successors.retain(|it| *it != OperationId::NONE);
            let is_end = index > 1 && siblings().any(|it| it.operation.is(current));
            if successors.is_empty() && !is_end {
                return None;
            }
            for successor in successors {
                if !chain.contains(&successor) {
                    chain.push(successor);
                }
            }
        }
        siblings().find(|it| chain[1..].contains(&it.operation))?;
        let current = siblings().filter(|it| chain.contains(&it.operation)).map(|it| it.time);
        let times = entries().filter(|it| it.operation.is(operation)).map(|it| it.time);
        times.chain(current).min()
    }

    /// Keeps a delete whose causal context lists no operation from looking blind. The format has no
    /// flag for that, so the delete supersedes an operation ID that is derived from its dot.
    pub(super) fn mark_causal_delete(&mut self, write: &Sibling) {
        let Sibling { time, dot, operation: superseded_by, .. } = *write;
        if write.value.is_none() && self.is_blind_attempt(dot) {
            let operation = OperationId(xxh3_64(&dot.to_bytes()));
            let entry = Superseded { time, operation, superseded_by, dot, is_retried: false };
            self.insert_superseded(entry);
        }
    }

    fn is_blind_attempt(&self, dot: Dot) -> bool {
        !self.evicted.covers(dot) && self.superseded.iter().all(|entry| entry.dot != dot)
    }

    /// Returns true for a tombstone that certainly had no causal context.
    /// [`Record::put`] lists the operations of a context as superseded, under the dot of the write
    /// or of another attempt of it.
    fn is_blind_delete(&self, sibling: &Sibling) -> bool {
        let mut attempts = self.siblings.iter().filter(|it| it.operation == sibling.operation);
        sibling.value.is_none() && attempts.all(|attempt| self.is_blind_attempt(attempt.dot))
    }
}
