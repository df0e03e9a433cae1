//! The entries of the metadata log.

use crate::state::{Change, Outcome};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::Cursor;
use std::sync::Arc;
use treering_archive::cluster::Record;
use treering_replication::autoscale::{ConfigChange, Update};
use treering_replication::base::ids::NodeId;
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{
    ClusterVersion, Command, Feature, FeatureCommand, HealingCommand, ReplicaSwap,
};

openraft::declare_raft_types!(
    /// The openraft types of a log without batched entries, as 0.1.0 reads it.
    pub TypeConfig:
        D = Change,
        R = Outcome,
);

openraft::declare_raft_types!(
    /// The openraft types of the metadata log.
    pub(crate) LogTypes:
        D = Payload,
        R = Outcome,
);

/// The application data of a log entry. [`Payload::feature`] lists what each variant requires.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Payload {
    /// Progress reports of tablet migrations, applied in order.
    Reports(Vec<Command>),
    /// Replica swaps that balance load.
    Swaps(Vec<ReplicaSwap>),
    /// A new state of the autoscaler, which applies only if it was appended in `term`.
    Autoscale { term: u64, update: Box<Update> },
    /// New settings for the autoscaler. It is only proposed: the leader appends an update instead.
    ConfigureAutoscale(ConfigChange),
    /// Removes dead nodes at once, and lowers the replication factors that no longer fit.
    Recover(BTreeSet<NodeId>),
    /// Changes the exclusions or a maintenance mode.
    Heal(HealingCommand),
    /// Configures change streams or splits.
    Feature(FeatureCommand),
    /// A new record of the archive, which applies only if it has the next revision.
    Archive(Arc<Record>),
    /// The founder's join, which gives the default keyspace `tablets`, and the cluster `version`.
    FirstJoin {
        join: Change,
        tablets: Tablets,
        #[serde(default)]
        version: ClusterVersion,
    },
    /// Raises the cluster version. See [`Payload::raise`].
    Raise(ClusterVersion),
    /// One change, encoded as in 0.1.0.
    #[serde(untagged)]
    Change(Change),
}

impl Payload {
    /// Returns the entry that raises the cluster version, as the first release with it encodes it.
    pub(crate) fn raise(version: ClusterVersion) -> Payload {
        match version {
            ClusterVersion::V3 => Payload::Feature(FeatureCommand::ExtendRaft),
            _ => Payload::Raise(version),
        }
    }

    /// Returns the feature without which a node cannot apply this entry.
    pub(crate) fn feature(&self) -> Option<Feature> {
        Some(match self {
            Payload::Reports(_) => Feature::BatchedReports,
            Payload::Swaps(_) => Feature::Balancing,
            Payload::Autoscale { .. } | Payload::ConfigureAutoscale(_) => Feature::Autoscaling,
            Payload::Recover(_) => Feature::RaftKeyspaces,
            Payload::Heal(_) => Feature::Healing,
            Payload::Feature(command) => command.feature(),
            Payload::Archive(_) => Feature::Archive,
            Payload::Change(Change::Command(Command::CreateKeyspace(settings)))
                if settings.uses_consensus() =>
            {
                Feature::RaftKeyspaces
            }
            // The first 2 are appended only once every node supports their version.
            Payload::FirstJoin { .. } | Payload::Raise(_) | Payload::Change(_) => return None,
        })
    }
}
