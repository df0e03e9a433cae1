//! The token ring and its division into tablets.
//!
//! A key's token is the XXH3 hash (64 bits, seed 0) of its partition key. The ring, 0 to 2^64 - 1,
//! is divided into equal ranges called *tablets*. Their number is a power of two, so the top bits
//! of a token give its tablet without a lookup. A *split* halves every tablet of a keyspace.
//!
//! This is "strategy 3" of Dynamo (DeCandia et al., SOSP 2007, section 6.2): equal partitions,
//! whose boundaries do not depend on the nodes.

use crate::base::error::{Error, Result};
use crate::base::ids::{RangeId, TabletId};
use serde::{Deserialize, Serialize};
use std::ops::{Range, RangeInclusive};
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of tablets in a keyspace.
pub const TABLET_COUNT_MAX: u32 = 1 << 16;

/// A position on the token ring.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Token(pub u64);

impl Token {
    /// Returns the token of a partition key.
    #[inline]
    pub fn of(partition: &[u8]) -> Token {
        Token(xxh3_64(partition))
    }

    /// Returns the token as the prefix of a stored key. It is big-endian, so keys sort by token.
    #[inline]
    pub fn to_bytes(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }
}

/// A division of the token ring into equal tablets.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct Tablets {
    count: u32,
}

impl Tablets {
    /// Divides the ring into `count` tablets.
    ///
    /// # Errors
    /// [`Error::InvalidSetting`] unless `count` is a power of two from 1 to [`TABLET_COUNT_MAX`].
    pub fn new(count: u32) -> Result<Tablets> {
        if !count.is_power_of_two() || count > TABLET_COUNT_MAX {
            let detail = format!("must be a power of two up to {TABLET_COUNT_MAX}, got {count}");
            return Err(Error::invalid_setting("tablets", detail));
        }
        Ok(Tablets { count })
    }

    /// Returns the number of tablets.
    #[inline]
    pub fn count(self) -> u32 {
        self.count
    }

    /// Returns all tablet ids in ring order.
    pub fn all(self) -> impl Iterator<Item = TabletId> {
        (0..self.count).map(TabletId)
    }

    /// Returns the tablet that contains `token`.
    #[inline]
    pub fn of(self, token: Token) -> TabletId {
        TabletId((((token.0 >> 32) * u64::from(self.count)) >> 32) as u32)
    }

    /// Returns the token range of `tablet`.
    ///
    /// # Panics
    /// If the tablet does not exist.
    pub fn tokens(self, tablet: TabletId) -> RangeInclusive<u64> {
        assert!(
            tablet.0 < self.count,
            "tablet {tablet} is out of range for {} tablets",
            self.count
        );
        match self.count.trailing_zeros() {
            0 => 0..=u64::MAX,
            bits => {
                let first = u64::from(tablet.0) << (64 - bits);
                first..=first + (u64::MAX >> bits)
            }
        }
    }

    /// Returns twice as many tablets, or `None` at [`TABLET_COUNT_MAX`].
    pub fn doubled(self) -> Option<Tablets> {
        (self.count < TABLET_COUNT_MAX).then_some(Tablets { count: 2 * self.count })
    }

    /// Returns the tablets before `times` doublings.
    #[inline]
    pub(crate) fn halved(self, times: usize) -> Tablets {
        debug_assert!(self.count >> times > 0);
        Tablets { count: self.count >> times }
    }

    /// Returns the tablets of `other` that overlap `tablet`: its descendants, itself or its
    /// ancestor.
    ///
    /// # Panics
    /// If the tablet does not exist.
    pub fn overlapping(self, tablet: TabletId, other: Tablets) -> Range<u32> {
        let (first, last) = self.tokens(tablet).into_inner();
        other.of(Token(first)).0..other.of(Token(last)).0 + 1
    }
}

/// Numbers the tablets of a keyspace at all counts, like a binary heap with one root for each of
/// its `first` tablets. It also names the ranges of future splits.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Ranges {
    pub(crate) first: Tablets,
}

