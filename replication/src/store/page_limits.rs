//! The options of one page of a scan: its size, its direction and how much of each record it needs.
//!
//! [`StoreRequest::Scan`](super::StoreRequest::Scan) and `ReadTarget::Span` are released types with
//! a single number, the byte limit. The other options travel in values of that number that are far
//! above any page size:
//!
//! ```text
//! | tag 1010 | flags, 3 bits | log2 of the byte limit, 5 bits | count limit, 20 bits |
//! ```
//!
//! A store that takes such a number for a byte limit returns the whole span, which is also correct.

use crate::version::RecordView;
use bytes::Bytes;

const TAG: u32 = 0b1010;
const TAG_SHIFT: u32 = 28;
const IS_REVERSE: u32 = 1 << 27;
const READS_HEADS: u32 = 1 << 26;
const COUNTS_VALUES: u32 = 1 << 25;
const BYTES_SHIFT: u32 = 20;
const BYTES_MASK: u32 = 0b1_1111;

/// The options of one page of a scan. The page ends once it reaches either limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct PageLimits {
    /// The size of the keys and values. [`PageLimits::encode`] rounds it down to a power of 2.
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
}

impl PageLimits {
    /// The value of `count_max` from which the count is not limited.
    pub const NO_COUNT: u32 = (1 << BYTES_SHIFT) - 1;

    /// The largest `count_max` of a [short](PageLimits::is_short) page.
    pub const SHORT_COUNT_MAX: u32 = 256;

    /// Returns the options of a forward page that is limited only in bytes.
    pub fn bytes(bytes_max: usize) -> PageLimits {
        PageLimits {
            bytes_max,
            count_max: PageLimits::NO_COUNT,
            is_reverse: false,
            reads_heads: false,
            counts_values: false,
        }
    }

    /// Returns the number to use as the byte limit of a request.
    pub fn encode(self) -> u32 {
        (TAG << TAG_SHIFT)
            | (u32::from(self.is_reverse) * IS_REVERSE)
            | (u32::from(self.reads_heads) * READS_HEADS)
            | (u32::from(self.counts_values) * COUNTS_VALUES)
            | (self.bytes_max.max(1).ilog2().min(BYTES_MASK) << BYTES_SHIFT)
            | self.count_max.min(PageLimits::NO_COUNT)
    }

    /// Like [`PageLimits::encode`], but a lone byte limit stays a plain number.
    pub(crate) fn to_byte_limit(self) -> usize {
        match self == PageLimits::bytes(self.bytes_max) {
            true => self.bytes_max,
            false => self.encode() as usize,
        }
    }

    /// Decodes the byte limit of a request. Returns `None` if it is a plain number of bytes.
    pub fn decode(number: usize) -> Option<PageLimits> {
        let number = u32::try_from(number).ok().filter(|number| number >> TAG_SHIFT == TAG)?;
        Some(PageLimits {
            bytes_max: 1 << ((number >> BYTES_SHIFT) & BYTES_MASK),
            count_max: number & PageLimits::NO_COUNT,
            is_reverse: number & IS_REVERSE != 0,
            reads_heads: number & READS_HEADS != 0,
            counts_values: number & COUNTS_VALUES != 0,
        })
    }

    /// Like [`PageLimits::decode`], but also accepts a plain number of bytes.
    pub fn of(number: usize) -> PageLimits {
        PageLimits::decode(number).unwrap_or(PageLimits::bytes(number))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_round_trip_and_plain_limits_keep_their_meaning() {
        for flags in 0..8 {
            let [is_reverse, reads_heads, counts_values] = [1, 2, 4].map(|bit| flags & bit != 0);
            for (bytes_max, count_max) in [(1, 1), (4 << 20, PageLimits::NO_COUNT)] {
                let limits =
                    PageLimits { bytes_max, count_max, is_reverse, reads_heads, counts_values };
                assert_eq!(PageLimits::decode(limits.encode() as usize), Some(limits));
            }
        }
        for bytes in [0, 1000, 1 << 31, 3 << 30, u32::MAX as usize, usize::MAX] {
            assert_eq!(PageLimits::of(bytes), PageLimits::bytes(bytes));
        }
    }
}
