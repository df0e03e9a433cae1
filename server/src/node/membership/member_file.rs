//! The file `.member`, with which a node finds its cluster when its database is unreadable.
//!
//! It has two lines: a [`Member`] as JSON, and the SHA-256 of that line. The storage engine ignores
//! its name. It is only a copy, which the running node keeps up to date.

use crate::node::identity::Identity;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::Path;
use treering_dataplane::base::directory::replace_file;
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::net::tokens::hash;
use treering_meta::{MetaState, decode, encode};

const NAME: &str = ".member";

/// A node, and the cluster as it last knew it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Member {
    pub(crate) identity: Identity,
    /// The peer addresses of all nodes, including this one.
    pub(crate) addresses: Vec<String>,
    /// The corruption because of which the node has stopped, in order to rejoin.
    pub(crate) corruption: Option<String>,
}

impl Member {
    pub(crate) fn new(identity: Identity, state: &MetaState) -> Member {
        let addresses = state.addresses.values().map(|address| address.peer.clone()).collect();
        Member { identity, addresses, corruption: None }
    }

    /// Returns whether the cluster has other nodes.
    pub(crate) fn has_peers(&self) -> bool {
        self.addresses.len() > 1
    }

    /// Returns `None` if the file is missing or corrupt.
    pub(crate) fn read(data: &Path) -> Option<Member> {
        let text = std::fs::read_to_string(data.join(NAME)).ok()?;
        let (json, checksum) = text.trim_end().split_once('\n')?;
        decode(json.as_bytes()).filter(|_| hash(json) == checksum)
    }

    /// Replaces the file atomically and durably.
    pub(crate) fn write(&self, data: &Path) -> Result<()> {
        let json = String::from_utf8_lossy(&encode(self)).into_owned();
        let (path, text) = (data.join(NAME), format!("{json}\n{}\n", hash(&json)));
        replace_file(&path, text.as_bytes()).map_err(Error::file(&path))
    }

    /// Removes the file if it exists. The caller syncs the directory.
    pub(super) fn remove(data: &Path) -> std::io::Result<()> {
        match std::fs::remove_file(data.join(NAME)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_replication::base::ids::NodeId;

    #[test]
    fn no_changed_byte_yields_another_member() {
        let directory = tempfile::tempdir().unwrap();
        let identity = Identity { cluster: 7, node: NodeId(2), is_founder: false };
        let member = Member { identity, addresses: vec!["a:1".to_owned()], corruption: None };
        member.write(directory.path()).unwrap();
        assert_eq!(Member::read(directory.path()), Some(member));
        let path = directory.path().join(NAME);
        let intact = std::fs::read_to_string(&path).unwrap().into_bytes();
        for offset in 0..intact.len() - 1 {
            let mut bytes = intact.clone();
            bytes[offset] ^= 1;
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(Member::read(directory.path()), None, "{offset}");
        }
    }
}
