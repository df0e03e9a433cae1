//! Decides whether a set of replicas satisfies a consistency level.
//!
//! The caller supplies a predicate, such as "has acknowledged" or "is reachable". While a tablet (a
//! token range) migrates, a write must satisfy its level in both the old and the new replica set.

use crate::base::ids::NodeId;
use crate::cluster::Feature;
use crate::protocol::EngineContext;
use crate::request::{Level, QuorumMode, RequestError};
use std::collections::BTreeMap;

/// The engine name for a quorum keyspace whose requests are sloppy by default. See [`QuorumMode`].
pub const SLOPPY_QUORUM: &str = "sloppy-quorum";

/// Returns whether substitutes count towards `level`, or an error if the client
/// asked for that and it is impossible.
#[inline]
pub(crate) fn is_sloppy(
    cx: &EngineContext<'_>,
    level: Level,
    mode: QuorumMode,
) -> Result<bool, RequestError> {
    let is_allowed = cx.peers.all_support(Feature::SloppyQuorums);
    match mode {
        QuorumMode::Default => Ok(is_allowed
            && level != Level::Linearizable
            && cx.keyspace().settings().engine == SLOPPY_QUORUM),
        QuorumMode::Strict => Ok(false),
        QuorumMode::Sloppy if level == Level::Linearizable => Err(RequestError::invalid(
            "a sloppy quorum cannot be LINEARIZABLE; use another level, or a strict quorum",
        )),
        QuorumMode::Sloppy if is_allowed => Ok(true),
        QuorumMode::Sloppy => Err(RequestError::invalid(Feature::SloppyQuorums.refusal())),
    }
}

/// Returns how many of `count` replicas the level requires.
pub(crate) fn required_count(level: Level, count: usize) -> usize {
    match level {
        Level::Any => 1,
        Level::Count(required) => usize::from(required),
        Level::All => count,
        Level::Quorum | Level::Linearizable | Level::LocalQuorum | Level::EachQuorum => {
            count / 2 + 1
        }
    }
}

/// Returns true if the replicas that match `predicate` satisfy the level. `datacenter` returns the
/// datacenter of a node, and `local_datacenter` is the coordinator's. The datacenter of a removed
/// node is unknown, so it counts as an unreachable replica in every datacenter.
pub(crate) fn is_reached<'a>(
    level: Level,
    replicas: &[NodeId],
    datacenter: impl Fn(NodeId) -> Option<&'a str>,
    local_datacenter: Option<&str>,
    predicate: impl Fn(NodeId) -> bool,
) -> bool {
    if !matches!(level, Level::LocalQuorum | Level::EachQuorum) {
        return has_required_count(level, replicas, predicate);
    }
    // Per datacenter: the number of replicas, and the number that match `predicate`.
    let mut counts_by_datacenter: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    let mut removed_count = 0;
    for node in replicas {
        match datacenter(*node) {
            Some(name) => {
                let counts = counts_by_datacenter.entry(name).or_default();
                *counts = (counts.0 + 1, counts.1 + usize::from(predicate(*node)));
            }
            None => removed_count += 1,
        }
    }
    let has_quorum =
        |counts: &(usize, usize)| counts.1 >= required_count(level, counts.0 + removed_count);
    match level {
        Level::LocalQuorum => local_datacenter
            .and_then(|local_datacenter| counts_by_datacenter.get(local_datacenter))
            .is_some_and(has_quorum),
        _ => !counts_by_datacenter.is_empty() && counts_by_datacenter.values().all(has_quorum),
    }
}

#[inline]
fn has_required_count(
    level: Level,
    replicas: &[NodeId],
    predicate: impl Fn(NodeId) -> bool,
) -> bool {
    let mut missing_count = required_count(level, replicas.len());
    missing_count == 0
        || replicas.iter().any(|node| {
            missing_count -= usize::from(predicate(*node));
            missing_count == 0
        })
}

