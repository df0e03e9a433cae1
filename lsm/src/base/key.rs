//! Identifiers, sequence numbers and the sort order of entries.
//!
//! An entry consists of a user key, a *tag* (sequence number and kind) and a value. Entries sort by
//! user key ascending (bytewise), then by tag descending, so the newest version of a key comes
//! first.

/// The position of a write in the database's total commit order. Only the low 56 bits are used.
pub type SequenceNumber = u64;

/// The largest sequence number. A read at this sequence number sees all writes.
pub const SEQUENCE_MAX: SequenceNumber = (1 << 56) - 1;

/// Identifies a file within a database. File numbers are never reused.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct FileNumber(pub u64);

/// Identifies a keyspace within a database. Ids are never reused. The default keyspace has id 0.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct KeyspaceId(pub u32);

/// The type of an entry or batch operation. The discriminants are part of the on-disk format.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[repr(u8)]
pub enum Kind {
    /// A tombstone that deletes the key. The value is empty.
    Delete = 0,
    /// Sets the key to the value.
    Put = 1,
    /// A range delete: deletes the keys from this key (inclusive) to the key stored in the value
    /// (exclusive). Occurs only in batches. Memtables and the manifest store the resulting range
    /// tombstone separately from the entries.
    DeleteRange = 2,
    /// A merge operand, applied to the key's previous value by a
    /// [`MergeOperator`](crate::MergeOperator).
    Merge = 3,
}

/// The kind byte of a put whose value is in a blob file. It occurs only in tables.
const BLOB_POINTER: u8 = 4;

impl Kind {
    /// Decodes the kind of a batch operation. Returns `None` for an unknown kind.
    #[inline]
    pub fn from_u8(byte: u8) -> Option<Kind> {
        match byte {
            0 => Some(Kind::Delete),
            1 => Some(Kind::Put),
            2 => Some(Kind::DeleteRange),
            3 => Some(Kind::Merge),
            _ => None,
        }
    }

    /// Decodes the kind of a block entry. Like `from_u8`, but rejects `DeleteRange`, which never
    /// occurs in a block, and accepts a blob pointer as a put.
    #[inline]
    pub fn from_entry_byte(byte: u8) -> Option<Kind> {
        match byte {
            BLOB_POINTER => Some(Kind::Put),
            _ => Kind::from_u8(byte).filter(|&kind| kind != Kind::DeleteRange),
        }
    }
}

/// A sequence number and a kind packed as `sequence << 8 | kind`.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Tag(pub u64);

impl Tag {
    /// The largest tag. It sorts before every version of a key.
    pub const MAX: Tag = Tag(u64::MAX);

    /// Packs a sequence number and a kind.
    #[inline]
    pub fn new(sequence: SequenceNumber, kind: Kind) -> Tag {
        debug_assert!(sequence <= SEQUENCE_MAX);
        Tag(sequence << 8 | kind as u64)
    }

    /// Returns the seek tag for a read at `sequence`. Seeking to it finds the newest version whose
    /// sequence number is at most `sequence`.
    #[inline]
    pub fn seek(sequence: SequenceNumber) -> Tag {
        Tag(sequence << 8 | 0xff)
    }

    /// Returns the sequence number.
    #[inline]
    pub fn sequence(self) -> SequenceNumber {
        self.0 >> 8
    }

    /// Returns the raw kind byte.
    #[inline]
    pub fn kind_byte(self) -> u8 {
        self.0 as u8
    }

    /// Returns the tag of a put with this sequence number whose value is in a blob file.
    #[inline]
    pub fn as_blob_pointer(self) -> Tag {
        Tag(self.0 & !0xff | u64::from(BLOB_POINTER))
    }

    /// Returns true if the entry is a put that stores a pointer into a blob file as its value.
    #[inline]
    pub fn is_blob_pointer(self) -> bool {
        self.kind_byte() == BLOB_POINTER
    }

    /// Returns the entry's kind, which is never `DeleteRange`. Decoders reject unknown kinds, so
    /// every byte other than `Delete` and `Merge` is treated as `Put`, including a blob pointer.
    #[inline]
    pub fn kind(self) -> Kind {
        const DELETE: u8 = Kind::Delete as u8;
        const MERGE: u8 = Kind::Merge as u8;
        match self.0 as u8 {
            DELETE => Kind::Delete,
            MERGE => Kind::Merge,
            _ => Kind::Put,
        }
    }
}

