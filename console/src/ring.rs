//! Describes the token ring of a keyspace and locates keys on it, from this node's metadata.

use serde_json::{Value, json};
use treering_replication::base::ids::{NodeId, TabletId};
use treering_replication::base::token::Token;
use treering_replication::cluster::{Keyspace, Phase, Tablet};

/// The maximum number of segments of a ring. More would be narrower than a pixel or two.
const SEGMENT_COUNT_MAX: usize = 512;

/// Returns the segments of the ring in token order. If a segment covers several tablets, it shows
/// the first one that is moving, or else the first one.
pub(crate) fn describe(keyspace: &Keyspace) -> Value {
    let tablets: Vec<_> = keyspace.tablets().collect();
    let segments = tablets.chunks(tablets.len().div_ceil(SEGMENT_COUNT_MAX).max(1)).map(|group| {
        let moving = group.iter().find(|(_, tablet)| tablet.phase() != Phase::Settled);
        let (id, tablet) = moving.unwrap_or(&group[0]);
        tablet_json(*id, tablet)
    });
    json!({"tablets": tablets.len(), "segments": segments.collect::<Value>()})
}

/// Returns the token of a partition key, and its tablet.
pub(crate) fn locate(keyspace: &Keyspace, partition: &[u8]) -> Value {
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

#[cfg(test)]
mod tests {
    use super::*;
    use treering_replication::base::token::Tablets;
    use treering_replication::cluster::{Cluster, Command, RETRY_MS, Settings};
    use treering_replication::placement::ReplicationFactor;
    use treering_replication::version::Conflict;

    #[test]
    fn segment_follows_its_first_moving_tablet() {
        let mut cluster = Cluster::default();
        for rack in ["a", "b"] {
            let (datacenter, rack) = ("east".to_owned(), rack.to_owned());
            cluster.apply(&Command::AddNode { weight: 100, datacenter, rack }).unwrap();
        }
        let settings = Settings {
            name: "trees".to_owned(),
            engine: "quorum".to_owned(),
            factor: ReplicationFactor::Total(1),
            // Each segment covers 2 tablets.
            tablets: Tablets::new(1024).unwrap(),
            conflict: Conflict::Siblings,
            retry_ms: RETRY_MS,
        };
        cluster.apply(&Command::CreateKeyspace(settings)).unwrap();
        let keyspace = cluster.find_keyspace("trees").unwrap();
        let first_segment = |cluster: &Cluster| {
            describe(cluster.keyspace(keyspace).unwrap())["segments"][0].clone()
        };
        let factor = ReplicationFactor::Total(2);
        cluster.apply(&Command::SetFactor { keyspace, factor }).unwrap();

        for tablet in [TabletId(0), TabletId(1)] {
            let state = cluster.keyspace(keyspace).unwrap().tablet(tablet).clone();
            let (source, members) = (state.sources()[0], state.members());
            let moves_to: Vec<u64> = members.write[1].iter().map(|node| node.0).collect();
            assert_eq!(moves_to.len(), 2);
            let mut expected = json!({
                "id": tablet.0, "replicas": [source.0], "moves_to": moves_to, "is_switched": false,
            });
            assert_eq!(first_segment(&cluster), expected);

            let (node, since) = (state.copying().next().unwrap(), members.since);
            cluster.apply(&Command::Copied { keyspace, tablet, node, since }).unwrap();
            expected["is_switched"] = json!(true);
            assert_eq!(first_segment(&cluster), expected);

            let epoch = cluster.epoch();
            cluster.apply(&Command::Adopted { node: source, epoch }).unwrap();
        }
        let settled = first_segment(&cluster);
        assert_eq!((&settled["id"], &settled["moves_to"]), (&json!(0), &json!([])));
    }
}
