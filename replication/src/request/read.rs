//! Point reads and scans.

use super::{DEFAULT_TIMEOUT_MS, ENTRY_COUNT_MAX, Level, QuorumMode, RequestError, Version};
use crate::base::token::Token;
use crate::storage::{Key, Keys, PageLimits, Span, keys_of};
use smallvec::SmallVec;

/// Maximum size of a page of a scan, not counting its last entry.
pub const PAGE_BYTES_MAX: u32 = 4 << 20;

/// The keys that a read covers.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum ReadTarget {
    /// A point read of up to [`ENTRY_COUNT_MAX`] distinct keys in one tablet.
    Keys(SmallVec<[Key; 1]>),
    /// One page of an ordered scan of a key range within one tablet, such as a partition.
    Span {
        /// The key range.
        span: Span,
        /// The size and the direction of the page. Tombstones count towards its bytes, so a page
        /// can be empty without being the last.
        limits: PageLimits,
    },
}

impl ReadTarget {
    /// Returns the point read of one key. It needs no allocation.
    pub fn key(key: Key) -> ReadTarget {
        ReadTarget::Keys(SmallVec::from_buf([key]))
    }

    /// Like [`Clone::clone`], which takes several times as long for a single key.
    pub(crate) fn duplicate(&self) -> ReadTarget {
        match self {
            ReadTarget::Keys(keys) if keys.len() == 1 => ReadTarget::key(keys[0].clone()),
            target => target.clone(),
        }
    }

    /// Returns the stored keys of a point read, and none for a scan.
    pub(crate) fn stored_keys(&self) -> Keys {
        match self {
            ReadTarget::Keys(keys) => keys_of(keys, Key::stored),
            ReadTarget::Span { .. } => Keys::new(),
        }
    }

    /// Returns the options of a scan's page, within [`PAGE_BYTES_MAX`], or `None` for a point read.
    pub fn page_limits(&self) -> Option<PageLimits> {
        let ReadTarget::Span { limits, .. } = self else { return None };
        Some(PageLimits { bytes_max: limits.bytes_max.min(PAGE_BYTES_MAX as usize), ..*limits })
    }

    /// Returns whether this is a scan from the end of its span.
    pub fn is_reverse(&self) -> bool {
        matches!(self, ReadTarget::Span { limits, .. } if limits.is_reverse)
    }

    /// Returns a token of the target's tablet, or `None` if it has no keys.
    pub fn token(&self) -> Option<Token> {
        match self {
            ReadTarget::Keys(keys) => keys.first().map(Key::token),
            ReadTarget::Span { span, .. } => Some(span.first_token()),
        }
    }

    /// Removes all options of a scan but its byte limit, for a receiver that knows no others.
    pub(crate) fn keep_only_byte_limit(&mut self) {
        if let (Some(all), ReadTarget::Span { limits, .. }) = (self.page_limits(), self) {
            *limits = PageLimits::bytes(all.bytes_max);
        }
    }
}

/// A point read or one page of a scan.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Read {
    /// The keys to read.
    pub target: ReadTarget,
    /// The consistency level.
    pub level: Level,
    /// Whether substitutes count towards the level.
    pub mode: QuorumMode,
    /// The *session token*: the largest version that the client has received from this tablet.
    /// Only a replica that has applied it serves the read. It requires an engine with versions.
    pub session: Option<Version>,
    /// The timeout, capped at the keyspace's [`retry_ms`](crate::cluster::Settings::retry_ms).
    pub timeout_ms: u32,
}

impl Read {
    /// Creates a read with a timeout of 1 s.
    pub fn new(target: ReadTarget, level: Level) -> Read {
        let (mode, timeout_ms) = (QuorumMode::Default, DEFAULT_TIMEOUT_MS);
        Read { target, level, mode, session: None, timeout_ms }
    }

    /// Like [`Read::new`], for keys in one tablet.
    pub fn keys(keys: impl IntoIterator<Item = Key>, level: Level) -> Read {
        Read::new(ReadTarget::Keys(keys.into_iter().collect()), level)
    }

    /// Sets [`Read::session`].
    #[must_use]
    pub fn in_session(self, token: Version) -> Read {
        Read { session: Some(token), ..self }
    }

    /// Returns the key if this is a point read of exactly one key.
    pub fn only_key(&self) -> Option<&Key> {
        match &self.target {
            ReadTarget::Keys(keys) if keys.len() == 1 => keys.first(),
            _ => None,
        }
    }

    pub(super) fn check(&self) -> Result<(), RequestError> {
        if self.session.is_some() && self.mode == QuorumMode::Sloppy {
            return Err(RequestError::invalid("a read with a session token cannot be sloppy"));
        }
        match &self.target {
            ReadTarget::Keys(keys) if keys.len() > ENTRY_COUNT_MAX => {
                let detail =
                    format!("the read has {} keys; the limit is {ENTRY_COUNT_MAX}", keys.len());
                Err(RequestError::invalid(detail))
            }
            _ => Ok(()),
        }
    }
}
