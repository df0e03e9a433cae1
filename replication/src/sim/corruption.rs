//! Simulates corrupt records on top of any store.

use super::SimRandom;
use crate::storage::{
    Change, ColumnFamily, PageLimits, Span, Store, StoreError, StoreRequest, StoreResponse,
};
use bytes::Bytes;
use std::collections::BTreeSet;

/// The corrupt records of one node. A read of such a record fails until the record is overwritten
/// or deleted.
#[derive(Debug, Default)]
pub(super) struct CorruptRecords {
    records: BTreeSet<(ColumnFamily, Bytes)>,
}

impl CorruptRecords {
    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Marks a random record in `column_families` as corrupt. If a stored `key` is given, only its
    /// records are candidates. Returns the record's key, or `None` if there is no candidate.
    pub(super) fn corrupt_random_record(
        &mut self,
        store: &dyn Store,
        column_families: &[ColumnFamily],
        key: Option<&Bytes>,
        seed: u64,
    ) -> Option<Bytes> {
        let mut records = Vec::new();
        for column_family in column_families {
            let full_span = Span { start: Bytes::new(), end: None };
            if let Ok(StoreResponse::Page { entries, .. }) =
                store.execute(&StoreRequest::Scan(*column_family, full_span, PageLimits::UNLIMITED))
            {
                let keys = entries.into_iter().map(|(key, _)| key);
                let keys = keys.filter(|candidate| key.is_none_or(|key| candidate == key));
                records.extend(keys.map(|key| (*column_family, key)));
            }
        }
        let chosen = SimRandom::new(seed).pick(&records)?;
        self.records.insert(chosen.clone());
        Some(chosen.1.clone())
    }

    /// Executes `request` on `store`, or fails it if it would read a corrupt record.
    pub(super) fn execute(
        &mut self,
        store: &dyn Store,
        request: &StoreRequest,
    ) -> Result<StoreResponse, StoreError> {
        if self.reads_corrupt_record(request) {
            return Err(StoreError::Corruption);
        }
        let response = store.execute(request)?;
        if let (
            StoreRequest::Write { changes, .. } | StoreRequest::WriteIf { changes, .. },
            StoreResponse::Written,
        ) = (request, &response)
        {
            changes.iter().for_each(|change| self.clear_overwritten(change));
        }
        if let StoreRequest::BulkLoad(load) = request {
            load.changes().iter().for_each(|change| self.clear_overwritten(change));
        }
        Ok(response)
    }

    /// Returns true if `request` would read a corrupt record.
    pub(super) fn reads_corrupt_record(&self, request: &StoreRequest) -> bool {
        let is_corrupt = |scanned: ColumnFamily, span: &Span| {
            self.records.iter().any(|(family, key)| *family == scanned && span.contains(key))
        };
        match request {
            StoreRequest::Read(column_family, keys, _)
            | StoreRequest::WriteIf { family: column_family, keys, .. } => {
                keys.iter().any(|key| self.records.contains(&(*column_family, key.clone())))
            }
            StoreRequest::Scan(column_family, span, _) => is_corrupt(*column_family, span),
            StoreRequest::SumRecords { keyspace, span, .. } => {
                is_corrupt(ColumnFamily::Records(*keyspace), span)
            }
            StoreRequest::Write { .. } | StoreRequest::BulkLoad(_) => false,
        }
    }

    fn clear_overwritten(&mut self, change: &Change) {
        match change {
            Change::Put(column_family, key, _) | Change::Delete(column_family, key) => {
                self.records.remove(&(*column_family, key.clone()));
            }
            Change::DeleteSpan(column_family, span) => {
                self.records.retain(|(family, key)| family != column_family || !span.contains(key));
            }
            Change::Add(..) | Change::AllowReserve => {}
        }
    }
}
