//! Decides with how many tablets a keyspace starts, and when they split.
//!
//! A split cannot be undone, and more tablets make Raft's batches smaller. Each rule therefore
//! requires evidence that a split helps: neither a huge partition nor a hot key causes one.

use super::plan::{NodeReport, TabletReport};
use super::rates::HOT_COUNT_MAX;
use crate::base::ids::{KeyspaceId, NodeId, TabletId};
use crate::base::into_map::IntoMap;
use crate::base::token::{TABLET_COUNT_MAX, Tablets, Token};
use crate::cluster::{Cluster, FeatureCommand, Keyspace};
use crate::membership::NodeLoad;
use crate::placement::ReplicationFactor;
use std::collections::BTreeMap;

/// Each node needs a replica for each of its threads, within these bounds. With the lower one,
/// rounding changes a node's share by at most 12.5%, which the balancer tolerates.
const REPLICAS_PER_NODE_MIN: u64 = 8;
const REPLICAS_PER_NODE_MAX: u64 = 32;
/// A hot tablet causes no split once each node has this many times the replicas that it needs.
const HOT_REPLICA_FACTOR: u64 = 4;
/// A node with a lower weight than the mean divided by this gets fewer replicas than the above.
const WEIGHT_RATIO_MAX: u64 = 4;
/// A node runs its tablets on at most this many threads.
const THREAD_COUNT_MAX: usize = 64;
/// The number of consecutive samples in which the tablets must be too large.
const LARGE_SAMPLE_COUNT: usize = 3;
/// A hot tablet receives at least this many requests per second and replica, for this long.
const HOT_PER_S: f64 = 2000.0;
const HOT_US: u64 = 300_000_000;
/// The split of one keyspace delays those of the others at most this long.
const EXCLUSIVE_US: u64 = 60_000_000;

/// The load of one node, as [`SplitPolicy`] samples it.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct SplitLoad {
    /// The load of its replicas, numbered by the current tablet counts.
    pub report: NodeReport,
    /// The requests per second of the whole node.
    pub requests_per_s: f64,
    /// Its [hot keys](super::Rates::hot_keys), with their requests per second.
    pub hot_keys: Vec<(KeyspaceId, Token, f64)>,
    /// Whether balancing by load is off or paused. No tablet then splits for being hot.
    pub is_paused: bool,
}

/// A decision of [`SplitPolicy`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Split {
    /// The entry for the metadata log.
    pub command: FeatureCommand,
    /// The keyspace, its counts and the cause, for the log.
    pub reason: String,
}

/// Finds the keyspaces that need more tablets. Each metadata leader starts with a new one.
#[derive(Debug)]
pub struct SplitPolicy {
    tablet_bytes: u64,
    replicas_per_node: u64,
    /// A hot tablet receives more than this share of the requests of its nodes.
    hot_share: f64,
    /// By keyspace and tablet count.
    streaks: BTreeMap<(KeyspaceId, Tablets), Streaks>,
    /// When each split in progress was first seen.
    started_us: BTreeMap<KeyspaceId, u64>,
    sampled_us: u64,
}

/// The evidence of consecutive samples of one keyspace.
#[derive(Debug, Default)]
struct Streaks {
    /// The median size of the tablets in the latest samples.
    median_bytes: [u64; LARGE_SAMPLE_COUNT],
    hot_since_us: BTreeMap<TabletId, u64>,
}

/// Returns the tablets of a new keyspace: enough for the nodes, and for the `threads` of each.
pub fn initial_count(cluster: &Cluster, factor: &ReplicationFactor, threads: usize) -> Tablets {
    let (replicas, threads) = (replicas_per_node(threads), threads.min(THREAD_COUNT_MAX) as u64);
    // Otherwise some threads of a node that has every tablet would get twice as many as the others.
    let for_threads = if threads.is_power_of_two() { threads } else { 2 * threads };
    let for_nodes = pools(cluster, factor).into_iter().map(|it| it.count_for(replicas));
    round_up(for_nodes.fold(for_threads, u64::max))
}

fn replicas_per_node(threads: usize) -> u64 {
    (threads as u64).clamp(REPLICAS_PER_NODE_MIN, REPLICAS_PER_NODE_MAX)
}

fn round_up(count: u64) -> Tablets {
    let count = count.min(TABLET_COUNT_MAX.into()).next_power_of_two();
    Tablets::new(count as u32).expect("it is a power of two within the limit")
}

