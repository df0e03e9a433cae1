//! Simulates corrupt records on top of any store.

use super::Chance;
use crate::store::{Call, Change, Key, Reply, Span, Store, StoreError, Table};
use bytes::Bytes;
use std::collections::BTreeSet;

/// The corrupt records of one node. A read of such a record fails until the record is overwritten
/// or deleted.
#[derive(Debug, Default)]
pub(super) struct Damage {
    records: BTreeSet<(Table, Bytes)>,
}

impl Damage {
    /// Marks a random record in `tables` as corrupt. If `key` is given, only its records are
    /// candidates. Returns false if there is no candidate.
    pub(super) fn strike(
        &mut self,
        store: &dyn Store,
        tables: &[Table],
        key: Option<&Key>,
        chance: u64,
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
        let chosen = Chance::new(chance).pick(&records).cloned();
        let has_struck = chosen.is_some();
        self.records.extend(chosen);
        has_struck
    }

    /// Executes `call` on `store`, or fails it if it would read a corrupt record.
    pub(super) fn carry_out(
        &mut self,
        store: &dyn Store,
        call: &Call,
    ) -> Result<Reply, StoreError> {
        if self.is_met(call) {
            return Err(StoreError::Damaged);
        }
        let reply = store.carry_out(call)?;
        if let (Call::Write { changes, .. } | Call::WriteIf { changes, .. }, Reply::Written) =
            (call, &reply)
        {
            changes.iter().for_each(|change| self.mend(change));
        }
        Ok(reply)
    }

    /// Returns true if `call` would read a corrupt record.
    pub(super) fn is_met(&self, call: &Call) -> bool {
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

    fn mend(&mut self, change: &Change) {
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
