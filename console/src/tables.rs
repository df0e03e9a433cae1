//! Selects the DynamoDB tables that the metrics and the console list by name.

use std::cmp::Reverse;
use treering_dataplane::base::wire::peer::table_summary::Table;

const TABLE_COUNT_MAX: usize = 100;

/// Returns the tables that lag the most, then those with index builds, and then the busiest.
pub fn top_tables(tables: impl Iterator<Item = Table>) -> Vec<Table> {
    let mut tables = Vec::from_iter(tables);
    tables.sort_by_key(|it| {
        Reverse((it.index_lag_ms.unwrap_or(0), it.backfills, it.reads.saturating_add(it.writes)))
    });
    tables.truncate(TABLE_COUNT_MAX);
    tables
}
