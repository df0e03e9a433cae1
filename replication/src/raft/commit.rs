//! The records and messages of the commit protocol for transactions across tablets.
//!
//! ```text
//! coordinator, the leader of the first key's tablet       each other tablet, a participant
//!                                        ── Prepare ─→    lock the keys, log an Intent
//! evaluate; log its own writes,          ←── Vote ────    with the current values
//! the receipt and the Decision           ── Resolve ─→    log the writes, unlock
//! respond; delete the Decision           ←─ Resolved ─
//! ```
//!
//! An attempt exists only in the memory of one leader until its decision is logged. A leader that
//! knows neither the attempt nor its decision can therefore report it as aborted, and no commit can
//! follow (presumed abort: Mohan, Lindsay and Obermarck, TODS 1986). Every message may be lost,
//! delayed or duplicated. The encodings of [`Intent`] and [`Decision`] are stored formats.

use crate::base::ids::{Epoch, KeyspaceId, NodeId, RangeId};
use crate::request::{Verdict, Version, VersionedValue};
use crate::version::OperationId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Names a Raft group.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(super) struct Address {
    pub(super) keyspace: KeyspaceId,
    pub(super) range: RangeId,
}

/// Identifies one attempt to lock the keys of a transaction.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(super) struct AttemptId {
    /// When the transaction started. In a conflict, the smaller id wins.
    pub(super) started_us: u64,
    pub(super) operation: OperationId,
    /// The coordinator's group, its term, and the epoch of its configuration.
    pub(super) home: Address,
    pub(super) term: u64,
    pub(super) epoch: Epoch,
    /// It is unique within the term.
    pub(super) number: u64,
}

/// How a transaction uses a stored key.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Access<K = Bytes> {
    pub(super) key: K,
    pub(super) reads: bool,
    pub(super) writes: bool,
}

/// The locks that a participant has promised to hold until it learns the outcome.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Intent<K = Bytes> {
    /// The *prepare version*. It is the first field, so that it can be decoded alone.
    pub(super) version: Version,
    pub(super) attempt: AttemptId,
    pub(super) keys: Vec<Access<K>>,
}

/// One participant's part of a committed transaction.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Commit {
    /// It applies only to the intent with this version. A late `Prepare` can create another.
    pub(super) prepared: Version,
    /// The version of the transaction, which exceeds all its prepare versions.
    pub(super) version: Version,
    pub(super) writes: Vec<(Bytes, Option<VersionedValue>)>,
}

/// A committed transaction that some participants may not have applied yet.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Decision {
    pub(super) attempt: AttemptId,
    /// In the order of their addresses.
    pub(super) commits: Vec<(Address, Commit)>,
}

/// The prepare version, and for each key of the `Prepare` its value if the transaction reads it.
pub(super) type Prepared = (Version, Vec<Option<VersionedValue>>);

#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Vote {
    Prepared(Prepared),
    /// Another transaction has locked a key. A further vote follows.
    Waiting,
    Refused(Verdict),
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Body {
    /// The keys are sorted and distinct.
    Prepare {
        keys: Vec<Access>,
        adds_data: bool,
    },
    Vote(Vote),
    /// `None` releases the locks without writing, and gets no response.
    Resolve(Option<Commit>),
    Resolved,
    /// Requests a `Resolve`. If an older transaction waits for the locks, the inquiry *wounds* the
    /// attempt, which then aborts unless it is being decided.
    Inquire {
        wounds: bool,
    },
    /// Refuses a `Prepare` because the group is splitting. The attempt ends without a verdict.
    Retry {
        /// The group's halves have replaced it.
        has_ended: bool,
    },
}

/// A group, and the node that last acted as its leader.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Peer {
    pub(super) address: Address,
    pub(super) node: Option<NodeId>,
}

/// A message for the leader of a group.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct CommitMessage {
    pub(super) from: Peer,
    pub(super) attempt: AttemptId,
    /// A follower has passed it on, which happens at most once.
    pub(super) is_relayed: bool,
    pub(super) body: Body,
}
