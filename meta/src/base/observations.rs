//! What this node has observed of the cluster and of itself. None of it is replicated.
//!
//! Background tasks record it, and the status, the metrics and `Hello` report it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use treering_dataplane::base::wire::v1::{ClusterEvent, TabletSizes};
use treering_replication::base::ids::NodeId;

const EVENT_COUNT_MAX: usize = 50;

/// A node that is down.
#[derive(Clone, Debug)]
pub struct Outage {
    pub duration: Duration,
    /// The time until its rebuild is due, if there is no obstacle.
    pub rebuild_in: Option<Duration>,
    pub obstacle: Option<String>,
}

/// The latencies by which nodes compare themselves, in microseconds. 0 means unknown.
#[derive(Clone, Copy, Debug, Default)]
pub struct Latencies {
    pub sync_us: u64,
    pub round_trip_us: u64,
}

#[derive(Debug, Default)]
pub struct Observations {
    pub outages: BTreeMap<NodeId, Outage>,
    /// The nodes that count as permanently dead.
    pub dead: BTreeSet<NodeId>,
    pub latencies: Latencies,
    /// The round-trip time to this node that each caller has reported, and when it did.
    pub reported_round_trips: BTreeMap<NodeId, (u64, Duration)>,
    /// Why this node counts as much slower than its peers, if it does.
    pub slowness: Option<String>,
    /// Whether the disk has rejected a write, and its free space has not changed since.
    pub is_disk_full: bool,
    /// The background task that has recently caught a panic, if there is one.
    pub panicked_task: Option<&'static str>,
    /// The key ranges in which this node has found corruption, and which it has not dropped yet.
    pub corrupt_range_count: u64,
    /// Whether this process has joined in order to replace a corrupt database.
    pub has_rejoined: bool,
    /// Why this node must keep its data although it is corrupt, if it must.
    pub rejoin_obstacle: Option<String>,
    /// When this node's certificate or its CA expires, in seconds since 1970.
    pub certificate_expiry_s: Option<u64>,
    /// Whether this node has started, but does not serve clients yet.
    pub is_starting: bool,
    /// Whether this node runs with `--auto-split=false`.
    pub is_auto_split_off: bool,
    pub tablet_sizes: Vec<TabletSizes>,
    /// Oldest first.
    pub events: VecDeque<ClusterEvent>,
    /// The number of all events so far, by severity.
    pub event_counts: BTreeMap<&'static str, u64>,
}

impl Observations {
    /// Appends an event, and drops the oldest one if there are too many.
    pub fn add_event(&mut self, time_ms: u64, severity: &'static str, text: String) {
        *self.event_counts.entry(severity).or_default() += 1;
        if self.events.len() == EVENT_COUNT_MAX {
            self.events.pop_front();
        }
        self.events.push_back(ClusterEvent { time_ms, severity: severity.to_owned(), text });
    }
}
