//! Checks that Merkle leaves match their records. A mismatch could hide differences from
//! anti-entropy.

use super::run::{Protocol, Simulation};
use crate::base::ids::{KeyspaceId, NodeId};
use crate::quorum::leaves::{self, Levels};
use crate::storage::{
    Change, ColumnFamily, Leaf, PageLimits, Span, StoreRequest, StoreResponse, token_of,
};
use crate::version::Record;
use std::collections::BTreeMap;

impl Simulation<'_> {
    /// Checks all leaves of all running nodes.
    pub(super) fn check_all_digests(&self) -> Result<(), String> {
        for (id, _) in self.cluster.keyspaces() {
            let all = Span::tokens(0, u64::MAX);
            self.machines.keys().try_for_each(|node| self.check_digests(*node, id, &all))?;
        }
        Ok(())
    }

    /// Checks the leaves that `request` is about to drop or refine, which would hide a mismatch.
    pub(super) fn check_replaced_digests(&mut self, node: NodeId, request: &StoreRequest) {
        if self.protocol != Protocol::Raft
            && let StoreRequest::Write { changes, .. } = request
            && let Some((id, span)) = changes.iter().find_map(|it| self.records_of_deletion(it))
        {
            self.violation = self.violation.take().or(self.check_digests(node, id, &span).err());
        }
    }

    /// Returns the records of the leaves that `change` deletes, if any.
    fn records_of_deletion(&self, change: &Change) -> Option<(KeyspaceId, Span)> {
        let Change::DeleteSpan(ColumnFamily::LeafDigests(id), span) = change else { return None };
        let levels = Levels::of(self.cluster.keyspace(*id).ok()?);
        let (start, end) =
            (Leaf::from_stored(&span.start)?, Leaf::from_stored(span.end.as_ref()?)?);
        let (depth, Leaf(first)) = levels.locate(start)?;
        Some((*id, Leaf::span_of(levels.tablets, &(first..first + ((end.0 - start.0) << depth)))))
    }

    fn check_digests(&self, node: NodeId, id: KeyspaceId, span: &Span) -> Result<(), String> {
        let Some(store) = self.machines[&node].store.as_deref() else { return Ok(()) };
        let keyspace = self.cluster.keyspace(id).map_err(|error| error.to_string())?;
        let leaves = leaves::read(store, id, keyspace, span.first_token().0..=span.last_token().0);
        let scan =
            StoreRequest::Scan(ColumnFamily::Records(id), span.clone(), PageLimits::UNLIMITED);
        let (Ok(Some(leaves)), Ok(StoreResponse::Page { entries, .. })) =
            (leaves, store.execute(&scan))
        else {
            return Err(format!("the Merkle leaves or the records of {node} are unreadable"));
        };
        let mut expected = BTreeMap::new();
        for (key, record) in entries {
            let record = Record::decode_stored(&record).map_err(|it| format!("{node}: {it}"))?;
            let digest = expected.entry(token_of(&key).0 >> leaves.shift).or_insert(0u64);
            *digest = digest.wrapping_add(record.version_hash(&key));
        }
        match expected.into_iter().eq(leaves.digests) {
            true => Ok(()),
            false => Err(format!("the Merkle leaves of {node} in {id} do not match its records")),
        }
    }
}
