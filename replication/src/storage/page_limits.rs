//! The options of one page of a scan: its size, its direction and how much of each record it needs.

use crate::version::RecordView;
use bytes::Bytes;

/// The options of one page of a scan. The page ends once it reaches either limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct PageLimits {
    /// The size of the keys and values. Together with any other option, it reaches other nodes
    /// rounded down to a power of 2.
    pub bytes_max: usize,
    /// The number of entries, or [`PageLimits::NO_COUNT`].
    pub count_max: u32,
    /// The page holds the last entries of the span instead of the first. A store still returns them
    /// in ascending order.
    pub is_reverse: bool,
    /// The values are not needed, so a store may return only the start of a large one. Of leaf
    /// digests only the total is needed, so a store may add them up into one entry.
    pub reads_heads: bool,
    /// The entries are records, and tombstones do not count towards `count_max`.
    pub counts_values: bool,
    /// The page is read once, so a store should not cache it. Encoded limits lack this hint.
    pub(crate) is_bulk: bool,
}

impl PageLimits {
    /// The value of `count_max` from which the count is not limited.
    pub const NO_COUNT: u32 = (1 << 20) - 1;

    /// A forward page that holds the whole span.
    pub const UNLIMITED: PageLimits = PageLimits::bytes(usize::MAX);

    /// The largest `count_max` of a [short](PageLimits::is_short) page.
    pub const SHORT_COUNT_MAX: u32 = 256;

    /// Returns the options of a forward page that is limited only in bytes.
    pub const fn bytes(bytes_max: usize) -> PageLimits {
        PageLimits {
            bytes_max,
            count_max: PageLimits::NO_COUNT,
            is_reverse: false,
            reads_heads: false,
            counts_values: false,
            is_bulk: false,
        }
    }

    /// Like [`bytes`](Self::bytes), for a page that is read once.
    pub(crate) const fn bulk(bytes_max: usize) -> PageLimits {
        PageLimits { is_bulk: true, ..PageLimits::bytes(bytes_max) }
    }

    /// Returns true if the page has so few entries that it costs about as much as a point read.
    pub fn is_short(&self) -> bool {
        self.count_max <= PageLimits::SHORT_COUNT_MAX
    }

    /// Returns whether the entry with this value counts towards `count_max`.
    #[inline]
    pub fn counts(&self, value: &[u8]) -> bool {
        let is_tombstone =
            || RecordView::parse_stored(value, 0).is_some_and(|it| it.value.is_none());
        self.count_max < PageLimits::NO_COUNT && !(self.counts_values && is_tombstone())
    }

    /// Returns where the rest of the span continues after a page of `entries`: its new start, or
    /// its new end for a reverse page. Returns `None` after the last page.
    pub fn boundary(&self, entries: &[(Bytes, Bytes)], is_last: bool) -> Option<Bytes> {
        match (is_last, self.is_reverse) {
            (true, _) => None,
            (false, true) => Some(Bytes::copy_from_slice(&entries.first()?.0)),
            (false, false) => Some(Bytes::from([&entries.last()?.0[..], &[0]].concat())),
        }
    }
}