impl Ranges {
    /// Returns the id of one of `tablets`, which must be at least the first count.
    #[inline]
    pub(crate) fn id(self, tablets: Tablets, tablet: TabletId) -> RangeId {
        RangeId(tablets.count - self.first.count + tablet.0)
    }

    /// The inverse of [`Ranges::id`]. Returns `None` beyond the largest count.
    #[inline]
    pub(crate) fn locate(self, id: RangeId) -> Option<(Tablets, TabletId)> {
        let position = id.0.checked_add(self.first.count)?;
        let count = 1 << position.ilog2();
        (count <= TABLET_COUNT_MAX).then_some((Tablets { count }, TabletId(position - count)))
    }

    /// Returns the range of which `id` is a half, or `None` for one of the first tablets.
    pub(crate) fn parent(self, id: RangeId) -> Option<RangeId> {
        Some(RangeId(id.0.checked_sub(self.first.count)? / 2))
    }

    /// Returns the halves of a range in ring order, or `None` at the largest count.
    pub(crate) fn children(self, id: RangeId) -> Option<[RangeId; 2]> {
        let (tablets, tablet) = self.locate(id)?;
        let doubled = tablets.doubled()?;
        Some([0, 1].map(|half| self.id(doubled, TabletId(2 * tablet.0 + half))))
    }
}

impl TryFrom<u32> for Tablets {
    type Error = Error;

    fn try_from(count: u32) -> Result<Tablets> {
        Tablets::new(count)
    }
}

impl From<Tablets> for u32 {
    fn from(tablets: Tablets) -> u32 {
        tablets.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tablets_partition_the_ring() {
        for count in [1, 2, 256, TABLET_COUNT_MAX] {
            let tablets = Tablets::new(count).unwrap();
            let mut next = Some(0);
            for tablet in tablets.all() {
                let tokens = tablets.tokens(tablet);
                assert_eq!(Some(*tokens.start()), next, "tablets must be contiguous");
                assert_eq!(tablets.of(Token(*tokens.start())), tablet);
                assert_eq!(tablets.of(Token(*tokens.end())), tablet);
                next = tokens.end().checked_add(1);
            }
            assert_eq!(next, None, "tablets must cover the whole ring");
        }
    }

    #[test]
    fn range_ids_number_each_tablet_of_each_count_once() {
        for first in [1, 8, TABLET_COUNT_MAX].map(|count| Tablets::new(count).unwrap()) {
            let (ranges, mut id) = (Ranges { first }, RangeId(0));
            for tablets in std::iter::successors(Some(first), |it| it.doubled()) {
                for tablet in tablets.all() {
                    assert_eq!(ranges.id(tablets, tablet), id);
                    assert_eq!(ranges.locate(id), Some((tablets, tablet)));
                    assert_eq!(ranges.parent(id).is_none(), tablets == first);
                    assert_eq!(ranges.children(id).is_none(), tablets.count == TABLET_COUNT_MAX);
                    for child in ranges.children(id).into_iter().flatten() {
                        let (finer, half) = ranges.locate(child).unwrap();
                        assert_eq!(ranges.parent(child), Some(id));
                        assert_eq!(finer.overlapping(half, tablets), tablet.0..tablet.0 + 1);
                        assert!(tablets.overlapping(tablet, finer).contains(&half.0));
                    }
                    id.0 += 1;
                }
            }
            assert_eq!((ranges.locate(id), ranges.locate(RangeId(u32::MAX))), (None, None));
        }
    }

    #[test]
    fn invalid_tablet_count_is_rejected() {
        for count in [0, 3, TABLET_COUNT_MAX * 2, u32::MAX] {
            let message = Tablets::new(count).unwrap_err().to_string();
            assert!(message.contains("a power of two up to 65536"), "{message}");
        }
    }

    #[test]
    fn token_hash_is_stable() {
        // Tokens are part of the disk and wire formats. With a different hash, no existing key
        // would be found.
        assert_eq!(Token::of(b"").0, 0x2d06_8005_38d3_94c2);
        assert_eq!(Token::of(b"treering").to_bytes(), Token::of(b"treering").0.to_be_bytes());
    }
}
