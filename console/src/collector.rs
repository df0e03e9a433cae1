//! Polls the nodes while a console is open, and publishes one snapshot for all browsers.
//!
//! A round starts only if a browser has asked since the last one, and at most once per interval.
//! The load on the cluster therefore does not depend on the number of open consoles. A round waits
//! only briefly for slow nodes: their polls continue, and their last reports are shown meanwhile.

use crate::reporter::Reporter;
use crate::traffic::{History, SLOT_MS, latency_quantile_s};
use crate::view::{self, Details, Observation};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep_until, timeout, timeout_at};
use tonic::Code;
use tonic::transport::Channel;
use treering_dataplane::base::supervisor::report_error;
use treering_dataplane::base::wire::peer::telemetry_client::TelemetryClient;
use treering_dataplane::base::wire::peer::{NodeReport, ReportRequest, TrafficSample};
use treering_dataplane::base::wire::v1::StatusRequest;
use treering_dataplane::net::dial::Route;
use treering_dataplane::net::status::fetch_status;
use treering_replication::base::ids::NodeId;

/// The shortest time between two rounds.
const INTERVAL_MIN: Duration = Duration::from_millis(SLOT_MS);
/// The interval grows with the cluster, so that a collector polls at most 50 nodes per second.
const INTERVAL_PER_NODE: Duration = Duration::from_millis(20);
/// A node that takes longer than this to report counts as failed.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of polls in flight.
const POLL_COUNT_MAX: usize = 32;
/// How long a round waits for its polls.
const ROUND_TIMEOUT: Duration = Duration::from_millis(500);
/// The connections and the reports are dropped once no browser has asked for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The JSON that the page shows.
#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    /// The time of the round, which also identifies the snapshot.
    pub(crate) time_ms: u64,
    pub(crate) json: Bytes,
}

/// Connects the HTTP handlers with the collector.
#[derive(Default)]
pub(crate) struct Feed {
    demand: Notify,
    /// `None` once the snapshot is older than the interval.
    current: watch::Sender<Option<Snapshot>>,
}

impl Feed {
    /// Returns the current snapshot, or waits for the next one. Never resolves while the collector
    /// is not running.
    pub(crate) async fn snapshot(&self) -> Option<Snapshot> {
        self.demand.notify_one();
        let mut current = self.current.subscribe();
        let snapshot = current.wait_for(Option::is_some).await.ok()?;
        snapshot.clone()
    }
}

/// Runs rounds on demand.
pub(crate) async fn run(reporter: &Arc<Reporter>, feed: &Feed) -> Infallible {
    let clock = reporter.host.clock;
    loop {
        feed.demand.notified().await;
        let mut collector = Collector::new(Arc::clone(reporter));
        loop {
            let start = clock.elapsed();
            collector.start_polls();
            collector.finish_polls(start + ROUND_TIMEOUT).await;
            feed.current.send_replace(collector.snapshot().await);
            sleep_until(clock.at(start + collector.interval())).await;
            feed.current.send_replace(None);
            if timeout(IDLE_TIMEOUT, feed.demand.notified()).await.is_err() {
                break;
            }
        }
    }
}

/// What the collector knows about one node.
#[derive(Default)]
struct Peer {
    /// The peer address, and the channel to it.
    connection: Option<(Route, Channel)>,
    is_polling: bool,
    contact: Contact,
    /// The node's latest sample. All of its samples up to this one are in the sum.
    last_sample: TrafficSample,
}

#[derive(Default)]
enum Contact {
    /// The first poll has not finished.
    #[default]
    Pending,
    /// The latest poll failed, or the failure detector marks the node as down.
    Failed,
    Reported(Arc<NodeReport>),
}

impl Peer {
    /// Records the outcome of a poll, and adds the samples that are new to `sum`.
    fn accept(&mut self, report: Option<NodeReport>, sum: &mut History, current_slot: u64) {
        self.is_polling = false;
        let Some(mut report) = report else {
            (self.contact, self.connection) = (Contact::Failed, None);
            return;
        };
        for sample in std::mem::take(&mut report.traffic) {
            // A sample from the future would push the others out of the history.
            if sample.slot > self.last_sample.slot && sample.slot <= current_slot + 1 {
                sum.add(&sample);
                self.last_sample = sample;
            }
        }
        self.contact = Contact::Reported(Arc::new(report));
    }
}

