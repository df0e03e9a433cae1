//! Decides how much of the applied log a replica keeps.
//!
//! The log is truncated only at *marks*, so that a busy group needs few range deletes. Marks are
//! not stored. After a restart, the whole retained log counts as new.

use crate::base::ids::NodeId;
use crate::raft::consensus::{Consensus, Position};
use crate::raft::io::RaftLimits;
use crate::raft::state::layout::Applied;
use crate::request::Version;
use std::collections::{BTreeMap, VecDeque};

/// The stored size of an entry in addition to its data.
const ENTRY_OVERHEAD_BYTES: u64 = 32;
/// For a follower that is behind, a leader keeps up to this many times the usual size.
const LAG_FACTOR: u64 = 128;
/// A follower is live for this long after a response or a request for a page of a snapshot. Only
/// a live one holds entries beyond the usual time.
const LIVE_US: u64 = 5_000_000;

#[derive(Clone, Copy, Debug)]
pub(super) struct Mark {
    pub(super) position: Position,
    pub(super) version: Version,
    at_us: u64,
    total_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct Retention {
    marks: VecDeque<Mark>,
    /// The size of all entries that this process has applied.
    total_bytes: u64,
    followers_heard_us: BTreeMap<NodeId, u64>,
}

impl Retention {
    pub(super) fn on_follower_heard(&mut self, now_us: u64, node: NodeId) {
        if self.followers_heard_us.insert(node, now_us).is_none() {
            self.followers_heard_us.retain(|_, heard_us| now_us < *heard_us + LIVE_US);
        }
    }

    /// Returns the index up to which the followers of a leader have its log: all of them, or only
    /// the live ones.
    pub(super) fn min_matched(&self, consensus: &Consensus, now_us: u64, only_live: bool) -> u64 {
        if !consensus.is_leader() {
            return u64::MAX;
        }
        let is_live =
            |node| self.followers_heard_us.get(&node).is_some_and(|it| now_us < it + LIVE_US);
        let followers = consensus.followers().filter(|it| !only_live || is_live(it.member.node()));
        followers.map(|follower| follower.matched).min().unwrap_or(u64::MAX)
    }

    pub(super) fn count_entry(&mut self, data_bytes: usize) {
        self.total_bytes += data_bytes as u64 + ENTRY_OVERHEAD_BYTES;
    }

    /// Returns whether the log has grown so much that marking or truncating it cannot wait for the
    /// next tick.
    pub(super) fn is_trim_due(&self, limits: &RaftLimits) -> bool {
        let since =
            |mark: Option<&Mark>| mark.map_or(u64::MAX, |it| self.total_bytes - it.total_bytes);
        since(self.marks.back()) >= limits.retained_log_bytes / 2
            || since(self.marks.front()) >= limits.retained_log_bytes
    }

    /// Sets a mark at `applied` if the last one is far enough back.
    pub(super) fn mark(&mut self, limits: &RaftLimits, now_us: u64, applied: &Applied) {
        let is_due = |last: &Mark| {
            last.position != applied.position
                && (self.total_bytes - last.total_bytes >= limits.retained_log_bytes / 2
                    || now_us - last.at_us >= limits.retained_log_us / 4)
        };
        if self.marks.back().is_none_or(is_due) {
            let (Applied { position, version, .. }, total_bytes) = (*applied, self.total_bytes);
            self.marks.push_back(Mark { position, version, at_us: now_us, total_bytes });
        }
    }

    /// Removes and returns the latest mark up to which the log may be truncated.
    #[inline]
    pub(super) fn take_due(
        &mut self,
        limits: &RaftLimits,
        now_us: u64,
        consensus: &Consensus,
        needed_after: Option<Version>,
    ) -> Option<Mark> {
        let is_due = |mark: &&Mark| {
            let later_bytes = self.total_bytes - mark.total_bytes;
            let is_old = now_us - mark.at_us >= limits.retained_log_us;
            (is_old || later_bytes >= limits.retained_log_bytes)
                && needed_after.is_none_or(|version| mark.version <= version)
                && (mark.position.index <= self.min_matched(consensus, now_us, is_old)
                    || later_bytes >= limits.retained_log_bytes.saturating_mul(LAG_FACTOR))
        };
        self.marks.front().filter(is_due)?;
        let count = self.marks.iter().take_while(is_due).count();
        self.marks.drain(..count).next_back()
    }

    /// Returns an index up to which no entry has a version after `version`.
    pub(super) fn index_before(&self, version: Version) -> u64 {
        let mark = self.marks.iter().rev().find(|mark| mark.version <= version);
        mark.map_or(0, |mark| mark.position.index)
    }
}
