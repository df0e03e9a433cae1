//! Describes the token ring of a keyspace and locates keys on it, from this node's metadata.

use serde_json::{Value, json};
use treering_replication::base::ids::{NodeId, TabletId};
use treering_replication::base::token::Token;
use treering_replication::cluster::{Keyspace, Phase, Tablet};

/// The maximum number of segments of a ring. More would be narrower than a pixel or two.
const SEGMENT_COUNT_MAX: usize = 512;

/// Returns the segments of the ring in token order. If a segment covers several tablets, it shows
/// the first one that is moving, or else the first one.
pub(super) fn describe(keyspace: &Keyspace) -> Value {
    let tablets: Vec<_> = keyspace.tablets().collect();
    let segments = tablets.chunks(tablets.len().div_ceil(SEGMENT_COUNT_MAX).max(1)).map(|group| {
        let moving = group.iter().find(|(_, tablet)| tablet.phase() != Phase::Settled);
        let (id, tablet) = moving.unwrap_or(&group[0]);
        tablet_json(*id, tablet)
    });
    json!({"tablets": tablets.len(), "segments": segments.collect::<Value>()})
}

/// Returns the token of a partition key, and its tablet.
pub(super) fn locate(keyspace: &Keyspace, partition: &[u8]) -> Value {
    let token = Token::of(partition);
    let id = keyspace.tablet_of(token);
    // JavaScript numbers cannot hold 64 bits.
    json!({"token": format!("{:016x}", token.0), "tablet": tablet_json(id, keyspace.tablet(id))})
}

fn tablet_json(id: TabletId, tablet: &Tablet) -> Value {
    let [replicas, moves_to] = tablet
        .members()
        .write
        .map(|nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect::<Vec<u64>>());
    let is_switched = tablet.phase() == Phase::Switched;
    json!({"id": id.0, "replicas": replicas, "moves_to": moves_to, "is_switched": is_switched})
}
