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
pub(crate) struct Address {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) range: RangeId,
}

/// Identifies one attempt to lock the keys of a transaction.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct AttemptId {
    /// When the transaction started. In a conflict, the smaller id wins.
    pub(crate) started_us: u64,
    pub(crate) operation: OperationId,
    /// The coordinator's group, its term, and the epoch of its configuration.
    pub(crate) home: Address,
    pub(crate) term: u64,
    pub(crate) epoch: Epoch,
    /// It is unique within the term.
    pub(crate) number: u64,
}

/// How a transaction uses a stored key.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Access<K = Bytes> {
    pub(crate) key: K,
    pub(crate) reads: bool,
    pub(crate) writes: bool,
}

/// The locks that a participant has promised to hold until it learns the outcome.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Intent<K = Bytes> {
    /// The *prepare version*. It is the first field, so that it can be decoded alone.
    pub(crate) version: Version,
    pub(crate) attempt: AttemptId,
    pub(crate) keys: Vec<Access<K>>,
}

/// One participant's part of a committed transaction.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Commit {
    /// It applies only to the intent with this version. A late `Prepare` can create another.
    pub(crate) prepared: Version,
    /// The version of the transaction, which exceeds all its prepare versions.
    pub(crate) version: Version,
    pub(crate) writes: Vec<(Bytes, Option<VersionedValue>)>,
}

/// A committed transaction that some participants may not have applied yet.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Decision {
    pub(crate) attempt: AttemptId,
    /// In the order of their addresses.
    pub(crate) commits: Vec<(Address, Commit)>,
}

/// The prepare version, and for each key of the `Prepare` its value if the transaction reads it.
pub(crate) type Prepared = (Version, Vec<Option<VersionedValue>>);

#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum Vote {
    Prepared(Prepared),
    /// Another transaction has locked a key. A further vote follows.
    Waiting,
    Refused(Verdict),
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum Body {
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
pub(crate) struct Peer {
    pub(crate) address: Address,
    pub(crate) node: Option<NodeId>,
}

/// A message for the leader of a group.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct CommitMessage {
    pub(crate) from: Peer,
    pub(crate) attempt: AttemptId,
    /// A follower has passed it on, which happens at most once.
    pub(crate) is_relayed: bool,
    pub(crate) body: Body,
}
