//! Guards [`Cluster::has_extended_raft`], which is never true while a member may run 0.2.0.
//!
//! Such a node could not apply the logs of its Raft groups. Unlike for healing, a node that is down
//! therefore counts as older until it has reported its version to the current leader.

use crate::base::error::MetaError;
use crate::net::peers::EXTENDED_RAFT_PROTOCOL;
use crate::state::{Change, MetaState};
use treering_replication::cluster::{Cluster, Keyspace};

/// Other nodes recognize the refusal by this text, so it is part of the peer protocol.
const UNSUPPORTED: &str = "tablet splits, the archive, DynamoDB tables and change streams require \
    every node to run a version later than 0.2.0, and some are down or older; start or upgrade \
    them";

pub(crate) fn unsupported() -> MetaError {
    MetaError::Refused(UNSUPPORTED.to_owned())
}

pub(crate) fn is_unsupported(error: &MetaError) -> bool {
    matches!(error, MetaError::Refused(reason) if reason == UNSUPPORTED)
}

/// Refuses the join of a node of version `protocol` if it could not read `state`.
pub(crate) fn check_join(
    state: &MetaState,
    change: &Change,
    protocol: u32,
) -> Result<(), MetaError> {
    let is_readable = protocol >= EXTENDED_RAFT_PROTOCOL || !state.cluster.has_extended_raft();
    match change {
        Change::Join { ticket, .. } if !is_readable && !state.tickets.contains_key(ticket) => {
            let reason = "the cluster uses tablet splits, fixed tablet counts or features of the \
                raft engine that require a version later than 0.2.0, and the joining node is \
                older; upgrade that node";
            Err(MetaError::Refused(reason.to_owned()))
        }
        _ => Ok(()),
    }
}

/// Returns whether two states have the same keyspaces, with the same features and tablet counts.
pub(crate) fn have_same_keyspaces(one: &Cluster, other: &Cluster) -> bool {
    let features = |(id, it): (_, &Keyspace)| {
        (
            id,
            it.change_retention(),
            it.first_tablets(),
            it.settings().tablets,
            it.splits_automatically(),
        )
    };
    one.has_extended_raft() == other.has_extended_raft()
        && one.keyspaces().map(features).eq(other.keyspaces().map(features))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::peers::{PROTOCOL, RAFT_PROTOCOL};
    use crate::state::generation::Generation;
    use crate::state::raft_keyspaces::tests::{join, state_with};
    use crate::state::recovered::recovered;
    use crate::{Outcome, decode, default_settings, encode};
    use treering_replication::base::ids::NodeId;
    use treering_replication::base::token::Tablets;
    use treering_replication::cluster::{ChangeRetention, Command, FeatureCommand, RAFT, Settings};
    use treering_replication::placement::ReplicationFactor::Total;

    #[test]
    fn earlier_version_can_join_only_until_raft_is_extended() {
        let mut state = state_with(RAFT, 1);
        assert!(check_join(&state, &join(9, None), RAFT_PROTOCOL).is_ok());
        assert_eq!(state.apply_feature(&FeatureCommand::ExtendRaft), Outcome::Done);
        assert!(check_join(&state, &join(9, None), RAFT_PROTOCOL).is_err());
        assert!(check_join(&state, &join(9, None), PROTOCOL).is_ok());
    }

    #[test]
    fn joins_grow_the_keyspaces_of_tables_once_raft_is_extended() {
        for (name, engine, is_extended, factor) in [
            ("dynamodb", RAFT, true, 3),
            ("dynamodb-shop", RAFT, true, 3),
            ("dynamodb", RAFT, false, 1),
            ("dynamodb", "quorum", true, 1),
            ("dynamodbs", RAFT, true, 1),
        ] {
            let mut state = state_with(RAFT, 1);
            let settings = Settings { engine: engine.to_owned(), ..default_settings(name, 1) };
            state.apply(&Change::Command(Command::CreateKeyspace(settings)));
            if is_extended {
                state.apply_feature(&FeatureCommand::ExtendRaft);
            }
            for id in 2..=4 {
                assert_eq!(state.apply(&join(id, None)), Outcome::Node(NodeId(id)));
            }
            let keyspace = state.cluster.keyspace(state.cluster.find_keyspace(name).unwrap());
            assert_eq!(keyspace.unwrap().settings().factor, Total(factor), "{name}, {engine}");
        }
    }

    #[test]
    fn snapshots_and_recoveries_neither_lose_nor_add_features() {
        let mut state = state_with(RAFT, 3);
        let id = state.cluster.find_keyspace("locks").unwrap();
        let keep_changes = FeatureCommand::KeepChanges(id, Some(ChangeRetention::new(5000)));
        state.apply(&Change::Command(Command::CreateKeyspace(default_settings("wide", 3))));
        let (id, count) =
            (state.cluster.find_keyspace("wide").unwrap(), Tablets::new(512).unwrap());
        let split = FeatureCommand::SetTablets { id, count, is_fixed: Some(true) };
        for command in [None, Some(FeatureCommand::ExtendRaft), Some(keep_changes), Some(split)] {
            if let Some(command) = command {
                let before = state.cluster.clone();
                assert_eq!(state.apply_feature(&command), Outcome::Done);
                assert!(!have_same_keyspaces(&before, &state.cluster));
            }
            let recover = |it| recovered(state.clone(), &[2, 3].map(NodeId).into(), it).unwrap();
            let snapshot = decode(&encode(&state)).unwrap();
            for copy in [snapshot, recover(None), recover(Some(Generation(1001)))] {
                assert!(have_same_keyspaces(&copy.cluster, &state.cluster));
            }
        }
    }
}
