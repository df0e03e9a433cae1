//! The load that each node reports to the others.

use crate::base::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The reports per second that all nodes together hand to gossip, at most. About as many fit into
/// its packets.
const REPORTS_PER_S_MAX: u64 = 25;

/// A node's load, averaged over the last few seconds.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct NodeLoad {
    /// CPU use, in thousandths of the node's capacity. It can exceed 1000.
    pub cpu_permille: u32,
    /// The reads and writes per second that the node serves as a replica.
    pub requests_per_s: u32,
    /// The requests per second that the node rejects as overloaded.
    pub rejected_per_s: u32,
    /// The share of `requests_per_s` that goes to the busiest partition key, in thousandths.
    pub hot_key_permille: u32,
    /// The size of the node's data on disk.
    pub disk_used_bytes: u64,
    /// `disk_used_bytes` plus the free space of the file system.
    pub disk_capacity_bytes: u64,
}

impl NodeLoad {
    /// Returns whether the difference matters for balancing or autoscaling. The absolute margins
    /// keep the noise of an idle node from causing traffic.
    fn differs_from(&self, other: &NodeLoad) -> bool {
        let differs = |field: fn(&NodeLoad) -> u64, margin: u64| {
            let (one, other) = (field(self), field(other));
            one.abs_diff(other) > margin.max(one.max(other) / 20)
        };
        differs(|load| load.cpu_permille.into(), 30)
            || differs(|load| load.requests_per_s.into(), 10)
            || differs(|load| load.rejected_per_s.into(), 0)
            || differs(|load| load.hot_key_permille.into(), 100)
            || differs(|load| load.disk_used_bytes, 1 << 20)
            || differs(|load| load.disk_capacity_bytes, 1 << 20)
    }
}

/// Orders the reports of one node: its process, and a counter within that process.
pub(crate) type LoadVersion = (u64, u64);

/// One version of a node's load, as it is sent to other nodes.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct LoadReport {
    pub(crate) node: NodeId,
    pub(crate) version: LoadVersion,
    pub(crate) load: NodeLoad,
}

/// The newest known load of each node.
///
/// A node's heartbeats carry its own report, and gossip spreads significant changes.
#[derive(Debug, Default)]
pub(crate) struct Loads {
    reports: BTreeMap<NodeId, LoadReport>,
    /// The last load of this node that was handed to gossip, and when.
    published: Option<(NodeLoad, u64)>,
}

impl Loads {
    pub(crate) fn get(&self, node: NodeId) -> Option<LoadReport> {
        self.reports.get(&node).copied()
    }

    /// Records a report, unless a newer one is known.
    pub(crate) fn record(&mut self, report: LoadReport) {
        let known = self.reports.entry(report.node).or_insert(report);
        if known.version < report.version {
            *known = report;
        }
    }

    /// Records a new load of this node.
    pub(crate) fn record_own(&mut self, node: NodeId, process: u64, load: NodeLoad) {
        let counter = self.get(node).map_or(0, |report| report.version.1 + 1);
        self.reports.insert(node, LoadReport { node, version: (process, counter), load });
    }

    /// Returns this node's report if gossip should spread it now.
    pub(crate) fn take_due(
        &mut self,
        node: NodeId,
        now_us: u64,
        node_count: usize,
    ) -> Option<LoadReport> {
        let report = self.get(node)?;
        let interval_us = (node_count as u64 * 1_000_000 / REPORTS_PER_S_MAX).max(1_000_000);
        let is_due = self.published.is_none_or(|(published, published_us)| {
            now_us >= published_us + interval_us && published.differs_from(&report.load)
        });
        is_due.then(|| {
            self.published = Some((report.load, now_us));
            report
        })
    }

    pub(crate) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.reports.retain(|node, _| is_member(*node));
    }
}
