//! Protects keyspaces of the `raft` engine from the removal of nodes.
//!
//! The engine recovers a tablet by itself once half of its voters have left the cluster, which can
//! lose acknowledged writes. Only `treering recover` may cause that.
//!
//! Like the limits, the check runs on the leader before it appends an entry.

use crate::state::{Change, MetaState};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{Cluster, Command, Keyspace, Tablet};

/// Returns the keyspaces of the `raft` engine.
pub(crate) fn of(cluster: &Cluster) -> impl Iterator<Item = &Keyspace> {
    cluster.keyspaces().map(|(_, keyspace)| keyspace).filter(|it| it.settings().uses_consensus())
}

/// Returns the node that `change` removes without a drain.
pub(crate) fn dead_node(change: &Change) -> Option<NodeId> {
    match change {
        Change::Command(Command::RemoveNode { node, is_dead: true }) => Some(*node),
        Change::Join { replaces, .. } => *replaces,
        _ => None,
    }
}

/// Returns whether a dead node is a replica of `tablet`, and the other nodes are no majority of its
/// voters.
pub(crate) fn loses_majority(
    cluster: &Cluster,
    tablet: &Tablet,
    is_dead: impl Fn(NodeId) -> bool,
) -> bool {
    tablet.members().all().any(&is_dead)
        && tablet.has_lost_majority(|node| cluster.node(node).is_some() && !is_dead(node))
}

/// Checks a join or a removal. Returns the error message.
pub(crate) fn check(state: &MetaState, change: &Change) -> Result<(), String> {
    let cluster = &state.cluster;
    if matches!(change, Change::Join { ticket, .. } if state.tickets.contains_key(ticket)) {
        // A retried join changes nothing.
        return Ok(());
    }
    // Applying the change reports an unknown node.
    let Some(dead) = dead_node(change).filter(|node| cluster.node(*node).is_some()) else {
        return Ok(());
    };
    for keyspace in of(cluster) {
        let is_lost = |(_, tablet): &(_, &Tablet)| loses_majority(cluster, tablet, |it| it == dead);
        let count = keyspace.tablets().filter(is_lost).count();
        if count > 0 {
            let is_replaced = matches!(change, Change::Join { .. });
            return Err(format!(
                "without node {id}, {count} tablets of the raft keyspace {:?} would lose the \
                 majority of their voters, and possibly acknowledged writes. Start the node again, \
                 or wait until its tablets have moved. If it is permanently lost, run `treering \
                 recover --dead {id}`{}",
                keyspace.settings().name,
                if is_replaced { ", and then join without --replace" } else { "" },
                id = dead.0,
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{Address, Outcome, default_settings};
    use treering_replication::base::token::Tablets;
    use treering_replication::cluster::{RAFT, Settings};

    pub(crate) fn join(ticket: u64, replaces: Option<u64>) -> Change {
        let (datacenter, rack) = ("dc1".to_owned(), "rack1".to_owned());
        let address = Address { peer: ticket.to_string(), ..Address::default() };
        let replaces = replaces.map(NodeId);
        Change::Join { ticket, address, weight: 100, datacenter, rack, replaces }
    }

    fn remove(node: u64) -> Change {
        Change::Command(Command::RemoveNode { node: NodeId(node), is_dead: true })
    }

    /// Returns a cluster with the nodes 1 to `count`, and the keyspace "locks" on all of them.
    pub(crate) fn state_with(engine: &str, count: u16) -> MetaState {
        let (engine, tablets) = (engine.to_owned(), Tablets::new(2).unwrap());
        let settings = Settings { engine, tablets, ..default_settings("locks", count) };
        let mut changes = vec![Change::Found { id: 1, name: "forest".to_owned() }];
        changes.extend((1..=count).map(|ticket| join(ticket.into(), None)));
        changes.push(Change::Command(Command::CreateKeyspace(settings)));
        let mut state = MetaState::default();
        for change in &changes {
            assert!(!matches!(state.apply(change), Outcome::Refused(_)));
        }
        state
    }

    #[test]
    fn half_of_the_voters_cannot_be_removed_or_replaced() {
        for change in [remove(2), join(9, Some(2))] {
            let error = check(&state_with(RAFT, 2), &change).unwrap_err();
            assert!(error.contains("2 tablets") && error.contains("recover --dead 2"), "{error}");
            assert_eq!(check(&state_with(RAFT, 3), &change), Ok(()));
            assert_eq!(check(&state_with("quorum", 2), &change), Ok(()));
        }
    }

    #[test]
    fn voter_that_was_removed_earlier_still_counts_as_lost() {
        let mut state = state_with(RAFT, 3);
        assert_eq!(state.apply(&join(9, Some(3))), Outcome::Node(NodeId(4)));
        assert!(check(&state, &join(10, Some(2))).is_err());
        assert_eq!(check(&state, &join(9, Some(3))), Ok(()), "a retry was refused");
        assert_eq!(check(&state, &join(10, Some(4))), Ok(()), "node 4 is not a voter yet");
    }
}
