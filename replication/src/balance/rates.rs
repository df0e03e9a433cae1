//! Turns the [`Traffic`] of consecutive intervals into rates, and finds hot tablets and hot keys.

use super::traffic::{SampledKey, Traffic};
use crate::base::ids::{KeyspaceId, NodeId, TabletId};
use crate::base::token::Token;
use crate::cluster::Cluster;
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

/// The number of intervals over which the node's rate and its hot keys are averaged.
const INTERVAL_COUNT: usize = 5;
/// The time constant of the moving average of each tablet, in seconds.
const TABLET_AVERAGE_S: f64 = 4.0;
/// A tablet is forgotten when its rate has decayed to this many requests per second.
const IDLE_PER_S: f64 = 0.01;
/// A hot tablet or key receives at least this many requests per second, and these shares of the
/// node's requests. The sample of the keys is too small to measure a lower share.
const HOT_PER_S: f64 = 10.0;
const HOT_TABLET_SHARE: f64 = 0.02;
const HOT_KEY_SHARE: f64 = 0.04;
/// A hot tablet receives this many times the mean of the node's other tablets in its keyspace.
const HOT_TABLET_FACTOR: f64 = 4.0;
/// A key with fewer samples may have been picked by chance.
const HOT_SAMPLE_COUNT: u32 = 8;
/// The number of counters that preselect the hot keys.
const BUCKET_COUNT: usize = 1024;
/// The maximum number of hot tablets, and of hot keys, that a node names.
pub(super) const HOT_COUNT_MAX: usize = 8;

/// The recent traffic of one tablet on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct TabletRate {
    /// Reads and writes per second.
    pub requests_per_s: f64,
    /// Bytes of keys and values read and written per second.
    pub bytes_per_s: f64,
}

/// A partition key that receives a large share of a node's requests.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct HotKey {
    /// The keyspace of the key.
    pub keyspace: KeyspaceId,
    /// The hash of the whole key.
    pub token: Token,
    /// The first [`KEY_PREFIX_BYTES`](super::KEY_PREFIX_BYTES) bytes of the key.
    pub prefix: Vec<u8>,
    /// The length of the whole key.
    pub key_bytes: usize,
    /// The estimated reads and writes per second.
    pub requests_per_s: f64,
}

#[derive(Debug)]
struct Interval {
    seconds: f64,
    request_count: u64,
    /// The sampled keys, and the number of requests that each represents.
    samples: Vec<(Vec<SampledKey>, u64)>,
}

/// The recent request rates of one node.
#[derive(Debug, Default)]
pub struct Rates {
    intervals: VecDeque<Interval>,
    tablets: BTreeMap<(KeyspaceId, TabletId), TabletRate>,
    /// The count by which the tablets of each keyspace are numbered.
    tablet_counts: BTreeMap<KeyspaceId, u32>,
}

fn all_of(id: KeyspaceId) -> RangeInclusive<(KeyspaceId, TabletId)> {
    (id, TabletId(0))..=(id, TabletId(u32::MAX))
}

impl Rates {
    /// Adds an interval of about 1 second, whose requests were counted in `parts`.
    pub fn add(&mut self, seconds: f64, parts: impl IntoIterator<Item = Traffic>) {
        let seconds = seconds.max(1e-3);
        let decay = (-seconds / TABLET_AVERAGE_S).exp();
        self.tablets.retain(|_, rate| {
            rate.requests_per_s *= decay;
            rate.bytes_per_s *= decay;
            rate.requests_per_s > IDLE_PER_S
        });
        self.tablet_counts.retain(|id, _| self.tablets.range(all_of(*id)).next().is_some());
        let gain = (1.0 - decay) / seconds;
        let mut interval = Interval { seconds, request_count: 0, samples: Vec::new() };
        for Traffic { counts, sample } in parts {
            for (keyspace, counts) in counts {
                let tablet_count = counts.len() as u32;
                self.follow_split(keyspace, tablet_count);
                for (tablet, counts) in (0..).zip(counts).filter(|(_, it)| it.requests > 0) {
                    let rate = TabletRate {
                        requests_per_s: gain * counts.requests as f64,
                        bytes_per_s: gain * counts.bytes as f64,
                    };
                    self.spread(keyspace, TabletId(tablet), tablet_count, rate);
                    interval.request_count += counts.requests;
                }
            }
            let weight = sample.weight();
            interval.samples.push((sample.keys, weight));
        }
        if self.intervals.len() == INTERVAL_COUNT {
            self.intervals.pop_front();
        }
        self.intervals.push_back(interval);
    }

