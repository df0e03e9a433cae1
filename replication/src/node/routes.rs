//! Chooses the shard for each request and message.

use crate::base::coding::take_varint;
use crate::base::ids::{Epoch, KeyspaceId, RangeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::base::token::{Ranges, Tablets};
use crate::cluster::{Keyspace, RAFT};
use crate::protocol::{
    MessageClassifier, MessageSubject, SharedState, shard_of_id, shard_of_range, shard_of_tablet,
};
use crate::request::Request;
use bytes::{Buf, Bytes};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The assignment of tablets to shards in one epoch. It is immutable, so any thread can use it.
///
/// Outdated routes are safe. Whatever they do not cover goes to the control shard, which passes a
/// message on and rejects a request with a retry delay. After a split, the engine of a shard that
/// no longer has the tablet does the same, or relays the request.
#[derive(Clone, Debug, Default)]
pub struct Routes {
    pub(super) epoch: Epoch,
    /// The number of shards besides the control shard.
    pub(super) shard_count: usize,
    /// The keyspaces that are divided between those shards.
    pub(super) keyspaces: BTreeMap<KeyspaceId, KeyspaceRoute>,
    pub(super) shared: Arc<SharedState>,
}

/// How one keyspace is divided between the tablet shards.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyspaceRoute {
    /// The tablets that were assigned to shards. Their descendants stay with them.
    pub(super) shard_tablets: Tablets,
    /// The number of splits since then.
    pub(super) shard_shift: u32,
    ranges: Ranges,
    pub(super) classify: MessageClassifier,
}

impl KeyspaceRoute {
    /// Assigns the current tablets to shards.
    pub(super) fn new(keyspace: &Keyspace, classify: MessageClassifier) -> KeyspaceRoute {
        let (shard_tablets, ranges) = (keyspace.settings().tablets, keyspace.ranges());
        KeyspaceRoute { shard_tablets, shard_shift: 0, ranges, classify }
    }

    pub(super) fn tablet_count(&self) -> u32 {
        self.shard_tablets.count() << self.shard_shift
    }

    /// Follows the splits of the keyspace.
    pub(super) fn update(&mut self, keyspace: &Keyspace) {
        let settings = keyspace.settings();
        if settings.engine == RAFT {
            self.shard_tablets = settings.tablets;
        }
        self.shard_shift = (settings.tablets.count() / self.shard_tablets.count()).ilog2();
    }
}

impl Routes {
    /// Returns the shard that serves a client request.
    pub fn shard_for(&self, keyspace: KeyspaceId, request: &Request) -> usize {
        let Some(route) = self.keyspaces.get(&keyspace) else { return 0 };
        let token = request.token().filter(|_| !planted(Bug::RequestOnWrongShard));
        let tablet = token.map_or(TabletId(0), |token| route.shard_tablets.of(token));
        shard_of_tablet(keyspace, tablet, self.shard_count)
    }

    /// Returns the shard that handles a message from a peer.
    #[inline(always)]
    pub fn shard_of_message(&self, message: &Bytes) -> usize {
        // In any other epoch, the control shard must first update one of the two nodes.
        match parse_envelope(message).filter(|(epoch, ..)| *epoch == self.epoch) {
            // A single shard needs no classification.
            Some((_, keyspace, _)) if self.shard_count == 1 => {
                self.keyspaces.contains_key(&keyspace).into()
            }
            Some((_, keyspace, length)) => self.shard_of_body(keyspace, &message.slice(length..)),
            None => 0,
        }
    }

    /// Like [`Routes::shard_of_message`], for a message without its envelope.
    #[inline]
    pub(super) fn shard_of_body(&self, keyspace: KeyspaceId, body: &Bytes) -> usize {
        let Some(route) = self.keyspaces.get(&keyspace) else { return 0 };
        let of_tablet = |tablet| shard_of_tablet(keyspace, tablet, self.shard_count);
        let shard = match (route.classify)(body) {
            MessageSubject::Token(token) => of_tablet(route.shard_tablets.of(token)),
            MessageSubject::Tablet(tablet) => of_tablet(TabletId(tablet.0 >> route.shard_shift)),
            MessageSubject::Range(range) => {
                shard_of_range(keyspace, route.ranges, RangeId(range), self.shard_count)
            }
            MessageSubject::Response(id) => match shard_of_id(id) {
                0 => self.shared.shard_of_sequential_id(id),
                shard => shard,
            },
            MessageSubject::Any => of_tablet(TabletId(0)),
        };
        // The response may be for an earlier process, which had more shards.
        if shard <= self.shard_count { shard } else { 0 }
    }
}

/// Returns the sender's epoch, the keyspace and the body of a message, or `None` if the envelope is
/// invalid.
#[inline(always)]
pub(super) fn split_envelope(mut message: Bytes) -> Option<(Epoch, KeyspaceId, Bytes)> {
    let (epoch, keyspace, length) = parse_envelope(&message)?;
    message.advance(length);
    Some((epoch, keyspace, message))
}

/// Like [`split_envelope`], but returns the length of the envelope instead of the body.
#[inline(always)]
pub(super) fn parse_envelope(message: &[u8]) -> Option<(Epoch, KeyspaceId, usize)> {
    let mut rest = message;
    let (epoch, keyspace) = (take_varint(&mut rest)?, take_varint(&mut rest)?);
    Some((Epoch(epoch), KeyspaceId(u32::try_from(keyspace).ok()?), message.len() - rest.len()))
}
