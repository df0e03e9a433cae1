//! `ItemCollectionMetrics`. Clients use them to stay below DynamoDB's limit of 10 GB for one hash
//! key. There is no such limit here, so every collection reports the smallest size range.

use crate::api::output::Output;
use crate::base::constraints::Constraints;
use crate::base::error::Result;
use crate::base::input::Object;
use crate::session::Table;
use crate::value::Item;

/// The hash keys that a request writes in tables with a local index.
pub(super) struct Collections {
    is_requested: bool,
    tables: Vec<(String, Vec<Item>)>,
}

impl Collections {
    /// Reads `ReturnItemCollectionMetrics`.
    pub(super) fn parse(input: &Object<'_>, constraints: &mut Constraints) -> Result<Collections> {
        let level = input.string("ReturnItemCollectionMetrics")?;
        let level =
            constraints.one_of("returnItemCollectionMetrics", level.as_deref(), &["SIZE", "NONE"]);
        Ok(Collections { is_requested: level == Some("SIZE"), tables: Vec::new() })
    }

    pub(super) fn add(&mut self, table: &Table, item: &Item) {
        if !self.is_requested || table.schema.indexes.iter().all(|it| it.is_global) {
            return;
        }
        let key = item.filtered(|name| name == table.schema.key.hash()[0].name);
        match self.tables.iter_mut().find(|it| it.0 == table.name) {
            Some((_, keys)) if keys.contains(&key) => {}
            Some((_, keys)) => keys.push(key),
            None => self.tables.push((table.name.clone(), vec![key])),
        }
    }

    /// Writes the member for an operation on one item.
    pub(super) fn write_one(&self, output: &mut Output) {
        if let Some((_, keys)) = self.tables.first() {
            write_metrics(output.name("ItemCollectionMetrics"), keys);
        }
    }

    /// Writes the member for a batch or a transaction.
    pub(super) fn write_map(&self, output: &mut Output) {
        if !self.tables.is_empty() {
            output.name("ItemCollectionMetrics").object(|output| {
                for (name, keys) in &self.tables {
                    output.name(name).list(|output| write_metrics(output, keys));
                }
            });
        }
    }
}

fn write_metrics(output: &mut Output, keys: &[Item]) {
    for key in keys {
        output.object(|output| {
            output.name("ItemCollectionKey").item(key);
            output.name("SizeEstimateRangeGB").raw(b"[0.0,1.0]");
        });
    }
}
