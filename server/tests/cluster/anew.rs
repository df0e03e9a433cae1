//! Tests a node address that is taken over by a different cluster.

use super::many::{block_on, three};
use treering_server::client::{Client, Error, ErrorReason};

#[test]
fn a_founder_that_has_lost_its_disk_gets_nothing_that_was_meant_for_the_old_cluster() {
    let mut nodes = three();
    let addresses = nodes.each_ref().map(|node| node.client.clone());
    let [first, ..] = addresses.clone();
    block_on(async {
        let client = Client::connect(addresses).await.unwrap();
        let lonely = Client::connect([first]).await.unwrap();
        let keys = client.keyspace("default");
        for number in 0..100 {
            keys.put(format!("key{number}"), "old").await.unwrap();
        }
        nodes[0].kill();
        nodes[0].wipe();
        // Without its data and without `--join`, the node bootstraps a new cluster.
        nodes[0].begin();
        for number in 0..100 {
            let found = keys.get(format!("key{number}")).await.unwrap();
            assert_eq!(found.value(), Some(&b"old"[..]), "key{number}");
            keys.put(format!("key{number}"), "new").await.unwrap();
        }
        assert_eq!(nodes[0].say(&["scan"]), "");

        // A client whose only seed is that node receives an error.
        match lonely.keyspace("forest").get("key1").await {
            Err(Error::Refused { reason: ErrorReason::OtherCluster, .. }) => {}
            other => panic!("{other:?}"),
        }
    });
    // This node's `--join` address now belongs to the new cluster. It must stay in the old one.
    nodes[1].kill();
    nodes[1].begin();
    assert_eq!(nodes[1].say(&["get", "key1"]).trim(), "new");
}
