//! The state of the archive in the metadata log. This is a stored format.

use super::settings::Settings;
use crate::base::time::{AHEAD_MS_MAX, format_time, version_of};
use crate::format::shift::{Shift, time_of};
use crate::format::windows::KeyspaceReport;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A log that is further behind is a problem.
const LAG_MS_MAX: u64 = 60_000;

/// What the coordinator last published, so that any node can report it without the target.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
#[serde(default)]
pub struct Report {
    /// The keyspaces of the current catalog. Old windows and dropped keyspaces may be omitted.
    pub keyspaces: Vec<KeyspaceReport>,
    /// When that catalog was written, or else when the archive was started.
    pub committed_ms: u64,
    /// One copy of the changes that wait for their upload, without up to 1 segment of each tablet.
    pub backlog_bytes: u64,
    pub(crate) errors: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_versioned: bool,
}

/// The settings and the progress of the archive.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
#[serde(default)]
pub struct Record {
    /// Increases by 1 with each change.
    pub revision: u64,
    /// Whether the archive was started and not stopped since.
    pub is_running: bool,
    /// The current settings, or the last ones. The target is empty until the first start.
    pub settings: Settings,
    /// The progress.
    pub report: Report,
    pub(crate) archive_id: u64,
    pub(crate) run_id: u64,
    /// The lease on the changes, until it is released after a stop.
    pub(crate) hold_id: Option<u64>,
    /// The only session that may change the stamps and the report.
    pub(crate) session_id: u64,
    /// The current catalog has one of these stamps, unless another cluster has written it.
    pub(crate) stamps: Vec<u64>,
    /// This run has committed no catalog yet, and accepts any stamp.
    pub(crate) is_new: bool,
    /// Someone waits until the logs have reached this time.
    pub(crate) flush_ms: u64,
    /// The line of the raft keyspaces whose versions are ahead of the time, and their IDs. They
    /// share it, so that their transactions stay whole.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) shift: Option<(Shift, BTreeSet<u32>)>,
}

/// The warning about a bucket that keeps deleted files.
pub const VERSIONING_WARNING: &str = "the bucket has versioning, so pruning frees no space and \
    erases nothing without a lifecycle rule; give the prefix one with NoncurrentVersionExpiration \
    and ExpiredObjectDeleteMarker";

impl Record {
    /// Returns the conditions that the operator should know of, but that need no alert.
    pub fn warnings(&self) -> Vec<String> {
        let is_shifted = |it: &&KeyspaceReport| {
            !it.is_dropped && self.shift.as_ref().is_some_and(|(_, ids)| ids.contains(&it.id))
        };
        let shifted = self.report.keyspaces.iter().filter(is_shifted).map(|it| {
            format!(
                "the versions of keyspace {:?} are ahead of the time, because the clocks were; \
                 until it catches up, a restore can also have the writes up to the next upload",
                it.name
            )
        });
        let versioning = self.report.is_versioned.then(|| VERSIONING_WARNING.to_owned());
        versioning.into_iter().chain(shifted).collect()
    }

    /// Shifts a keyspace whose `newest` version is ahead of the `time`.
    pub(crate) fn add_shifted(&mut self, keyspace: u32, newest: u64, time: u64) {
        let start = Shift { version: newest, time };
        let current = self.shift.take().filter(|(shift, _)| !shift.has_ended(time));
        let (mut shift, mut keyspaces) = current.unwrap_or((start, BTreeSet::new()));
        if time_of(Some(shift), newest) > time + version_of(AHEAD_MS_MAX) {
            shift = start;
        }
        keyspaces.insert(keyspace);
        self.shift = Some((shift, keyspaces));
    }

    /// Returns the conditions that need the operator's attention.
    pub fn problems(&self, now_ms: u64) -> Vec<String> {
        if !self.is_running {
            return Vec::new();
        }
        let Report { keyspaces, committed_ms, errors, .. } = &self.report;
        let mut problems = errors.clone();
        let is_late = |it: &&KeyspaceReport| {
            let extra_ms =
                if it.is_continuous { 0 } else { 2 * self.settings.backup_interval_ms() };
            let lag_ms = now_ms.saturating_sub(it.protected_ms);
            !it.is_dropped && !it.windows.is_empty() && lag_ms > LAG_MS_MAX + extra_ms
        };
        let late = Vec::from_iter(keyspaces.iter().filter(is_late));
        if now_ms.saturating_sub(*committed_ms) > LAG_MS_MAX {
            problems.push(format!("nothing was archived after {}", format_time(*committed_ms)));
        } else if let Some(worst) = late.iter().min_by_key(|it| it.protected_ms) {
            let (name, time) = (&worst.name, format_time(worst.protected_ms));
            let others = match late.len() - 1 {
                0 => String::new(),
                count => format!(", and {count} more are behind"),
            };
            problems.push(format!("keyspace {name:?} is archived only up to {time}{others}"));
        }
        problems
    }
}
