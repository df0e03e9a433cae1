//! The part of the cluster state that follows the released fields in an encoding.
//!
//! Versions up to 0.2.0 cannot act on it, so they reject an encoding that has one. A state whose
//! extension is empty is encoded as in those versions.

use super::split::Splits;
use super::{ChangeRetention, Cluster, ClusterVersion, Keyspace, ReplicaLimits};
use crate::base::ids::{KeyspaceId, NodeId};
use crate::base::into_map::IntoMap;
use crate::base::planted::{Bug, planted};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default, Deserialize, PartialEq, Serialize)]
pub(super) struct Extension {
    excluded: BTreeMap<KeyspaceId, BTreeSet<NodeId>>,
    maintenance: BTreeSet<NodeId>,
    /// Whether the cluster version is at least 3.
    is_versioned: bool,
    retentions: BTreeMap<KeyspaceId, ChangeRetention>,
    splits: BTreeMap<KeyspaceId, Splits>,
    /// The cluster version if it is above 3. The framing stores it.
    #[serde(skip)]
    pub(super) version: Option<ClusterVersion>,
    /// The framing stores them, and only together with `version`.
    #[serde(skip)]
    pub(super) limits: BTreeMap<KeyspaceId, ReplicaLimits>,
}

impl Cluster {
    pub(super) fn extension(&self) -> Option<Extension> {
        let excluding = self.keyspaces().filter(|(_, keyspace)| !keyspace.excluded.is_empty());
        let split = self.keyspaces().filter(|(_, it)| it.splits != Splits::default());
        let limited = self.keyspaces().filter(|(_, it)| !it.limits.is_empty());
        let extension = Extension {
            limits: limited.map(|(id, it)| (id, it.limits.clone())).into_map(),
            excluded: excluding.map(|(id, keyspace)| (id, keyspace.excluded.clone())).into_map(),
            maintenance: self.maintenance.clone(),
            is_versioned: self.version >= ClusterVersion::V3,
            version: Some(self.version).filter(|it| {
                *it > ClusterVersion::V3
                    || *it == ClusterVersion::V3 && planted(Bug::VersionStoredEarly)
            }),
            retentions: self
                .keyspaces()
                .filter_map(|(id, it)| Some((id, it.retention?)))
                .into_map(),
            splits: split.map(|(id, it)| (id, it.splits.clone())).into_map(),
        };
        (extension != Extension::default()).then_some(extension)
    }

    /// Sets a decoded extension, or returns why it is invalid.
    pub(super) fn set_extension(&mut self, mut extension: Extension) -> Result<(), String> {
        self.maintenance = extension.maintenance;
        let released = if extension.is_versioned { ClusterVersion::V3 } else { ClusterVersion::V1 };
        self.version = extension.version.unwrap_or(released);
        for (id, keyspace) in &mut self.keyspaces {
            let excluded = extension.excluded.remove(id).unwrap_or_default();
            let retention = extension.retentions.remove(id);
            let splits = extension.splits.remove(id).unwrap_or_default();
            let limits = extension.limits.remove(id).unwrap_or_default();
            if !splits.is_valid(&keyspace.settings, self.epoch) {
                return Err(format!("invalid splits of keyspace {id}"));
            }
            if keyspace.excluded != excluded
                || keyspace.retention != retention
                || keyspace.splits != splits
                || keyspace.limits != limits
            {
                let keyspace = Keyspace::make_mut(keyspace);
                (keyspace.excluded, keyspace.retention) = (excluded, retention);
                (keyspace.splits, keyspace.limits) = (splits, limits);
            }
        }
        Ok(())
    }
}
