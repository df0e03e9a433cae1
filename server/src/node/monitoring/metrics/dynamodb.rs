//! The metrics of DynamoDB tables.

use super::label::label_value;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use treering_console::top_tables;
use treering_dataplane::base::wire::peer::{TableSummary, table_summary::Table};
use treering_dynamodb::Gateway;

/// The source of the table reports. It is empty until the node is ready.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tables(Arc<OnceLock<Weak<Gateway>>>);

impl Tables {
    pub(super) fn register(registry: &mut Registry) -> Tables {
        let tables = Tables::default();
        registry.register_collector(Box::new(tables.clone()));
        tables
    }

    pub(crate) fn report_those_of(&self, gateway: &Arc<Gateway>) {
        self.0.get_or_init(|| Arc::downgrade(gateway));
    }

    pub(crate) fn summary(&self) -> TableSummary {
        let gateway = self.0.get().and_then(Weak::upgrade);
        let reports = gateway.map(|it| it.tables()).unwrap_or_default();
        let count = reports.len() as u64;
        let backfills = reports.iter().map(|it| it.backfill_count as u64).sum();
        let tables = reports.into_iter().map(|it| Table {
            keyspace: it.keyspace,
            name: it.name,
            indexes: it.index_count as u64,
            backfills: it.backfill_count as u64,
            has_stream: it.has_stream,
            reads: it.read_count,
            writes: it.write_count,
            index_lag_ms: it.index_lag_ms,
        });
        TableSummary { count, backfills, tables: top_tables(tables) }
    }
}

impl Collector for Tables {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let TableSummary { count, backfills, tables } = self.summary();
        let lag_s = |table: &Table| table.index_lag_ms.map(|it| it as f64 / 1000.0);
        for (name, help, value) in [
            ("dynamodb_tables", "DynamoDB tables in the cluster", count as f64),
            ("dynamodb_index_builds", "DynamoDB indexes that are being built", backfills as f64),
            (
                "dynamodb_index_lag_seconds",
                "Age of the oldest write that a global index lacks, in the tablets that this node \
                 maintains",
                tables.first().and_then(lag_s).unwrap_or(0.0),
            ),
        ] {
            let descriptor = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            ConstGauge::new(value).encode(descriptor)?;
        }
        let labels = |it: &Table| {
            [("keyspace", label_value(&it.keyspace)), ("table", label_value(&it.name))]
        };
        let name = "dynamodb_table_items";
        let help = "Items that this node has read or written for its clients, in up to 100 tables";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for table in &tables {
            for (access, value) in [("read", table.reads), ("write", table.writes)] {
                let [keyspace, name] = labels(table);
                let labels = [keyspace, name, ("access", access.to_owned())];
                ConstCounter::new(value).encode(family.encode_family(&labels)?)?;
            }
        }
        let name = "dynamodb_table_index_lag_seconds";
        let help = "Like treering_dynamodb_index_lag_seconds, for up to 100 tables";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (labels, value) in tables.iter().filter_map(|it| Some((labels(it), lag_s(it)?))) {
            ConstGauge::new(value).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}
