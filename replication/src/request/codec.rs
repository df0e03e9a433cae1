//! The postcard formats of requests and responses, in peer messages and in deferred writes.
//!
//! Released nodes read these formats, so they never change. Each definition here lists every field
//! and variant of its type, and skips those that the format lacks. A type therefore cannot grow
//! without a decision on how its new part travels. Use them with `#[serde(with = "...")]`.

use super::{
    BoundsRequest, ChangePage, ChangesRequest, DistributedTransaction, Entry, FeedPage,
    FeedRequest, Level, Page, QuorumMode, Read, ReadEntry, ReadTarget, Request, RequestError,
    Response, StreamBounds, Transaction, TransactionResult, Version, Write, WriteReceipt,
};
use crate::base::time::Timestamp;
use crate::storage::{Key, PageLimits, Span};
use crate::version::OperationId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// The kind of the message determines the mode.
#[derive(Deserialize, Serialize)]
#[serde(remote = "Write")]
pub(crate) struct WriteFormat {
    entries: Vec<Entry>,
    operation: OperationId,
    age_ms: Option<u32>,
    level: Level,
    #[serde(skip)]
    mode: QuorumMode,
    is_synced: bool,
    timeout_ms: u32,
    deferred_at: Option<Timestamp>,
    after: Timestamp,
}

/// Encodes a deferred write.
pub(crate) fn encode_write(write: &Write) -> Vec<u8> {
    #[derive(Serialize)]
    struct Stored<'a>(#[serde(with = "WriteFormat")] &'a Write);
    postcard::to_allocvec(&Stored(write)).expect("every write can be encoded")
}

/// Decodes a deferred write.
pub(crate) fn decode_write(bytes: &[u8]) -> postcard::Result<Write> {
    WriteFormat::deserialize(&mut postcard::Deserializer::from_bytes(bytes))
}

#[derive(Deserialize, Serialize)]
#[serde(remote = "ReadTarget")]
pub(crate) enum TargetFormat {
    Keys(SmallVec<[Key; 1]>),
    Span {
        span: Span,
        #[serde(with = "packed_limits")]
        limits: PageLimits,
    },
}

