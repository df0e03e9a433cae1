//! Keeps a node that has an identity in its cluster, across restarts and address changes.
//!
//! | module | purpose |
//! | --- | --- |
//! | `copy_check` | Detects at startup that the data directory is a copy. |
//! | `rebuild` | Sets a stale copy aside, so that the node can join again. |
//! | `peer_discovery` | Finds the addresses of peers while there is no metadata leader. |

pub(crate) mod copy_check;
pub mod peer_discovery;
pub(crate) mod rebuild;
