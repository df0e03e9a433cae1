//! Builds the status of the archive from this node's metadata.

use super::cluster::AdminService;
use crate::node::engines::is_archived;
use treering_dataplane::base::wire::v1::ArchiveStatus;

impl AdminService {
    /// Returns the status, whose target is empty if the archive was never started.
    pub(crate) fn archive_status(&self) -> ArchiveStatus {
        let (record, state, now_ms) =
            (self.meta.archive(), self.meta.state(), self.driver.now_ms());
        let (settings, report) = (&record.settings, &record.report);
        let all = state.cluster.keyspaces().map(|(_, keyspace)| keyspace.settings());
        ArchiveStatus {
            is_running: record.is_running,
            target: settings.target.clone(),
            keep_ms: settings.keep_ms,
            interval_ms: settings.backup_interval_ms(),
            bandwidth_bytes: settings.bandwidth_bytes,
            backlog_bytes: report.backlog_bytes,
            committed_ms: report.committed_ms,
            problems: record.problems(now_ms),
            warnings: record.warnings(),
            keyspaces: report.keyspaces.iter().map(Into::into).collect(),
            omitted_keyspaces: all
                .filter(|it| !is_archived(it))
                .map(|it| it.name.clone())
                .collect(),
            now_ms,
        }
    }
}
