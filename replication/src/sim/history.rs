//! The history of client operations and their outcomes, which the checkers verify.

use crate::request::Level;
use std::collections::BTreeSet;

/// The unique id of a write. It is also the value that is written.
pub type WriteId = u64;

/// The access pattern of a key, which determines the guarantees that are checked for it.
#[derive(Clone, Copy, Debug, Eq, PartialEq, PartialOrd, Ord)]
pub enum WorkloadKind {
    /// Reads and writes at `QUORUM` with causal contexts. A write either replaces the values that
    /// its client read, or adds a sibling.
    Values,
    /// Reads and writes at `LINEARIZABLE`.
    Register,
    /// An add-only set, written at weak consistency levels. Each write adds a sibling to 2 keys of
    /// one partition atomically, and a scan reads both keys.
    Bag,
    /// Overwrites at `QUORUM`. Writes have no causal context and replace the current value.
    Over,
    /// Writes with a short TTL.
    Brief,
    /// Reads and writes in a last-writer-wins keyspace.
    Last,
    /// Like `Values`, but at `LOCAL_QUORUM`. The key's number selects the one datacenter through
    /// which clients access it.
    Local,
    /// Like `Values`, but written at `EACH_QUORUM` and read at `LOCAL_QUORUM` or `EACH_QUORUM`.
    Each,
}

impl WorkloadKind {
    /// All workload kinds.
    pub const ALL: [WorkloadKind; 8] = [
        WorkloadKind::Values,
        WorkloadKind::Register,
        WorkloadKind::Bag,
        WorkloadKind::Over,
        WorkloadKind::Brief,
        WorkloadKind::Last,
        WorkloadKind::Local,
        WorkloadKind::Each,
    ];

    /// Parses the key at the start of a failure message, such as `Values 1: ...`.
    pub fn key_of(failure: &str) -> Option<(WorkloadKind, u64)> {
        let (name, rest) = failure.split_once(' ')?;
        let key = rest.split_once(':').map_or(rest, |(key, _)| key).parse().ok()?;
        let workload = WorkloadKind::ALL.into_iter().find(|kind| format!("{kind:?}") == name)?;
        Some((workload, key))
    }
}

/// The result of an operation, as its client observed it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// The client received no response, or a response that the outcome is unknown.
    Unknown,
    /// The operation failed and had no effect. Holds the name of the error variant.
    Refused(String),
    /// The write was acknowledged at its consistency level.
    Written {
        /// True if no replica has the write yet. The receiving node stored it to forward later
        /// (level `ANY`).
        is_deferred: bool,
    },
    /// The read returned these values.
    Read(BTreeSet<WriteId>),
}

/// One client operation in the history.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The workload that the key belongs to.
    pub discipline: WorkloadKind,
    /// The number of the key within its workload.
    pub key: u64,
    /// The id of the write, or `None` for a read.
    pub write: Option<WriteId>,
    /// Whether the write is a deletion.
    pub is_deletion: bool,
    /// The values that the client had read and that this write replaces.
    pub saw: BTreeSet<WriteId>,
    /// The consistency level.
    pub level: Level,
    /// The index of the datacenter of the node that received the request.
    pub datacenter: usize,
    /// The index of the client.
    pub client: usize,
    /// The start time, in simulated microseconds.
    pub begin_us: u64,
    /// The time of the response, or `u64::MAX` if the outcome is unknown.
    pub end_us: u64,
    /// The result that the client observed.
    pub outcome: Outcome,
}

impl Operation {
    /// Creates an in-flight read. To make it a write, set [`Operation::write`].
    pub fn begin(workload: WorkloadKind, key: u64, level: Level, begin_us: u64) -> Operation {
        Operation {
            discipline: workload,
            key,
            write: None,
            is_deletion: false,
            saw: BTreeSet::new(),
            level,
            datacenter: 0,
            client: 0,
            begin_us,
            end_us: u64::MAX,
            outcome: Outcome::Unknown,
        }
    }

    /// Returns true for a write that was acknowledged at its consistency level.
    pub fn is_acknowledged(&self) -> bool {
        matches!(self.outcome, Outcome::Written { .. })
    }

    /// Returns the values that a successful read returned, or `None` for any other operation.
    pub fn found(&self) -> Option<&BTreeSet<WriteId>> {
        match &self.outcome {
            Outcome::Read(values) => Some(values),
            _ => None,
        }
    }
}
