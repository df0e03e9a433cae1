//! The requests that read the changes of one tablet, from its log or from its change stream.
//!
//! Each change has a *position* in the history of its tablet, which is normally its version. A
//! transaction across partitions has one version everywhere, but other writes can precede it in a
//! tablet while it holds its locks. Its position there is then larger than its version. The
//! changes of one key ascend in both.

use super::{ChangePage, ChangesRequest, KeyChange, LogHint, Response, Version, VersionedValue};
use crate::base::token::Token;
use crate::storage::Key;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The longest time for which one request extends a [`ChangeHold`].
pub const HOLD_MS_MAX: u32 = 3_600_000;

/// A request for the changes of a key range after a position.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct FeedRequest {
    /// The key range, the position and the timing.
    pub poll: ChangesRequest,
    /// Whether the changes come from the change stream, and not from the recent log.
    pub is_stream: bool,
    /// The bytes that the partition keys of the stream's changes must start with.
    pub prefix: Bytes,
    /// Whether the response only reports the stream's [`FeedPage::latest`] position. A consumer can
    /// thus wait for many tablets without having memory for a page of each.
    pub is_probe: bool,
    /// Whether it arrived as a [`Request::Changes`](super::Request::Changes). It is then forwarded
    /// in that form, and its response is a [`ChangePage`].
    #[serde(skip)]
    pub(crate) is_legacy: bool,
}

impl FeedRequest {
    /// Creates the request of a watch.
    pub fn of_log(poll: ChangesRequest) -> FeedRequest {
        FeedRequest {
            poll,
            is_stream: false,
            prefix: Bytes::new(),
            is_probe: false,
            is_legacy: false,
        }
    }

    /// Creates a request for the change stream.
    pub fn of_stream(poll: ChangesRequest) -> FeedRequest {
        FeedRequest { is_stream: true, ..FeedRequest::of_log(poll) }
    }

    /// Converts a [`Request::Changes`](super::Request::Changes).
    pub(crate) fn of_legacy(poll: ChangesRequest) -> FeedRequest {
        FeedRequest { is_legacy: true, ..FeedRequest::of_log(poll) }
    }

    /// Returns `page` in the form that the sender of the request expects.
    pub(crate) fn response(&self, page: FeedPage) -> Response {
        if self.is_legacy { Response::Changes(page.into()) } else { Response::Feed(page) }
    }

    /// Advances the request past `page`.
    pub fn continue_after(&mut self, page: &FeedPage) {
        (self.poll.after, self.poll.hint) = (Some(page.position), page.hint);
    }
}

/// A committed put, deletion or expiry of one key.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct FeedChange {
    /// The key, its new value, and the version of the write.
    pub change: KeyChange,
    /// The position in the tablet's history.
    pub position: Version,
    /// The value that the key had before, even if that had expired. `Some(None)` means that it had
    /// none, and `None` that the old value was not recorded.
    pub old: Option<Option<VersionedValue>>,
}

impl FeedChange {
    /// Returns the key that changed.
    pub fn key(&self) -> &Key {
        &self.change.key
    }
}

/// The response to a [`FeedRequest`]. It never divides the changes that have one position.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct FeedPage {
    /// The changes in the order of their positions. There may be none.
    pub changes: Vec<FeedChange>,
    /// The page is complete up to this position.
    pub position: Version,
    /// If this is after `position`, the next request will not wait.
    pub latest: Version,
    /// The hint for the next request.
    pub hint: LogHint,
}

/// A [`ChangePage`] promises ascending versions, so it reports the positions.
impl From<FeedPage> for ChangePage {
    fn from(FeedPage { changes, position, hint, .. }: FeedPage) -> ChangePage {
        let changes = changes.into_iter().map(|it| KeyChange { version: it.position, ..it.change });
        ChangePage { changes: changes.collect(), version: position, hint }
    }
}

impl From<ChangePage> for FeedPage {
    fn from(ChangePage { changes, version, hint }: ChangePage) -> FeedPage {
        let convert = |it: KeyChange| FeedChange { position: it.version, change: it, old: None };
        let changes = changes.into_iter().map(convert).collect();
        FeedPage { changes, position: version, latest: version, hint }
    }
}

/// A lease that makes a tablet retain all changes from its start, whatever the settings of the
/// keyspace. It ends early if the leader's disk is full.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ChangeHold {
    /// A random id that the client chooses.
    pub id: u64,
    /// The time from now until the lease ends, at most [`HOLD_MS_MAX`]. 0 releases it.
    pub ttl_ms: u32,
    /// The lease stops retaining the changes up to this position.
    pub released: Version,
}

impl ChangeHold {
    /// Creates a lease that releases no changes.
    pub fn new(id: u64, ttl_ms: u32) -> ChangeHold {
        ChangeHold { id, ttl_ms, released: Version(0) }
    }
}

/// A linearizable request for the [`StreamBounds`] of a tablet.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct BoundsRequest {
    pub(crate) token: u64,
    pub(crate) last_token: u64,
    /// The version to *close*: no change up to it will have a position after
    /// [`StreamBounds::latest`]. The changes up to one closed version, in all tablets, consist of
    /// whole transactions. Later writes get larger versions, so it must not be far in the future.
    pub close: Version,
    /// The lease to start, extend or release first.
    pub hold: Option<ChangeHold>,
    /// The timeout, capped at the keyspace's [`retry_ms`](crate::cluster::Settings::retry_ms).
    pub timeout_ms: u32,
}

impl BoundsRequest {
    /// Creates a request for the tablet that contains `token`, with a timeout of 5 s.
    pub fn new(token: Token) -> BoundsRequest {
        BoundsRequest::of_range(token.0..=token.0)
    }

    /// Like [`BoundsRequest::new`], but the request fails unless one tablet contains all `tokens`.
    pub fn of_range(tokens: std::ops::RangeInclusive<u64>) -> BoundsRequest {
        let (token, last_token) = tokens.into_inner();
        BoundsRequest { token, last_token, close: Version(0), hold: None, timeout_ms: 5000 }
    }
}

/// The positions between which a tablet has retained its changes.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct StreamBounds {
    /// The position after which a new consumer should start, or `None` if the tablet retains no
    /// changes. It omits the changes that are about to be deleted.
    pub oldest: Option<Version>,
    /// The current position.
    pub latest: Version,
    /// The size of the changes that only holds retain, from the start of the request's hold. It
    /// omits the segment in which that starts.
    pub held_bytes: u64,
}
