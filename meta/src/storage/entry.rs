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
use treering_replication::cluster::{Command, FeatureCommand, HealingCommand, ReplicaSwap};

openraft::declare_raft_types!(
    /// The openraft types of a log without batched entries, as nodes of protocol 0 read it.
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

/// The application data of a log entry.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Payload {
    /// Progress reports of tablet migrations, applied in order. Requires protocol 1 on every node.
    Reports(Vec<Command>),
    /// Replica swaps that balance load. Requires protocol 3 on every node.
    Swaps(Vec<ReplicaSwap>),
    /// A new state of the autoscaler, which applies only if it was appended in `term`. Requires
    /// protocol 3 on every node.
    Autoscale { term: u64, update: Box<Update> },
    /// New settings for the autoscaler. It is only proposed: the leader appends an update instead.
    ConfigureAutoscale(ConfigChange),
    /// Removes dead nodes at once, and lowers the replication factors that no longer fit. Requires
    /// protocol 4 on every node.
    Recover(BTreeSet<NodeId>),
    /// Changes the exclusions or a maintenance mode. Requires protocol 5 on every live node.
    Heal(HealingCommand),
    /// Enables or configures the features of keyspaces that 0.2.0 lacks. Requires protocol 6 on
    /// every node.
    Feature(FeatureCommand),
    /// A new record of the archive, which applies only if it has the next revision. Requires
    /// extended Raft, and thus protocol 6 on every node.
    Archive(Arc<Record>),
    /// The founder's join, which gives the default keyspace `tablets`. A node that joins with an
    /// earlier version receives a snapshot instead.
    FirstJoin { join: Change, tablets: Tablets },
    /// One change, encoded as in protocol 0.
    #[serde(untagged)]
    Change(Change),
}
