//! The names of the most recently dropped keyspaces, for error messages.
//!
//! They have a lock of their own, because that of the version set is held during manifest writes,
//! for which an asynchronous read must not wait.

use crate::base::key::KeyspaceId;
use parking_lot::Mutex;
use std::collections::VecDeque;

const NAMES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct DroppedNames {
    /// Oldest first.
    names: Mutex<VecDeque<(KeyspaceId, String)>>,
}

impl DroppedNames {
    pub(super) fn insert(&self, id: KeyspaceId, name: String) {
        let mut names = self.names.lock();
        if names.len() == NAMES_MAX {
            names.pop_front();
        }
        names.push_back((id, name));
    }

    /// Returns the name of a dropped keyspace, or else a description of its id.
    pub(crate) fn get(&self, id: KeyspaceId) -> String {
        let names = self.names.lock();
        let name = names.iter().rfind(|(dropped, _)| *dropped == id);
        name.map_or_else(|| format!("number {}", id.0), |(_, name)| name.clone())
    }
}
