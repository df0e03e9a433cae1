//! The difference between two cluster states, so that saving a change costs about as many bytes as
//! the change itself.
//!
//! A delta has the framing of the `encoding` module, with the prefix `version u8 = 1`. Its
//! extension is that of the new state, in full.

use super::{Cluster, Keyspace, Settings, Tablet, encoding};
use crate::base::error::{Error, Result};
use crate::base::ids::{Epoch, KeyspaceId, NodeId, TabletId};
use crate::placement::{NodeSpec, Placement, ReplicationFactor};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

const VERSION: u8 = 1;

#[derive(Deserialize, Serialize)]
struct Delta {
    base_epoch: Epoch,
    epoch: Epoch,
    last_node: u64,
    last_keyspace: u32,
    nodes: MapDelta<NodeSpec>,
    adopted: MapDelta<Epoch>,
    keyspaces: Vec<(KeyspaceId, KeyspaceDelta)>,
}

/// The changed entries of a map. `None` removes an entry.
type MapDelta<T> = Vec<(NodeId, Option<T>)>;

#[derive(Deserialize, Serialize)]
enum KeyspaceDelta {
    Dropped,
    Replaced(Arc<Keyspace>),
    Changed {
        settings: Option<Settings>,
        goal: Option<Arc<Placement>>,
        old_factor: Option<ReplicationFactor>,
        tablets: Vec<(TabletId, Tablet)>,
    },
}

impl Cluster {
    /// Encodes the changes that turn `base` into this state, for [`Cluster::apply_delta`].
    ///
    /// # Cost
    /// Keyspaces that the two states share are skipped; the others are compared tablet by tablet.
    pub fn encode_delta(&self, base: &Cluster) -> Vec<u8> {
        let dropped = base.keyspaces.keys().filter(|id| !self.keyspaces.contains_key(id));
        let dropped = dropped.map(|id| (*id, KeyspaceDelta::Dropped));
        let changed = self.keyspaces.iter().filter(|(id, _)| !self.has_same_keyspace(base, **id));
        let changed = changed.map(|(id, new)| (*id, diff_keyspace(base.keyspaces.get(id), new)));
        let delta = Delta {
            base_epoch: base.epoch,
            epoch: self.epoch,
            last_node: self.last_node,
            last_keyspace: self.last_keyspace,
            nodes: diff_map(&base.nodes, &self.nodes),
            adopted: diff_map(&base.adopted, &self.adopted),
            keyspaces: dropped.chain(changed).collect(),
        };
        encoding::encode(&[VERSION], &delta, self.extension())
    }

    /// Applies the output of [`Cluster::encode_delta`] to the state that was its base.
    ///
    /// # Errors
    /// [`Error::Malformed`] if the delta is corrupt, has a newer format or has another base. The
    /// state is consumed, because it may be partly updated.
    pub fn apply_delta(self, bytes: &[u8]) -> Result<Cluster> {
        self.patch(bytes, Epoch::eq)
    }

    /// Like [`Cluster::apply_delta`], but this state may be newer than the base. The result can
    /// then be wrong, so the caller must verify it.
    pub(crate) fn apply_overlapping_delta(self, bytes: &[u8]) -> Result<Cluster> {
        self.patch(bytes, Epoch::le)
    }

    fn patch(mut self, bytes: &[u8], accepts_base: fn(&Epoch, &Epoch) -> bool) -> Result<Cluster> {
        let (delta, extension): (Delta, _) =
            encoding::decode(&[VERSION], bytes).map_err(malformed)?;
        if !accepts_base(&delta.base_epoch, &self.epoch) {
            let (expected, actual) = (delta.base_epoch.0, self.epoch.0);
            return Err(malformed(format!("it applies to epoch {expected}, not {actual}")));
        }
        self.epoch = delta.epoch;
        self.last_node = delta.last_node;
        self.last_keyspace = delta.last_keyspace;
        patch_map(&mut self.nodes, delta.nodes);
        patch_map(&mut self.adopted, delta.adopted);
        for (id, change) in delta.keyspaces {
            self.patch_keyspace(id, change)
                .ok_or_else(|| malformed(format!("invalid tablets of {id}")))?;
        }
        self.set_extension(extension).map_err(malformed)?;
        Ok(self)
    }

    /// Returns `None` if the result is not a valid keyspace.
    fn patch_keyspace(&mut self, id: KeyspaceId, change: KeyspaceDelta) -> Option<()> {
        let is_valid = match change {
            KeyspaceDelta::Dropped => self.keyspaces.remove(&id).is_some(),
            KeyspaceDelta::Replaced(keyspace) => {
                let is_valid = keyspace.is_valid();
                self.keyspaces.insert(id, keyspace);
                is_valid
            }
            KeyspaceDelta::Changed { settings, goal, old_factor, tablets } => {
                let keyspace = Keyspace::make_mut(self.keyspaces.get_mut(&id)?);
                keyspace.old_factor = old_factor;
                if let Some(settings) = settings {
                    keyspace.settings = settings;
                }
                if let Some(goal) = goal {
                    keyspace.goal = goal;
                }
                for (tablet_id, tablet) in tablets {
                    let slot = keyspace
                        .tablets
                        .get_mut(tablet_id.0 as usize)
                        .filter(|_| tablet.is_valid())?;
                    *slot = tablet;
                }
                keyspace.has_matching_counts()
            }
        };
        is_valid.then_some(())
    }
}

fn malformed(detail: impl Into<String>) -> Error {
    Error::malformed("cluster delta", detail)
}

fn diff_keyspace(old: Option<&Arc<Keyspace>>, new: &Arc<Keyspace>) -> KeyspaceDelta {
    let Some(old) = old.filter(|old| old.tablets.len() == new.tablets.len()) else {
        return KeyspaceDelta::Replaced(Arc::clone(new));
    };
    let tablets = new.tablets().filter(|(id, tablet)| old.tablet(*id) != *tablet);
    KeyspaceDelta::Changed {
        settings: (old.settings != new.settings).then(|| new.settings.clone()),
        goal: (old.goal != new.goal).then(|| Arc::clone(&new.goal)),
        old_factor: new.old_factor.clone(),
        tablets: tablets.map(|(id, tablet)| (id, tablet.clone())).collect(),
    }
}

fn diff_map<T: Clone + Eq>(old: &BTreeMap<NodeId, T>, new: &BTreeMap<NodeId, T>) -> MapDelta<T> {
    let removed = old.keys().filter(|id| !new.contains_key(id)).map(|id| (*id, None));
    let changed = new.iter().filter(|(id, value)| old.get(id) != Some(value));
    removed.chain(changed.map(|(id, value)| (*id, Some(value.clone())))).collect()
}

fn patch_map<T>(map: &mut BTreeMap<NodeId, T>, delta: MapDelta<T>) {
    for (id, value) in delta {
        match value {
            Some(value) => map.insert(id, value),
            None => map.remove(&id),
        };
    }
}
