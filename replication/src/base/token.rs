//! The token ring and its division into tablets.
//!
//! A key's token is the XXH3 hash (64 bits, seed 0) of its partition key. The ring, 0 to 2^64 - 1,
//! is divided into equal ranges called *tablets*. Their number is a power of two, so the top bits
//! of a token give its tablet without a lookup, and a tablet's token range never changes.
//!
//! This is "strategy 3" of Dynamo (DeCandia et al., SOSP 2007, section 6.2): a fixed number of
//! partitions that is independent of the number of nodes.

use crate::base::error::{Error, Result};
use crate::base::ids::TabletId;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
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
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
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
