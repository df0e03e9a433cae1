//! Messages between the nodes of a quorum keyspace. `wire` encodes them.
//!
//! A request carries an id chosen by its sender, and the response repeats it. Any message may be
//! lost, delayed or duplicated. That is safe because merging a record is idempotent and responses
//! to finished requests are dropped.
//!
//! A tablet is a token range with its own replica set, and a dot is the unique version of a write.
//! A tablet's [`Watermark`] covers the writes that all its replicas have received.

use crate::base::ids::{NodeId, TabletId};
use crate::base::time::Timestamp;
use crate::request::codec::{QuorumResponseFormat, TargetFormat, WriteFormat};
use crate::request::{ReadTarget, Response, Write};
use crate::storage::{Span, StoreError};
use crate::version::{Dot, Watermark};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Pairs of stored key and encoded record. The common case of one needs no allocation.
pub(crate) type Records = SmallVec<[(Bytes, Bytes); 1]>;

/// Records in key order, and the key at which the next page starts if there is one. After a
/// reverse page, the next one ends before that key.
pub(crate) type RecordPage = (Records, Option<Bytes>);

/// Describes how a coordinator derived a record from its predecessor. A replica that stores exactly
/// the predecessor's bytes can apply the change without decoding either record.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Transition {
    /// Hash of the encoded old record.
    pub(crate) old_hash: u64,
    /// The amount to add to the digest of the key's Merkle leaf.
    pub(crate) digest_delta: u64,
    /// Whether the old and the new record belong in the tombstone index.
    pub(crate) tombstone_flags: (bool, bool),
    /// Checksum of the other fields, the key and the new record. The fast path relies on it instead
    /// of decoding the record.
    pub(crate) checksum: u64,
}

impl Transition {
    /// Creates the transition to `new_record`, a key and its encoded record, and computes the
    /// checksum.
    pub(crate) fn new(
        old_hash: u64,
        digest_delta: u64,
        tombstone_flags: (bool, bool),
        new_record: &(Bytes, Bytes),
    ) -> Transition {
        let transition = Transition { old_hash, digest_delta, tombstone_flags, checksum: 0 };
        Transition { checksum: transition.compute_checksum(new_record), ..transition }
    }

    /// Returns true if the checksum matches this key and record.
    pub(crate) fn matches(&self, new_record: &(Bytes, Bytes)) -> bool {
        self.checksum == self.compute_checksum(new_record)
    }

    fn compute_checksum(&self, (key, record): &(Bytes, Bytes)) -> u64 {
        let tombstone_flags =
            u64::from(self.tombstone_flags.0) * 2 + u64::from(self.tombstone_flags.1);
        let seed = self.old_hash ^ self.digest_delta.rotate_left(17) ^ tombstone_flags;
        xxh3_64_with_seed(record, xxh3_64_with_seed(key, seed))
    }
}

/// One transition per record.
pub(crate) type Transitions = SmallVec<[Transition; 1]>;

/// The result of storing records on a replica.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum StoreStatus {
    /// The replica stored the records.
    Stored {
        /// The records are synced to disk.
        is_synced: bool,
        /// A later write has won under last-writer-wins.
        is_superseded: bool,
    },
    /// The replica's disk is full.
    NoSpace,
    /// The replica's store failed.
    Failed,
}

/// What a substitute needs to know to hand the records of a write back.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct HoldTerms {
    /// The replica that the substitute stands in for.
    pub(crate) replica: NodeId,
    /// The keys that were written without a causal context, in key order.
    pub(crate) blind_keys: Vec<Bytes>,
    /// Those writes replace the values from before this time.
    pub(crate) replaces_before: Timestamp,
}

/// A range of stored keys within one partition.
pub(crate) type Run = std::ops::Range<Bytes>;

/// Identifies a consistency level together with a replica set. A run of tombstones is valid only
/// in the scope of the read that found it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct RunScope(pub(crate) u64);

/// A range in which a completed read has found only tombstones.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct RunProposal {
    pub(crate) scope: RunScope,
    pub(crate) run: Run,
    /// The number of the tombstones, and the sum of their version hashes.
    pub(crate) count: u32,
    pub(crate) digest: u64,
}

