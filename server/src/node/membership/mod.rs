//! Keeps a node that has an identity in its cluster, across restarts and address changes.
//!
//! | module | purpose |
//! | --- | --- |
//! | `copy_check` | Detects at startup that the data directory is a copy, and plans rebuilds. |
//! | `dispensable` | Decides whether the other nodes can replace the data of a corrupt one. |
//! | `member_file` | Records the node's identity and peers outside its database. |
//! | `rebuild` | Sets stale or corrupt data aside, so that the node can join again. |
//! | `set_aside` | Deletes the corrupt data afterwards. |
//! | `detours` | Reaches a peer through a third node while the direct connection fails. |
//! | `peer_discovery` | Finds the addresses of peers while there is no metadata leader. |

pub(crate) mod copy_check;
pub(crate) mod detours;
pub(crate) mod dispensable;
pub(crate) mod member_file;
pub mod peer_discovery;
pub(crate) mod rebuild;
pub(crate) mod set_aside;
