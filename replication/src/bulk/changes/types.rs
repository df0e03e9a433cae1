//! The options, results and errors of a [`ChangeStream`](super::ChangeStream).

use crate::bulk::Segment;
use crate::request::{ChangeHold, KeyChange, RequestError, Version, VersionedValue};
use bytes::Bytes;

/// Where a change stream starts if it has no cursor.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum StreamStart {
    /// At the oldest change that each tablet retains.
    #[default]
    Oldest,
    /// After the latest change.
    Now,
    /// With the current entries, followed by all later changes.
    Scan,
}

/// The changes that a stream returns.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct StreamOptions {
    /// The bytes that every partition key starts with.
    pub prefix: Bytes,
    /// The only segment to cover.
    pub segment: Option<Segment>,
    /// Where to start if `cursor` is empty.
    pub start: StreamStart,
    /// The [`StreamPage::cursor`] after which to continue.
    pub cursor: Bytes,
    /// Whether the stream continues after its consistent point.
    pub follows: bool,
    /// The version of the consistent point, or `None` for the latest one.
    pub until: Option<Version>,
    /// The lease to start or extend first. A stream that releases one ends without a page.
    pub hold: Option<ChangeHold>,
    /// The size of the changes that one response adds to a page, unless a single one is larger. It
    /// may divide a write, whose cursors require cluster version 4.
    pub page_bytes_max: Option<usize>,
}

/// Identifies a request among the outstanding ones of its stream.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct StreamRequestId {
    pub(super) range: usize,
    pub(super) is_probe: bool,
}

/// A committed put, deletion or expiry, or an entry of the initial scan.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct StreamChange {
    /// The key, its new value, and the version of the write.
    pub change: KeyChange,
    /// See [`FeedChange::old`](crate::request::FeedChange::old).
    pub old: Option<Option<VersionedValue>>,
    /// Whether it comes from the scan of [`StreamStart::Scan`].
    pub is_scanned: bool,
}

/// A page for the consumer.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct StreamPage {
    /// The next changes. Those of one key are in order. The first page has none.
    pub changes: Vec<StreamChange>,
    /// Continues the stream after this page, through any node. Never empty.
    pub cursor: Bytes,
    /// True in one page: the consumer has all changes up to one version, and no later one.
    pub is_consistent: bool,
    /// In the first page, the largest version of the stream's tablets.
    pub latest: Option<Version>,
}

/// Why a consumer cannot receive all changes after its position.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum GapCause {
    /// A tablet does not have the history after the position.
    #[error(
        "some changes are no longer retained, because they exceeded --keep-changes or \
         --changes-size, the stream was turned off, or the cluster was recovered"
    )]
    NotRetained,
    /// The position is that of another keyspace with the same name.
    #[error("the keyspace was dropped, or the cursor comes from another cluster")]
    Replaced,
    /// The keyspace retains no changes now.
    #[error("the stream was turned off, or its hold has ended")]
    TurnedOff,
}

/// Why a change stream cannot start or continue.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum StreamError {
    /// The consumer must discard its state.
    #[error("the change stream has a gap: {0}; start again from a scan")]
    Gap(GapCause),
    /// The stream has no cursor, and the keyspace with this name retains no changes.
    #[error(
        "keyspace {0:?} has no change stream; create a keyspace with `--engine raft --keep-changes \
         24h`, or run `treering keyspace keep-changes` for an existing raft keyspace"
    )]
    NotKept(String),
    /// The options are invalid, or a request has failed.
    #[error(transparent)]
    Request(#[from] RequestError),
}
