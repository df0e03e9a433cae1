//! Keys as they are stored, so that a tablet, and each leaf of its Merkle tree, is one contiguous range.
//!
//! ```text
//! | token u64, big-endian | length of the partition varint | partition | sort |
//!  XXH3 of the partition                                                 to the end
//! ```
//!
//! The entries of a partition lie together, in the order of their sort parts. A key without a sort part is a partition of one entry. A leaf is a range of tokens: the top bits of a token are its tablet, the next
//! 12 its leaf.

use crate::base::coding::{put_varint, take_varint};
use crate::base::error::{Error, Result};
use crate::base::ids::TabletId;
use crate::base::token::{Tablets, Token};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Most bytes of partition and sort part together.
pub const KEY_BYTES_MAX: usize = 32 << 10;
/// Leaves of the Merkle tree of a tablet.
pub const LEAVES_PER_TABLET: u32 = 4096;

/// A key as it is stored.
#[derive(Clone, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "Bytes", into = "Bytes")]
pub struct Key(Bytes);

impl Key {
    /// A key with a partition part, which decides where it lives, and a sort part, by which scans of the partition are ordered and which may be empty.
    ///
    /// # Errors
    /// [`Error::InvalidSetting`] if the partition part is empty or both have more than [`KEY_BYTES_MAX`] bytes.
    pub fn new(partition: &[u8], sort: &[u8]) -> Result<Key> {
        let mut bytes = Vec::new();
        Key::put(partition, sort, &mut bytes)?;
        Ok(Key(Bytes::from(bytes)))
    }

    /// Appends the key of these parts as it is stored.
    ///
    /// # Errors
    /// As [`Key::new`]; nothing is appended then.
    #[inline(always)]
    pub fn put(partition: &[u8], sort: &[u8], bytes: &mut Vec<u8>) -> Result<()> {
        let length = partition.len() + sort.len();
        if partition.is_empty() || length > KEY_BYTES_MAX {
            let detail = format!(
                "{} and {} bytes; 1 to {KEY_BYTES_MAX} in all, and the first not empty",
                partition.len(),
                sort.len()
            );
            return Err(Error::invalid_setting("partition and sort part of the key", detail));
        }
        bytes.reserve(11 + length);
        bytes.extend_from_slice(&Token::of(partition).to_bytes());
        put_varint(bytes, partition.len() as u64);
        bytes.extend_from_slice(partition);
        // Most keys have none, and to copy nothing is a call, too.
        if !sort.is_empty() {
            bytes.extend_from_slice(sort);
        }
        Ok(())
    }

    /// A key that was stored.
    ///
    /// # Errors
    /// [`Error::Malformed`] if [`Key::new`] does not make such bytes.
    pub fn from_stored(bytes: Bytes) -> Result<Key> {
        let key = Key(bytes);
        match key.parts() {
            Some((partition, sort))
                if partition.len() + sort.len() <= KEY_BYTES_MAX
                    && Token::of(partition) == key.token() =>
            {
                Ok(key)
            }
            _ => Err(Error::malformed("key", format!("{} bytes", key.0.len()))),
        }
    }

    /// As it is stored.
    #[inline]
    pub fn stored(&self) -> &Bytes {
        &self.0
    }

    /// Where on the ring it lives.
    #[inline]
    pub fn token(&self) -> Token {
        token_of(&self.0)
    }

    /// The partition part and the sort part; `None` for bytes that are no key.
    pub fn parts(&self) -> Option<(&[u8], &[u8])> {
        let mut rest = self.0.get(8..)?;
        let length = usize::try_from(take_varint(&mut rest)?).ok()?;
        rest.split_at_checked(length).filter(|(partition, _)| !partition.is_empty())
    }
}

impl TryFrom<Bytes> for Key {
    type Error = Error;

    fn try_from(bytes: Bytes) -> Result<Key> {
        Key::from_stored(bytes)
    }
}

impl From<Key> for Bytes {
    fn from(key: Key) -> Bytes {
        key.0
    }
}

/// The token in front of a stored key.
#[inline]
pub fn token_of(stored: &[u8]) -> Token {
    let padded = || std::array::from_fn(|at| stored.get(at).copied().unwrap_or(0));
    Token(u64::from_be_bytes(stored.first_chunk().copied().unwrap_or_else(padded)))
}

/// A range of stored keys: from `start` on, up to but without `end`; without an end to the last key.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Span {
    /// The first key that may be in it.
    pub start: Bytes,
    /// The first key behind it.
    pub end: Option<Bytes>,
}

impl Span {
    /// Everything that begins with these bytes.
    pub fn prefix(prefix: &[u8]) -> Span {
        let mut end = prefix.to_vec();
        while end.last() == Some(&0xff) {
            end.pop();
        }
        let end = match end.last_mut() {
            Some(last) => {
                *last += 1;
                Some(Bytes::from(end))
            }
            None => None,
        };
        Span { start: Bytes::copy_from_slice(prefix), end }
    }

