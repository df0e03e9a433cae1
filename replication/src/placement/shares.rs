//! A report for operators that compares the replicas each node holds with its fair share.

use super::Limits;
use super::fair_share::fair_shares;
use super::map::Placement;
use super::zones::{NodeSpec, ReplicationFactor, Zones};
use crate::base::error::Result;
use crate::base::ids::NodeId;
use std::collections::HashMap;
use std::fmt;

/// The width of the longest bar in the table, in characters.
const BAR_WIDTH: usize = 24;

/// The actual and ideal number of replicas on one node.
#[derive(Clone, Debug, PartialEq)]
pub struct Share {
    /// The node. If it holds replicas but is not in the node list, its weight is 0 and its
    /// datacenter and rack are empty.
    pub node: NodeSpec,
    /// The number of replicas that the node holds.
    pub replicas: u32,
    /// The number of tablets for which the node is the primary.
    pub primaries: u32,
    /// The node's fair share: proportional to its weight as far as the zone constraints allow.
    /// Placement meets it to within less than 1 replica.
    pub ideal: f64,
    /// The share by weight alone, ignoring racks and the limit of one replica per tablet on a node.
    /// With [`ReplicationFactor::Total`], it also ignores datacenters.
    pub by_weight: f64,
}

impl Share {
    /// Returns the deviation from the ideal share, in percent of that share.
    ///
    /// If the ideal share is 0, the result is 0 for an empty node and infinite otherwise.
    pub fn error_percent(&self) -> f64 {
        let difference = f64::from(self.replicas) - self.ideal;
        if difference == 0.0 {
            return 0.0;
        }
        difference / self.ideal * 100.0
    }

    /// Returns whether the placement constraints make the ideal share differ from the share by
    /// weight.
    pub fn is_constrained(&self) -> bool {
        (self.ideal - self.by_weight).abs() > 1e-9 * self.by_weight.max(1.0)
    }
}

/// The shares of all nodes. `Display` prints them as a table.
#[derive(Clone, Debug, PartialEq)]
pub struct Shares {
    /// The share of each node, sorted by datacenter, rack and id.
    pub nodes: Vec<Share>,
    tablet_count: u32,
    replica_count: u16,
}

impl Shares {
    /// Computes the shares under `placement` of `nodes`, and of any other node that still holds
    /// replicas. `nodes` and `factor` determine the ideal shares.
    ///
    /// # Errors
    /// The same as [`place`](super::place) returns for invalid `nodes` or `factor`.
    pub fn of(
        placement: &Placement,
        nodes: &[NodeSpec],
        factor: &ReplicationFactor,
    ) -> Result<Shares> {
        let zones = Zones::new(nodes, factor)?;
        let tablet_count = placement.tablets().count();
        let mut counts: HashMap<NodeId, (u32, u32)> = HashMap::new();
        for (_, list) in placement.lists() {
            for (position, node) in list.iter().enumerate() {
                let (replicas, primaries) = counts.entry(*node).or_default();
                *replicas += 1;
                *primaries += u32::from(position == 0);
            }
        }
        let ideals: HashMap<NodeId, f64> = zones
            .nodes
            .iter()
            .map(|node| node.id)
            .zip(
                fair_shares(&zones, tablet_count, &Limits::new())
                    .into_iter()
                    .map(|share| share.value()),
            )
            .collect();
        let by_weight = shares_by_weight(nodes, factor, tablet_count, &ideals);
        let mut shares = Vec::new();
        for node in nodes {
            let (replicas, primaries) = counts.remove(&node.id).unwrap_or_default();
            let ideal = ideals.get(&node.id).copied().unwrap_or(0.0);
            let by_weight = by_weight.get(&node.id).copied().unwrap_or(0.0);
            shares.push(Share { node: node.clone(), replicas, primaries, ideal, by_weight });
        }
        shares.extend(counts.into_iter().map(|(id, (replicas, primaries))| Share {
            node: NodeSpec::new(id, 0, "", ""),
            replicas,
            primaries,
            ideal: 0.0,
            by_weight: 0.0,
        }));
        tiny_sort::stable::sort_by(&mut shares, |a, b| {
            let key = |share: &Share| share.node.id;
            (&a.node.datacenter, &a.node.rack, key(a)).cmp(&(
                &b.node.datacenter,
                &b.node.rack,
                key(b),
            ))
        });
        Ok(Shares { nodes: shares, tablet_count, replica_count: placement.replica_count() })
    }

