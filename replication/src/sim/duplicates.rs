//! Recognizes the one case in which a replaced value may return: a sloppy retry that exceeds the
//! limit on deduplication.
//!
//! The attempts of a sloppy write can get different dots on nodes that cannot reach each other. The
//! first is replaced, and the record lists its operation ID for a limited number of overwrites. If
//! the retry arrives later, it becomes a sibling.
//!
//! The client history does not show when the attempts met, so this module follows the records that
//! replicas and substitutes store. A value that returns in any other way remains a violation.

use super::history::WriteId;
use super::sloppy::HELD_RECORD_PREFIX;
use crate::base::time::Timestamp;
use crate::quorum::HeldEntry;
use crate::storage::{Change, ColumnFamily, StoreRequest};
use crate::version::{Dot, Record, VersionVector};
use std::collections::{BTreeMap, BTreeSet};

/// The number of overwrites for which the manual guarantees deduplication. It is not taken from the
/// record's own limit, so that a lower limit fails the check.
const GUARANTEED_OVERWRITE_COUNT: usize = 8;

/// A write that some record has listed as superseded.
#[derive(Debug)]
struct Replaced {
    /// The earliest timestamp under which a record has listed the write.
    time: Timestamp,
    /// The dots that records had seen while they listed it. These attempts met within the limit.
    seen: VersionVector,
    /// Whether a record has marked it to be kept past the limit.
    is_retained: bool,
    /// The dots of its sloppy retries that a record held after too many later overwrites.
    late_dots: BTreeSet<Dot>,
}

impl Replaced {
    fn may_return(&self) -> bool {
        !self.is_retained && self.late_dots.iter().any(|dot| !self.seen.covers(*dot))
    }
}

/// The replaced writes of a run.
#[derive(Debug, Default)]
pub(super) struct Duplicates {
    replaced: BTreeMap<WriteId, Replaced>,
}

impl Duplicates {
    /// Observes the records in a request that a store has applied.
    pub(super) fn observe_request(&mut self, request: &StoreRequest) {
        let (StoreRequest::Write { changes, .. } | StoreRequest::WriteIf { changes, .. }) = request
        else {
            return;
        };
        for change in changes {
            let record = match change {
                Change::Put(ColumnFamily::Records(_), _, stored) => {
                    Record::decode_stored(stored).ok()
                }
                Change::Put(ColumnFamily::System, key, stored)
                    if key.starts_with(HELD_RECORD_PREFIX) =>
                {
                    HeldEntry::decode(stored).map(|entry| entry.record)
                }
                _ => continue,
            };
            self.observe(&record.expect("nodes store valid records"));
        }
    }

    fn observe(&mut self, record: &Record) {
        for entry in record.superseded() {
            let replaced = self.replaced.entry(entry.operation.0).or_insert_with(|| Replaced {
                time: entry.time,
                seen: VersionVector::EMPTY,
                is_retained: false,
                late_dots: BTreeSet::new(),
            });
            replaced.time = replaced.time.min(entry.time);
            replaced.seen.merge(record.context());
            replaced.is_retained |= entry.is_retried;
        }
        for retry in record.siblings().iter().filter(|it| it.is_again && it.dot.is_sloppy()) {
            let Some(replaced) = self.replaced.get_mut(&retry.operation.0) else { continue };
            let later = record.superseded().iter().filter(|entry| entry.time >= replaced.time);
            if later.count() >= GUARANTEED_OVERWRITE_COUNT {
                replaced.late_dots.insert(retry.dot);
            }
        }
    }

    /// Returns whether a read may return the value of `write` although it was replaced.
    pub(super) fn may_return(&self, write: WriteId) -> bool {
        self.replaced.get(&write).is_some_and(Replaced::may_return)
    }

