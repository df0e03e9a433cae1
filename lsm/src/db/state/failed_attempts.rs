//! The failures of a deferred recovery, which keep it from repeating work in vain.

/// What decides whether freeing space or recovering can succeed. After a failure, either is
/// repeated only once this has changed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Conditions {
    pub(crate) range_tombstone_bytes: u64,
    pub(crate) keyspace_count: usize,
    /// `None` if the free space is unknown.
    pub(crate) free_bytes: Option<u64>,
}

/// The conditions of the last failures of a deferred recovery.
#[derive(Debug, Default)]
pub(crate) struct FailedAttempts {
    pub(crate) drop: Option<Conditions>,
    pub(crate) recovery: Option<Conditions>,
}
