//! The consistency options of a request.

use serde::{Deserialize, Serialize};

/// The consistency level: how many replicas must acknowledge a write, or respond to a read, before
/// the client gets a response.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Level {
    /// For writes only: any node may store the write and forward it later, even one that is not a
    /// replica. Reads do not see the write until it has been forwarded.
    Any,
    /// The given number of replicas, from 1 to the replication factor (Dynamo's R or W).
    Count(u8),
    /// A majority of the replicas.
    Quorum,
    /// A majority of the replicas in the datacenter of the node that received the request.
    LocalQuorum,
    /// A majority of the replicas in each datacenter.
    EachQuorum,
    /// Every replica.
    All,
    /// A majority of the replicas, and the key behaves like a single copy. Each read sees the last
    /// write that completed before the read began, and never returns an older value than a previous
    /// read.
    Linearizable,
}

impl Level {
    /// One replica.
    pub const ONE: Level = Level::Count(1);
    /// Two replicas.
    pub const TWO: Level = Level::Count(2);
}

/// Whether substitutes may count towards a request's [`Level`].
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum QuorumMode {
    /// The keyspace's default, which is strict unless its engine is
    /// [`SLOPPY_QUORUM`](crate::quorum::SLOPPY_QUORUM). [`Level::Linearizable`] is always strict.
    #[default]
    Default,
    /// Only replicas count.
    Strict,
    /// Other nodes substitute for unavailable replicas, as in Dynamo's sloppy quorum. A read can
    /// then miss acknowledged writes. Not allowed at [`Level::Linearizable`].
    Sloppy,
}
