//! The times that a catalog can restore.

use super::catalog::{Catalog, Chain, Keyspace};
use super::window::Window;
use crate::base::time::SETBACK_MS_MAX;
use serde::{Deserialize, Serialize};
use treering_client::proto::{ArchivedKeyspace, archived_keyspace};

/// What an archive holds of one keyspace.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
#[serde(default)]
pub struct KeyspaceReport {
    /// The ID, which distinguishes keyspaces that had the same name.
    pub id: u32,
    /// The name.
    pub name: String,
    /// Whether it has a log. Otherwise a time selects the last backup that had ended by then.
    pub is_continuous: bool,
    /// Whether the cluster no longer has the keyspace.
    pub is_dropped: bool,
    /// Oldest first, with a *hole* between each pair. Empty until the first base is complete.
    pub windows: Vec<Window>,
    /// The writes that were acknowledged before this time can be restored. 0 without a window.
    pub protected_ms: u64,
    /// The number of complete bases.
    pub base_count: u32,
    /// The size of the last complete base.
    pub base_bytes: u64,
    /// The part of that size that no earlier base has.
    pub base_uploaded_bytes: u64,
    /// The progress of the next base, if it has begun.
    pub pending_percent: Option<u32>,
}

impl From<&KeyspaceReport> for ArchivedKeyspace {
    fn from(report: &KeyspaceReport) -> ArchivedKeyspace {
        let window =
            |&Window { first_ms, last_ms }| archived_keyspace::Window { first_ms, last_ms };
        ArchivedKeyspace {
            id: report.id,
            name: report.name.clone(),
            is_continuous: report.is_continuous,
            is_dropped: report.is_dropped,
            windows: report.windows.iter().map(window).collect(),
            protected_ms: report.protected_ms,
            base_count: report.base_count,
            base_bytes: report.base_bytes,
            base_uploaded_bytes: report.base_uploaded_bytes,
            pending_percent: report.pending_percent,
        }
    }
}

impl Catalog {
    /// Returns the retained window of each chain. The last point is listed even if it is older.
    pub(crate) fn windows<'a>(&self, keyspace: &'a Keyspace) -> Vec<(Window, &'a Chain)> {
        let (horizon_ms, mut windows) = (self.horizon_ms(), Vec::new());
        for chain in keyspace.chains().rev().filter(|chain| chain.is_restorable()) {
            let last_ms = chain.end / 1000;
            if last_ms >= horizon_ms || windows.is_empty() && !keyspace.is_dropped {
                let first_ms = chain.bases[0].end.div_ceil(1000).max(horizon_ms).min(last_ms);
                windows.push((Window { first_ms, last_ms }, chain));
            }
        }
        windows.reverse();
        windows
    }

    /// Returns the last time of a chain that is known to be right, if the clocks were set back.
    /// The writes while they were ahead have later times than they should.
    pub(crate) fn last_true_ms(&self, keyspace: &Keyspace, chain: &Chain) -> Option<u64> {
        let latest = keyspace.chains().next_back().filter(|it| !std::ptr::eq(*it, chain));
        let later_ms = latest.map_or(self.committed_ms, |it| {
            it.bases.first().or(it.pending.as_ref()).map_or(it.end, |base| base.start) / 1000
        });
        let is_ahead = later_ms > 0 && chain.end / 1000 > later_ms + SETBACK_MS_MAX;
        chain.true_end.map(|it| it / 1000).or(is_ahead.then_some(later_ms))
    }

    /// Like [`Catalog::windows`], without the times that are known to be damaged or wrong.
    pub(crate) fn good_windows<'a>(&self, keyspace: &'a Keyspace) -> Vec<(Window, &'a Chain)> {
        let windows = self.windows(keyspace).into_iter().flat_map(|(mut window, chain)| {
            window.last_ms = self.last_true_ms(keyspace, chain).unwrap_or(window.last_ms);
            window.without(&chain.lost).into_iter().map(move |part| (part, chain))
        });
        windows.collect()
    }

    /// Describes the keyspaces in the order of their IDs.
    pub(crate) fn reports(&self) -> Vec<KeyspaceReport> {
        let reports = self.keyspaces.iter().map(|(id, keyspace)| {
            let (windows, is_continuous) =
                (self.good_windows(keyspace), keyspace.definition.is_raft());
            let base = windows.last().and_then(|(window, chain)| {
                let is_whole = window.last_ms == chain.end / 1000;
                chain.bases.iter().rfind(|it| is_whole || it.end.div_ceil(1000) <= window.last_ms)
            });
            let protected_ms = match is_continuous {
                true => windows.last().map(|(window, _)| window.last_ms),
                false => base.map(|it| it.start / 1000),
            };
            let chains = self.windows(keyspace).into_iter().map(|(_, chain)| chain);
            let pending = keyspace.open.as_ref().and_then(|chain| chain.pending.as_ref());
            let token = pending.map(|base| base.pages.last().map_or(0, |page| page.last));
            KeyspaceReport {
                id: *id,
                name: keyspace.definition.name.clone(),
                is_continuous,
                is_dropped: keyspace.is_dropped,
                protected_ms: protected_ms.unwrap_or(0),
                base_count: chains.map(|chain| chain.bases.len() as u32).sum(),
                base_bytes: base.map_or(0, |it| it.bytes),
                base_uploaded_bytes: base.map_or(0, |it| it.uploaded_bytes),
                pending_percent: token.map(|token| (token / (u64::MAX / 100)) as u32),
                windows: windows.into_iter().map(|(window, _)| window).collect(),
            }
        });
        reports.filter(|it| !it.is_dropped || !it.windows.is_empty()).collect()
    }
}
