//! Planted replication bugs, for mutation testing: they check that the cluster simulator can detect
//! real bugs.
//!
//! This works like `treering_lsm::base::planted`. A build with `--cfg planted` contains the bugs
//! below, and at most one is enabled at a time. The stress test runner (`hunt planted`) reports how
//! many simulated clusters it takes to catch each one. In other builds `planted` is always `false`.

#[cfg(all(planted, not(debug_assertions)))]
compile_error!("--cfg planted requires debug assertions; never use it for a release build");

macro_rules! bugs {
    ($($bug:ident = $name:literal: $what:literal;)*) => {
        /// A planted bug.
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        pub(crate) enum Bug {
            $(#[doc = $what] $bug,)*
        }

        /// The name and description of every planted bug.
        pub const BUGS: &[(&str, &str)] = &[$(($name, $what),)*];
    };
}

bugs! {
    WriteQuorumOfOne = "write-quorum-of-one":
        "a write is acknowledged as soon as one replica has it, at any consistency level";
    HintCountsAsAck = "hint-counts-as-ack":
        "an unreachable replica counts as an acknowledgement, because it will receive a hint";
    ReadRepairSkipped = "read-repair-skipped":
        "a read does not write the merged record back to stale replicas";
    IncarnationReused = "incarnation-reused":
        "a restarted node reuses its previous incarnation number";
    IncarnationNotRenewed = "incarnation-not-renewed":
        "a replica that dropped a tablet keeps its incarnation, and assigns dots too early";
    NewReplicasNotWritten = "new-replicas-not-written":
        "writes go only to the old replicas while a tablet moves";
    CopiedFromOneReplica = "copied-from-one-replica":
        "a new replica stops copying after it has synchronized with one old replica";
    TombstonePurgedEarly = "tombstone-purged-early":
        "tombstones are purged by age, even if some replicas have not seen them";
    CorruptionReadAsMissing = "corruption-read-as-missing":
        "a corrupt record is treated as missing";
    RetryNotDeduplicated = "retry-not-deduplicated":
        "a retried write is applied again as a new write";
    ContextIgnored = "context-ignored":
        "a write also replaces siblings that are not in its causal context";
    SiblingsDiscarded = "siblings-discarded":
        "concurrent writes are always resolved by last-writer-wins";
    ReadPhaseSkipped = "read-phase-skipped":
        "a linearizable write skips its initial read";
    ReadQuorumOfOne = "read-quorum-of-one":
        "a quorum read returns the first replica's response";
    AntiEntropyOneWay = "anti-entropy-one-way":
        "anti-entropy pulls missing records but never pushes any";
    ReadRepairNotAwaited = "read-repair-not-awaited":
        "a read responds before its read repair has completed";
    SwitchNotFenced = "switch-not-fenced":
        "a tablet move finishes before the old replicas have stopped serving reads";
    RequestOnWrongShard = "request-on-wrong-shard":
        "one shard of a node coordinates the requests for the tablets of all shards";
    DuplicateCoordinated = "duplicate-coordinated":
        "a forwarded write that is delivered twice is coordinated twice";
    ReadDuringRebuild = "read-during-rebuild":
        "a replica that lost its records serves reads before it has been rebuilt";
    RebuildSkipsCopy = "rebuild-skips-copy":
        "the replacement of an excluded node's replica serves reads before it has copied anything";
    ReadRepairOneReplicaSet = "read-repair-one-replica-set":
        "while a tablet moves, read repair waits for only one of the two replica sets";
    BlindWriteKeepsSiblings = "blind-write-keeps-siblings":
        "a blind write replaces only the siblings that its coordinator has";
    MerkleUpdateSkipped = "merkle-update-skipped":
        "the Merkle tree is not updated for records received from other replicas";
    SubstituteNotSynced = "substitute-not-synced":
        "a substitute acknowledges a synced write without syncing it";
    HeldRecordsIgnored = "held-records-ignored":
        "a watermark covers sloppy writes although substitutes still hold them";
    ReleasedUndelivered = "released-undelivered":
        "a substitute deletes its records after a handback that the replicas did not acknowledge";
    ReleaseKeepsIncarnation = "release-keeps-incarnation":
        "a substitute that handed back its own writes keeps assigning dots of that incarnation";
    SloppyDuplicateKept = "sloppy-duplicate-kept":
        "a merge keeps another attempt of a sloppy write that the record lists as replaced";
    DigestMismatchIgnored = "digest-mismatch-ignored":
        "a read counts a replica whose digest differs from the records that it has";
    CursorAfterReadAhead = "cursor-after-read-ahead":
        "a scan's cursor points behind the pages that were read ahead but not returned";
    RangeDeleteBlind = "range-delete-blind":
        "a range delete omits the causal contexts, and so deletes concurrent writes";
    GroupSharesOperationId = "group-shares-operation-id":
        "all writes of a group are stored with the operation id of the first";
    BatchRetryRenumbered = "batch-retry-renumbered":
        "the retry of a write in a batch gets a new operation id";
    RaftStaleReadIndex = "raft-stale-read-index":
        "a leader reuses the context of a ReadIndex, so a late response confirms a later read";
    RaftRetryAppliedTwice = "raft-retry-applied-twice":
        "a leader ignores the receipt of an earlier attempt, and applies the retry again";
    RunSurvivesWrite = "run-survives-write":
        "a write into a run of tombstones leaves the run in place";
    RunOfOneReplicaSkipped = "run-of-one-replica-skipped":
        "a scan skips a run of tombstones that only one replica reports";
    RaftAckBeforeSync = "raft-ack-before-sync":
        "a replica acknowledges entries and votes without syncing them";
    RaftReadWithoutQuorum = "raft-read-without-quorum":
        "a leader serves linearizable reads without confirming its leadership";
    RaftLeaderServesEarly = "raft-leader-serves-early":
        "a new leader evaluates writes before it has applied the entries of earlier leaders";
    RaftOverlayIgnored = "raft-overlay-ignored":
        "a leader evaluates conditions without the writes that it has proposed but not applied";
    RaftSessionTokenIgnored = "raft-session-token-ignored":
        "a replica serves a session read although it has not applied the session's version";
    RaftSnapshotOmitsReceipts = "raft-snapshot-omits-receipts":
        "a snapshot has the records, but not the receipts that deduplicate retries";
    RaftReadDuringSnapshot = "raft-read-during-snapshot":
        "a replica serves reads at level ONE while it installs a snapshot";
    RaftWatchGapIgnored = "raft-watch-gap-ignored":
        "a watch skips the changes that were truncated from the log, instead of reporting a gap";
    RaftAppliedNotRecovered = "raft-applied-not-recovered":
        "a restarted replica trusts its stored applied position, although its data is ahead of it";
    RaftFilterTrustedEarly = "raft-filter-trusted-early":
        "a new leader looks up only the receipts of the operations that it has proposed itself";
    RaftSettledEarly = "raft-settled-early":
        "a tablet move finishes although the group's voters have not changed";
    TxnLateCommit = "raft-txn-late-commit":
        "a coordinator commits an attempt that it has reported as aborted";
    TxnDuplicatedPrepare = "raft-txn-duplicated-prepare":
        "a participant applies a commit again to the intent of a duplicated prepare";
    TxnDeposedLeaderAborts = "raft-txn-deposed-leader-aborts":
        "a deposed leader reports the attempts of its successor as aborted";
    TxnDecisionNotInherited = "raft-txn-decision-not-inherited":
        "a new leader ignores the decisions of earlier leaders";
    TxnDecisionDeletedEarly = "raft-txn-decision-deleted-early":
        "a coordinator deletes its decision once the first participant has applied it";
    TxnLocksNotInherited = "raft-txn-locks-not-inherited":
        "a new leader does not lock the keys of the stored intents";
    TxnLocksExpire = "raft-txn-locks-expire":
        "a participant releases an old lock without asking its coordinator";
    TxnReadsNotLocked = "raft-txn-reads-not-locked":
        "a write does not wait for the transactions that have read its key";
    TxnWriteIgnoresLocks = "raft-txn-write-ignores-locks":
        "a write within one partition does not wait for locks";
    TxnReadIgnoresIntents = "raft-txn-read-ignores-intents":
        "a read does not wait for the intents on its keys";
    TxnStateNotLoaded = "raft-txn-state-not-loaded":
        "a replica has no intents and decisions after a restart or a snapshot";
    StreamSkipsDeletes = "raft-stream-skips-deletes":
        "an entry that starts with a deletion is left out of the change stream";
    StreamPositionOmitted = "raft-stream-position-omitted":
        "a transaction's changes take the position of its version, which consumers have passed";
    StreamNotInSnapshot = "raft-stream-not-in-snapshot":
        "a snapshot lacks the retained changes";
    StreamLogTruncated = "raft-stream-log-truncated":
        "a replica truncates the log entries that held changes link to";
    HistoryLossIgnored = "raft-history-loss-ignored":
        "a leader does not record a recovery, so consumers continue after lost writes";
    SplitDuringMove = "split-during-move":
        "a moving tablet splits, and its halves settle on the new replicas";
    ParentWatermarkWins = "split-parent-watermark-wins":
        "a tablet's stored watermark does not override its parent's";
    RebuildNotInherited = "split-rebuild-not-inherited":
        "the halves of a tablet that is being rebuilt count as complete";
    HeldNotInherited = "split-held-not-inherited":
        "a substitute forgets the held records of a split tablet";
    RefineOverwritesLeaves = "split-refine-overwrites-leaves":
        "recomputed Merkle leaves replace the digests of concurrent writes";
    WideReadServed = "split-wide-read-served":
        "one half of a split tablet serves a read of both";
    SplitSnapshotErasesSibling = "raft-split-snapshot-erases-sibling":
        "a snapshot also erases the records of the sibling tablet";
    SplitReceiptsNotInherited = "raft-split-receipts-not-inherited":
        "the halves lack their parent's receipts, so a retry is applied again in both";
    SplitSnapshotOmitsLayers = "raft-split-snapshot-omits-layers":
        "a snapshot lacks the receipts and changes from before a split";
    SplitVoteForgotten = "raft-split-vote-forgotten":
        "the halves of a split group do not inherit its term and vote";
    SplitEndsBeforeResolve = "raft-split-ends-before-resolve":
        "a group ends while it has unresolved transactions";
    SplitVotesUnsorted = "raft-split-votes-unsorted":
        "a coordinator assumes that its participants' ids sort by token";
    SplitLayerFreedByOneChild = "raft-split-layer-freed-by-one-child":
        "a parent's state is deleted while one half still needs it";
    SplitExpiriesNotInherited = "raft-split-expiries-not-inherited":
        "values from before a split are never purged when they expire";
    ChildForgetsChanges = "raft-split-child-forgets-changes":
        "the halves of a split group skip its changes";
    VersionStoredEarly = "version-stored-early":
        "a cluster of version 3 encodes its state as version 4 does, which 0.3.0 cannot read";
    RaiseIgnoresUnknown = "version-raise-ignores-unknown":
        "the cluster version rises although a node does not respond";
    JoinUnchecked = "version-join-unchecked":
        "a node joins although its binary does not support the cluster version";
    OldPeerQueried = "version-old-peer-queried":
        "a scan queries replicas for runs of tombstones, although their release lacks them";
}

/// The enabled bug's index in `BUGS` plus 1, or 0 if no bug is enabled.
#[cfg(planted)]
static ENABLED: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);

/// Enables the named bug, or disables all bugs for `None`. Returns false if the name is unknown.
#[cfg(planted)]
pub fn wake(name: Option<&str>) -> bool {
    let index_of = |name| BUGS.iter().position(|(bug, _)| *bug == name);
    let Some(index) = name.map_or(Some(0), |name| Some(index_of(name)? + 1)) else { return false };
    ENABLED.store(index, std::sync::atomic::Ordering::SeqCst);
    true
}

/// Returns true if `bug` is enabled. Always `false` without `--cfg planted`.
#[inline(always)]
pub(crate) fn planted(bug: Bug) -> bool {
    #[cfg(planted)]
    return ENABLED.load(std::sync::atomic::Ordering::Relaxed) == bug as usize + 1;
    #[cfg(not(planted))]
    {
        let _bug = bug;
        false
    }
}
