//! A deterministic simulated network. It loses, duplicates, delays and replays messages, and each
//! link can be cut in either direction.

use super::SimRandom;
use crate::base::ids::NodeId;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The rates of message faults, each per 1000 messages.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct NetworkConditions {
    /// The rate of lost messages.
    pub lost: u64,
    /// The rate of duplicated messages. The duplicate may arrive seconds after the original.
    pub doubled: u64,
    /// The rate of messages with an extra delay of up to 700 ms.
    pub late: u64,
}

impl NetworkConditions {
    /// A network with normal latency and no message faults.
    pub const RELIABLE: NetworkConditions = NetworkConditions { lost: 0, doubled: 0, late: 0 };
}

/// A message: sender, receiver and payload.
type Sent = (NodeId, NodeId, Bytes);

/// The `message_kind` of a forwarded client request, which is the first variant of the engine's
/// message enum.
const REQUEST: (bool, u8) = (true, 0);

/// The number of messages that one replay fault delivers.
const REPLAY_COUNT: usize = 20;

#[derive(Debug)]
pub(super) struct Network {
    pub(super) conditions: NetworkConditions,
    /// The maximum age at which a duplicate or replayed message arrives.
    pub(super) message_age_max_us: u64,
    /// The links that are down, as (sender, receiver) pairs.
    pub(super) cut: BTreeSet<(NodeId, NodeId)>,
    /// The maximum extra latency of each slow link, in microseconds.
    pub(super) slow: BTreeMap<(NodeId, NodeId), u64>,
    /// The nodes that can neither propose to the metadata log nor receive updates from it.
    pub(super) cut_from_log: BTreeSet<NodeId>,
    /// A sample message with its send time, by (receiver, whether it is for a replication engine,
    /// enum variant). Sampling by kind ensures that rare kinds are replayed as often as common
    /// ones.
    samples: BTreeMap<(NodeId, bool, u8), (u64, Sent)>,
}

/// Returns whether a message is for a replication engine, and its enum variant. A message starts
/// with 2 varints, the epoch and the keyspace. An engine message then has a version byte before the
/// variant.
fn kind(message: &[u8]) -> Option<(bool, u8)> {
    // Returns the offset that follows the varint.
    let skip_varint =
        |at: usize| Some(at + message.get(at..)?.iter().position(|byte| *byte < 0x80)? + 1);
    let keyspace = skip_varint(0)?;
    let body = skip_varint(keyspace)?;
    let is_engine_message = message[keyspace] != 0;
    Some((is_engine_message, *message.get(body + usize::from(is_engine_message))?))
}

impl Network {
    pub(super) fn new(conditions: NetworkConditions, message_age_max_us: u64) -> Network {
        let (cut, slow, cut_from_log) = (BTreeSet::new(), BTreeMap::new(), BTreeSet::new());
        Network {
            conditions,
            message_age_max_us,
            cut,
            slow,
            cut_from_log,
            samples: BTreeMap::new(),
        }
    }

    /// Samples a message for later replay.
    pub(super) fn sample(
        &mut self,
        now_us: u64,
        from: NodeId,
        to: NodeId,
        message: &Bytes,
        random: &mut SimRandom,
    ) {
        let Some((is_engine_message, variant)) = kind(message) else { return };
        let kind = (to, is_engine_message, variant);
        let is_old =
            self.samples.get(&kind).is_none_or(|it| it.0 + self.message_age_max_us / 2 < now_us);
        let is_request = (is_engine_message, variant) == REQUEST;
        if is_old || is_request || random.per_mille(100) {
            self.samples.insert(kind, (now_us, (from, to, message.clone())));
        }
    }

    /// Chooses random sampled messages to replay, each with its delay in microseconds.
    pub(super) fn random_replays(&self, now_us: u64, random: &mut SimRandom) -> Vec<(u64, Sent)> {
        let sent: Vec<&(u64, Sent)> = self.samples.values().collect();
        let chosen: Vec<&(u64, Sent)> =
            (0..REPLAY_COUNT).filter_map(|_| random.pick(&sent).copied()).collect();
        let left_us = |at: u64| (at + self.message_age_max_us).checked_sub(now_us);
        let chosen = chosen.into_iter().filter_map(|(at, sent)| Some((left_us(*at)?, sent)));
        chosen.map(|(left, sent)| (random.below(left), sent.clone())).collect()
    }

    /// Returns the sampled messages addressed to `node`, each with a short replay delay.
    pub(super) fn replays_to(
        &self,
        node: NodeId,
        now_us: u64,
        random: &mut SimRandom,
    ) -> Vec<(u64, Sent)> {
        let sent = self.samples.range((node, false, 0)..=(node, true, u8::MAX));
        let sent = sent.map(|(_, (at, sent))| (*at, 2000 << random.below(8), sent));
        let sent = sent.filter(|(at, after, _)| now_us + after < at + self.message_age_max_us);
        sent.map(|(_, after, sent)| (after, sent.clone())).collect()
    }

    /// Returns the client requests that `node` forwarded most recently, each with a replay delay.
    pub(super) fn replays_from(
        &self,
        node: NodeId,
        now_us: u64,
        random: &mut SimRandom,
    ) -> Vec<(u64, Sent)> {
        let sent = self.samples.iter().filter(|(kind, _)| (kind.1, kind.2) == REQUEST);
        let sent = sent.filter(|(_, (_, sent))| sent.0 == node);
        let sent = sent.map(|(_, (at, sent))| (*at, 1000 << random.below(12), sent));
        let sent = sent.filter(|(at, after, _)| now_us + after < at + self.message_age_max_us);
        sent.map(|(_, after, sent)| (after, sent.clone())).collect()
    }

    /// Returns the delay in microseconds of each copy of a message: no copy if it is lost, 2 if it
    /// is duplicated.
    pub(super) fn delivery_delays(
        &self,
        from: NodeId,
        to: NodeId,
        random: &mut SimRandom,
    ) -> Vec<u64> {
        if self.cut.contains(&(from, to)) || random.per_mille(self.conditions.lost) {
            return Vec::new();
        }
        let base_us = 100 + random.below(900);
        let mut first = base_us + random.below(self.slow.get(&(from, to)).copied().unwrap_or(0));
        if random.per_mille(self.conditions.late) {
            first += random.below(700_000);
        }
        if !random.per_mille(self.conditions.doubled) {
            return vec![first];
        }
        // The delay is log-uniform, so milliseconds are as likely as seconds.
        let second = (base_us << random.below(13)).min(self.message_age_max_us);
        vec![first, second]
    }

    /// Cuts the links from `one` to `other` and, unless `is_one_way` is set, the reverse links.
    pub(super) fn partition(&mut self, one: &[NodeId], other: &[NodeId], is_one_way: bool) {
        for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))) {
            self.cut.insert((a, b));
            if !is_one_way {
                self.cut.insert((b, a));
            }
        }
    }

    /// Restores all links, and access to the metadata log.
    pub(super) fn restore(&mut self) {
        self.cut.clear();
        self.slow.clear();
        self.cut_from_log.clear();
    }
}