/// Returns the abbreviated key, or *head* for short: the 8 bytes of `key` after the first
/// `prefix_len` bytes, zero-padded, as a big-endian integer.
///
/// For keys that share the skipped prefix, unequal heads order the same way as the keys. If the
/// heads are equal, the caller must compare the full keys.
#[inline]
pub fn abbreviated_key(key: &[u8], prefix_len: usize) -> u64 {
    let rest = key.get(prefix_len..).unwrap_or(&[]);
    if let Some(bytes) = rest.first_chunk() {
        return u64::from_be_bytes(*bytes);
    }
    let word = |bytes: &[u8; 4]| u64::from(u32::from_be_bytes(*bytes));
    match rest.first_chunk().zip(rest.last_chunk()) {
        Some((first, last)) => word(first) << 32 | word(last) << (64 - 8 * rest.len()),
        None => rest.iter().rfold(0, |later, byte| later >> 8 | u64::from(*byte) << 56),
    }
}

/// Returns whether 2 keys are equal. Short ones are compared without a call to `memcmp`.
#[inline(always)]
pub(crate) fn is_same_key(left: &[u8], right: &[u8]) -> bool {
    #[inline(always)]
    fn has_same_ends<const BYTES: usize>(left: &[u8], right: &[u8]) -> bool {
        left.first_chunk::<BYTES>() == right.first_chunk()
            && left.last_chunk::<BYTES>() == right.last_chunk()
    }
    match left.len() {
        length if length != right.len() => false,
        4..8 => has_same_ends::<4>(left, right),
        8..16 => has_same_ends::<8>(left, right),
        16..=32 => has_same_ends::<16>(left, right),
        _ => left == right,
    }
}

/// Returns the length of the common prefix of two keys. Compares 8 bytes at a time, because block
/// builders call it for every entry.
#[inline]
pub fn common_prefix_len(left: &[u8], right: &[u8]) -> usize {
    let length = left.len().min(right.len());
    let (left, right) = (&left[..length], &right[..length]);
    let mut offset = 0;
    for (a, b) in left.chunks_exact(8).zip(right.chunks_exact(8)) {
        let (Some(a), Some(b)) = (a.first_chunk::<8>(), b.first_chunk::<8>()) else { break };
        let difference = u64::from_le_bytes(*a) ^ u64::from_le_bytes(*b);
        if difference != 0 {
            return offset + difference.trailing_zeros() as usize / 8;
        }
        offset += 8;
    }
    offset + left[offset..].iter().zip(&right[offset..]).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abbreviated_keys_preserve_key_order() {
        let keys: [&[u8]; 6] = [b"", b"a", b"a\0", b"ab", b"abcdefgh", b"b"];
        for pair in keys.windows(2) {
            assert!(abbreviated_key(pair[0], 0) <= abbreviated_key(pair[1], 0));
        }
        assert_eq!(abbreviated_key(b"user0001", 4), u64::from_be_bytes(*b"0001\0\0\0\0"));
    }

    #[test]
    fn every_byte_of_a_short_key_is_compared_and_abbreviated() {
        for length in 0..40 {
            let key: Vec<u8> = (1..=length).collect();
            let padded = [&key[..], &[0; 8]].concat();
            assert_eq!(abbreviated_key(&key, 0).to_be_bytes(), padded[..8]);
            assert!(is_same_key(&key, &key.clone()) && !is_same_key(&key, &padded[..=key.len()]));
            for index in 0..key.len() {
                let mut other = key.clone();
                other[index] = 0;
                assert!(!is_same_key(&key, &other));
            }
        }
    }

    #[test]
    fn common_prefix_ends_at_first_difference() {
        let key = b"0123456789abcdefghijk";
        for split in 0..=key.len() {
            assert_eq!(common_prefix_len(key, &key[..split]), split);
            let mut other = key.to_vec();
            if let Some(byte) = other.get_mut(split) {
                *byte ^= 0x80;
            }
            assert_eq!(common_prefix_len(key, &other), split);
            assert_eq!(common_prefix_len(&other, key), split);
        }
    }
}
