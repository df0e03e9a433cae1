//! Checks that the cluster converges after the faults stop: the replicas of each tablet (token
//! range) are equal, the tombstone index and the hints are empty, and the Merkle leaves of split
//! tablets are refined.

use super::clients::key;
use super::faults::Fault;
use super::history::{Operation, Outcome, WorkloadKind};
use super::run::Simulation;
use crate::base::ids::NodeId;
use crate::cluster::Phase;
use crate::quorum::leaves::Levels;
use crate::quorum::system_keys;
use crate::request::{RequestError, Response};
use crate::storage::{ColumnFamily, Leaf, PageLimits, Span, StoreRequest, StoreResponse};
use bytes::Bytes;
use std::collections::BTreeSet;

type Entries = Vec<(Bytes, Bytes)>;

const REJECTION_MAX_US: u64 = 100_000;

impl Simulation<'_> {
    /// Returns why the cluster has not converged yet, or `None` if it has.
    pub(super) fn unconverged_reason(&self) -> Option<String> {
        for (id, machine) in &self.machines {
            let epoch = machine.node.as_ref().map(|node| node.epoch());
            if epoch != Some(self.cluster.epoch()) {
                return Some(format!(
                    "{id} is at epoch {epoch:?}, expected {}",
                    self.cluster.epoch()
                ));
            }
        }
        if let Some(reason) = self.unfinished_upgrade() {
            return Some(reason);
        }
        if let Some(node) = self.cluster.excluded().first() {
            return Some(format!("{node} is still excluded"));
        }
        for (id, keyspace) in self.cluster.keyspaces() {
            for (tablet, state) in keyspace.tablets() {
                if state.phase() != Phase::Settled {
                    return Some(format!("{tablet} of {id} is in phase {:?}", state.phase()));
                }
                let span = Span::tablet(keyspace.settings().tablets, tablet);
                let replicas = state.members().read;
                let first = self.scan_store(replicas[0], ColumnFamily::Records(id), &span);
                for node in &replicas[1..] {
                    let other = self.scan_store(*node, ColumnFamily::Records(id), &span);
                    if !are_equal(&first, &other) {
                        let counts = format!("{} and {} entries", first.len(), other.len());
                        return Some(format!(
                            "{tablet} of {id}: replicas {} and {node} differ: {counts}",
                            replicas[0]
                        ));
                    }
                }
                for node in replicas {
                    let tombstones =
                        self.scan_store(*node, ColumnFamily::EngineState(id), &span).len();
                    if tombstones > 0 {
                        return Some(format!(
                            "{node} still has {tombstones} tombstones in {tablet} of {id}"
                        ));
                    }
                }
                for node in self.machines.keys().filter(|node| !replicas.contains(node)) {
                    if !self.scan_store(*node, ColumnFamily::Records(id), &span).is_empty() {
                        return Some(format!("{node} still holds {tablet} of {id}"));
                    }
                }
            }
        }
        for (id, keyspace) in self.cluster.keyspaces() {
            let (family, span) =
                (ColumnFamily::LeafDigests(id), Levels::of(keyspace).coarser_span(Leaf(0)));
            let is_coarse = |node: &&NodeId| !self.scan_store(**node, family, &span).is_empty();
            if keyspace.is_splitting() {
                return Some(format!("{id} is still splitting"));
            } else if let Some(node) = self.machines.keys().find(is_coarse) {
                return Some(format!("{node} has not refined the Merkle leaves of {id}"));
            }
        }
        if let Some(node) = self.machines.keys().find(|node| self.holds_records(**node)) {
            return Some(format!("{node} still holds records as a substitute"));
        }
        // A full disk can keep the marker of a finished rebuild.
        if !self.plan.faults.contains(&Fault::FullDisk)
            && let Some(node) = self.machines.keys().find(|node| self.is_recovering(**node))
        {
            return Some(format!("{node} has not finished a rebuild"));
        }
        // The keys of hints start with 'h'.
        let hint_span = Span::prefix(&[system_keys::HINT]);
        let node_with_hints = self
            .machines
            .keys()
            .find(|node| !self.scan_store(**node, ColumnFamily::System, &hint_span).is_empty());
        node_with_hints.map(|node| format!("{node} still has hints"))
    }

    /// Returns the entries of `column_family` within `span` in the store of `node`.
    pub(super) fn scan_store(
        &self,
        node: NodeId,
        column_family: ColumnFamily,
        span: &Span,
    ) -> Entries {
        let request = StoreRequest::Scan(column_family, span.clone(), PageLimits::UNLIMITED);
        let Some(machine) = self.machines.get(&node) else { return Vec::new() };
        let Some(store) = &machine.store else { return Vec::new() };
        match store.execute(&request) {
            Ok(StoreResponse::Page { entries, .. })
                if !machine.corrupt_records.reads_corrupt_record(&request) =>
            {
                entries
            }
            // Return a placeholder that equals no other replica, so that the cluster does not count
            // as converged.
            _ => vec![(Bytes::from_static(b"damaged"), Bytes::new())],
        }
    }

    /// Starts a read of client 0. A node that is resharding may reject it for a short time.
    fn start_final_read(&mut self, operation: Operation) -> Result<(), String> {
        loop {
            self.immediate_response = None;
            self.read(0, operation.clone(), false);
            match self.immediate_response.take() {
                None => return Ok(()),
                Some(Response::Error(RequestError::Overloaded { .. }))
                    if self.now_us < operation.begin_us + REJECTION_MAX_US => {}
                Some(other) => return Err(format!("after convergence, a read got {other:?}")),
            }
            self.clients[0] = None;
            self.process_next_event();
        }
    }

    /// Reads every key at its consistency level, once per node but through random nodes. Checks
    /// that the reads agree and return no expired value.
    pub(super) fn read_all(&mut self) -> Result<(), String> {
        let used_keys: BTreeSet<(WorkloadKind, u64)> =
            self.history.iter().map(|operation| (operation.discipline, operation.key)).collect();
        let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
        for (workload, number) in used_keys {
            let level = self.read_level(workload);
            let mut results = BTreeSet::new();
            for _ in &nodes {
                self.start_final_read(Operation::begin(workload, number, level, self.now_us))?;
                while self.clients[0].is_some() {
                    self.process_next_event();
                }
                match self.history.last().map(|operation| operation.outcome.clone()) {
                    Some(Outcome::Read(values)) => {
                        if workload == WorkloadKind::Bag {
                            self.final_bag_values.insert(number, values.clone());
                        }
                        results.insert(values);
                    }
                    other => {
                        let key = key(workload, number);
                        return Err(format!(
                            "after convergence, a read of {key:?} ended with {other:?}"
                        ));
                    }
                }
            }
            if workload == WorkloadKind::Brief && results.iter().any(|values| !values.is_empty()) {
                return Err(format!(
                    "after convergence, reads returned the expired values {results:?}"
                ));
            }
            if results.len() != 1 {
                return Err(format!(
                    "after convergence, reads of {workload:?} {number} disagree: {results:?}"
                ));
            }
        }
        Ok(())
    }
}

/// Returns true if both replicas have the same keys at the same versions. Their lists of superseded
/// operations may differ.
fn are_equal(one: &Entries, other: &Entries) -> bool {
    use crate::version::Record;
    one.len() == other.len()
        && one.iter().zip(other).all(|(a, b)| {
            let records = (Record::decode_stored(&a.1), Record::decode_stored(&b.1));
            a.0 == b.0 && matches!(records, (Ok(a), Ok(b)) if a.is_same_version(&b))
        })
}