    /// Returns the largest absolute [`Share::error_percent`] among the nodes that should hold data.
    pub fn error_percent_max(&self) -> f64 {
        let active = self.nodes.iter().filter(|share| share.ideal > 0.0);
        active.map(|share| share.error_percent().abs()).fold(0.0, f64::max)
    }
}

/// Returns the share by weight alone of each node in `eligible`. Weights are compared across the
/// cluster, or within each datacenter if the replication factor is per datacenter.
fn shares_by_weight(
    nodes: &[NodeSpec],
    factor: &ReplicationFactor,
    tablet_count: u32,
    eligible: &HashMap<NodeId, f64>,
) -> HashMap<NodeId, f64> {
    // Returns the group in which weights are compared, and its replication factor.
    let group = |datacenter: &str| match factor {
        ReplicationFactor::Total(count) => (String::new(), *count),
        ReplicationFactor::PerDatacenter(counts) => {
            (datacenter.to_owned(), counts.get(datacenter).copied().unwrap_or(0))
        }
    };
    let mut weights: HashMap<String, u64> = HashMap::new();
    for node in nodes {
        *weights.entry(group(&node.datacenter).0).or_default() += u64::from(node.weight);
    }
    let eligible = nodes.iter().filter(|node| eligible.contains_key(&node.id));
    let shares = eligible.map(|node| {
        let (name, count) = group(&node.datacenter);
        let replicas = f64::from(count) * f64::from(tablet_count);
        (node.id, replicas * f64::from(node.weight) / weights[&name] as f64)
    });
    shares.collect()
}

/// Draws a bar for a fraction from 0 to 1, with a resolution of 1/8 character.
fn bar(fraction: f64) -> String {
    const EIGHTHS: [&str; 8] = ["", "▏", "▎", "▍", "▌", "▋", "▊", "▉"];
    let eighths = (fraction.clamp(0.0, 1.0) * (BAR_WIDTH * 8) as f64).round() as usize;
    format!("{}{}", "█".repeat(eighths / 8), EIGHTHS[eighths % 8])
}

impl fmt::Display for Shares {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = |title: &str, text: fn(&Share) -> &str| {
            let longest = self.nodes.iter().map(|share| text(share).chars().count()).max();
            longest.unwrap_or(0).max(title.len())
        };
        let datacenter_width = width("datacenter", |share| &share.node.datacenter);
        let rack_width = width("rack", |share| &share.node.rack);
        let replicas_max = self.nodes.iter().map(|share| share.replicas).max().unwrap_or(0).max(1);
        writeln!(
            f,
            "{:<datacenter_width$}  {:<rack_width$}  {:>6}  {:>7}  {:>9}  {:>8}  {:>9}   {:>6}",
            "datacenter", "rack", "node", "weight", "primaries", "replicas", "ideal", "error"
        )?;
        let (mut previous_zone, mut has_constrained) = (None, false);
        for share in &self.nodes {
            let zone = (&share.node.datacenter, &share.node.rack);
            let is_same_rack = previous_zone == Some(zone);
            let datacenter = match previous_zone {
                Some((datacenter, _)) if datacenter == zone.0 => "",
                _ => zone.0,
            };
            previous_zone = Some(zone);
            let mark = if share.is_constrained() { "*" } else { " " };
            has_constrained |= share.is_constrained();
            let error = match share.error_percent() {
                error if error.is_finite() => format!("{error:+.1}%"),
                _ => "drains".to_owned(),
            };
            let row = format!(
                "{datacenter:<datacenter_width$}  {:<rack_width$}  {:>6}  {:>7}  {:>9}  {:>8}  \
                 {:>9.1}{mark}  {error:>6}  {}",
                if is_same_rack { "" } else { zone.1.as_str() },
                share.node.id.to_string(),
                share.node.weight,
                share.primaries,
                share.replicas,
                share.ideal,
                bar(f64::from(share.replicas) / f64::from(replicas_max)),
            );
            writeln!(f, "{}", row.trim_end())?;
        }
        writeln!(
            f,
            "{} tablets x {} replicas on {} nodes; largest error {:.1}%",
            self.tablet_count,
            self.replica_count,
            self.nodes.iter().filter(|share| share.replicas > 0).count(),
            self.error_percent_max()
        )?;
        if has_constrained {
            writeln!(
                f,
                "* not proportional to weight, because of zone spreading or the limit of one \
                 replica per tablet"
            )?;
        }
        Ok(())
    }
}