    /// The entries of a partition.
    pub fn partition(partition: &[u8]) -> Span {
        let mut prefix = Vec::with_capacity(11 + partition.len());
        prefix.extend_from_slice(&Token::of(partition).to_bytes());
        put_varint(&mut prefix, partition.len() as u64);
        prefix.extend_from_slice(partition);
        Span::prefix(&prefix)
    }

    /// The keys of these tokens.
    pub fn tokens(first: u64, last: u64) -> Span {
        let start = Bytes::copy_from_slice(&first.to_be_bytes());
        let end = last.checked_add(1).map(|end| Bytes::copy_from_slice(&end.to_be_bytes()));
        Span { start, end }
    }

    /// The keys of a tablet.
    pub fn tablet(tablets: Tablets, tablet: TabletId) -> Span {
        let tokens = tablets.tokens(tablet);
        Span::tokens(*tokens.start(), *tokens.end())
    }

    /// True if the key lies in it.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && self.end.as_ref().is_none_or(|end| key < &end[..])
    }

    /// What lies behind this key.
    pub fn after(&self, key: &[u8]) -> Span {
        let start = [key, &[0]].concat();
        Span { start: Bytes::from(start), end: self.end.clone() }
    }

    /// The token of the first key.
    pub fn first_token(&self) -> Token {
        token_of(&self.start)
    }

    /// The token of the last key that may be in it.
    pub fn last_token(&self) -> Token {
        match &self.end {
            None => Token(u64::MAX),
            // The end itself is not in the span, and no key is as short as a token.
            Some(end) if end.len() <= 8 => Token(token_of(end).0.saturating_sub(1)),
            Some(end) => token_of(end),
        }
    }
}

/// A leaf of a keyspace's Merkle trees: a number over all tablets, in the order of the ring.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Leaf(pub u32);

impl Leaf {
    /// The leaf that a token lies in.
    #[inline]
    pub fn of(tablets: Tablets, token: Token) -> Leaf {
        Leaf((token.0 >> Leaf::shift(tablets)) as u32)
    }

    /// The first leaf of a tablet.
    pub fn first(tablet: TabletId) -> Leaf {
        Leaf(tablet.0 * LEAVES_PER_TABLET)
    }

    /// The tablet that it is part of.
    pub fn tablet(self) -> TabletId {
        TabletId(self.0 / LEAVES_PER_TABLET)
    }

    /// Its key in [`Table::Sums`](super::Table::Sums).
    #[inline]
    pub fn stored(self) -> Bytes {
        Bytes::copy_from_slice(&self.to_bytes())
    }

    /// The bytes of its key.
    #[inline]
    pub fn to_bytes(self) -> [u8; 4] {
        self.0.to_be_bytes()
    }

    /// From its key.
    pub fn from_stored(stored: &[u8]) -> Option<Leaf> {
        Some(Leaf(u32::from_be_bytes(stored.try_into().ok()?)))
    }

    /// The records in it.
    pub fn span(self, tablets: Tablets) -> Span {
        let shift = Leaf::shift(tablets);
        let first = u64::from(self.0) << shift;
        Span::tokens(first, first | ((1 << shift) - 1))
    }

    fn shift(tablets: Tablets) -> u32 {
        64 - tablets.count().trailing_zeros() - LEAVES_PER_TABLET.trailing_zeros()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_lies_in_its_leaf_its_tablet_and_its_partition() {
        for count in [1, 256, 1 << 16] {
            let tablets = Tablets::new(count).unwrap();
            for number in 0..1000u32 {
                let key = Key::new(&number.to_le_bytes(), b"sort").unwrap();
                let leaf = Leaf::of(tablets, key.token());
                assert!(leaf.span(tablets).contains(key.stored()));
                let tablet = tablets.of(key.token());
                assert!(Span::tablet(tablets, tablet).contains(key.stored()));
                assert!(leaf >= Leaf::first(tablet));
                assert!(leaf.0 < Leaf::first(tablet).0 + LEAVES_PER_TABLET);
                assert!(Span::partition(&number.to_le_bytes()).contains(key.stored()));
                assert_eq!(Leaf::from_stored(&leaf.stored()), Some(leaf));
                assert_eq!(Key::from_stored(key.stored().clone()).unwrap(), key);
            }
        }
    }

    #[test]
    fn no_partition_reaches_into_another() {
        // Guards: one partition is the beginning of the other, and the first sort part goes on where it ends.
        let (short, long) = (Key::new(b"a", b"b").unwrap(), Key::new(b"ab", b"").unwrap());
        assert_ne!(short.stored(), long.stored());
        assert!(!Span::partition(b"a").contains(long.stored()));
        assert_eq!(short.parts(), Some((&b"a"[..], &b"b"[..])));
        assert!(Key::new(b"", b"x").is_err());
        assert!(Key::new(b"x", &vec![0; KEY_BYTES_MAX]).is_err());
        assert!(Key::from_stored(Bytes::from_static(b"not a key")).is_err());
        assert_eq!(Span::prefix(&[0xff, 0xff]).end, None);
        assert_eq!(Span::prefix(&[1, 0xff]).end.as_deref(), Some(&[2][..]));
    }
}
