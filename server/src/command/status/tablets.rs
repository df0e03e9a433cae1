//! Describes the sizes and the splits of a keyspace's tablets.

use treering_client::proto::{KeyspaceStatus, StatusResponse};
use treering_status::size::format_bytes;
use treering_status::tablets::{is_fixed, split_target};

/// Returns the lines that `treering status` prints under a keyspace.
pub(crate) fn notes(status: &StatusResponse, keyspace: &KeyspaceStatus) -> Vec<String> {
    let sizes = (keyspace.tablet_bytes_max > 0).then(|| {
        let [mean, max] = [keyspace.tablet_bytes_mean, keyspace.tablet_bytes_max].map(format_bytes);
        format!("tablets hold {mean} on average, and the largest {max}")
    });
    let split = split_target(keyspace).map(|target| match keyspace.splits_left {
        0 if keyspace.moves_left > 0 => format!("splits to {target} tablets after its moves"),
        0 => format!("splitting to {target} tablets"),
        count => format!("splitting to {target} tablets ({count} not confirmed yet)"),
    });
    let is_too_few = is_fixed(keyspace) && split.is_none() && leaves_nodes_empty(status, keyspace);
    let advice = "has too few tablets to use all nodes; see `treering keyspace set-tablets`";
    [sizes, split, is_too_few.then(|| advice.to_owned())].into_iter().flatten().collect()
}

fn leaves_nodes_empty(status: &StatusResponse, keyspace: &KeyspaceStatus) -> bool {
    let nodes = || status.nodes.iter().filter(|node| node.weight > 0);
    let is_too_few = |factor: u32, node_count| {
        (1..node_count).contains(&(keyspace.tablets.len() * factor as usize))
    };
    is_too_few(keyspace.replicas, nodes().count())
        || keyspace.datacenters.iter().any(|(name, factor)| {
            is_too_few(*factor, nodes().filter(|node| node.datacenter == *name).count())
        })
}