    /// Returns the number of writes that may return.
    pub(super) fn count(&self) -> u64 {
        self.replaced.values().filter(|replaced| replaced.may_return()).count() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{KeyspaceId, NodeId};
    use crate::version::{
        Actor, CausalContext, Conflict, Incarnation, OperationId, Put, Sibling, Watermark,
    };

    const RETRIED_WRITE: WriteId = 50;

    /// Two nodes that cannot reach each other, with one attempt of `RETRIED_WRITE` each.
    struct Partition {
        duplicates: Duplicates,
        first: Record,
        retry: Record,
        last_write: WriteId,
    }

    fn sibling(node: u64, write: WriteId, actor: Actor) -> Sibling {
        let incarnation = Incarnation { node: NodeId(node), birth: 1 };
        Sibling {
            dot: Dot { incarnation, counter: write }.with_actor(actor),
            time: Timestamp(write),
            operation: OperationId(write),
            is_again: false,
            expires: None,
            value: Some("value".into()),
        }
    }

    fn sloppy_retry() -> Sibling {
        Sibling { is_again: true, ..sibling(2, RETRIED_WRITE, Actor::Sloppy) }
    }

    fn replace(record: &mut Record, sibling: Sibling) {
        let seen = Some(record.causal_context());
        record.put(Put { sibling, seen }, Conflict::Siblings);
    }

    /// Adds `sibling` and replaces nothing, as a merge without deduplication would.
    fn add(record: &mut Record, sibling: Sibling) {
        record.put(Put { sibling, seen: Some(CausalContext::EMPTY) }, Conflict::Siblings);
    }

    impl Partition {
        fn new(second_attempt: Sibling) -> Partition {
            let (mut first, mut retry) = (Record::default(), Record::default());
            replace(&mut first, sibling(1, RETRIED_WRITE, Actor::Sloppy));
            replace(&mut retry, second_attempt);
            Partition { duplicates: Duplicates::default(), first, retry, last_write: RETRIED_WRITE }
        }

        fn overwrite(&mut self, count: usize) {
            for _ in 0..count {
                self.last_write += 1;
                replace(&mut self.first, sibling(1, self.last_write, Actor::Sloppy));
                self.duplicates.observe(&self.first);
                self.duplicates.observe(&self.retry);
            }
        }

        /// Merges the retry into the first record. Returns whether its value returns there.
        fn heal(&mut self) -> bool {
            self.first.merge(&self.retry, Conflict::Siblings, &Watermark::NONE, &Watermark::NONE);
            self.duplicates.observe(&self.first);
            self.first.find_operation(OperationId(RETRIED_WRITE)) == Some(true)
        }

        fn may_return(&self) -> bool {
            self.duplicates.may_return(RETRIED_WRITE)
        }
    }

    #[test]
    fn sloppy_retry_returns_and_is_accepted_only_after_more_than_8_overwrites() {
        for count in 1..20 {
            let mut partition = Partition::new(sloppy_retry());
            partition.overwrite(count);
            assert!(!partition.may_return(), "the attempts have not met");
            assert_eq!(partition.heal(), count > 8, "{count} overwrites");
            assert_eq!(partition.may_return(), count > 8, "{count} overwrites");
            assert_eq!(partition.duplicates.count(), u64::from(count > 8));
        }
    }

    #[test]
    fn retry_that_survives_a_merge_within_the_limit_stays_a_violation() {
        let mut partition = Partition::new(sloppy_retry());
        partition.overwrite(8);
        let mut faulty = partition.first.clone();
        add(&mut faulty, sloppy_retry());
        partition.duplicates.observe(&faulty);
        partition.overwrite(20);
        assert!(partition.heal() && !partition.may_return());
    }

    #[test]
    fn record_that_forgets_the_write_needs_8_later_overwrites() {
        // The first write of each range replaces nothing.
        for (writes, is_accepted) in [(60..68, false), (1..20, false), (60..69, true)] {
            let mut partition = Partition::new(sloppy_retry());
            partition.overwrite(1);
            let mut record = Record::default();
            writes.clone().for_each(|it| replace(&mut record, sibling(3, it, Actor::Sloppy)));
            add(&mut record, sloppy_retry());
            partition.duplicates.observe(&record);
            assert_eq!(partition.may_return(), is_accepted, "{writes:?}");
        }
    }

    #[test]
    fn second_dot_must_belong_to_a_sloppy_retry() {
        let strict = Sibling { is_again: true, ..sibling(2, RETRIED_WRITE, Actor::Strict) };
        for second_attempt in [strict, Sibling { is_again: false, ..sloppy_retry() }] {
            let mut partition = Partition::new(second_attempt);
            partition.overwrite(20);
            assert!(partition.heal() && !partition.may_return());
        }
    }

    #[test]
    fn retry_that_a_replica_knew_of_must_not_return() {
        let mut partition = Partition::new(sloppy_retry());
        partition.overwrite(1);
        let mut informed = partition.first.clone();
        informed.mark_retried(OperationId(RETRIED_WRITE));
        partition.duplicates.observe(&informed);
        partition.overwrite(20);
        assert!(partition.heal() && !partition.may_return());
    }

    #[test]
    fn value_that_is_replaced_again_must_not_return_again() {
        let mut partition = Partition::new(sloppy_retry());
        partition.overwrite(20);
        assert!(partition.heal() && partition.may_return());
        partition.overwrite(1);
        assert!(!partition.may_return());
    }

    #[test]
    fn records_of_substitutes_and_replicas_are_both_observed() {
        let write = |change| StoreRequest::Write { changes: vec![change].into(), is_synced: true };
        let mut partition = Partition::new(sloppy_retry());
        partition.overwrite(1);
        let held = [&[0; 8], &partition.first.encode()[..]].concat();
        partition.overwrite(20);
        partition.heal();
        let (family, stored) = (ColumnFamily::Records(KeyspaceId(1)), partition.first.encode());

        let mut duplicates = Duplicates::default();
        let key = HELD_RECORD_PREFIX.into();
        duplicates.observe_request(&write(Change::Put(ColumnFamily::System, key, held.into())));
        assert!(!duplicates.may_return(RETRIED_WRITE));
        duplicates.observe_request(&write(Change::Put(family, "key".into(), stored.into())));
        assert!(duplicates.may_return(RETRIED_WRITE));
    }
}
