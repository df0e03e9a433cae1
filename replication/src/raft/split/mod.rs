//! The split of a group into two children. `docs/internals/raft-splits.md` describes the protocol,
//! and `replica::split` connects these parts to a replica.
//!
//! | module | job |
//! | --- | --- |
//! | `ending` | decides when the leader proposes the parent's last entry |
//! | `tail` | brings a lagging replica to that entry |
//! | `ancestor` | an ended group, which creates its children and then deletes its state |
//! | `held` | keeps the leader's calls until the children can serve them |
//! | `layers` | reads the state that a child has inherited |
//! | `layer_copy` | copies the inherited state that cannot be read in place |

pub(super) mod ancestor;
pub(super) mod ending;
pub(super) mod held;
pub(super) mod layer_copy;
pub(super) mod layers;
pub(super) mod tail;
