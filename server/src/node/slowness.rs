//! Detects that this node's disk or network is much slower than that of its peers.
//!
//! Each node measures its syncs, and the round trips to two *neighbors*: the live nodes that follow
//! it by ID, in its datacenter if that has enough. Their responses carry their own measurements. A
//! node is slow only compared with both, so a load or a fault that affects all nodes changes
//! nothing. Only the shorter round trip counts, so a slow node does not make its neighbors slow.
//!
//! A slow disk can also block the serving threads, which only callers notice. Each probe therefore
//! carries the round-trip time of the previous one.

use super::watchdog::Watchdog;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::MissedTickBehavior;
use tonic::transport::Channel;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::wire::peer::HelloRequest;
use treering_dataplane::driver::Driver;
use treering_dataplane::net::hello::hello_on;
use treering_meta::{Latencies, Meta};
use treering_replication::base::ids::NodeId;
use treering_replication::placement::NodeSpec;

const INTERVAL: Duration = Duration::from_millis(500);
/// Older measurements are not compared.
const REPORT_LIFETIME: Duration = Duration::from_secs(3);
/// A latency is high if it exceeds the floor, and this multiple of that of each neighbor.
const FLOOR_US: u64 = 4000;
const RATIO: u64 = 8;
/// A node becomes slow after this many consecutive rounds with a high latency.
const ONSET_ROUND_COUNT: u32 = 6;
/// A round counts twice if the latency is this high, because a backlog then builds up quickly.
const SEVERE_US: u64 = 75_000;
/// It recovers after this many normal rounds. The count doubles after each relapse, because a
/// node may be fast only while the others avoid it.
const RECOVERY_ROUND_COUNTS: [u32; 2] = [20, 640];
/// A spike, which a healthy node has too, sets the recovery back by only this many rounds.
const SPIKE_ROUND_COUNT: u32 = 3;

/// Decides from successive rounds whether this node is slow.
#[derive(Debug, Default)]
struct Detector {
    /// The number of consecutive rounds with a high latency.
    high_count: u32,
    /// The number of rounds without one since the last onset, less the setbacks.
    normal_count: u32,
    recovery_count: u32,
    cause: Option<String>,
}

impl Detector {
    /// `own` has 0 for a latency that was not measured in this round.
    fn observe(&mut self, own: Latencies, neighbors: [Latencies; 2]) {
        // The margin keeps a node near the limit from changing its state all the time.
        let ratio = if self.cause.is_some() { RATIO / 2 } else { RATIO };
        let describe = |name: &str, field: fn(&Latencies) -> u64| {
            let [one_us, other_us] = neighbors.each_ref().map(field);
            let (own_us, peer_us) = (field(&own), one_us.max(other_us));
            let [own_ms, peer_ms] = [own_us, peer_us].map(|us| us as f64 / 1000.0);
            (one_us.min(other_us) > 0 && own_us > FLOOR_US.max(ratio * peer_us)).then(|| {
                let cause =
                    format!("{name} takes {own_ms:.1} ms, and {peer_ms:.1} ms on other nodes");
                (cause, own_us)
            })
        };
        let high = [
            describe("slow disk: a write", |it| it.sync_us),
            describe("slow responses: a round trip", |it| it.round_trip_us),
        ];
        let weight = if high.iter().flatten().any(|it| it.1 >= SEVERE_US) { 2 } else { 1 };
        match high.into_iter().flatten().next() {
            Some((cause, _)) => {
                self.high_count = self.high_count.saturating_add(weight);
                if self.high_count < ONSET_ROUND_COUNT {
                    self.normal_count = self.normal_count.saturating_sub(SPIKE_ROUND_COUNT);
                    return;
                }
                self.normal_count = 0;
                if self.cause.is_none() {
                    let [min, max] = RECOVERY_ROUND_COUNTS;
                    self.recovery_count = (2 * self.recovery_count).clamp(min, max);
                    self.cause = Some(cause);
                }
            }
            None => {
                (self.high_count, self.normal_count) = (0, self.normal_count.saturating_add(1));
                self.cause.take_if(|_| self.normal_count >= self.recovery_count);
                if self.normal_count >= 2 * RECOVERY_ROUND_COUNTS[1] {
                    self.recovery_count = 0;
                }
            }
        }
    }

