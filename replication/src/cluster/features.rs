//! The commands and settings of change streams, splits and limits on replicas.

use super::{
    Cluster, ClusterVersion, Command, Feature, Keyspace, Outcome, ReplicaLimits, Settings,
};
use crate::base::error::{Error, Result};
use crate::base::ids::KeyspaceId;
use crate::base::token::Tablets;
use serde::{Deserialize, Serialize};

/// Which changes the change stream of a keyspace retains. This is a stored format.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ChangeRetention {
    /// How long a change is retained.
    pub keep_ms: u64,
    /// The size of one copy of the retained changes. Each tablet gets an equal share, and deletes
    /// its oldest changes early to stay within it.
    pub bytes_max: u64,
    /// Whether each change includes the value that it replaced.
    pub has_old_values: bool,
}

impl ChangeRetention {
    /// Retains up to 16 GiB of changes for `keep_ms`, without old values.
    pub fn new(keep_ms: u64) -> ChangeRetention {
        ChangeRetention { keep_ms, bytes_max: 16 << 30, has_old_values: false }
    }
}

/// An entry of the metadata log that implies cluster version 3.
///
/// The variant and field names are part of the stored JSON format.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum FeatureCommand {
    /// Changes nothing else.
    ExtendRaft,
    /// Creates a keyspace, whose change stream starts with its first write.
    CreateKeyspace(Settings, Option<ChangeRetention>),
    /// Replaces the settings of a keyspace's change stream, or for `None` deletes the stream.
    KeepChanges(KeyspaceId, Option<ChangeRetention>),
    /// Starts or changes the change stream of a keyspace. A setting that is `None` keeps its
    /// current value, or else gets its default.
    AmendChanges {
        /// The keyspace.
        id: KeyspaceId,
        /// See [`ChangeRetention::keep_ms`].
        keep_ms: u64,
        /// See [`ChangeRetention::bytes_max`].
        bytes_max: Option<u64>,
        /// See [`ChangeRetention::has_old_values`].
        has_old_values: Option<bool>,
    },
    /// Like `CreateKeyspace`, but the tablets split only by `SetTablets`.
    CreateFixedKeyspace(Settings, Option<ChangeRetention>),
    /// Splits the tablets of a keyspace, as soon as none of them moves.
    SetTablets {
        /// The keyspace.
        id: KeyspaceId,
        /// The count to reach. The current count cancels the doublings that have not begun, and a
        /// lower one is an error.
        count: Tablets,
        /// Turns automatic splits off or on. `None` keeps the setting.
        is_fixed: Option<bool>,
    },
    /// An automatic split. It is ignored if the keyspace is fixed or is already splitting.
    Split {
        /// The keyspace.
        id: KeyspaceId,
        /// The count for which the split was decided. It is ignored at any other count.
        from: Tablets,
        /// The count to reach.
        to: Tablets,
    },
    /// Replaces the limits on the replicas of some keyspaces.
    #[doc(hidden)]
    Limit(Vec<(KeyspaceId, ReplicaLimits)>),
}

impl FeatureCommand {
    /// Returns the feature that the command uses.
    #[doc(hidden)]
    pub fn feature(&self) -> Feature {
        match self {
            Self::ExtendRaft => Feature::Transactions,
            // Other keyspaces without a stream are created by a `Command`.
            Self::CreateKeyspace(_, None) => Feature::DynamoDb,
            Self::CreateKeyspace(_, Some(_))
            | Self::CreateFixedKeyspace(_, Some(_))
            | Self::KeepChanges(..)
            | Self::AmendChanges { .. } => Feature::ChangeStreams,
            Self::CreateFixedKeyspace(_, None) | Self::SetTablets { .. } | Self::Split { .. } => {
                Feature::Splits
            }
            Self::Limit(_) => Feature::SpaceLimits,
        }
    }
}