/// The state of the collection while a console is open.
struct Collector {
    reporter: Arc<Reporter>,
    peers: BTreeMap<NodeId, Peer>,
    /// The traffic of all nodes.
    traffic: History,
    polls: JoinSet<(NodeId, Option<NodeReport>)>,
    poll_permits: Arc<Semaphore>,
}

impl Collector {
    fn new(reporter: Arc<Reporter>) -> Collector {
        Collector {
            reporter,
            peers: BTreeMap::new(),
            traffic: History::default(),
            polls: JoinSet::new(),
            poll_permits: Arc::new(Semaphore::new(POLL_COUNT_MAX)),
        }
    }

    fn interval(&self) -> Duration {
        INTERVAL_MIN.max(INTERVAL_PER_NODE * self.peers.len() as u32)
    }

    fn current_slot(&self) -> u64 {
        self.reporter.time_ms() / SLOT_MS
    }

    /// Polls every node that is neither marked as down nor still being polled.
    fn start_polls(&mut self) {
        while let Some(finished) = self.polls.try_join_next() {
            self.accept(finished);
        }
        if self.traffic.last_slot().is_some_and(|slot| slot > self.current_slot() + 2) {
            // The cluster time has stepped back, and the nodes have restarted their histories.
            *self = Collector::new(Arc::clone(&self.reporter));
        }
        let host = &self.reporter.host;
        let down = host.driver.down_nodes();
        let (state, mut addresses) = (host.meta.state(), host.meta.addresses());
        addresses.retain(|id, _| *id == host.node || state.addresses.contains_key(id));
        self.peers.retain(|id, _| addresses.contains_key(id));
        for id in addresses.into_keys() {
            let peer = self.peers.entry(id).or_default();
            if peer.is_polling {
                continue;
            }
            let after_slot = peer.last_sample.slot;
            if id == host.node {
                let reporter = Arc::clone(&self.reporter);
                self.polls.spawn(async move {
                    let report = timeout(POLL_TIMEOUT, reporter.describe(after_slot)).await;
                    (id, report.ok())
                });
                peer.is_polling = true;
                continue;
            }
            let route = host.meta.route(id);
            let connection =
                peer.connection.take().filter(|(used, _)| Some(used) == route.as_ref());
            let dial = || route.zip(host.meta.dial(id));
            peer.connection = if down.contains(&id) { None } else { connection.or_else(dial) };
            let Some((_, channel)) = peer.connection.clone() else {
                peer.contact = Contact::Failed;
                continue;
            };
            let permits = Arc::clone(&self.poll_permits);
            self.polls.spawn(async move {
                let _permit = permits.acquire().await;
                let report = timeout(POLL_TIMEOUT, fetch(id, channel, after_slot)).await;
                (id, report.ok().flatten())
            });
            peer.is_polling = true;
        }
    }

    /// Accepts the outcomes of polls until all have finished or `deadline` has passed.
    async fn finish_polls(&mut self, deadline: Duration) {
        let deadline = self.reporter.host.clock.at(deadline);
        while let Ok(Some(finished)) = timeout_at(deadline, self.polls.join_next()).await {
            self.accept(finished);
        }
    }

    fn accept(&mut self, finished: Result<(NodeId, Option<NodeReport>), JoinError>) {
        let finished = match finished {
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // A poll is cancelled only at shutdown.
            finished => finished.ok(),
        };
        let current_slot = self.current_slot();
        if let Some((id, report)) = finished
            && let Some(peer) = self.peers.get_mut(&id)
        {
            peer.accept(report, &mut self.traffic, current_slot);
        }
    }