/// The response to a forwarded write of the quorum engine.
#[derive(Deserialize, Serialize)]
#[serde(remote = "Response")]
pub(crate) enum QuorumResponseFormat {
    Written(#[serde(with = "ReceiptFormat")] WriteReceipt),
    /// Never sent. It keeps the position of `Error`.
    Read(#[serde(with = "VersionedPageFormat")] Page),
    Error(RequestError),
    #[serde(skip)]
    Transaction(TransactionResult),
    #[serde(skip)]
    Changes(ChangePage),
    #[serde(skip)]
    Gap {
        oldest: Version,
    },
    #[serde(skip)]
    Feed(FeedPage),
    #[serde(skip)]
    Bounds(StreamBounds),
}

/// The number of substitutes is a field of the message.
#[derive(Deserialize, Serialize)]
#[serde(remote = "WriteReceipt")]
struct ReceiptFormat {
    seen: super::Contexts,
    replica_count: u8,
    rack_count: u8,
    synced_count: u8,
    is_deferred: bool,
    is_superseded: bool,
    time: Timestamp,
    #[serde(skip)]
    substitute_count: u8,
    #[serde(skip)]
    version: Option<Version>,
}

/// A request that the Raft engine forwards. It forwards a write as a transaction.
#[derive(Deserialize, Serialize)]
#[serde(remote = "Request")]
pub(crate) enum RaftRequestFormat {
    Read(#[serde(with = "SessionReadFormat")] Read),
    Transaction(Transaction),
    Changes(ChangesRequest),
    // These 3 require cluster version 3.
    Distributed(Box<DistributedTransaction>),
    Feed(Box<FeedRequest>),
    Bounds(BoundsRequest),
    #[serde(skip)]
    Write(Write),
    #[serde(skip)]
    Group(Write),
}

/// [`RaftRequestFormat`], in which `Changes` encodes a [legacy](FeedRequest::is_legacy) `Feed`.
pub(crate) mod raft_request {
    use super::{FeedRequest, RaftRequestFormat, Request};
    use serde::{Deserializer, Serializer};
    use std::sync::Arc;

    pub(crate) fn serialize<S: Serializer>(it: &Request, to: S) -> Result<S::Ok, S::Error> {
        match it.feed().filter(|feed| feed.is_legacy) {
            Some(feed) => RaftRequestFormat::serialize(&feed.poll.clone().into(), to),
            None => RaftRequestFormat::serialize(it, to),
        }
    }

    pub(crate) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<Arc<Request>, D::Error> {
        RaftRequestFormat::deserialize(from).map(|request| match request {
            Request::Changes(poll) => Arc::new(FeedRequest::of_legacy(poll).into()),
            request => Arc::new(request),
        })
    }
}

#[derive(Deserialize, Serialize)]
#[serde(remote = "Read")]
struct SessionReadFormat {
    #[serde(with = "TargetFormat")]
    target: ReadTarget,
    level: Level,
    #[serde(skip)]
    mode: QuorumMode,
    timeout_ms: u32,
    #[serde(with = "version_or_zero")]
    session: Option<Version>,
}

/// The response to a [`RaftRequestFormat`].
#[derive(Deserialize, Serialize)]
#[serde(remote = "Response")]
pub(crate) enum RaftResponseFormat {
    Read(#[serde(with = "VersionedPageFormat")] Page),
    Transaction(TransactionResult),
    Changes(ChangePage),
    Gap {
        oldest: Version,
    },
    Error(RequestError),
    Feed(FeedPage),
    Bounds(StreamBounds),
    #[serde(skip)]
    Written(WriteReceipt),
}

#[derive(Deserialize, Serialize)]
#[serde(remote = "Page")]
struct VersionedPageFormat {
    entries: Vec<ReadEntry>,
    next: Option<Bytes>,
    replica_count: u8,
    #[serde(skip)]
    substitute_count: u8,
    #[serde(with = "version_or_zero")]
    version: Option<Version>,
}

mod version_or_zero {
    use super::Version;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(it: &Option<Version>, to: S) -> Result<S::Ok, S::Error> {
        it.unwrap_or_default().serialize(to)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(
        from: D,
    ) -> Result<Option<Version>, D::Error> {
        Version::deserialize(from).map(Some)
    }
}

/// The options of a page as one number. Version 0.1.0 knows only a byte limit, so the other options
/// travel in values that are far above any page size:
///
/// ```text
/// | tag 1010 | flags, 3 bits | log2 of the byte limit, 5 bits | count limit, 20 bits |
/// ```
pub(crate) mod packed_limits {
    use super::PageLimits;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    const TAG: u32 = 0b1010;
    const TAG_SHIFT: u32 = 28;
    const IS_REVERSE: u32 = 1 << 27;
    const READS_HEADS: u32 = 1 << 26;
    const COUNTS_VALUES: u32 = 1 << 25;
    const BYTES_SHIFT: u32 = 20;
    const BYTES_MASK: u32 = 0b1_1111;

    /// Packs all options. The byte limit is rounded down to a power of 2.
    pub(crate) fn pack(limits: PageLimits) -> u32 {
        (TAG << TAG_SHIFT)
            | (u32::from(limits.is_reverse) * IS_REVERSE)
            | (u32::from(limits.reads_heads) * READS_HEADS)
            | (u32::from(limits.counts_values) * COUNTS_VALUES)
            | (limits.bytes_max.max(1).ilog2().min(BYTES_MASK) << BYTES_SHIFT)
            | limits.count_max.min(PageLimits::NO_COUNT)
    }

    /// The inverse of [`pack`]. Returns `None` for a plain number of bytes.
    pub(crate) fn unpack(number: usize) -> Option<PageLimits> {
        let number = u32::try_from(number).ok().filter(|number| number >> TAG_SHIFT == TAG)?;
        Some(PageLimits {
            bytes_max: 1 << ((number >> BYTES_SHIFT) & BYTES_MASK),
            count_max: number & PageLimits::NO_COUNT,
            is_reverse: number & IS_REVERSE != 0,
            reads_heads: number & READS_HEADS != 0,
            counts_values: number & COUNTS_VALUES != 0,
            is_bulk: false,
        })
    }

    /// Like [`pack`], but a lone byte limit stays a plain number if it cannot be taken for options.
    pub(crate) fn encode(limits: PageLimits) -> usize {
        match decode(limits.bytes_max) == (PageLimits { is_bulk: false, ..limits }) {
            true => limits.bytes_max,
            false => pack(limits) as usize,
        }
    }

    /// The inverse of [`encode`].
    pub(crate) fn decode(number: usize) -> PageLimits {
        unpack(number).unwrap_or(PageLimits::bytes(number))
    }

    /// Like [`encode`], for the field of a request.
    pub(crate) fn encode_u32(limits: PageLimits) -> u32 {
        encode(limits).try_into().unwrap_or(u32::MAX)
    }

    pub(super) fn serialize<S: Serializer>(it: &PageLimits, to: S) -> Result<S::Ok, S::Error> {
        encode_u32(*it).serialize(to)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<PageLimits, D::Error> {
        u32::deserialize(from).map(|number| decode(number as usize))
    }
}

#[cfg(test)]
mod tests {
    use super::packed_limits::{decode, encode, pack, unpack};
    use super::*;

    #[test]
    fn options_round_trip_and_plain_limits_keep_their_meaning() {
        for flags in 0..8 {
            let [is_reverse, reads_heads, counts_values] = [1, 2, 4].map(|bit| flags & bit != 0);
            for (bytes_max, count_max) in [(1, 1), (4 << 20, PageLimits::NO_COUNT)] {
                let limits = PageLimits {
                    bytes_max,
                    count_max,
                    is_reverse,
                    reads_heads,
                    counts_values,
                    is_bulk: false,
                };
                assert_eq!(unpack(pack(limits) as usize), Some(limits));
                assert_eq!(decode(encode(limits)), limits);
            }
        }
        for bytes in [0, 1000, 1 << 31, 3 << 30, u32::MAX as usize, usize::MAX] {
            assert_eq!(decode(bytes), PageLimits::bytes(bytes));
            assert_eq!(encode(PageLimits::bytes(bytes)), bytes);
            assert_eq!(encode(PageLimits::bulk(bytes)), bytes);
        }
        // This byte limit starts with the tag.
        assert_eq!(decode(encode(PageLimits::bytes(0xafff_ffff))), PageLimits::bytes(1 << 31));
    }
}