impl Keyspace {
    /// Returns the settings of the change stream, if the keyspace has one.
    pub fn change_retention(&self) -> Option<ChangeRetention> {
        self.retention
    }

    fn keep_changes(&mut self, retention: Option<ChangeRetention>) -> Result<()> {
        let Settings { name, engine, .. } = &self.settings;
        let detail = match retention {
            Some(_) if !self.settings.uses_consensus() => {
                format!("requires the raft engine, but keyspace {name:?} uses {engine:?}")
            }
            Some(it) if it.keep_ms == 0 || it.bytes_max == 0 => {
                "its duration and its size must be greater than 0".to_owned()
            }
            _ => {
                self.retention = retention;
                return Ok(());
            }
        };
        Err(Error::invalid_setting("change stream", detail))
    }
}

impl Cluster {
    /// Applies a command, and raises the cluster version to 3. Every node must support that.
    ///
    /// # Errors
    /// As for [`Cluster::apply`]. After an error the state is unchanged.
    pub fn apply_feature(&mut self, command: &FeatureCommand) -> Result<Outcome> {
        let mut next = Cluster { version: self.version.max(ClusterVersion::V3), ..self.clone() };
        let mut outcome = Outcome::Done;
        match command {
            FeatureCommand::ExtendRaft => {}
            FeatureCommand::CreateKeyspace(settings, retention)
            | FeatureCommand::CreateFixedKeyspace(settings, retention) => {
                outcome = next.apply(&Command::CreateKeyspace(settings.clone()))?;
                let keyspace = next.keyspace_mut(KeyspaceId(next.last_keyspace))?;
                keyspace.splits.is_fixed =
                    matches!(command, FeatureCommand::CreateFixedKeyspace(..));
                keyspace.keep_changes(*retention)?;
            }
            &FeatureCommand::SetTablets { id, count, is_fixed } => {
                let splits = &mut next.keyspace_mut(id)?.splits;
                splits.is_fixed = is_fixed.unwrap_or(splits.is_fixed);
                next.start_split(id, count)?;
            }
            &FeatureCommand::Split { id, from, to } => {
                let it = self.keyspace(id)?;
                if it.settings.tablets == from && it.splits_automatically() && !it.is_splitting() {
                    next.start_split(id, to)?;
                }
            }
            FeatureCommand::Limit(limits) => next.set_limits(limits)?,
            FeatureCommand::KeepChanges(id, retention) => {
                next.keyspace_mut(*id)?.keep_changes(*retention)?;
            }
            &FeatureCommand::AmendChanges { id, keep_ms, bytes_max, has_old_values } => {
                let keyspace = next.keyspace_mut(id)?;
                let current = keyspace.retention.unwrap_or(ChangeRetention::new(keep_ms));
                keyspace.keep_changes(Some(ChangeRetention {
                    keep_ms,
                    bytes_max: bytes_max.unwrap_or(current.bytes_max),
                    has_old_values: has_old_values.unwrap_or(current.has_old_values),
                }))?;
            }
        }
        if next != *self {
            next.epoch.0 = self.epoch.0 + 1;
            *self = next;
        }
        Ok(outcome)
    }

    fn start_split(&mut self, id: KeyspaceId, target: Tablets) -> Result<()> {
        self.keyspace_mut(id)?.set_target(target)?;
        self.advance_keyspaces(|other, _| other == id);
        Ok(())
    }

    /// Gives a state that was rebuilt from the serde form of `from` its version and the results of
    /// its feature commands. Doublings that have not begun are cancelled.
    #[doc(hidden)]
    pub fn copy_features(&mut self, from: &Cluster) {
        self.version = from.version;
        for (id, source) in from.keyspaces() {
            if let Ok(keyspace) = self.keyspace_mut(id) {
                keyspace.retention = source.retention;
                keyspace.limits = source.limits.clone();
                keyspace.splits = source.splits.without_target();
            }
        }
    }
}