/// The data nodes that share a number of replicas of each tablet.
struct Pool {
    weights: Vec<u64>,
    replica_count: u64,
}

fn pools(cluster: &Cluster, factor: &ReplicationFactor) -> Vec<Pool> {
    let pool = |datacenter: Option<&String>, count: u16| {
        let nodes = cluster.nodes().filter(|it| datacenter.is_none_or(|dc| it.datacenter == *dc));
        let weights: Vec<u64> = nodes.map(|it| it.weight.into()).filter(|it| *it > 0).collect();
        (count > 0).then_some(Pool { weights, replica_count: count.into() })
    };
    match factor {
        ReplicationFactor::Total(count) => Vec::from_iter(pool(None, *count)),
        ReplicationFactor::PerDatacenter(counts) => {
            counts.iter().filter_map(|(name, count)| pool(Some(name), *count)).collect()
        }
    }
}

impl Pool {
    /// Returns the number of tablets with which the smallest node has `replicas`.
    fn count_for(&self, replicas: u64) -> u64 {
        let Some(lowest) = self.weights.iter().min() else { return 0 };
        let total = (replicas * self.weights.iter().sum::<u64>()).div_ceil(*lowest);
        let total_max = replicas * WEIGHT_RATIO_MAX * self.weights.len() as u64;
        total.min(total_max).div_ceil(self.replica_count)
    }

    /// Returns false if every node has every tablet, which is balanced at any count.
    fn has_choice(&self) -> bool {
        self.weights.len() as u64 > self.replica_count
    }
}

impl SplitPolicy {
    /// Creates a policy that keeps tablets below `tablet_bytes`, for nodes with `threads` threads.
    pub fn new(tablet_bytes: u64, threads: usize) -> SplitPolicy {
        SplitPolicy {
            tablet_bytes: tablet_bytes.max(1),
            replicas_per_node: replicas_per_node(threads),
            // Twice a thread's share, and far above that of a key too rare to be listed as hot.
            hot_share: 2.0 / threads.clamp(8, 16) as f64,
            streaks: BTreeMap::new(),
            started_us: BTreeMap::new(),
            sampled_us: 0,
        }
    }

    /// Returns whether a node with this gossiped load can have a large or a hot tablet. If no node
    /// can, an empty sample has the same effect as a full one.
    pub fn needs_sample(&self, load: &NodeLoad) -> bool {
        load.disk_used_bytes > self.tablet_bytes || f64::from(load.requests_per_s) >= HOT_PER_S
    }

    /// Records a sample of the nodes that have responded.
    pub fn observe(&mut self, now_us: u64, cluster: &Cluster, loads: &BTreeMap<NodeId, SplitLoad>) {
        let may_balance =
            cluster.nodes().all(|it| loads.get(&it.id).is_some_and(|it| !it.is_paused));
        let mut earlier = std::mem::take(&mut self.streaks);
        self.sampled_us = now_us;
        for (id, keyspace) in cluster.keyspaces().filter(|it| !loads.is_empty() && is_at_rest(it.1))
        {
            let (sample, tablets) = (Sample { id, keyspace, loads }, keyspace.settings().tablets);
            let mut streaks = earlier.remove(&(id, tablets)).unwrap_or_default();
            streaks.median_bytes.rotate_right(1);
            streaks.median_bytes[0] = lower_median(tablets.all().map(|it| sample.bytes(it)));
            let hot = tablets.all().filter(|it| may_balance && sample.is_hot(*it, self.hot_share));
            let hot = hot.map(|it| (it, *streaks.hot_since_us.get(&it).unwrap_or(&now_us)));
            streaks.hot_since_us = hot.into_map();
            self.streaks.insert((id, tablets), streaks);
        }
    }

