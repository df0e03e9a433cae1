//! Reduces a history to the part that recoveries must preserve.
//!
//! A tablet that loses its majority may lose any of its writes, receipts and decisions. The
//! transactions that it coordinated may therefore apply in only some partitions, or run again.
//! Everything else keeps all guarantees.

use crate::base::ids::KeyspaceId;
use crate::cluster::Cluster;
use crate::request::{Request, Response, Transaction, Verdict};
use crate::sim::raft::history::{Call, KeyState, Outcome, Partition, unique_value};
use crate::sim::raft::keys::{EXPIRING, PARTITIONS, distributed, partition_of, tablet_of};
use crate::storage::Key;
use std::collections::BTreeMap;

/// When each keyspace and each partition first lost the majority of a tablet.
#[derive(Clone, Debug, Default)]
pub(in crate::sim::raft) struct Losses {
    keyspaces: BTreeMap<KeyspaceId, u64>,
    pub(super) partitions: BTreeMap<Partition, u64>,
}

impl Losses {
    pub(in crate::sim::raft) fn observe(&mut self, cluster: &Cluster, now_us: u64) {
        for (id, keyspace) in cluster.keyspaces() {
            let exists = |node| cluster.node(node).is_some();
            for (tablet, _) in keyspace.tablets().filter(|it| it.1.has_lost_majority(exists)) {
                self.keyspaces.entry(id).or_insert(now_us);
                let partitions = PARTITIONS.into_iter().chain([EXPIRING]);
                for partition in partitions.filter(|it| tablet_of(cluster, *it) == (id, tablet)) {
                    self.partitions.entry(partition).or_insert(now_us);
                }
            }
        }
    }

    /// Returns whether `keyspace` had lost a majority by the time `at_us`.
    pub(in crate::sim::raft) fn has_hit(&self, keyspace: KeyspaceId, at_us: u64) -> bool {
        self.keyspaces.get(&keyspace).is_some_and(|lost_us| *lost_us <= at_us)
    }

    pub(in crate::sim::raft) fn includes(&self, partition: Partition) -> bool {
        self.partitions.contains_key(&partition)
    }

    pub(super) fn spares(&self, key: &Key) -> bool {
        !self.includes(partition_of(key))
    }

    /// Returns the operations that `call` amounts to in the partitions without a loss.
    pub(super) fn project(&self, call: &Call) -> Vec<Call> {
        let (lost, spared): (Vec<_>, Vec<_>) =
            call.partitions().into_iter().partition(|it| self.includes(*it));
        if lost.is_empty() || spared.is_empty() {
            return Vec::from_iter(lost.is_empty().then(|| call.clone()));
        }
        let is_settled =
            |lost_us: &u64| call.committed_version().is_some() && call.end_us < *lost_us;
        if !call.request.has_writes() || self.partitions.get(&call.partition).is_none_or(is_settled)
        {
            return vec![restrict(call, &spared)];
        }
        let unknown = Call { outcome: Outcome::Unknown, end_us: u64::MAX, ..call.clone() };
        spared.into_iter().map(|partition| restrict(&unknown, &[partition])).collect()
    }

    /// Returns the values of other operations that `call` has read in the partitions without a
    /// loss. They prove those writes, even if [`project`](Self::project) drops the response.
    pub(super) fn spared_reads(&self, call: &Call) -> Vec<KeyState> {
        let (mut states, own) = (call.observations(), unique_value(call.id));
        states
            .retain(|(key, it)| self.spares(key) && it.as_ref().is_some_and(|it| it.value != own));
        states
    }
}

/// Returns the part of a transaction in `partitions`. No step depends on another key than its own.
fn restrict(call: &Call, partitions: &[Partition]) -> Call {
    let Request::Distributed(whole) = &call.request else { return call.clone() };
    let is_kept = |key: &Key| partitions.contains(&partition_of(key));
    let (mut part, mut outcome): (Transaction, _) =
        (whole.transaction.clone(), call.outcome.clone());
    if let Outcome::Done(Response::Transaction(result)) = &mut outcome {
        let mut steps = part.steps.iter();
        match &mut result.verdict {
            Verdict::Committed(results) => {
                results.retain(|_| steps.next().is_some_and(|it| is_kept(it.key())))
            }
            _ => outcome = Outcome::Refused,
        }
    }
    part.conditions.retain(|it| is_kept(&it.key));
    part.steps.retain(|it| is_kept(it.key()));
    Call { partition: partitions[0], request: distributed(part), outcome, ..*call }
}
