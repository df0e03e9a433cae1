//! Invalid placement input must be rejected with a specific, actionable error.

use std::collections::BTreeMap;
use treering_replication::base::ids::NodeId;
use treering_replication::base::token::Tablets;
use treering_replication::placement::{
    NODE_COUNT_MAX, Node, PAIR_COUNT_MAX, Placement, REPLICA_COUNT_MAX, ReplicationFactor, Request,
    WEIGHT_MAX, place,
};
use treering_replication::{Error, Result};

fn nodes(count: u64) -> Vec<Node> {
    (0..count).map(|id| Node::new(NodeId(id), 100, "east", "a")).collect()
}

fn try_place(nodes: &[Node], factor: &ReplicationFactor) -> Result<Placement> {
    let tablets = Tablets::new(64)?;
    place(&Request { nodes, factor, tablets, holders: &[] })
}

fn setting_error(nodes: &[Node], factor: &ReplicationFactor) -> String {
    match try_place(nodes, factor) {
        Err(Error::InvalidSetting { setting, detail }) => format!("{setting}: {detail}"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn factor_above_the_node_count_is_rejected() {
    let too_few_nodes = |place: &str, required, available| {
        Err(Error::TooFewNodes { place: place.to_owned(), wanted: required, found: available })
    };
    assert_eq!(
        try_place(&nodes(2), &ReplicationFactor::Total(3)),
        too_few_nodes("the cluster", 3, 2)
    );
    assert_eq!(try_place(&[], &ReplicationFactor::Total(1)), too_few_nodes("the cluster", 1, 0));
    let mut drained = nodes(3);
    drained[1].weight = 0;
    assert_eq!(
        try_place(&drained, &ReplicationFactor::Total(3)),
        too_few_nodes("the cluster", 3, 2)
    );
    let per_datacenter = |east, west| {
        let counts = [("east", east), ("west", west)].map(|(name, count)| (name.to_owned(), count));
        ReplicationFactor::PerDatacenter(BTreeMap::from(counts))
    };
    assert_eq!(try_place(&nodes(3), &per_datacenter(2, 1)), too_few_nodes("datacenter west", 1, 0));
    assert_eq!(try_place(&nodes(3), &per_datacenter(4, 1)), too_few_nodes("datacenter east", 4, 3));
    let message = try_place(&nodes(2), &ReplicationFactor::Total(3)).unwrap_err().to_string();
    assert!(
        message.contains(
            "the cluster would have 2 nodes with a nonzero weight, too few for 3 replicas"
        ),
        "{message}"
    );
}

#[test]
fn factor_out_of_range_is_rejected() {
    for count in [0, REPLICA_COUNT_MAX + 1] {
        let message = setting_error(&nodes(30), &ReplicationFactor::Total(count));
        assert!(
            message.starts_with(&format!("replication factor: must be 1 to 16, got {count}")),
            "{message}"
        );
    }
    let zero = BTreeMap::from([("east".to_owned(), 2), ("west".to_owned(), 0)]);
    assert!(
        setting_error(&nodes(30), &ReplicationFactor::PerDatacenter(zero))
            .contains("0 for datacenter west")
    );
    let no_datacenters = ReplicationFactor::PerDatacenter(BTreeMap::new());
    assert!(
        setting_error(&nodes(30), &no_datacenters)
            .starts_with("replication factor: must be 1 to 16, got 0")
    );
    // A total that overflows 16 bits must not bypass the limit.
    let many = (0..5).map(|index| (format!("dc{index}"), u16::MAX)).collect();
    assert!(
        setting_error(&nodes(30), &ReplicationFactor::PerDatacenter(many)).contains("got 327675")
    );
    let all = (0..1 << 17).map(|index| (format!("dc{index}"), u16::MAX)).collect();
    assert!(
        setting_error(&nodes(30), &ReplicationFactor::PerDatacenter(all))
            .contains("got 4294967295")
    );
}

#[test]
fn invalid_node_list_is_rejected() {
    let mut twice = nodes(3);
    twice[2].id = NodeId(0);
    twice[2].rack = "b".to_owned();
    assert_eq!(
        try_place(&twice, &ReplicationFactor::Total(2)),
        Err(Error::NodeTwice { node: NodeId(0) })
    );
    let mut heavy = nodes(3);
    heavy[1].weight = WEIGHT_MAX + 1;
    assert!(
        setting_error(&heavy, &ReplicationFactor::Total(2))
            .contains("node 1 has weight 1000001, but the range is 0 to 1000000")
    );
    let mut empty = nodes(3);
    empty.iter_mut().for_each(|node| node.weight = 0);
    assert!(
        setting_error(&empty, &ReplicationFactor::Total(2)).contains("all 3 nodes have weight 0")
    );
    let too_many = nodes(NODE_COUNT_MAX as u64 + 1);
    assert!(
        setting_error(&too_many, &ReplicationFactor::Total(2))
            .contains("at most 1024 are supported, got 1025")
    );
}

#[test]
fn changing_the_tablet_count_is_rejected() {
    let nodes = nodes(3);
    let before = try_place(&nodes, &ReplicationFactor::Total(2)).unwrap();
    let factor = ReplicationFactor::Total(2);
    let tablets = Tablets::new(128).unwrap();
    let holders = before.holders();
    let request = Request { nodes: &nodes, factor: &factor, tablets, holders: &holders };
    let message = place(&request).unwrap_err().to_string();
    assert!(message.contains("number of tablets from 64 to 128"), "{message}");
    assert!(place(&Request { holders: &[], ..request }).is_ok());
}

#[test]
fn oversized_placement_is_rejected() {
    let nodes = nodes(512);
    let tablets = Tablets::new(1 << 16).unwrap();
    let request =
        Request { nodes: &nodes, factor: &ReplicationFactor::Total(1), tablets, holders: &[] };
    let message = place(&request).unwrap_err().to_string();
    assert!(message.contains(&format!("at most {PAIR_COUNT_MAX}")), "{message}");
}

#[test]
fn extreme_weights_and_full_zones_do_not_overflow() {
    // Placement must succeed for every weight and replication factor in range.
    let mut nodes = nodes(17);
    for (index, node) in nodes.iter_mut().enumerate() {
        node.weight = if index % 2 == 0 { WEIGHT_MAX } else { 1 };
        node.rack = format!("r{}", index % 5);
    }
    for count in [1, 8, REPLICA_COUNT_MAX] {
        let placement = try_place(&nodes, &ReplicationFactor::Total(count)).unwrap();
        assert_eq!(placement.replica_count(), count);
    }
}