/// Selects the first runs of tombstones that a scan of `range` would meet.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct RunQuery {
    pub(crate) scope: RunScope,
    pub(crate) range: Run,
    pub(crate) is_reverse: bool,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) enum Message {
    /// Asks a replica to coordinate a client's write. `incarnation` and `receiver_incarnation`
    /// identify the processes of the sender and the receiver; the latter is 0 if unknown. `sent_us`
    /// is on the sender's monotonic clock.
    Forward {
        id: u64,
        incarnation: u64,
        sent_us: u64,
        #[serde(with = "WriteFormat")]
        write: Write,
        receiver_incarnation: u64,
    },
    /// The response to `Forward`.
    Forwarded {
        id: u64,
        #[serde(with = "QuorumResponseFormat")]
        response: Response,
    },
    /// Records to merge. Together with the sender's watermark, an empty record means that the key
    /// was deleted and purged. For a blind write (one without a causal context), the response lists
    /// the siblings (concurrent values).
    Replicate {
        id: u64,
        records: Records,
        is_synced: bool,
        watermark: Option<Watermark>,
        is_blind: bool,
    },
    /// The response to `Replicate`, `ReplicateIf` and `CheckHandoff`. `siblings` holds the records
    /// that have other values besides that of a blind write, with the values removed. It is `None`
    /// if the replica is rebuilding the tablet and cannot know.
    Replicated { id: u64, status: StoreStatus, siblings: Option<Records> },
    /// Reads records from a replica.
    Fetch {
        id: u64,
        #[serde(with = "TargetFormat")]
        target: ReadTarget,
    },
    /// The response to `Fetch`, or `None` if the records could not be read.
    Fetched { id: u64, page: Option<RecordPage> },
    /// Requests Merkle digests. Each covers `width` leaves, starting at one of `first_leaves`.
    /// Leaves are numbered within the tablet.
    Digest { id: u64, tablet: TabletId, first_leaves: Vec<u16>, width: u16 },
    /// The response to `Digest`, with the watermark from before the digests were read.
    Digests { id: u64, digests: Vec<u64>, watermark: Watermark },
    /// Lists all keys and version hashes that the sender stores in a span.
    Compare { id: u64, span: Span, versions: Vec<(Bytes, u64)> },
    /// The response to `Compare`, covering keys below `until`. `records` differ or are missing at
    /// the requester. `missing_keys` are absent at the responder; those whose writes are below the
    /// watermark were purged there.
    Compared {
        id: u64,
        records: Records,
        missing_keys: Vec<Bytes>,
        until: Option<Bytes>,
        watermark: Watermark,
    },
    /// Starts a repair round. The replica purges tombstones below the watermark, then reports how
    /// far its own writes are stored.
    BeginRound { id: u64, tablet: TabletId, watermark: Watermark, expired_before_ms: u64 },
    /// The response to `BeginRound`. `has_tombstones` is true if a higher watermark could purge
    /// more keys.
    RoundBegun { id: u64, last_dots: Vec<Dot>, wall_ms: u64, has_tombstones: bool },
    /// Announces the watermark that a round established on all replicas. `is_handoff_complete` is
    /// true if no other node has data of the tablet.
    RaiseWatermark {
        tablet: TabletId,
        watermark: Watermark,
        expired_before_ms: u64,
        is_handoff_complete: bool,
    },
    /// Asks a node outside the replica set whether it has handed off all its data of the tablet.
    CheckHandoff { id: u64, tablet: TabletId },
    /// Like `Replicate`, with a transition for each record to allow a conditional write.
    ReplicateIf {
        id: u64,
        records: Records,
        transitions: Transitions,
        is_synced: bool,
        is_blind: bool,
    },
    /// Like `Forward`, for a sloppy write. If `as_substitute` is set, the sender found no replica
    /// to coordinate it, and the receiver is a substitute.
    ForwardSloppy {
        id: u64,
        incarnation: u64,
        sent_us: u64,
        #[serde(with = "WriteFormat")]
        write: Write,
        receiver_incarnation: u64,
        as_substitute: bool,
    },
    /// Like `Forwarded`, for a write that counted substitutes.
    ForwardedSloppy {
        id: u64,
        #[serde(with = "QuorumResponseFormat")]
        response: Response,
        substitute_count: u8,
    },
    /// Like `Replicate`, to a substitute.
    Hold { id: u64, records: Records, terms: HoldTerms, is_synced: bool, is_blind: bool },
    /// The response to `Hold`. It differs from `Replicated`, so that it is never mistaken for the
    /// acknowledgement of a node that has become a replica since.
    Held { id: u64, status: StoreStatus, siblings: Records },
    /// Like `Fetch`, to a substitute.
    FetchHeld {
        id: u64,
        #[serde(with = "TargetFormat")]
        target: ReadTarget,
    },
    /// Returns held entries to a replica, which responds with `Replicated` once they are synced.
    HandBack { id: u64, tablet: TabletId, entries: Records },
    /// Asks any node to confirm, with `Replicated`, that the replicas have all its sloppy writes of
    /// the tablet up to `watermark`.
    CheckHeld { id: u64, tablet: TabletId, watermark: Watermark },
    /// Requests the sum of the version hashes of the records that a `Fetch` would return.
    FetchDigest {
        id: u64,
        #[serde(with = "TargetFormat")]
        target: ReadTarget,
    },
    /// The response to `FetchDigest`. It is `None` if the records could not be read, or exceed the
    /// limits of the page.
    FetchedDigest { id: u64, digest: Option<u64> },
    /// Replaces several `Replicated` with [`StoreStatus::SYNCED`] and no siblings. One shard has
    /// issued all of the ids.
    Synced { ids: Vec<u64> },
    /// Asks a replica to remember a run of tombstones. There is no response.
    ProposeRun(RunProposal),
    /// Requests the runs that a replica remembers.
    FindRuns { id: u64, query: RunQuery },
    /// The response to `FindRuns`.
    FoundRuns { id: u64, runs: Vec<Run> },
}

