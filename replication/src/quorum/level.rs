//! When a consistency level is reached.
//!
//! A pure question over a set of members and what is said of each: who has acknowledged, or who
//! could. While a tablet moves, a write asks it of the old set and of the new one.

use crate::base::ids::NodeId;
use crate::engine::{Level, RequestError};
use std::collections::BTreeMap;

/// Replicas that a level needs of a set, and from where.
pub(super) fn needed(level: Level, count: usize) -> usize {
    match level {
        Level::Any => 1,
        Level::Count(wanted) => usize::from(wanted),
        Level::All => count,
        Level::Quorum | Level::Linearizable | Level::LocalQuorum | Level::EachQuorum => {
            count / 2 + 1
        }
    }
}

/// True if those for whom `holds` says yes are enough. `datacenter` tells where a node stands,
/// `own` is where the coordinator does.
///
/// Of a member that is gone for good nobody knows any more where it stood: it counts as a silent
/// one of every datacenter.
pub(crate) fn is_reached<'a>(
    level: Level,
    members: &[NodeId],
    datacenter: impl Fn(NodeId) -> Option<&'a str>,
    own: Option<&str>,
    holds: impl Fn(NodeId) -> bool,
) -> bool {
    if !matches!(level, Level::LocalQuorum | Level::EachQuorum) {
        return members.iter().filter(|node| holds(**node)).count() >= needed(level, members.len());
    }
    // By datacenter the members, and how many of them hold.
    let mut zones: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    let mut gone = 0;
    for node in members {
        match datacenter(*node) {
            Some(name) => {
                let zone = zones.entry(name).or_default();
                *zone = (zone.0 + 1, zone.1 + usize::from(holds(*node)));
            }
            None => gone += 1,
        }
    }
    let enough = |zone: &(usize, usize)| zone.1 >= needed(level, zone.0 + gone);
    match level {
        Level::LocalQuorum => own.and_then(|own| zones.get(own)).is_some_and(enough),
        _ => !zones.is_empty() && zones.values().all(enough),
    }
}

/// True if those for whom `holds` says yes have a member in common with each majority, so that they
/// know of all that a quorum has taken. Quorums of a datacenter are not asked for here.
pub(super) fn meets_quorums(
    level: Level,
    members: &[NodeId],
    holds: impl Fn(NodeId) -> bool,
) -> bool {
    !matches!(level, Level::LocalQuorum | Level::EachQuorum)
        && members.iter().filter(|node| holds(**node)).count()
            > members.len() - needed(Level::Quorum, members.len())
}

/// Refuses what could never be reached, whoever is up.
pub(super) fn check(level: Level, members: &[NodeId]) -> Result<(), RequestError> {
    match level {
        Level::Count(0) => {
            Err(RequestError::invalid("level 0: at least one replica must have a write or be read"))
        }
        Level::Count(count) if usize::from(count) > members.len() => {
            let detail =
                format!("{count} replicas wanted of {}: the keyspace has no more", members.len());
            Err(RequestError::invalid(detail))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_two_quorums_of_a_set_share_a_member() {
        let members: Vec<NodeId> = (0..5).map(NodeId).collect();
        for count in 1..=5 {
            let members = &members[..count];
            let reached = |holding: u32| {
                let holds = |node: NodeId| holding & (1 << node.0) != 0;
                is_reached(Level::Quorum, members, |_| None, None, holds)
            };
            let quorums: Vec<u32> = (0..1 << count).filter(|set| reached(*set)).collect();
            for a in &quorums {
                assert!(quorums.iter().all(|b| a & b != 0));
            }
        }
    }

    #[test]
    fn datacenters_are_counted_one_by_one() {
        let members: Vec<NodeId> = (0..6).map(NodeId).collect();
        let datacenter = |node: NodeId| Some(if node.0 < 3 { "east" } else { "west" });
        let reached = |level, own, holding: &[u64]| {
            is_reached(level, &members, datacenter, Some(own), |node| holding.contains(&node.0))
        };
        assert!(reached(Level::LocalQuorum, "east", &[0, 1]));
        assert!(!reached(Level::LocalQuorum, "west", &[0, 1, 2]));
        assert!(!reached(Level::LocalQuorum, "north", &[0, 1, 2, 3, 4, 5]));
        assert!(reached(Level::EachQuorum, "east", &[0, 1, 3, 4]));
        assert!(!reached(Level::EachQuorum, "east", &[0, 1, 2, 3]));
        assert!(!reached(Level::Quorum, "east", &[0, 1, 2]));
        // One is gone for good, and may have stood anywhere.
        let datacenter = |node: NodeId| datacenter(node).filter(|_| node.0 > 0);
        let reached = |level, holding: &[u64]| {
            let holds = |node: NodeId| holding.contains(&node.0);
            is_reached(level, &members, datacenter, Some("east"), holds)
        };
        assert!(
            reached(Level::LocalQuorum, &[1, 2]) && reached(Level::EachQuorum, &[1, 2, 3, 4, 5])
        );
        assert!(!reached(Level::LocalQuorum, &[1]) && !reached(Level::EachQuorum, &[1, 2, 3, 4]));
        assert!(check(Level::Count(7), &members).is_err());
        assert!(check(Level::Count(0), &members).is_err());
        assert!(check(Level::Count(6), &members).is_ok());
    }
}