    /// Returns the split to commit now, if any. `max` returns the largest count that a keyspace may
    /// get. Call this after each sample and each change of the state.
    pub fn next(
        &mut self,
        now_us: u64,
        cluster: &Cluster,
        max: impl Fn(&Keyspace) -> Tablets,
    ) -> Option<Split> {
        self.streaks.retain(|(id, _), _| cluster.keyspace(*id).is_ok_and(is_at_rest));
        let running = cluster
            .keyspaces()
            .filter(|(_, it)| it.splits_left() > 0 || it.is_splitting() && it.moves_left() == 0);
        self.started_us =
            running.map(|(id, _)| (id, *self.started_us.get(&id).unwrap_or(&now_us))).collect();
        if self.started_us.values().any(|started_us| now_us < started_us + EXCLUSIVE_US) {
            return None;
        }
        let mut automatic =
            cluster.keyspaces().filter(|(_, it)| it.splits_automatically() && !it.is_splitting());
        automatic.find_map(|(id, keyspace)| {
            let (name, from) = (&keyspace.settings().name, keyspace.settings().tablets);
            let (count, cause) = self.wanted_count(cluster, id, keyspace)?;
            let to = round_up(count).min(keyspace.tablets_max()).min(max(keyspace));
            let (old, new) = (from.count(), to.count());
            (to > from).then(|| Split {
                command: FeatureCommand::Split { id, from, to },
                reason: format!("keyspace {name:?} needs {new} tablets instead of {old}: {cause}"),
            })
        })
    }

    /// Returns the largest count above the current one that a rule asks for, and the cause.
    fn wanted_count(
        &self,
        cluster: &Cluster,
        id: KeyspaceId,
        keyspace: &Keyspace,
    ) -> Option<(u64, &'static str)> {
        let settings = keyspace.settings();
        let (count, pools) =
            (u64::from(settings.tablets.count()), pools(cluster, &settings.factor));
        let (for_nodes, replicas) =
            (pools.iter().filter(|pool| pool.has_choice()), self.replicas_per_node);
        let mut wanted = Vec::from_iter(
            for_nodes.map(|it| (it.count_for(replicas), "the nodes have too few each")),
        );
        if let Some(streaks) = self.streaks.get(&(id, settings.tablets)) {
            let bytes = streaks.median_bytes.into_iter().fold(u64::MAX, u64::min);
            let for_size = count.saturating_mul(bytes.div_ceil(self.tablet_bytes));
            wanted.push((for_size, "most of them exceed the tablet size"));
            if streaks.hot_since_us.values().any(|since_us| self.sampled_us >= since_us + HOT_US)
                && pools.iter().any(|pool| count < pool.count_for(HOT_REPLICA_FACTOR * replicas))
            {
                wanted.push((2 * count, "one of them stays hot from many keys"));
            }
        }
        wanted.into_iter().filter(|it| it.0 > count).max()
    }
}

fn is_at_rest(keyspace: &Keyspace) -> bool {
    keyspace.moves_left() == 0 && !keyspace.is_splitting()
}

/// Returns the largest value that more than half of `values` reach, or 0 if there are none.
fn lower_median(values: impl Iterator<Item = u64>) -> u64 {
    let mut values = Vec::from_iter(values);
    values.len().checked_sub(1).map_or(0, |last| *values.select_nth_unstable(last / 2).1)
}

/// The loads of one keyspace at one time.
struct Sample<'a> {
    id: KeyspaceId,
    keyspace: &'a Keyspace,
    loads: &'a BTreeMap<NodeId, SplitLoad>,
}

impl Sample<'_> {
    fn replicas(&self, tablet: TabletId) -> impl Iterator<Item = (&SplitLoad, &TabletReport)> {
        let nodes = self.keyspace.tablet(tablet).members().read;
        let loads = nodes.iter().filter_map(|node| self.loads.get(node));
        loads.filter_map(move |load| Some((load, load.report.tablets.get(&(self.id, tablet))?)))
    }

    fn bytes(&self, tablet: TabletId) -> u64 {
        lower_median(self.replicas(tablet).map(|(_, replica)| replica.disk_bytes))
    }

    /// Returns whether the tablet receives more than `share` of its nodes' requests, even without
    /// its hot keys.
    fn is_hot(&self, tablet: TabletId, share: f64) -> bool {
        let (mut of_tablet, mut of_keys, mut of_nodes, mut minimum) = (0.0, 0.0, 0.0, 0.0);
        for (load, replica) in self.replicas(tablet) {
            if load.hot_keys.len() >= HOT_COUNT_MAX {
                // The list may omit some.
                return false;
            }
            let keys = load.hot_keys.iter();
            let keys = keys.filter(|it| it.0 == self.id && self.keyspace.tablet_of(it.1) == tablet);
            of_keys += keys.map(|it| it.2).sum::<f64>();
            of_tablet += replica.requests_per_s;
            of_nodes += load.requests_per_s;
            minimum += HOT_PER_S;
        }
        // The rates of keys are estimates, so a small remainder may be their error.
        let rest = of_tablet - of_keys;
        rest >= of_keys && rest >= minimum && rest > share * of_nodes
    }
}