    /// Returns the latest slot that all live nodes have reported, so that the charts do not end in
    /// a partial sum. A node that lags by more than an interval and a timeout is not waited for.
    fn last_complete_slot(&self) -> u64 {
        let current = self.current_slot();
        let lag_max = (self.interval() + POLL_TIMEOUT).as_millis() as u64 / SLOT_MS + 1;
        let live = self.peers.values().filter(|peer| matches!(peer.contact, Contact::Reported(_)));
        let slots = live.map(|peer| peer.last_sample.slot).filter(|slot| slot + lag_max >= current);
        slots.min().unwrap_or(current)
    }

    /// Renders the latest reports. Returns `None` if that panics, or the node is shutting down.
    async fn snapshot(&self) -> Option<Snapshot> {
        let (mut details, mut failed) = (BTreeMap::new(), BTreeSet::new());
        for (id, peer) in &self.peers {
            match &peer.contact {
                Contact::Pending => {}
                Contact::Failed => {
                    failed.insert(*id);
                }
                Contact::Reported(report) => {
                    let p99_s = latency_quantile_s(&peer.last_sample, 0.99);
                    details.insert(id.0, Details { report: Arc::clone(report), p99_s });
                }
            }
        }
        let ids: Vec<NodeId> = self.peers.keys().copied().collect();
        let (reporter, time_ms) = (Arc::clone(&self.reporter), self.reporter.time_ms());
        let (traffic, last_slot) = (self.traffic.clone(), self.last_complete_slot());
        let interval = self.interval();
        // The work grows with the number of tablets, and this thread also runs the metadata group.
        let rendering = tokio::task::spawn_blocking(move || {
            let (host, state) = (&reporter.host, reporter.host.meta.state());
            let status_of = |id: NodeId| match details.get(&id.0) {
                Some(Details { report, .. }) => report.status.clone(),
                None if failed.contains(&id) => None,
                None => Some(host.status.registered(&state, id)),
            };
            let status =
                host.status.cluster(&state, ids.iter().map(|id| (*id, status_of(*id))).collect());
            let of_leader = details.get(&status.leader).and_then(|it| it.report.autoscaler.clone());
            let autoscaler = of_leader.unwrap_or_else(|| host.status.autoscaler());
            let observation =
                Observation { time_ms, interval, status, details, autoscaler, traffic, last_slot };
            Snapshot { time_ms, json: view::render(&observation).to_string().into() }
        });
        rendering.await.inspect_err(|error| report_error(error)).ok()
    }
}

/// Fetches the report of the node `id`. Returns `None` if the call fails or another node responds.
async fn fetch(id: NodeId, channel: Channel, after_slot: u64) -> Option<NodeReport> {
    let response = TelemetryClient::new(channel.clone()).report(ReportRequest { after_slot }).await;
    let report = match response {
        Ok(response) => response.into_inner(),
        // The node runs an earlier version.
        Err(error) if error.code() == Code::Unimplemented => {
            let request = StatusRequest { is_local: true, ..StatusRequest::default() };
            let mut response = fetch_status(channel, request).await.ok()?;
            NodeReport { status: response.nodes.pop(), ..NodeReport::default() }
        }
        Err(_) => return None,
    };
    report.status.as_ref().is_some_and(|status| status.id == id.0).then_some(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_sample_of_each_node_is_summed_once() {
        let report = |slots: &[u64]| {
            let sample =
                |&slot: &u64| TrafficSample { slot, reads_per_s: 1.0, ..Default::default() };
            Some(NodeReport { traffic: slots.iter().map(sample).collect(), ..Default::default() })
        };
        let (mut first, mut second, mut sum) =
            (Peer::default(), Peer::default(), History::default());
        first.accept(report(&[1, 2]), &mut sum, 3);
        first.accept(None, &mut sum, 3);
        assert!(matches!(first.contact, Contact::Failed));
        first.accept(report(&[2, 3]), &mut sum, 3);
        assert!(matches!(first.contact, Contact::Reported(_)));
        second.accept(report(&[2, 9000]), &mut sum, 3);
        let sums: Vec<_> = sum.after(0).iter().map(|it| (it.slot, it.reads_per_s)).collect();
        assert_eq!(sums, [(1, 1.0), (2, 2.0), (3, 1.0)]);
    }
}
