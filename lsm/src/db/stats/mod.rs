//! Reports on a running database: statistics, latencies, health and level summaries.

mod health_report;
mod latencies;
mod level_summary;
mod summary;

pub use health_report::{Degradation, HealthReport, HealthState};
pub use latencies::Latencies;
pub use level_summary::{LevelInfo, LevelSummary};
pub use summary::{KeyspaceStats, LevelStats, Stats};
