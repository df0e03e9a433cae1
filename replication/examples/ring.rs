//! Prints a sample replica placement. Then, for several cluster layouts and node changes, prints
//! how many replicas must be copied and how long the placement takes to compute.
//!
//! The unit of placement is the tablet, a fixed range of the token ring.
//!
//! `cargo run --release -p treering-replication --example ring`
#![allow(clippy::disallowed_methods, reason = "the example times the placement with a real clock")]

use std::collections::BTreeMap;
use std::time::Instant;
use treering_replication::base::ids::NodeId;
use treering_replication::base::token::Tablets;
use treering_replication::placement::{Node, Placement, ReplicationFactor, Request, Shares, place};

type Failure = Box<dyn std::error::Error>;

/// Returns `node_count` nodes. Every fifth node has twice the weight of the others.
fn cluster(node_count: u64, datacenters: u64, racks: u64) -> Vec<Node> {
    let node = |id: u64| {
        let weight = if id % 5 == 4 { 200 } else { 100 };
        let rack = format!("r{}", id / datacenters % racks);
        Node::new(NodeId(id), weight, &format!("dc{}", id % datacenters), &rack)
    };
    (0..node_count).map(node).collect()
}

/// Returns the changes to simulate, each with its name and the resulting nodes.
fn events(nodes: &[Node]) -> Vec<(&'static str, Vec<Node>)> {
    let last = nodes.len() - 1;
    let changed = |change: &dyn Fn(&mut Vec<Node>)| {
        let mut nodes = nodes.to_vec();
        change(&mut nodes);
        nodes
    };
    let new = NodeId(1000);
    vec![
        ("initial", nodes.to_vec()),
        ("no change", nodes.to_vec()),
        ("join", changed(&|nodes| nodes.push(Node { id: new, ..nodes[last].clone() }))),
        ("leave", changed(&|nodes| drop(nodes.remove(last)))),
        ("drain", changed(&|nodes| nodes[last].weight = 0)),
        ("replace", changed(&|nodes| nodes[last].id = new)),
        ("weight x2", changed(&|nodes| nodes[last].weight *= 2)),
        ("other rack", changed(&|nodes| nodes[last].rack = "r0".to_owned())),
    ]
}

/// Counts the replicas that `next` assigns to nodes that did not hold them in `previous`.
fn copies(before: &Placement, next: &Placement) -> usize {
    let is_new = |(tablet, node): &(_, &NodeId)| !before.replicas(*tablet).contains(node);
    next.lists()
        .flat_map(|(tablet, list)| list.iter().map(move |node| (tablet, node)))
        .filter(is_new)
        .count()
}

/// Returns a lower bound on the copies for any algorithm: the replicas that nodes lack of their
/// shares, or the replicas on nodes whose share is 0, whichever is larger.
fn copies_lower_bound(
    before: &Placement,
    nodes: &[Node],
    factor: &ReplicationFactor,
) -> Result<u32, Failure> {
    let shares = Shares::of(before, nodes, factor)?.nodes;
    let lacking = shares.iter().map(|s| (s.ideal.floor() as u32).saturating_sub(s.replicas));
    let stranded = shares.iter().filter(|s| s.ideal == 0.0).map(|s| s.replicas);
    Ok(lacking.sum::<u32>().max(stranded.sum()))
}

fn print_table(
    title: &str,
    nodes: &[Node],
    factor: &ReplicationFactor,
    tablet_count: u32,
) -> Result<(), Failure> {
    let tablets = Tablets::new(tablet_count)?;
    println!("\n{title}: {} nodes, {tablet_count} tablets, {factor:?}", nodes.len());
    println!(
        "{:<12} {:>8} {:>8} {:>8} {:>8} {:>8}",
        "event", "copies", "minimum", "of total", "error", "ms"
    );
    let mut first: Option<Placement> = None;
    for (event, nodes) in events(nodes) {
        let start = Instant::now();
        let holders = first.as_ref().map(Placement::holders).unwrap_or_default();
        let request = Request { nodes: &nodes, factor, tablets, holders: &holders };
        let placement = place(&request)?;
        let ms = start.elapsed().as_secs_f64() * 1e3;
        let before = first.get_or_insert_with(|| placement.clone());
        let copies = copies(before, &placement);
        let all = f64::from(tablet_count) * f64::from(factor.replica_count());
        println!(
            "{event:<12} {copies:>8} {:>8} {:>7.1}% {:>7.2}% {ms:>8.1}",
            copies_lower_bound(before, &nodes, factor)?,
            copies as f64 / all * 100.0,
            Shares::of(&placement, &nodes, factor)?.error_percent_max(),
        );
    }
    Ok(())
}

fn main() -> Result<(), Failure> {
    let mut nodes = cluster(7, 1, 3);
    let factor = ReplicationFactor::Total(3);
    let tablets = Tablets::new(256)?;
    let mut placement = place(&Request { nodes: &nodes, factor: &factor, tablets, holders: &[] })?;
    println!("{}", Shares::of(&placement, &nodes, &factor)?);
    println!("A new node joins dc0/r1 and n6 is drained. Before rebalancing:");
    nodes.push(Node::new(NodeId(7), 100, "dc0", "r1"));
    nodes[6].weight = 0;
    println!("{}", Shares::of(&placement, &nodes, &factor)?);
    let holders = &placement.holders();
    placement = place(&Request { nodes: &nodes, factor: &factor, tablets, holders })?;
    println!("After rebalancing:");
    println!("{}", Shares::of(&placement, &nodes, &factor)?);

    let both = BTreeMap::from([("dc0".to_owned(), 3), ("dc1".to_owned(), 2)]);
    print_table("one rack", &cluster(4, 1, 1), &factor, 1024)?;
    print_table("three racks", &cluster(9, 1, 3), &factor, 1024)?;
    print_table("five racks", &cluster(25, 1, 5), &factor, 1024)?;
    print_table(
        "two datacenters",
        &cluster(24, 2, 4),
        &ReplicationFactor::PerDatacenter(both),
        1024,
    )?;
    print_table("three datacenters", &cluster(64, 3, 5), &ReplicationFactor::Total(5), 4096)?;
    Ok(())
}
