//! The stored encoding of keys. It makes each tablet (a range of the token ring), and each leaf of
//! a tablet's Merkle tree, a contiguous key range.
//!
//! ```text
//! | token u64, big-endian | partition key length varint | partition key | sort key   |
//!   XXH3 of the partition key                                             to the end
//! ```
//!
//! The entries of a partition are adjacent and ordered by sort key. The sort key may be empty, as
//! it is for partitions with a single entry.
//!
//! A leaf is a range of tokens. The top bits of a token select the tablet, and the next 12 bits
//! select the leaf.

use crate::base::coding::{put_varint, take_varint};
use crate::base::error::{Error, Result};
use crate::base::ids::TabletId;
use crate::base::token::{Tablets, Token};
use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Maximum combined size of the partition key and the sort key.
pub const KEY_BYTES_MAX: usize = 32 << 10;
/// The number of leaves in a tablet's Merkle tree.
pub const LEAVES_PER_TABLET: u32 = 4096;

/// A partition key and a sort key, in their stored encoding.
#[derive(Clone, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "Bytes", into = "Bytes")]
pub struct Key(Bytes);

impl Key {
    /// Creates a key. The partition key determines the replicas. The sort key orders the entries
    /// within the partition and may be empty.
    ///
    /// # Errors
    /// [`Error::InvalidSetting`] if the partition key is empty, or if the two together exceed
    /// [`KEY_BYTES_MAX`] bytes.
    pub fn new(partition: &[u8], sort: &[u8]) -> Result<Key> {
        let mut bytes = Vec::new();
        Key::put(partition, sort, &mut bytes)?;
        Ok(Key(Bytes::from(bytes)))
    }

    /// Appends the stored encoding of a key to `bytes`.
    ///
    /// # Errors
    /// The same as [`Key::new`]. Nothing is appended on error.
    #[inline(always)]
    pub fn put(partition: &[u8], sort: &[u8], bytes: &mut Vec<u8>) -> Result<()> {
        let length = partition.len() + sort.len();
        if partition.is_empty() || length > KEY_BYTES_MAX {
            let detail = format!(
                "the partition key has {} bytes and the sort key {}; the partition key must not be \
                 empty, and the limit for both together is {KEY_BYTES_MAX}",
                partition.len(),
                sort.len()
            );
            return Err(Error::invalid_setting("key size", detail));
        }
        bytes.reserve(11 + length);
        bytes.extend_from_slice(&Token::of(partition).to_bytes());
        put_varint(bytes, partition.len() as u64);
        bytes.extend_from_slice(partition);
        // Most sort keys are empty, and even an empty copy costs a function call.
        if !sort.is_empty() {
            bytes.extend_from_slice(sort);
        }
        Ok(())
    }

    /// Like [`Key::new`], but splits the key off `buffer`, which must be empty. It allocates only
    /// if the buffer lacks the capacity.
    ///
    /// # Errors
    /// The same as [`Key::new`].
    #[doc(hidden)]
    #[inline]
    pub fn new_in(partition: &[u8], sort: &[u8], buffer: &mut BytesMut) -> Result<Key> {
        if partition.is_empty() || partition.len() >= 0x80 || sort.len() > KEY_BYTES_MAX / 2 {
            return Key::new(partition, sort);
        }
        assert!(buffer.is_empty(), "the key would include the contents of the buffer");
        let mut prefix = [partition.len() as u8; 9];
        prefix[..8].copy_from_slice(&Token::of(partition).to_bytes());
        buffer.extend_from_slice(&prefix);
        buffer.extend_from_slice(partition);
        if !sort.is_empty() {
            buffer.extend_from_slice(sort);
        }
        Ok(Key(buffer.split().freeze()))
    }

    /// Creates a key from its stored encoding.
    ///
    /// # Errors
    /// [`Error::Malformed`] if [`Key::new`] could not have produced these bytes.
    pub fn from_stored(bytes: Bytes) -> Result<Key> {
        let key = Key(bytes);
        match key.parts() {
            Some((partition, sort))
                if partition.len() + sort.len() <= KEY_BYTES_MAX
                    && Token::of(partition) == key.token() =>
            {
                Ok(key)
            }
            _ => Err(Error::malformed("key", format!("invalid encoding of {} bytes", key.0.len()))),
        }
    }