/// Evaluates [`is_reached`] with this node as the coordinator.
#[inline]
pub(crate) fn is_satisfied(
    cx: &EngineContext<'_>,
    level: Level,
    replicas: &[NodeId],
    predicate: impl Fn(NodeId) -> bool,
) -> bool {
    match level {
        Level::LocalQuorum | Level::EachQuorum => {
            is_satisfied_by_datacenter(cx, level, replicas, &predicate)
        }
        _ => has_required_count(level, replicas, predicate),
    }
}

#[inline(never)]
fn is_satisfied_by_datacenter(
    cx: &EngineContext<'_>,
    level: Level,
    replicas: &[NodeId],
    predicate: &dyn Fn(NodeId) -> bool,
) -> bool {
    is_reached(level, replicas, |node| cx.datacenter(node), cx.datacenter(cx.node), predicate)
}

/// Returns true if the replicas that match `predicate` intersect every majority, so that together
/// they have every write acknowledged at a quorum. Always false for the per-datacenter levels.
pub(crate) fn intersects_quorums(
    level: Level,
    replicas: &[NodeId],
    predicate: impl Fn(NodeId) -> bool,
) -> bool {
    !matches!(level, Level::LocalQuorum | Level::EachQuorum)
        && replicas.iter().filter(|node| predicate(**node)).count()
            > replicas.len() - required_count(Level::Quorum, replicas.len())
}

/// Rejects a level that the replica set could not satisfy even with all replicas up.
#[inline]
pub(crate) fn check(level: Level, replicas: &[NodeId]) -> Result<(), RequestError> {
    match level {
        Level::Count(0) => {
            Err(RequestError::invalid("consistency level 0 is invalid; use 1 or more replicas"))
        }
        Level::Count(count) if usize::from(count) > replicas.len() => {
            let detail = format!(
                "the level requires {count} replicas, but the keyspace has {}; lower it",
                replicas.len()
            );
            Err(RequestError::invalid(detail))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_two_quorums_intersect() {
        let replicas: Vec<NodeId> = (0..5).map(NodeId).collect();
        for count in 1..=5 {
            let replicas = &replicas[..count];
            let reached = |matching: u32| {
                let predicate = |node: NodeId| matching & (1 << node.0) != 0;
                is_reached(Level::Quorum, replicas, |_| None, None, predicate)
            };
            let quorums: Vec<u32> = (0..1 << count).filter(|set| reached(*set)).collect();
            for a in &quorums {
                assert!(quorums.iter().all(|b| a & b != 0));
            }
        }
    }

    #[test]
    fn datacenters_are_counted_separately() {
        let replicas: Vec<NodeId> = (0..6).map(NodeId).collect();
        let datacenter = |node: NodeId| Some(if node.0 < 3 { "east" } else { "west" });
        let reached = |level, local_datacenter, matching: &[u64]| {
            is_reached(level, &replicas, datacenter, Some(local_datacenter), |node| {
                matching.contains(&node.0)
            })
        };
        assert!(reached(Level::LocalQuorum, "east", &[0, 1]));
        assert!(!reached(Level::LocalQuorum, "west", &[0, 1, 2]));
        assert!(!reached(Level::LocalQuorum, "north", &[0, 1, 2, 3, 4, 5]));
        assert!(reached(Level::EachQuorum, "east", &[0, 1, 3, 4]));
        assert!(!reached(Level::EachQuorum, "east", &[0, 1, 2, 3]));
        assert!(!reached(Level::Quorum, "east", &[0, 1, 2]));
        // Node 0 was removed and may have been in either datacenter.
        let datacenter = |node: NodeId| datacenter(node).filter(|_| node.0 > 0);
        let reached = |level, matching: &[u64]| {
            let predicate = |node: NodeId| matching.contains(&node.0);
            is_reached(level, &replicas, datacenter, Some("east"), predicate)
        };
        assert!(
            reached(Level::LocalQuorum, &[1, 2]) && reached(Level::EachQuorum, &[1, 2, 3, 4, 5])
        );
        assert!(!reached(Level::LocalQuorum, &[1]) && !reached(Level::EachQuorum, &[1, 2, 3, 4]));
        assert!(check(Level::Count(7), &replicas).is_err());
        assert!(check(Level::Count(0), &replicas).is_err());
        assert!(check(Level::Count(6), &replicas).is_ok());
    }
}