    /// Describes why the node counts as slow, if it does.
    fn verdict(&self) -> Option<String> {
        let cause = self.cause.as_ref()?;
        let left = INTERVAL * self.recovery_count.saturating_sub(self.normal_count);
        Some(match self.normal_count {
            0 => cause.clone(),
            _ => {
                let left_s = left.as_millis().div_ceil(1000);
                format!("recently slow, and still avoided for {left_s} s (it was: {cause})")
            }
        })
    }
}

/// Returns the neighbors of the node `id`, and whether they are in its datacenter.
fn choose_neighbors(meta: &Meta, id: NodeId) -> Option<([NodeId; 2], bool)> {
    let (state, unreachable) = (meta.state(), meta.unreachable());
    let own = state.cluster.node(id)?;
    let others = state.cluster.nodes().filter(|it| it.id != id && !unreachable.contains(&it.id));
    let mut others: Vec<&NodeSpec> = others.collect();
    others.sort_by_key(|it| (it.datacenter != own.datacenter, it.id < id));
    let [one, other] = others.first_chunk()?;
    Some(([one.id, other.id], other.datacenter == own.datacenter))
}

/// A neighbor that has responded to the last probe.
struct Neighbor {
    channel: Channel,
    round_trip_us: u64,
    reported: Latencies,
}

struct Prober {
    node: NodeId,
    meta: Meta,
    clock: Clock,
}

impl Prober {
    /// Probes `id`, and passes it the round-trip time of the `previous` probe.
    async fn probe(&self, id: NodeId, previous: Option<Neighbor>) -> Option<Neighbor> {
        let round_trip_us = previous.as_ref().map_or(0, |it| it.round_trip_us);
        let channel = previous.map(|it| it.channel).or_else(|| self.meta.dial(id))?;
        let request = HelloRequest { node: self.node.0, round_trip_us, ..HelloRequest::default() };
        let started_at = self.clock.elapsed();
        let response =
            hello_on(channel.clone(), request).await.ok().filter(|it| it.node == id.0)?;
        let reported =
            Latencies { sync_us: response.sync_us, round_trip_us: response.round_trip_us };
        let round_trip_us = (self.clock.elapsed() - started_at).as_micros() as u64;
        Some(Neighbor { channel, round_trip_us, reported })
    }

    /// Returns the shortest round-trip time that callers have reported, or 0 without two of them.
    fn reported_round_trip_us(&self) -> u64 {
        let (now, reports) =
            (self.clock.elapsed(), &mut self.meta.observations().reported_round_trips);
        reports.retain(|_, (_, reported_at)| now < *reported_at + REPORT_LIFETIME);
        reports.values().map(|it| it.0).min().filter(|_| reports.len() >= 2).unwrap_or(0)
    }
}

