//! The state of a replica that its leadership reads.

use crate::raft::consensus::config::Config;
use crate::raft::state::layout::{Applied, Inherited};
use crate::raft::state::resident::Resident;

#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct ReplicaView<'a> {
    pub(in crate::raft) config: &'a Config,
    /// The entries whose write has been issued.
    pub(in crate::raft) applied: &'a Applied,
    /// The entries whose write has succeeded.
    pub(in crate::raft) visible: &'a Applied,
    /// It corresponds to `applied`.
    pub(in crate::raft) resident: &'a Resident,
    pub(in crate::raft) inherited: &'a Inherited,
    /// When the replica applied the start of the current generation of receipts, or later.
    pub(in crate::raft) generation_since_us: u64,
    /// The replica's data is complete and not known to be corrupt.
    pub(in crate::raft) is_intact: bool,
}
