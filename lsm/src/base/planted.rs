//! Planted bugs, for mutation testing: they check that the stress suites can detect real bugs.
//!
//! A build with `--cfg planted` contains the bugs below, each a small change behind a call to
//! `planted`. At most one is enabled at a time, and `hunt planted` reports which suite catches it.
//! In other builds `planted` is always `false`, and the compiler removes the faulty code. The cfg
//! requires debug assertions, so a release build cannot contain the bugs.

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
        #[cfg(planted)]
        pub const BUGS: &[(&str, &str)] = &[$(($name, $what),)*];
    };
}

bugs! {
    WalSyncSkipped = "wal-sync-skipped":
        "WAL segments are not synced";
    WalWriteNotDurable = "wal-write-not-durable":
        "a sync group's single durable write is issued as a normal write";
    WalDirectorySyncSkipped = "wal-directory-sync-skipped":
        "the directory is not synced after a WAL segment is created";
    AcknowledgedBeforeWrite = "acknowledged-before-write":
        "a synced write is acknowledged before it is durable";
    FailedSyncRetried = "failed-sync-retried":
        "a failed WAL sync is retried, and the retry's result is trusted";
    WalErrorIgnored = "wal-error-ignored":
        "a failed WAL write does not poison the WAL";
    WalStartsTooLate = "wal-starts-too-late":
        "the manifest's WAL start position skips writes that have not been flushed";
    DrainedBeforeWritten = "drained-before-written":
        "space in the WAL ring buffer is released before its bytes are written";
    DurableLsnIgnored = "durable-lsn-ignored":
        "a WAL that ends before its durable LSN is treated as a torn tail";
    FragmentChecksumSkipped = "fragment-checksum-skipped":
        "WAL fragment checksums are not verified";
    WalEpochReused = "wal-epoch-reused":
        "a reopened database reuses the previous WAL epoch";
    WalRingNotReplayed = "wal-ring-not-replayed":
        "recovery does not replay the WAL ring buffer";
    SequenceReused = "sequence-reused":
        "each commit starts at the last sequence number of the previous commit";
    BatchTruncatedInReplay = "batch-truncated-in-replay":
        "recovery drops the last operation of a batch";
    ManifestSyncSkipped = "manifest-sync-skipped":
        "manifest edits are not synced";
    ManifestChecksumSkipped = "manifest-checksum-skipped":
        "manifest record checksums are not verified";
    ManifestErrorIgnored = "manifest-error-ignored":
        "a failed manifest write does not poison the database";
    CurrentNotSynced = "current-not-synced":
        "CURRENT is renamed into place before its contents are synced";
    CurrentDirectorySyncSkipped = "current-directory-sync-skipped":
        "the rename of CURRENT is not synced";
    TableSyncSkipped = "table-sync-skipped":
        "new tables are not synced";
    TableDirectorySyncSkipped = "table-directory-sync-skipped":
        "the directory is not synced after new tables are created";
    InputsRemovedEarly = "inputs-removed-early":
        "compaction inputs are deleted before they are removed from the manifest";
    ObsoleteFilesRemovedEarly = "obsolete-files-removed-early":
        "recovery deletes obsolete files before the new manifest is current";
    BlockChecksumSkipped = "block-checksum-skipped":
        "table block checksums are not verified";
    ChecksumIgnoresLocation = "checksum-ignores-location":
        "checksums do not cover the file number and offset";
    ShortReadIgnored = "short-read-ignored":
        "a short read is treated as complete";
    ShortWriteIgnored = "short-write-ignored":
        "a short write is treated as complete";
    TableWriteErrorSwallowed = "table-write-error-swallowed":
        "a failed table write is ignored";
    TombstoneDroppedEarly = "tombstone-dropped-early":
        "a tombstone is dropped although a lower level holds an older version";
    SnapshotsIgnored = "snapshots-ignored":
        "compaction ignores live snapshots";
    RangeTombstoneDroppedEarly = "range-tombstone-dropped-early":
        "a range tombstone is dropped while it still covers entries in a table";
    RangeDeleteIgnoresSnapshot = "range-delete-ignores-snapshot":
        "compaction applies a range delete to entries that an older snapshot can see";
    SequenceZeroedEarly = "sequence-zeroed-early":
        "compaction zeroes the sequence number of an entry that is newer than a range delete";
    OperandsReversed = "operands-reversed":
        "a read merges operands in the wrong order";
    IngestSkipsFlush = "ingest-skips-flush":
        "an ingest does not wait for overlapping memtables to be flushed";
    IngestTooDeep = "ingest-too-deep":
        "an ingested table is placed in the last level despite overlap in higher levels";
    DroppedKeyspaceWritable = "dropped-keyspace-writable":
        "a dropped keyspace still accepts writes";
    CheckpointUnflushed = "checkpoint-unflushed":
        "a checkpoint omits the contents of the memtables";
    LargeBatchKeepsFirstWrite = "large-batch-keeps-first-write":
        "a large batch keeps the first operation on a key instead of the last";
    BlobReferenceOmitted = "blob-reference-omitted":
        "a table does not record one of the blob files that it refers to";
    BlobSyncSkipped = "blob-sync-skipped":
        "new blob files are not synced";
    BlobFilesRemovedEarly = "blob-files-removed-early":
        "a blob file is deleted before the edit that releases it is durable";
    BlobInlineBytesWrong = "blob-inline-bytes-wrong":
        "a blob pointer stores the end of its value instead of the start";
    PhantomsIgnored = "phantoms-ignored":
        "a serializable transaction does not validate the ranges that it read";
    FilterOmitsKey = "filter-omits-key":
        "a table's filter omits its last key";
    FilterOmitsPrefix = "filter-omits-prefix":
        "a table's filter omits the prefix of its first key";
    UpperBoundIgnored = "upper-bound-ignored":
        "a reverse scan starts beyond its upper bound";
    NoSpacePoisons = "no-space-poisons":
        "a full disk poisons the database";
    FullDiskRejectsDeletes = "full-disk-rejects-deletes":
        "deletes cannot use the disk space reserve";
    PoisonedCloseSucceeds = "poisoned-close-succeeds":
        "closing a poisoned database returns Ok";
    CancelledIoSucceeds = "cancelled-io-succeeds":
        "a cancelled io_uring request is treated as successful";
    TtlExpiresEarly = "ttl-expires-early":
        "entries expire before their TTL has elapsed";
    FilterIgnoresSnapshots = "filter-ignores-snapshots":
        "a compaction filter is applied to entries that a snapshot can see";
    BatchPublishedEarly = "batch-published-early":
        "a commit becomes visible before all of it is in the memtable";
    FormatRaisedEarly = "format-raised-early":
        "a manifest is written in the newest format although the database was not raised to it";
}

/// The enabled bug's index in `BUGS` plus 1, or 0 if no bug is enabled.
#[cfg(planted)]
static ENABLED: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);

/// Enables the named bug, or disables all bugs for `None`. Returns false if the name is unknown.
#[cfg(planted)]
pub fn wake(name: Option<&str>) -> bool {
    let index = match name {
        None => 0,
        Some(name) => match BUGS.iter().position(|(bug, _)| *bug == name) {
            Some(index) => index + 1,
            None => return false,
        },
    };
    ENABLED.store(index, std::sync::atomic::Ordering::SeqCst);
    true
}

/// Returns the name of the enabled bug.
#[cfg(planted)]
pub fn enabled_bug() -> Option<&'static str> {
    let index = ENABLED.load(std::sync::atomic::Ordering::SeqCst);
    index.checked_sub(1).map(|index| BUGS[index].0)
}

/// Returns true if `bug` is enabled. Always `false` without `--cfg planted`.
#[inline(always)]
pub(crate) fn planted(bug: Bug) -> bool {
    #[cfg(planted)]
    return ENABLED.load(std::sync::atomic::Ordering::Relaxed) == bug as usize + 1;
    #[cfg(not(planted))]
    {
        let _unused = bug;
        false
    }
}
