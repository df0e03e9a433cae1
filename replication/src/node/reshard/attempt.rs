//! The state that the control shard and the tablet shards exchange during resharding.

use crate::base::ids::KeyspaceId;
use crate::protocol::Handover;

/// An attempt to reshard a keyspace.
#[derive(Clone, Debug)]
pub(in crate::node) struct Attempt {
    pub(super) number: u64,
    pub(super) keyspace: KeyspaceId,
    /// Set together with the new routes. Indexed by shard, minus 1.
    pub(super) handovers: Option<Vec<Option<Handover>>>,
}

/// How far a tablet shard has come in the attempt with a number.
#[derive(Clone, Debug, Default)]
pub(in crate::node) enum Progress {
    #[default]
    None,
    /// Its engine has stopped, if it has one.
    Stopped(u64, Option<Handover>),
    /// Its new engine is running.
    Done(u64),
}