    /// Returns the stored encoding.
    #[inline]
    pub fn stored(&self) -> &Bytes {
        &self.0
    }

    /// Returns the key's position on the token ring.
    #[inline]
    pub fn token(&self) -> Token {
        token_of(&self.0)
    }

    /// Returns the partition key and the sort key, or `None` if the encoding is invalid.
    pub fn parts(&self) -> Option<(&[u8], &[u8])> {
        let mut rest = self.0.get(8..)?;
        let length = usize::try_from(take_varint(&mut rest)?).ok()?;
        rest.split_at_checked(length).filter(|(partition, _)| !partition.is_empty())
    }

    pub(crate) fn partition(&self) -> Option<&[u8]> {
        self.parts().map(|parts| parts.0)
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

/// Returns the token at the start of a stored key. Input shorter than 8 bytes is padded with zeros.
#[inline]
pub fn token_of(stored: &[u8]) -> Token {
    let padded = || std::array::from_fn(|index| stored.get(index).copied().unwrap_or(0));
    Token(u64::from_be_bytes(stored.first_chunk().copied().unwrap_or_else(padded)))
}

/// A half-open range of stored keys.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Span {
    /// The inclusive lower bound.
    pub start: Bytes,
    /// The exclusive upper bound, or `None` if the range is unbounded.
    pub end: Option<Bytes>,
}

impl Span {
    /// Returns the span of all keys that start with `prefix`.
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

    /// Returns the span of all keys in a partition.
    pub fn partition(partition: &[u8]) -> Span {
        let mut prefix = Vec::with_capacity(11 + partition.len());
        prefix.extend_from_slice(&Token::of(partition).to_bytes());
        put_varint(&mut prefix, partition.len() as u64);
        prefix.extend_from_slice(partition);
        Span::prefix(&prefix)
    }

    /// Returns the span of all keys with tokens from `first` to `last`, inclusive.
    pub fn tokens(first: u64, last: u64) -> Span {
        let start = Bytes::copy_from_slice(&first.to_be_bytes());
        let end = last.checked_add(1).map(|end| Bytes::copy_from_slice(&end.to_be_bytes()));
        Span { start, end }
    }

    /// Returns the span of all keys in a tablet.
    pub fn tablet(tablets: Tablets, tablet: TabletId) -> Span {
        let tokens = tablets.tokens(tablet);
        Span::tokens(*tokens.start(), *tokens.end())
    }

    /// Returns whether the span contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && self.end.as_ref().is_none_or(|end| key < &end[..])
    }

    /// Returns the span that starts just after `key` and has the same end.
    pub fn after(&self, key: &[u8]) -> Span {
        let start = [key, &[0]].concat();
        Span { start: Bytes::from(start), end: self.end.clone() }
    }

    /// Returns the lowest token that a key in the span can have.
    pub fn first_token(&self) -> Token {
        token_of(&self.start)
    }

    /// Returns the highest token that a key in the span can have.
    pub fn last_token(&self) -> Token {
        match &self.end {
            None => Token(u64::MAX),
            // The end is exclusive, and every key is longer than a bare token.
            Some(end) if end.len() <= 8 => Token(token_of(end).0.saturating_sub(1)),
            Some(end) => token_of(end),
        }
    }
}

/// A Merkle tree leaf. Leaves are numbered in ring order across all tablets of a keyspace.
///
/// After a split, a digest is stored under a [higher number](crate::quorum::leaves).
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Leaf(pub u32);

impl Leaf {
    /// Returns the leaf that contains `token`.
    #[inline]
    pub fn of(tablets: Tablets, token: Token) -> Leaf {
        Leaf((token.0 >> Leaf::shift(tablets)) as u32)
    }

    /// Returns the first leaf of `tablet`.
    pub fn first(tablet: TabletId) -> Leaf {
        Leaf(tablet.0 * LEAVES_PER_TABLET)
    }

    /// Returns the numbers of the leaves of `tablet`.
    pub(crate) fn all_of(tablet: TabletId) -> Range<u32> {
        Leaf::first(tablet).0..Leaf::first(tablet).0 + LEAVES_PER_TABLET
    }

