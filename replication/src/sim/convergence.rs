//! Checks that the cluster converges after the faults stop: the replicas of each tablet (token
//! range) are equal, the tombstone index (`Graves`) and the hints are empty, and the Merkle leaf
//! digests (`Sums`) match the records.

use super::clients::key;
use super::history::{Operation, Outcome, WorkloadKind};
use super::run::Simulation;
use crate::base::ids::{KeyspaceId, NodeId};
use crate::cluster::Phase;
use crate::store::{Call, Reply, Span, Table};
use bytes::Bytes;
use std::collections::BTreeSet;

type Entries = Vec<(Bytes, Bytes)>;

impl Simulation<'_> {
    /// Returns why the cluster has not converged yet, or `None` if it has.
    pub(super) fn unconverged_reason(&self) -> Option<String> {
        for (id, machine) in &self.machines {
            let epoch = machine.node.as_ref().map(|node| node.cluster().epoch());
            if epoch != Some(self.cluster.epoch()) {
                return Some(format!(
                    "{id} is at epoch {epoch:?}, expected {}",
                    self.cluster.epoch()
                ));
            }
        }
        for (id, keyspace) in self.cluster.keyspaces() {
            for (tablet, state) in keyspace.tablets() {
                if state.phase() != Phase::Settled {
                    return Some(format!("{tablet} of {id} is in phase {:?}", state.phase()));
                }
                let span = Span::tablet(keyspace.settings().tablets, tablet);
                let members = state.members().read;
                let first = self.entries(members[0], Table::Records(id), &span);
                for node in &members[1..] {
                    let other = self.entries(*node, Table::Records(id), &span);
                    if !are_equal(&first, &other) {
                        let what = format!("{} and {} entries", first.len(), other.len());
                        return Some(format!(
                            "{tablet} of {id}: replicas {} and {node} differ: {what}",
                            members[0]
                        ));
                    }
                }
                for node in members {
                    let tombstones = self.entries(*node, Table::Graves(id), &span).len();
                    if tombstones > 0 {
                        return Some(format!(
                            "{node} still has {tombstones} tombstones in {tablet} of {id}"
                        ));
                    }
                }
                for node in self.machines.keys().filter(|node| !members.contains(node)) {
                    if !self.entries(*node, Table::Records(id), &span).is_empty() {
                        return Some(format!("{node} still holds {tablet} of {id}"));
                    }
                }
            }
        }
        // The keys of hints start with 'h'.
        let all = Span { start: Bytes::from_static(b"h"), end: Some(Bytes::from_static(b"i")) };
        let node_with_hints =
            self.machines.keys().find(|node| !self.entries(**node, Table::System, &all).is_empty());
        node_with_hints.map(|node| format!("{node} still has hints"))
    }

    /// Returns the entries of `column_family` within `span` in the store of `node`.
    pub(super) fn entries(&self, node: NodeId, table: Table, span: &Span) -> Entries {
        let call = Call::Scan(table, span.clone(), usize::MAX);
        let Some(machine) = self.machines.get(&node) else { return Vec::new() };
        let Some(store) = &machine.store else { return Vec::new() };
        match store.carry_out(&call) {
            Ok(Reply::Page { entries, .. })
                if !machine.corrupt_records.reads_corrupt_record(&call) =>
            {
                entries
            }
            // Return a placeholder that equals no other replica, so that the cluster does not count
            // as converged.
            _ => vec![(Bytes::from_static(b"damaged"), Bytes::new())],
        }
    }

    /// Reads every key at its consistency level, once per node but through random nodes. Checks
    /// that the reads agree and return no expired value.
    pub(super) fn read_all(&mut self) -> Result<(), String> {
        let used: BTreeSet<(WorkloadKind, u64)> =
            self.history.iter().map(|operation| (operation.discipline, operation.key)).collect();
        let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
        for (discipline, number) in used {
            let level = self.read_level(discipline);
            let mut results = BTreeSet::new();
            for _ in &nodes {
                let operation = Operation::begin(discipline, number, level, self.now_us);
                self.read(0, operation, false);
                while self.clients[0].is_some() {
                    self.process_next_event();
                }
                match self.history.last().map(|operation| operation.outcome.clone()) {
                    Some(Outcome::Read(found)) => {
                        if discipline == WorkloadKind::Bag {
                            self.bags.insert(number, found.clone());
                        }
                        results.insert(found);
                    }
                    other => {
                        let key = key(discipline, number);
                        return Err(format!(
                            "after convergence, a read of {key:?} ended with {other:?}"
                        ));
                    }
                }
            }
            if discipline == WorkloadKind::Brief && results.iter().any(|found| !found.is_empty()) {
                return Err(format!(
                    "after convergence, reads returned the expired values {results:?}"
                ));
            }
            if results.len() != 1 {
                return Err(format!(
                    "after convergence, reads of {discipline:?} {number} disagree: {results:?}"
                ));
            }
        }
        Ok(())
    }

    /// Returns an error message if a node's Merkle leaf digests do not match its records. Such a
    /// mismatch could hide differences from anti-entropy permanently.
    pub(super) fn find_digest_mismatch(&self, keyspaces: &[KeyspaceId]) -> Option<String> {
        use crate::store::{Leaf, token_of};
        use crate::version::Record;
        use std::collections::BTreeMap;
        let all = Span { start: Bytes::new(), end: None };
        for (node, id) in
            self.machines.keys().flat_map(|node| keyspaces.iter().map(move |id| (*node, *id)))
        {
            let tablets = self.cluster.keyspace(id).ok()?.settings().tablets;
            let mut sums: BTreeMap<Bytes, u64> = BTreeMap::new();
            for (key, record) in self.entries(node, Table::Records(id), &all) {
                let Ok(record) = Record::decode(&record) else {
                    return Some(format!("{node} has a record that cannot be decoded"));
                };
                let sum = sums.entry(Leaf::of(tablets, token_of(&key)).stored()).or_default();
                *sum = sum.wrapping_add(record.version_hash(&key));
            }
            sums.retain(|_, sum| *sum != 0);
            let stored = self.entries(node, Table::Sums(id), &all).into_iter();
            let stored = stored.filter_map(|(key, value)| {
                let sum = u64::from_le_bytes(value[..].try_into().ok()?);
                (sum != 0).then_some((key, sum))
            });
            let stored: BTreeMap<Bytes, u64> = stored.collect();
            if stored != sums {
                return Some(format!(
                    "the Merkle leaf digests of {node} in {id} do not match its records"
                ));
            }
        }
        None
    }
}

/// Returns true if both replicas have the same keys at the same versions. Their lists of superseded
/// operations may differ.
fn are_equal(one: &Entries, other: &Entries) -> bool {
    use crate::version::Record;
    one.len() == other.len()
        && one.iter().zip(other).all(|(a, b)| {
            let records = (Record::decode(&a.1), Record::decode(&b.1));
            a.0 == b.0 && matches!(records, (Ok(a), Ok(b)) if a.is_same_version(&b))
        })
}