impl Message {
    /// Returns a `Replicate` that is acknowledged once `records` and all earlier writes are synced.
    pub(crate) fn replicate_synced(id: u64, records: Records) -> Message {
        Message::Replicate { id, records, is_synced: true, watermark: None, is_blind: false }
    }

    /// Returns a `Replicate` that is acknowledged only if the disk has room for ordinary writes. It
    /// is a blind write without records, which earlier versions treat as a sync.
    pub(crate) fn probe_disk(id: u64) -> Message {
        let records = Records::new();
        Message::Replicate { id, records, is_synced: true, watermark: None, is_blind: true }
    }

    /// Returns the `Replicated` response to a request that succeeds or fails without a write.
    pub(crate) fn confirmation(id: u64, is_confirmed: bool) -> Message {
        let status = StoreStatus::of((!is_confirmed).then_some(StoreError::Failed), false, false);
        Message::Replicated { id, status, siblings: None }
    }

    /// Returns true for requests and false for responses.
    pub(crate) fn is_request(&self) -> bool {
        !matches!(
            self,
            Message::Forwarded { .. }
                | Message::Replicated { .. }
                | Message::Fetched { .. }
                | Message::FetchedDigest { .. }
                | Message::Digests { .. }
                | Message::Compared { .. }
                | Message::RoundBegun { .. }
                | Message::ForwardedSloppy { .. }
                | Message::Synced { .. }
                | Message::FoundRuns { .. }
                | Message::Held { .. }
        )
    }
}

impl StoreStatus {
    /// The usual result of a synced write.
    pub(crate) const SYNCED: StoreStatus =
        StoreStatus::Stored { is_synced: true, is_superseded: false };

    /// Returns the status of a write that failed with `error`, or succeeded for `None`.
    pub(crate) fn of(error: Option<StoreError>, is_synced: bool, is_superseded: bool) -> Self {
        match error {
            None => StoreStatus::Stored { is_synced, is_superseded },
            Some(StoreError::NoSpace) => StoreStatus::NoSpace,
            Some(StoreError::Corruption | StoreError::Failed) => StoreStatus::Failed,
        }
    }

    pub(crate) fn is_stored(self) -> bool {
        matches!(self, StoreStatus::Stored { .. })
    }
}
