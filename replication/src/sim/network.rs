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
type Message = (NodeId, NodeId, Bytes);

/// The `message_kind` of a forwarded client request, which is the first variant of the engine's
/// message enum.
const FORWARDED_REQUEST_KIND: (bool, u8) = (true, 0);

/// The number of messages that one replay fault delivers.
const REPLAY_COUNT: usize = 20;

#[derive(Debug)]
pub(super) struct Network {
    pub(super) conditions: NetworkConditions,
    /// The maximum age at which a duplicate or replayed message arrives.
    pub(super) message_age_max_us: u64,
    /// The engine's messages are those of a `raft` keyspace.
    is_raft: bool,
    /// The links that are down, as (sender, receiver) pairs.
    pub(super) cut_links: BTreeSet<(NodeId, NodeId)>,
    /// The maximum extra latency of each slow link, in microseconds.
    pub(super) slow_links: BTreeMap<(NodeId, NodeId), u64>,
    /// The nodes that can neither propose to the metadata log nor receive updates from it.
    pub(super) cut_from_log: BTreeSet<NodeId>,
    /// A sample message with its send time, by (receiver, whether it is for a replication engine,
    /// enum variant). Sampling by kind ensures that rare kinds are replayed as often as common
    /// ones.
    samples: BTreeMap<(NodeId, bool, u8), (u64, Message)>,
}

/// Returns whether a message is for a replication engine, and its enum variant. A message starts
/// with 2 varints, the epoch and the keyspace. An engine message then has a version byte before the
/// variant. One of the Raft engine has a tablet of 1 byte, a protocol, and then the variant.
fn message_kind(message: &[u8], is_raft: bool) -> Option<(bool, u8)> {
    // Returns the offset that follows the varint.
    let skip_varint = |offset: usize| {
        Some(offset + message.get(offset..)?.iter().position(|byte| *byte < 0x80)? + 1)
    };
    let keyspace_offset = skip_varint(0)?;
    let body_offset = skip_varint(keyspace_offset)?;
    let is_engine_message = message[keyspace_offset] != 0;
    if is_engine_message && is_raft {
        let [_, protocol, variant] = *message.get(body_offset..)?.first_chunk()?;
        return Some((true, protocol << 7 | variant));
    }
    Some((is_engine_message, *message.get(body_offset + usize::from(is_engine_message))?))
}

impl Network {
    pub(super) fn new(
        conditions: NetworkConditions,
        message_age_max_us: u64,
        is_raft: bool,
    ) -> Network {
        let (cut_links, slow_links, cut_from_log) =
            (BTreeSet::new(), BTreeMap::new(), BTreeSet::new());
        Network {
            conditions,
            message_age_max_us,
            is_raft,
            cut_links,
            slow_links,
            cut_from_log,
            samples: BTreeMap::new(),
        }
    }

    /// Samples a message for later replay.
    pub(super) fn record_sample(
        &mut self,
        now_us: u64,
        from: NodeId,
        to: NodeId,
        message: &Bytes,
        random: &mut SimRandom,
    ) {
        let Some((is_engine_message, variant)) = message_kind(message, self.is_raft) else {
            return;
        };
        let sample_key = (to, is_engine_message, variant);
        let is_old = self
            .samples
            .get(&sample_key)
            .is_none_or(|sample| sample.0 + self.message_age_max_us / 2 < now_us);
        let is_request = (is_engine_message, variant) == FORWARDED_REQUEST_KIND;
        if is_old || is_request || random.per_mille(100) {
            self.samples.insert(sample_key, (now_us, (from, to, message.clone())));
        }
    }

    /// Chooses random sampled messages to replay, each with its delay in microseconds.
    pub(super) fn random_replays(
        &self,
        now_us: u64,
        random: &mut SimRandom,
    ) -> Vec<(u64, Message)> {
        let sent: Vec<&(u64, Message)> = self.samples.values().collect();
        let chosen: Vec<&(u64, Message)> =
            (0..REPLAY_COUNT).filter_map(|_| random.pick(&sent).copied()).collect();
        let time_left_us = |sent_us: u64| (sent_us + self.message_age_max_us).checked_sub(now_us);
        let chosen =
            chosen.into_iter().filter_map(|(sent_us, sent)| Some((time_left_us(*sent_us)?, sent)));
        chosen.map(|(delay_max_us, sent)| (random.below(delay_max_us), sent.clone())).collect()
    }

    /// Returns the sampled messages addressed to `node`, each with a short replay delay.
    pub(super) fn replays_to(
        &self,
        node: NodeId,
        now_us: u64,
        random: &mut SimRandom,
    ) -> Vec<(u64, Message)> {
        let sent = self.samples.range((node, false, 0)..=(node, true, u8::MAX));
        let sent = sent.map(|(_, (sent_us, sent))| (*sent_us, 2000 << random.below(8), sent));
        let sent = sent
            .filter(|(sent_us, delay_us, _)| now_us + delay_us < sent_us + self.message_age_max_us);
        sent.map(|(_, delay_us, sent)| (delay_us, sent.clone())).collect()
    }

    /// Returns the client requests that `node` forwarded most recently, each with a replay delay.
    pub(super) fn replays_from(
        &self,
        node: NodeId,
        now_us: u64,
        random: &mut SimRandom,
    ) -> Vec<(u64, Message)> {
        let sent = self
            .samples
            .iter()
            .filter(|(sample_key, _)| (sample_key.1, sample_key.2) == FORWARDED_REQUEST_KIND);
        let sent = sent.filter(|(_, (_, sent))| sent.0 == node);
        let sent = sent.map(|(_, (sent_us, sent))| (*sent_us, 1000 << random.below(12), sent));
        let sent = sent
            .filter(|(sent_us, delay_us, _)| now_us + delay_us < sent_us + self.message_age_max_us);
        sent.map(|(_, delay_us, sent)| (delay_us, sent.clone())).collect()
    }

    /// Returns the delay in microseconds of each copy of a message: no copy if it is lost, 2 if it
    /// is duplicated.
    pub(super) fn delivery_delays(
        &self,
        from: NodeId,
        to: NodeId,
        random: &mut SimRandom,
    ) -> Vec<u64> {
        if self.cut_links.contains(&(from, to)) || random.per_mille(self.conditions.lost) {
            return Vec::new();
        }
        let base_us = 100 + random.below(900);
        let mut first_delay_us =
            base_us + random.below(self.slow_links.get(&(from, to)).copied().unwrap_or(0));
        if random.per_mille(self.conditions.late) {
            first_delay_us += random.below(700_000);
        }
        if !random.per_mille(self.conditions.doubled) {
            return vec![first_delay_us];
        }
        // The delay is log-uniform, so milliseconds are as likely as seconds.
        let second_delay_us = (base_us << random.below(13)).min(self.message_age_max_us);
        vec![first_delay_us, second_delay_us]
    }

    /// Cuts the links from `one` to `other` and, unless `is_one_way` is set, the reverse links.
    pub(super) fn partition(&mut self, one: &[NodeId], other: &[NodeId], is_one_way: bool) {
        for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))) {
            self.cut_links.insert((a, b));
            if !is_one_way {
                self.cut_links.insert((b, a));
            }
        }
    }

    /// Restores all links, and access to the metadata log.
    pub(super) fn restore(&mut self) {
        self.cut_links.clear();
        self.slow_links.clear();
        self.cut_from_log.clear();
    }
}
