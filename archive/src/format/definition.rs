//! The settings of a keyspace, as archives and cluster backups store them.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use treering_client::proto::{ChangeRetention, KeyspaceStatus};

/// The settings of a keyspace.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are those of `KeyspaceStatus`")]
pub struct Definition {
    /// The ID in the original cluster, or `None` if a node of version 0.1.0 reported the keyspace.
    pub id: Option<u32>,
    pub name: String,
    pub engine: String,
    /// The replication factor, or 0 if it is set per datacenter.
    pub replicas: u32,
    pub datacenters: BTreeMap<String, u32>,
    pub tablets: u32,
    /// The operator has turned automatic splits off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_fixed_tablets: bool,
    pub last_writer_wins: bool,
    pub sloppy: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change_retention: Option<Retention>,
}

/// The settings of a keyspace's change stream.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are those of `ChangeRetention`")]
pub struct Retention {
    pub keep_ms: u64,
    pub bytes_max: u64,
    pub old_values: bool,
}

impl Retention {
    /// Creates the settings from their fields.
    pub fn new(keep_ms: u64, bytes_max: u64, old_values: bool) -> Retention {
        Retention { keep_ms, bytes_max, old_values }
    }

    /// Converts the settings for a request.
    pub fn to_proto(self) -> ChangeRetention {
        let Retention { keep_ms, bytes_max, old_values } = self;
        ChangeRetention { keep_ms, bytes_max, old_values }
    }
}

impl Definition {
    /// Returns the settings in a status.
    pub fn of(status: &KeyspaceStatus) -> Definition {
        // Nodes up to version 0.2.0 report no first count.
        let can_split = status.first_tablets > 0 && matches!(&*status.engine, "quorum" | "raft");
        Definition {
            id: status.id,
            name: status.name.clone(),
            engine: status.engine.clone(),
            replicas: status.replicas,
            datacenters: status.datacenters.clone().into_iter().collect(),
            tablets: status.tablets.len() as u32,
            has_fixed_tablets: can_split && !status.splits_automatically,
            last_writer_wins: status.last_writer_wins,
            sloppy: status.sloppy,
            change_retention: status
                .change_retention
                .map(|it| Retention::new(it.keep_ms, it.bytes_max, it.old_values)),
        }
    }

    /// Returns true if each node has its own entries.
    pub fn is_local(&self) -> bool {
        self.engine == "local"
    }

    /// Returns true if each tablet is a Raft group.
    pub fn is_raft(&self) -> bool {
        self.engine == "raft"
    }

    /// Returns false if `other` is known to be another keyspace of the same name.
    pub fn can_be(&self, other: &Definition) -> bool {
        // A cluster that reports no IDs cannot split tablets.
        self.id.zip(other.id).map_or(self.tablets == other.tablets, |(one, other)| one == other)
            && (&self.engine, self.last_writer_wins) == (&other.engine, other.last_writer_wins)
    }
}
