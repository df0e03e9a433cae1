//! Prints a sample replica placement. Then, for several cluster layouts and node changes, prints
//! how many replicas must be copied and how long the placement takes to compute.
//!
//! The unit of placement is the tablet, a fixed range of the token ring.
//!
//! ```text
//! cargo run --profile dist -p treering-scenarios --all-features --bin ring
//! ```

use std::collections::BTreeMap;
use std::time::Instant;
use treering_replication::base::ids::NodeId;
use treering_replication::base::token::Tablets;
use treering_replication::placement::{
    NodeSpec, Placement, ReplicationFactor, Request, Shares, place,
};

type BoxError = Box<dyn std::error::Error>;

/// Returns `node_count` nodes. Every fifth node has twice the weight of the others.
fn cluster(node_count: u64, datacenters: u64, racks: u64) -> Vec<NodeSpec> {
    let node = |id: u64| {
        let weight = if id % 5 == 4 { 200 } else { 100 };
        let rack = format!("r{}", id / datacenters % racks);
        NodeSpec::new(NodeId(id), weight, &format!("dc{}", id % datacenters), &rack)
    };
    (0..node_count).map(node).collect()
}

/// Returns the changes to simulate, each with its name and the resulting nodes.
fn node_changes(nodes: &[NodeSpec]) -> Vec<(&'static str, Vec<NodeSpec>)> {
    let last = nodes.len() - 1;
    let with_change = |change: &dyn Fn(&mut Vec<NodeSpec>)| {
        let mut nodes = nodes.to_vec();
        change(&mut nodes);
        nodes
    };
    let new_id = NodeId(1000);
    vec![
        ("initial", nodes.to_vec()),
        ("no change", nodes.to_vec()),
        ("join", with_change(&|nodes| nodes.push(NodeSpec { id: new_id, ..nodes[last].clone() }))),
        ("leave", with_change(&|nodes| drop(nodes.remove(last)))),
        ("drain", with_change(&|nodes| nodes[last].weight = 0)),
        ("replace", with_change(&|nodes| nodes[last].id = new_id)),
        ("weight x2", with_change(&|nodes| nodes[last].weight *= 2)),
        ("other rack", with_change(&|nodes| nodes[last].rack = "r0".to_owned())),
    ]
}

/// Counts the replicas that `next` assigns to nodes that did not hold them in `previous`.
fn copy_count(previous: &Placement, next: &Placement) -> usize {
    let is_new = |(tablet, node): &(_, &NodeId)| !previous.replicas(*tablet).contains(node);
    next.lists()
        .flat_map(|(tablet, list)| list.iter().map(move |node| (tablet, node)))
        .filter(is_new)
        .count()
}

/// Returns a lower bound on the copies for any algorithm: the replicas that nodes lack of their
/// shares, or the replicas on nodes whose share is 0, whichever is larger.
fn copies_lower_bound(
    previous: &Placement,
    nodes: &[NodeSpec],
    factor: &ReplicationFactor,
) -> Result<u32, BoxError> {
    let shares = Shares::of(previous, nodes, factor)?.nodes;
    let lacking =
        shares.iter().map(|share| (share.ideal.floor() as u32).saturating_sub(share.replicas));
    let stranded = shares.iter().filter(|share| share.ideal == 0.0).map(|share| share.replicas);
    Ok(lacking.sum::<u32>().max(stranded.sum()))
}

fn print_table(
    title: &str,
    nodes: &[NodeSpec],
    factor: &ReplicationFactor,
    tablet_count: u32,
) -> Result<(), BoxError> {
    let tablets = Tablets::new(tablet_count)?;
    println!("\n{title}: {} nodes, {tablet_count} tablets, {factor:?}", nodes.len());
    println!(
        "{:<12} {:>8} {:>8} {:>8} {:>8} {:>8}",
        "event", "copies", "minimum", "of total", "error", "ms"
    );
    let mut initial: Option<Placement> = None;
    for (event, nodes) in node_changes(nodes) {
        let start = Instant::now();
        let holders = initial.as_ref().map(Placement::holders).unwrap_or_default();
        let request = Request { nodes: &nodes, factor, tablets, holders: &holders };
        let placement = place(&request)?;
        let elapsed_ms = start.elapsed().as_secs_f64() * 1e3;
        let previous = initial.get_or_insert_with(|| placement.clone());
        let copy_count = copy_count(previous, &placement);
        let replica_total = f64::from(tablet_count) * f64::from(factor.replica_count());
        println!(
            "{event:<12} {copy_count:>8} {:>8} {:>7.1}% {:>7.2}% {elapsed_ms:>8.1}",
            copies_lower_bound(previous, &nodes, factor)?,
            copy_count as f64 / replica_total * 100.0,
            Shares::of(&placement, &nodes, factor)?.error_percent_max(),
        );
    }
    Ok(())
}

fn main() -> Result<(), BoxError> {
    let mut nodes = cluster(7, 1, 3);
    let factor = ReplicationFactor::Total(3);
    let tablets = Tablets::new(256)?;
    let mut placement = place(&Request { nodes: &nodes, factor: &factor, tablets, holders: &[] })?;
    println!("{}", Shares::of(&placement, &nodes, &factor)?);
    println!("A new node joins dc0/r1 and n6 is drained. Before rebalancing:");
    nodes.push(NodeSpec::new(NodeId(7), 100, "dc0", "r1"));
    nodes[6].weight = 0;
    println!("{}", Shares::of(&placement, &nodes, &factor)?);
    let holders = &placement.holders();
    placement = place(&Request { nodes: &nodes, factor: &factor, tablets, holders })?;
    println!("After rebalancing:");
    println!("{}", Shares::of(&placement, &nodes, &factor)?);

    let per_datacenter = BTreeMap::from([("dc0".to_owned(), 3), ("dc1".to_owned(), 2)]);
    print_table("one rack", &cluster(4, 1, 1), &factor, 1024)?;
    print_table("three racks", &cluster(9, 1, 3), &factor, 1024)?;
    print_table("five racks", &cluster(25, 1, 5), &factor, 1024)?;
    print_table(
        "two datacenters",
        &cluster(24, 2, 4),
        &ReplicationFactor::PerDatacenter(per_datacenter),
        1024,
    )?;
    print_table("three datacenters", &cluster(64, 3, 5), &ReplicationFactor::Total(5), 4096)?;
    Ok(())
}
