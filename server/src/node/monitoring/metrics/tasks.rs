//! The metrics of the background tasks. Each has one series for each name of a task.

use super::label::label_value;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType::{Counter, Gauge};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use std::fmt;
use treering_dataplane::base::supervisor::Supervisor;

pub(super) struct TaskCollector(pub(super) Supervisor);

impl fmt::Debug for TaskCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TaskCollector")
    }
}

impl Collector for TaskCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let statuses = self.0.statuses();
        let help = "1 for the state of each background task: running, stopped or failed";
        let mut family = encoder.encode_descriptor("task_state", help, None, Gauge)?;
        for (name, status) in &statuses {
            let labels = [("task", *name), ("state", status.state())];
            ConstGauge::new(1).encode(family.encode_family(&labels)?)?;
        }
        let help = "Errors of each background task, including those that it retries";
        let mut family = encoder.encode_descriptor("task_errors", help, None, Counter)?;
        for (name, status) in &statuses {
            let labels = [("task", *name)];
            ConstCounter::new(status.error_count).encode(family.encode_family(&labels)?)?;
        }
        let help = "1 if the background task has had an error, otherwise 0; the label holds the \
            first 200 characters of the latest";
        let mut family = encoder.encode_descriptor("task_last_error", help, None, Gauge)?;
        for (name, status) in &statuses {
            let error = label_value(status.last_error.as_deref().unwrap_or_default());
            let (labels, value) = ([("task", *name), ("error", &error)], status.error_count.min(1));
            ConstGauge::new(value as i64).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::{encoding::text::encode, registry::Registry};

    #[test]
    fn only_the_last_error_has_a_series_and_it_cannot_forge_another() {
        let (supervisor, mut registry) = (Supervisor::default(), Registry::default());
        registry.register_collector(Box::new(TaskCollector(supervisor.clone())));
        supervisor.report_error("oak", "first");
        supervisor.report_error("oak", "a\"} 1\nforged\x1b");
        let mut page = String::new();
        encode(&mut page, &registry).unwrap();
        let expected = [
            r#"task_state{task="oak",state="stopped"} 1"#,
            r#"task_errors_total{task="oak"} 2"#,
            r#"task_last_error{task="oak",error="a\"} 1\nforged\\x1b"} 1"#,
        ];
        assert_eq!(Vec::from_iter(page.lines().filter(|line| !line.starts_with('#'))), expected);
    }
}