    /// Renumbers the rates of a keyspace if it has split into `count` tablets.
    fn follow_split(&mut self, id: KeyspaceId, count: u32) {
        let old_count = self.tablet_count(id);
        if count > old_count {
            self.tablet_counts.insert(id, count);
            let old =
                Vec::from_iter(self.tablets.range(all_of(id)).map(|(key, rate)| (key.1, *rate)));
            self.tablets.retain(|key, _| key.0 != id);
            old.into_iter().for_each(|(tablet, rate)| self.spread(id, tablet, old_count, rate));
        }
    }

    /// Adds the rate of one of `count` tablets to the current tablets in its range, in equal parts.
    fn spread(&mut self, id: KeyspaceId, tablet: TabletId, count: u32, added: TabletRate) {
        let part_count = self.tablet_count(id) / count;
        for part in tablet.0 * part_count..(tablet.0 + 1) * part_count {
            let rate = self.tablets.entry((id, TabletId(part))).or_default();
            rate.requests_per_s += added.requests_per_s / f64::from(part_count);
            rate.bytes_per_s += added.bytes_per_s / f64::from(part_count);
        }
    }

    /// Returns the count by which [`Rates::tablet`] numbers the tablets of a keyspace: that of its
    /// latest requests, or 0 if it is idle.
    pub fn tablet_count(&self, keyspace: KeyspaceId) -> u32 {
        self.tablet_counts.get(&keyspace).copied().unwrap_or(0)
    }

    fn per_s(&self, count: u64) -> f64 {
        count as f64 / self.intervals.iter().map(|it| it.seconds).sum::<f64>().max(1e-3)
    }

    /// Returns the requests per second of the whole node.
    pub fn requests_per_s(&self) -> f64 {
        self.per_s(self.intervals.iter().map(|interval| interval.request_count).sum())
    }

    /// Returns the rate of a tablet.
    pub fn tablet(&self, keyspace: KeyspaceId, tablet: TabletId) -> TabletRate {
        self.tablets.get(&(keyspace, tablet)).copied().unwrap_or_default()
    }

    /// Returns the tablets that are much busier than the other tablets of their keyspace on `node`,
    /// busiest first.
    pub fn hot_tablets(&self, cluster: &Cluster, node: NodeId) -> Vec<(KeyspaceId, TabletId)> {
        let total: f64 = self.tablets.values().map(|rate| rate.requests_per_s).sum();
        let mut hot = Vec::new();
        for (id, keyspace) in cluster.keyspaces() {
            let rates = self.tablets.range(all_of(id));
            let sum: f64 = rates.clone().map(|(_, rate)| rate.requests_per_s).sum();
            if sum < HOT_PER_S || self.tablet_count(id) != keyspace.settings().tablets.count() {
                continue;
            }
            let held = keyspace.tablets().filter(|(_, tablet)| tablet.members().contains(node));
            let other_count = held.count().max(rates.clone().count()).max(2) - 1;
            hot.extend(rates.map(|(id, rate)| (*id, rate.requests_per_s)).filter(|(_, rate)| {
                *rate >= HOT_PER_S.max(HOT_TABLET_SHARE * total)
                    && *rate >= HOT_TABLET_FACTOR * (sum - rate) / other_count as f64
            }));
        }
        tiny_sort::stable::sort_by(&mut hot, |one, other| other.1.total_cmp(&one.1));
        hot.into_iter().take(HOT_COUNT_MAX).map(|(id, _)| id).collect()
    }