    /// Returns the tablet that contains this leaf.
    pub fn tablet(self) -> TabletId {
        TabletId(self.0 / LEAVES_PER_TABLET)
    }

    /// Returns the key under which the leaf's digest is stored in
    /// [`ColumnFamily::LeafDigests`](super::ColumnFamily::LeafDigests).
    #[inline]
    pub fn stored(self) -> Bytes {
        Bytes::copy_from_slice(&self.to_bytes())
    }

    /// Like [`Leaf::stored`], but does not allocate.
    #[inline]
    pub fn to_bytes(self) -> [u8; 4] {
        self.0.to_be_bytes()
    }

    /// Decodes a leaf's key. Returns `None` if it is not 4 bytes long.
    pub fn from_stored(stored: &[u8]) -> Option<Leaf> {
        Some(Leaf(u32::from_be_bytes(stored.try_into().ok()?)))
    }

    /// Decodes the stored digest of a leaf. Returns `None` if it is not 8 bytes long.
    pub(crate) fn decode_digest(stored: &[u8]) -> Option<u64> {
        stored.try_into().ok().map(u64::from_le_bytes)
    }

    /// Returns the span of the records in this leaf.
    pub fn span(self, tablets: Tablets) -> Span {
        let shift = Leaf::shift(tablets);
        let first = u64::from(self.0) << shift;
        Span::tokens(first, first | ((1 << shift) - 1))
    }

    /// Returns the span of the records in `leaves`, which must not be empty.
    pub(crate) fn span_of(tablets: Tablets, leaves: &Range<u32>) -> Span {
        Span { end: Leaf(leaves.end - 1).span(tablets).end, ..Leaf(leaves.start).span(tablets) }
    }

    /// Returns the number of tokens in a leaf, a power of 2.
    pub(crate) fn width(tablets: Tablets) -> u64 {
        1 << Leaf::shift(tablets)
    }

    /// Returns the numbers of the leaves in `span`, if it consists of whole leaves of one tablet.
    pub(crate) fn all_in(tablets: Tablets, span: &Span) -> Option<Range<u32>> {
        let [first, last] = [span.first_token(), span.last_token()].map(|it| Leaf::of(tablets, it));
        let is_exact = span.start.len() == size_of::<Token>()
            && first <= last
            && first.tablet() == last.tablet()
            && span.start == first.span(tablets).start
            && span.end == last.span(tablets).end;
        is_exact.then(|| first.0..last.0 + 1)
    }

    fn shift(tablets: Tablets) -> u32 {
        64 - tablets.count().trailing_zeros() - LEAVES_PER_TABLET.trailing_zeros()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaf_tablet_and_partition_spans_contain_the_key() {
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
    fn partitions_with_a_common_prefix_do_not_overlap() {
        // Both keys concatenate to "ab", so only the encoding keeps the partitions apart.
        let (short, long) = (Key::new(b"a", b"b").unwrap(), Key::new(b"ab", b"").unwrap());
        assert_ne!(short.stored(), long.stored());
        assert!(!Span::partition(b"a").contains(long.stored()));
        assert_eq!(short.parts(), Some((&b"a"[..], &b"b"[..])));
        assert!(Key::new(b"", b"x").is_err());
        let lengths = [0, 1, 0x7f, 0x80, KEY_BYTES_MAX];
        for (partition, sort) in lengths.into_iter().flat_map(|it| lengths.map(|sort| (it, sort))) {
            let (partition, sort) = (vec![1; partition], vec![2; sort]);
            let key = Key::new_in(&partition, &sort, &mut BytesMut::new());
            assert_eq!(key.ok(), Key::new(&partition, &sort).ok());
        }
        assert!(Key::new(b"x", &vec![0; KEY_BYTES_MAX]).is_err());
        assert!(Key::from_stored(Bytes::from_static(b"not a key")).is_err());
        assert_eq!(Span::prefix(&[0xff, 0xff]).end, None);
        assert_eq!(Span::prefix(&[1, 0xff]).end.as_deref(), Some(&[2][..]));
    }
}