/// Records the measurements and the verdict in the observations, until the driver is dropped.
pub(crate) async fn run(
    node: NodeId,
    meta: Meta,
    driver: Weak<Driver>,
    watchdog: Watchdog,
    clock: Clock,
) {
    let (prober, mut detector) = (Prober { node, meta: meta.clone(), clock }, Detector::default());
    let (mut neighbors, mut synced_at) = (BTreeMap::<NodeId, Neighbor>::new(), Duration::ZERO);
    // The probes of a slow node take long, which must not delay the verdict.
    let mut rounds = tokio::time::interval(INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let Some(sync) = driver.upgrade().map(|it| it.take_write_latency()) else { return };
        // A call may outlast a round.
        let sync_us = sync.max(watchdog.take_blocked_time()).as_micros() as u64;
        let mut own = Latencies { sync_us, round_trip_us: 0 };
        let chosen = choose_neighbors(&meta, node);
        let probes = chosen.iter().flat_map(|(ids, _)| *ids).map(|id| {
            let probe = prober.probe(id, neighbors.remove(&id));
            async move { Some((id, probe.await?)) }
        });
        neighbors = join_all(probes).await.into_iter().flatten().collect();
        let mut reported = [Latencies::default(); 2];
        if let [one, other] = Vec::from_iter(neighbors.values())[..] {
            reported = [one.reported, other.reported];
            // The distance to another datacenter is no fault.
            if chosen.is_some_and(|(_, is_local)| is_local) {
                let outgoing_us = one.round_trip_us.min(other.round_trip_us);
                own.round_trip_us = outgoing_us.max(prober.reported_round_trip_us());
            }
        }
        detector.observe(own, reported);
        let mut observations = meta.observations();
        if own.sync_us > 0 {
            synced_at = clock.elapsed();
        } else if clock.elapsed() < synced_at + REPORT_LIFETIME {
            own.sync_us = observations.latencies.sync_us;
        }
        observations.latencies = own;
        observations.slowness = detector.verdict();
        drop(observations);
        // On a slow node, every further turn of the runtime may take 100 ms or more.
        watchdog.publish_impairment();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Latencies = Latencies { sync_us: 500, round_trip_us: 200 };
    const SLOW_DISK: Latencies = Latencies { sync_us: 50_000, ..FAST };

    /// Returns the number of rounds after which the verdict changes, if it does.
    fn rounds(detector: &mut Detector, own: Latencies, neighbors: [Latencies; 2]) -> Option<u32> {
        let was_slow = detector.cause.is_some();
        (1..2000).find(|_| {
            detector.observe(own, neighbors);
            detector.cause.is_some() != was_slow
        })
    }

    #[test]
    fn node_is_slow_only_compared_with_both_neighbors() {
        let verdict = |own, neighbors| rounds(&mut Detector::default(), own, neighbors);
        assert_eq!(verdict(SLOW_DISK, [FAST; 2]), Some(6));
        assert_eq!(verdict(Latencies { sync_us: 300_000, ..FAST }, [FAST; 2]), Some(3));
        assert_eq!(verdict(Latencies { round_trip_us: 20_000, ..FAST }, [FAST; 2]), Some(6));
        // A disk that blocks the serving threads may sync quickly in between.
        assert_eq!(verdict(Latencies { round_trip_us: 300_000, ..FAST }, [FAST; 2]), Some(3));
        assert_eq!(verdict(Latencies { round_trip_us: 300_000, ..SLOW_DISK }, [FAST; 2]), Some(3));
        assert_eq!(verdict(SLOW_DISK, [FAST, SLOW_DISK]), None);
        assert_eq!(verdict(SLOW_DISK, [FAST, Latencies::default()]), None);
        assert_eq!(verdict(Latencies { round_trip_us: 3000, ..FAST }, [FAST; 2]), None);
    }

    #[test]
    fn only_frequent_spikes_keep_a_node_slow() {
        for (period, recovers) in [(10, true), (4, false)] {
            let mut detector = Detector::default();
            assert_eq!(rounds(&mut detector, SLOW_DISK, [FAST; 2]), Some(6));
            for round in 1..=50 {
                detector.observe(if round % period == 0 { SLOW_DISK } else { FAST }, [FAST; 2]);
            }
            assert_eq!(detector.cause.is_none(), recovers, "{period}");
        }
    }

    #[test]
    fn node_that_is_fast_again_counts_down_to_its_recovery() {
        let mut detector = Detector::default();
        rounds(&mut detector, SLOW_DISK, [FAST; 2]);
        assert!(detector.verdict().unwrap().starts_with("slow disk: a write takes 50.0 ms"));
        (0..4).for_each(|_| detector.observe(FAST, [FAST; 2]));
        assert!(
            detector.verdict().unwrap().starts_with("recently slow, and still avoided for 8 s")
        );
        assert_eq!(rounds(&mut detector, FAST, [FAST; 2]), Some(16));
        assert_eq!(detector.verdict(), None);
    }

    #[test]
    fn recovery_takes_longer_after_a_relapse() {
        let mut detector = Detector::default();
        let changes =
            [SLOW_DISK, FAST, SLOW_DISK, FAST].map(|it| rounds(&mut detector, it, [FAST; 2]));
        assert_eq!(changes, [6, 20, 6, 40].map(Some));
        assert_eq!(rounds(&mut detector, FAST, [FAST; 2]), None);
        let changes = [SLOW_DISK, FAST].map(|it| rounds(&mut detector, it, [FAST; 2]));
        assert_eq!(changes, [6, 20].map(Some));
    }
}