    /// Returns the partition keys that receive at least 4% of the requests, busiest first.
    pub fn hot_keys(&self) -> Vec<HotKey> {
        let samples = || self.intervals.iter().flat_map(|interval| &interval.samples);
        // Most keys are sampled once. Counting by a few bits of the token rules them out cheaply.
        let bucket = |key: &SampledKey| key.token.0 as usize % BUCKET_COUNT;
        let mut bucket_counts = [0; BUCKET_COUNT];
        samples().flat_map(|(keys, _)| keys).for_each(|key| bucket_counts[bucket(key)] += 1);
        let mut tallies = BTreeMap::new();
        for (keys, weight) in samples() {
            for key in keys.iter().filter(|key| bucket_counts[bucket(key)] >= HOT_SAMPLE_COUNT) {
                let (_, sample_count, request_count) =
                    tallies.entry((key.keyspace, key.token)).or_insert((key, 0, 0));
                *sample_count += 1;
                *request_count += weight;
            }
        }
        let total = self.requests_per_s();
        let is_hot = |(_, sample_count, request_count): &(&SampledKey, u32, u64)| {
            *sample_count >= HOT_SAMPLE_COUNT
                && self.per_s(*request_count) >= HOT_PER_S.max(HOT_KEY_SHARE * total)
        };
        let hot = tallies.into_values().filter(is_hot).map(|(key, _, request_count)| HotKey {
            keyspace: key.keyspace,
            token: key.token,
            prefix: key.prefix.to_vec(),
            key_bytes: key.key_bytes,
            requests_per_s: self.per_s(request_count).min(total),
        });
        let mut hot: Vec<HotKey> = hot.collect();
        tiny_sort::stable::sort_by(&mut hot, |one, other| {
            other.requests_per_s.total_cmp(&one.requests_per_s)
        });
        hot.truncate(HOT_COUNT_MAX);
        hot
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balance::KEY_PREFIX_BYTES;
    use crate::base::token::Tablets;
    use crate::storage::Key;

    const KEYSPACE: KeyspaceId = KeyspaceId(1);

    /// Adds `seconds` intervals of 20,000 requests, whose partition keys come from `key_of`.
    fn run(rates: &mut Rates, seconds: u32, key_of: impl Fn(u32) -> String) {
        let mut traffic = Traffic::default();
        for _ in 0..seconds {
            let mut recorder = traffic.keyspace(KEYSPACE, Tablets::new(16).unwrap());
            for index in 0..20_000u32 {
                let key = Key::new(key_of(index).as_bytes(), &index.to_le_bytes()).unwrap();
                recorder.record(key.stored(), 100);
            }
            assert!(traffic.sample.keys.len() < 256);
            rates.add(1.0, [traffic.take()]);
        }
    }

    #[test]
    fn periodic_hot_key_is_found_with_its_share_and_truncated() {
        let (mut rates, long_key) = (Rates::default(), "k".repeat(1000));
        run(&mut rates, 5, |n| if n % 4 == 1 { long_key.clone() } else { n.to_string() });
        let [hot] = &rates.hot_keys()[..] else { panic!("{:?}", rates.hot_keys()) };
        assert_eq!((hot.prefix.len(), hot.key_bytes), (KEY_PREFIX_BYTES, 1000));
        assert!((3500.0..6500.0).contains(&hot.requests_per_s), "{hot:?}");
        assert_eq!(rates.requests_per_s(), 20_000.0);
    }

    #[test]
    fn uniform_load_has_no_hot_key_and_rates_decay_to_nothing() {
        let mut rates = Rates::default();
        run(&mut rates, 12, |n| n.to_string());
        assert_eq!(rates.hot_keys(), []);
        let mut few_keys = Rates::default();
        run(&mut few_keys, 5, |n| (n % 150).to_string());
        assert_eq!(few_keys.hot_keys(), []);
        let rate = rates.tablet(KEYSPACE, TabletId(3));
        assert!((1050.0..1400.0).contains(&rate.requests_per_s), "{rate:?}");
        assert!((110.0..125.0).contains(&(rate.bytes_per_s / rate.requests_per_s)), "{rate:?}");
        (0..60).for_each(|_| rates.add(1.0, []));
        assert!(rates.tablets.is_empty() && rates.requests_per_s() == 0.0);
    }
}
