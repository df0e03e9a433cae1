//! Simulates corrupt records on top of any store.

use super::SimRandom;
use crate::store::{Call, Change, Key, Reply, Span, Store, StoreError, Table};
use bytes::Bytes;
use std::collections::BTreeSet;

/// The corrupt records of one node. A read of such a record fails until the record is overwritten
/// or deleted.
#[derive(Debug, Default)]
pub(super) struct CorruptRecords {
    records: BTreeSet<(Table, Bytes)>,
}

impl CorruptRecords {
    /// Marks a random record in `column_families` as corrupt. If `key` is given, only its records
    /// are candidates. Returns false if there is no candidate.
    pub(super) fn corrupt_random_record(
        &mut self,
        store: &dyn Store,
        tables: &[Table],
        key: Option<&Key>,
        seed: u64,
    ) -> bool {
        let mut records = Vec::new();
        for table in tables {
            let all = Span { start: Bytes::new(), end: None };
            if let Ok(Reply::Page { entries, .. }) =
                store.carry_out(&Call::Scan(*table, all, usize::MAX))
            {
                let keys = entries.into_iter().map(|(key, _)| key);
                let keys = keys.filter(|it| key.is_none_or(|key| it == key.stored()));
                records.extend(keys.map(|key| (*table, key)));
            }
        }
        let chosen = SimRandom::new(seed).pick(&records).cloned();
        let was_injected = chosen.is_some();
        self.records.extend(chosen);
        was_injected
    }

    /// Executes `request` on `store`, or fails it if it would read a corrupt record.
    pub(super) fn execute(&mut self, store: &dyn Store, call: &Call) -> Result<Reply, StoreError> {
        if self.reads_corrupt_record(call) {
            return Err(StoreError::Damaged);
        }
        let reply = store.carry_out(call)?;
        if let (Call::Write { changes, .. } | Call::WriteIf { changes, .. }, Reply::Written) =
            (call, &reply)
        {
            changes.iter().for_each(|change| self.clear_overwritten(change));
        }
        Ok(reply)
    }

    /// Returns true if `request` would read a corrupt record.
    pub(super) fn reads_corrupt_record(&self, call: &Call) -> bool {
        match call {
            Call::Read(table, keys) | Call::WriteIf { table, keys, .. } => {
                keys.iter().any(|key| self.records.contains(&(*table, key.clone())))
            }
            Call::Scan(table, span, _) => {
                self.records.iter().any(|(of, key)| of == table && span.contains(key))
            }
            Call::Write { .. } => false,
        }
    }

    fn clear_overwritten(&mut self, change: &Change) {
        match change {
            Change::Put(table, key, _) | Change::Delete(table, key) => {
                self.records.remove(&(*table, key.clone()));
            }
            Change::DeleteSpan(table, span) => {
                self.records.retain(|(of, key)| of != table || !span.contains(key));
            }
            Change::Add(..) => {}
        }
    }
}
