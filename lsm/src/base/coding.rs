//! Encoding and decoding of little-endian fixed-width integers and LEB128 varints.
//!
//! Each `take_*` function decodes from the front of a `&mut &[u8]` and advances the slice. It
//! returns `None` if the input is truncated or the value overflows. The caller, which knows the
//! file and offset, turns that into an error.

/// Maximum length of a varint-encoded `u32`.
pub const VARINT32_BYTES_MAX: usize = 5;
/// Maximum length of a varint-encoded `u64`.
pub const VARINT64_BYTES_MAX: usize = 10;

/// Appends `value` as a varint.
#[inline]
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Writes `value` as a varint at the start of `out` and returns the encoded length. `out` must be
/// at least [`VARINT64_BYTES_MAX`] bytes long.
#[inline]
pub fn write_varint(out: &mut [u8], mut value: u64) -> usize {
    let mut length = 0;
    while value >= 0x80 {
        out[length] = value as u8 | 0x80;
        value >>= 7;
        length += 1;
    }
    out[length] = value as u8;
    length + 1
}

/// Decodes a varint.
#[inline]
pub fn take_varint(input: &mut &[u8]) -> Option<u64> {
    let &first = input.first()?;
    if first < 0x80 {
        *input = &input[1..];
        return Some(u64::from(first));
    }
    take_varint_slow(input)
}

#[inline(never)]
fn take_varint_slow(input: &mut &[u8]) -> Option<u64> {
    take_long_varint(input)
}

/// Like [`take_varint`], for fields that usually have more than 1 byte.
#[inline(always)]
pub(crate) fn take_long_varint(input: &mut &[u8]) -> Option<u64> {
    let mut value = 0u64;
    for (index, &byte) in input.iter().take(VARINT64_BYTES_MAX).enumerate() {
        let bits = u64::from(byte & 0x7f);
        if index == 9 && bits > 1 {
            return None;
        }
        value |= bits << (7 * index);
        if byte < 0x80 {
            *input = &input[index + 1..];
            return Some(value);
        }
    }
    None
}

/// Decodes a varint that must fit in a `u32`.
#[inline]
pub fn take_varint32(input: &mut &[u8]) -> Option<u32> {
    u32::try_from(take_varint(input)?).ok()
}

/// Splits off and returns the first `length` bytes of `input`.
#[inline]
pub fn take_bytes<'a>(input: &mut &'a [u8], length: usize) -> Option<&'a [u8]> {
    let (head, tail) = input.split_at_checked(length)?;
    *input = tail;
    Some(head)
}

/// Appends `bytes`, prefixed with their length as a varint.
pub fn put_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Decodes a length-prefixed byte string written by [`put_prefixed`].
pub fn take_prefixed<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_varint(input)?).ok()?;
    take_bytes(input, length)
}

/// Decodes a little-endian `u32`.
#[inline]
pub fn take_u32(input: &mut &[u8]) -> Option<u32> {
    let (head, tail) = input.split_first_chunk::<4>()?;
    *input = tail;
    Some(u32::from_le_bytes(*head))
}

/// Decodes a little-endian `u64`.
#[inline]
pub fn take_u64(input: &mut &[u8]) -> Option<u64> {
    let (head, tail) = input.split_first_chunk::<8>()?;
    *input = tail;
    Some(u64::from_le_bytes(*head))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varint_round_trips_and_rejects_invalid_encodings() {
        for value in [0, 1, 127, 128, 300, u64::from(u32::MAX), u64::MAX] {
            let mut bytes = Vec::new();
            put_varint(&mut bytes, value);
            let mut array = [0; VARINT64_BYTES_MAX];
            assert_eq!(write_varint(&mut array, value), bytes.len());
            assert_eq!(&array[..bytes.len()], &bytes[..]);
            let mut input = &bytes[..];
            assert_eq!(take_varint(&mut input), Some(value));
            assert!(input.is_empty());
            assert_eq!(take_varint(&mut &bytes[..bytes.len() - 1]), None);
        }
        assert_eq!(take_varint(&mut &[0xff; 11][..]), None);
        assert_eq!(
            take_varint(&mut &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2][..]),
            None
        );
    }
}
