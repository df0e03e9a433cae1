//! Tests a node address that is taken over by a different cluster.

use super::three_nodes::{block_on, start_three_nodes};
use treering_server::client::{Client, Error, ErrorReason};

#[test]
#[ignore = "ci"]
fn new_cluster_at_a_reused_address_rejects_traffic_for_the_old_one() {
    let mut nodes = start_three_nodes();
    let addresses = nodes.each_ref().map(|node| node.client_address.clone());
    let [first_address, ..] = addresses.clone();
    block_on(async {
        let client = Client::connect(addresses).await.unwrap();
        let single_seed_client = Client::connect([first_address]).await.unwrap();
        let keyspace = client.keyspace("default");
        for number in 0..100 {
            keyspace.put(format!("key{number}"), "old").await.unwrap();
        }
        nodes[0].kill();
        nodes[0].wipe();
        // Without its data and without `--join`, the node bootstraps a new cluster.
        nodes[0].launch();
        for number in 0..100 {
            let response = keyspace.get(format!("key{number}")).await.unwrap();
            assert_eq!(response.value(), Some(&b"old"[..]), "key{number}");
            keyspace.put(format!("key{number}"), "new").await.unwrap();
        }
        assert_eq!(nodes[0].cli_ok(&["scan"]), "");

        // A client whose only seed is that node receives an error.
        match single_seed_client.keyspace("forest").get("key1").await {
            Err(Error::Refused { reason: ErrorReason::OtherCluster, .. }) => {}
            other => panic!("{other:?}"),
        }
    });
    // This node's `--join` address now belongs to the new cluster. It must stay in the old one.
    nodes[1].kill();
    nodes[1].launch();
    assert_eq!(nodes[1].cli_ok(&["get", "key1"]).trim(), "new");
}
