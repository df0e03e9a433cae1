//! Labels of the values that the quorum engine returns from `gauges` and `counters`.
//!
//! The labels are stable identifiers, not prose. The server maps them to Prometheus metric names
//! through an explicit table and includes them in its status responses, so their values must not
//! change. A tablet is a token range with its own replica set.

/// Gauge: reads, writes and forwarded writes that this node is coordinating.
pub const REQUESTS_IN_FLIGHT: &str = "requests in work";
/// Gauge: record updates that the local replica has started and not finished.
pub const RECORDS_IN_FLIGHT: &str = "records in work";
/// Gauge: the longest time, in milliseconds, since a repair round found a tablet equal on all
/// replicas, among the tablets whose rounds this node leads.
pub const OLDEST_UNVERIFIED_MS: &str = "oldest tablet not verified, ms";
/// Gauge: records that this node holds as a substitute and has not handed back yet.
pub const HELD_RECORDS: &str = "records held as substitute";
/// Gauge: the size of those records, in bytes.
pub const HELD_BYTES: &str = "bytes held as substitute";

/// Counter: reads that wrote their merged result back to replicas.
pub const READ_REPAIRS: &str = "read repairs";
/// Counter: reads that fetched the records from further replicas, because their digests differed.
pub const DIGEST_MISMATCHES: &str = "digest mismatches";
/// Counter: runs of tombstones that scans have skipped without reading them.
pub const RUNS_SKIPPED: &str = "tombstone runs skipped";
/// Counter: hints stored for replicas that missed a write.
pub const HINTS_STORED: &str = "hints noted";
/// Counter: hints whose records the target replica has acknowledged.
pub const HINTS_DELIVERED: &str = "hints delivered";
/// Counter: Merkle tree exchanges (pairwise anti-entropy sessions) that this node started.
pub const EXCHANGES: &str = "exchanges";
/// Counter: records that those exchanges found to differ.
pub const ENTRIES_EXCHANGED: &str = "entries exchanged";
/// Counter: repair rounds led by this node that succeeded on all replicas of a tablet.
pub const ROUNDS_COMPLETED: &str = "rounds completed";
/// Counter: deleted or expired keys that were purged from the local store.
pub const TOMBSTONES_PURGED: &str = "keys forgotten";
/// Gauge: local tablets that were dropped because they were corrupt, and are not complete again.
pub const TABLETS_REBUILDING: &str = "tablets rebuilding";
/// Counter: tablets copied to this node from other replicas.
pub const TABLETS_COPIED: &str = "tablets copied";
/// Counter: rebuilds of a local tablet that were started because it was corrupt.
pub const TABLETS_REBUILT: &str = "tablets begun anew after damage";
/// Counter: tablets whose Merkle leaves were recomputed after a split.
pub const TABLETS_REFINED: &str = "tablets refined";
/// Counter: held records that were deleted after the replicas had acknowledged them.
pub const RECORDS_HANDED_BACK: &str = "records handed back";
/// Counter: writes that this node refused to hold, because its space for them was full.
pub const HOLDS_REFUSED: &str = "writes refused as substitute";
/// Counter: local updates of large records that read only their heads, and no old value.
pub const HEAD_UPDATES: &str = "updates from record heads";
/// Counter: local updates that had to read the whole records after their heads.
pub const HEAD_FALLBACKS: &str = "updates that read old values";
