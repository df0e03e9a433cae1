//! `ConsumedCapacity`: what DynamoDB would charge for a request. Nothing is throttled by it.

use crate::api::output::Output;
use crate::base::constraints::{Constraints, table_of_arn};
use crate::base::error::Result;
use crate::base::input::Object;
use crate::model::schema::{Index, PartId};
use crate::session::{Table, Written};
use crate::value::StoredItem;

pub(super) const READ_UNIT_BYTES: usize = 4096;
const WRITE_UNIT_BYTES: usize = 1024;

/// Sums the units of a request by table and index, if the client has requested them.
#[derive(Default)]
pub(in crate::api) struct Capacity {
    is_requested: bool,
    lists_indexes: bool,
    /// A transaction costs twice as much, and its units are labeled as reads or writes.
    pub(super) is_transaction: bool,
    has_writes: bool,
    arns: Vec<String>,
    tables: Vec<TableUnits>,
}

#[derive(Default)]
struct TableUnits {
    name: String,
    units: f64,
    indexes: Vec<IndexUnits>,
}

struct IndexUnits {
    id: PartId,
    name: String,
    is_global: bool,
    units: f64,
}

impl Capacity {
    /// Reads `ReturnConsumedCapacity`.
    pub(in crate::api) fn parse(
        input: &Object<'_>,
        constraints: &mut Constraints,
    ) -> Result<Capacity> {
        let level = input.string("ReturnConsumedCapacity")?;
        let level = constraints.one_of(
            "returnConsumedCapacity",
            level.as_deref(),
            &["INDEXES", "TOTAL", "NONE"],
        );
        let mut capacity = Capacity {
            is_requested: level.is_some_and(|it| it != "NONE"),
            lists_indexes: level == Some("INDEXES"),
            ..Capacity::default()
        };
        if capacity.is_requested
            && let Some(given) = input.string("TableName")?
        {
            capacity.echo(&given);
        }
        Ok(capacity)
    }

    /// Returns whether writes must measure their items.
    pub(in crate::api) fn is_requested(&self) -> bool {
        self.is_requested
    }

    /// Reports a table under its ARN, if the client has `given` that in place of its name.
    pub(super) fn echo(&mut self, given: &str) {
        if self.is_requested && table_of_arn(given).is_some() {
            self.arns.push(given.to_owned());
        }
    }

    fn add(&mut self, table: &Table, index: Option<&Index>, units: f64) {
        if !self.is_requested {
            return;
        }
        let position =
            self.tables.iter().position(|it| it.name == table.name).unwrap_or_else(|| {
                self.tables.push(TableUnits { name: table.name.clone(), ..TableUnits::default() });
                self.tables.len() - 1
            });
        let sums = &mut self.tables[position];
        let Some(&Index { id, ref name, is_global, .. }) = index else {
            sums.units += if self.is_transaction { 2.0 * units } else { units };
            return;
        };
        match sums.indexes.iter_mut().find(|it| it.id == id) {
            Some(sum) => sum.units += units,
            None => sums.indexes.push(IndexUnits { id, name: name.clone(), is_global, units }),
        }
    }

    pub(super) fn add_read(
        &mut self,
        table: &Table,
        index: Option<&Index>,
        bytes: usize,
        is_consistent: bool,
    ) {
        let units = bytes.div_ceil(READ_UNIT_BYTES).max(1) as f64;
        self.add(table, index, if is_consistent { units } else { units / 2.0 });
    }

    /// Adds a read by key, which has found `item`.
    pub(in crate::api) fn add_get(
        &mut self,
        table: &Table,
        item: Option<&StoredItem>,
        is_consistent: bool,
    ) {
        self.add_read(table, None, item.map_or(0, StoredItem::size), is_consistent);
    }

    pub(in crate::api) fn add_write(&mut self, table: &Table, written: &Written) {
        self.has_writes = true;
        self.add(table, None, written.item_bytes.div_ceil(WRITE_UNIT_BYTES).max(1) as f64);
        for &(id, units) in &written.index_units {
            if let Some(index) = table.schema.index_with_id(id) {
                self.add(table, Some(index), units as f64);
            }
        }
    }

    /// Writes the member for an operation on one table.
    pub(in crate::api) fn write_one(&self, output: &mut Output) {
        if let Some(table) = self.tables.first() {
            output.name("ConsumedCapacity").object(|output| self.write_table(output, table));
        }
    }

    /// Writes the member for a batch or a transaction.
    pub(in crate::api) fn write_list(&self, output: &mut Output) {
        if !self.tables.is_empty() {
            output.name("ConsumedCapacity").list(|output| {
                for table in &self.tables {
                    output.object(|output| self.write_table(output, table));
                }
            });
        }
    }

    fn write_table(&self, output: &mut Output, table: &TableUnits) {
        let arn = self.arns.iter().find(|it| table_of_arn(it) == Some(&table.name));
        output.name("TableName").value(arn.unwrap_or(&table.name));
        self.write_units(output, table.indexes.iter().fold(table.units, |sum, it| sum + it.units));
        if !self.lists_indexes {
            return;
        }
        output.name("Table").object(|output| self.write_units(output, table.units));
        for (name, is_global) in
            [("LocalSecondaryIndexes", false), ("GlobalSecondaryIndexes", true)]
        {
            let mut indexes =
                table.indexes.iter().filter(|it| it.is_global == is_global).peekable();
            if indexes.peek().is_some() {
                output.name(name).object(|output| {
                    for IndexUnits { name, units, .. } in indexes {
                        output.name(name).object(|output| self.write_units(output, *units));
                    }
                });
            }
        }
    }

    fn write_units(&self, output: &mut Output, units: f64) {
        output.name("CapacityUnits").value(units);
        if self.is_transaction {
            let name = if self.has_writes { "WriteCapacityUnits" } else { "ReadCapacityUnits" };
            output.name(name).value(units);
        }
    }
}
