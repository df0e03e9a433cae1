//! Encoding primitives: LEB128 varints, little-endian integers and length-prefixed byte strings.
//!
//! The `put_*` functions append to a buffer. The `take_*` functions decode from the front of a
//! slice and advance it. They never panic or allocate, and return `None` if the input is truncated
//! or invalid.

/// The top bit of each of 8 bytes. It is set in every byte of a varint except the last.
pub(crate) const CONTINUATION_BITS: u64 = 0x8080_8080_8080_8080;

/// Appends `number` as a varint: 7 bits per byte, least significant first.
#[inline]
pub fn put_varint(bytes: &mut Vec<u8>, number: u64) {
    // Most numbers are small: counts, lengths and deltas.
    match number {
        0..0x80 => bytes.push(number as u8),
        0x80..0x4000 => bytes.extend_from_slice(&[number as u8 | 0x80, (number >> 7) as u8]),
        _ => put_long_varint(bytes, number),
    }
}

/// Encodes up to the first 8 bytes of a varint without a loop, and returns them with the number of
/// bytes used.
///
/// If `number` is at least 2^56, the caller must append the varint of `number >> 56`.
#[inline(always)]
pub fn varint_front(number: u64) -> ([u8; 8], usize) {
    match number >> 56 {
        0 => encode_groups(to_groups(number)),
        _ => ((to_groups(number) | CONTINUATION_BITS).to_le_bytes(), 8),
    }
}

/// Puts each 7 of the low 56 bits of `number` into a byte. This keeps the order of numbers.
#[inline(always)]
pub(crate) fn to_groups(number: u64) -> u64 {
    let word = (number & 0x0fff_ffff) | ((number & 0x00ff_ffff_f000_0000) << 4);
    let word = (word & 0x0000_3fff_0000_3fff) | ((word & 0x0fff_c000_0fff_c000) << 2);
    (word & 0x007f_007f_007f_007f) | ((word & 0x3f80_3f80_3f80_3f80) << 1)
}

/// Reverses [`to_groups`], and ignores the continuation bits.
#[inline(always)]
fn from_groups(word: u64) -> u64 {
    let word = (word & 0x007f_007f_007f_007f) | ((word & 0x7f00_7f00_7f00_7f00) >> 1);
    let word = (word & 0x0000_3fff_0000_3fff) | ((word & 0x3fff_0000_3fff_0000) >> 2);
    (word & 0x0fff_ffff) | ((word & 0x0fff_ffff_0000_0000) >> 4)
}

/// Returns the varint of the result of [`to_groups`], and its length.
#[inline(always)]
pub(crate) fn encode_groups(groups: u64) -> ([u8; 8], usize) {
    let last_bit = (groups | 1).ilog2();
    ((groups | CONTINUATION_BITS & ((1 << last_bit) - 1)).to_le_bytes(), last_bit as usize / 8 + 1)
}

/// Returns the varint at the start of `word`, followed by zeros, and its length. Returns `None` if
/// it is overlong or has more than 8 bytes.
#[inline(always)]
pub(crate) fn short_varint(word: [u8; 8]) -> Option<(u64, usize)> {
    let word = u64::from_le_bytes(word);
    let ends = !word & CONTINUATION_BITS;
    let mask = ends ^ ends.checked_sub(1)?;
    (word & mask | 1 > mask >> 8).then(|| (word & mask, ends.trailing_zeros() as usize / 8 + 1))
}

fn put_long_varint(bytes: &mut Vec<u8>, number: u64) {
    let (front, length) = varint_front(number);
    let end = bytes.len() + length;
    bytes.extend_from_slice(&front);
    bytes.truncate(end);
    match (number >> 56) as u8 {
        0 => {}
        last @ 1..0x80 => bytes.push(last),
        next => bytes.extend_from_slice(&[next, 1]),
    }
}

/// Decodes a varint. Overlong encodings are rejected, so each number has exactly one encoding.
#[inline(always)]
pub fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    if let [byte @ 0..0x80, rest @ ..] = *bytes {
        *bytes = rest;
        return Some(u64::from(*byte));
    }
    if let [low, high @ 1..0x80, rest @ ..] = *bytes {
        *bytes = rest;
        return Some(u64::from(*low & 0x7f) | u64::from(*high) << 7);
    }
    if let [low, middle @ 0x80..=0xff, high @ 1..0x80, rest @ ..] = *bytes {
        *bytes = rest;
        let groups = [*low & 0x7f, *middle & 0x7f, *high].map(u64::from);
        return Some(groups[0] | groups[1] << 7 | groups[2] << 14);
    }
    let (number, length) = decode_long_varint(bytes);
    (length > 0).then(|| {
        *bytes = &bytes[length..];
        number
    })
}

/// Returns a varint and its length, which is 0 if it is invalid. Both fit in registers.
fn decode_long_varint(bytes: &[u8]) -> (u64, usize) {
    let padded = || bytes.iter().rfold(u64::MAX, |later, byte| later << 8 | u64::from(*byte));
    let word = bytes.first_chunk().map_or_else(padded, |word| u64::from_le_bytes(*word));
    if word & CONTINUATION_BITS != CONTINUATION_BITS {
        return short_varint(word.to_le_bytes()).map_or((0, 0), |it| (from_groups(it.0), it.1));
    }
    match bytes.get(8..) {
        Some([last @ 1..0x80, ..]) => (from_groups(word) | u64::from(*last) << 56, 9),
        Some([next @ 0x80..=0xff, 1, ..]) => (from_groups(word) | u64::from(*next) << 56, 10),
        _ => (0, 0),
    }
}

/// Skips `COUNT` varints, where `COUNT` is at least 1.
///
/// This only locates their final bytes and does not validate the encodings.
#[inline(always)]
pub fn skip_varints<const COUNT: usize>(bytes: &mut &[u8]) -> Option<()> {
    let word = bytes.first_chunk().map_or(u128::MAX, |word| u128::from_le_bytes(*word));
    let ends = !word & u128::from_le_bytes([0x80; 16]);
    let last_index = match (1..COUNT).fold(ends, |ends, _| ends & ends.wrapping_sub(1)) {
        0 => (0..bytes.len()).filter(|index| bytes[*index] < 0x80).nth(COUNT - 1)?,
        ends => ends.trailing_zeros() as usize / 8,
    };
    *bytes = &bytes[last_index + 1..];
    Some(())
}

/// Decodes a little-endian `u64`.
#[inline]
pub fn take_u64(bytes: &mut &[u8]) -> Option<u64> {
    let (word, rest) = bytes.split_first_chunk::<8>()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*word))
}

/// Decodes one byte.
#[inline]
pub fn take_u8(bytes: &mut &[u8]) -> Option<u8> {
    let (&byte, rest) = bytes.split_first()?;
    *bytes = rest;
    Some(byte)
}

/// Appends the length of `string` as a varint, followed by its bytes.
#[inline]
pub fn put_bytes(bytes: &mut Vec<u8>, string: &[u8]) {
    put_varint(bytes, string.len() as u64);
    bytes.extend_from_slice(string);
}

/// Appends the postcard encoding of `value`.
pub(crate) fn put_postcard(bytes: &mut Vec<u8>, value: &impl serde::Serialize) {
    /// Unlike `postcard::to_extend`, this copies a slice in one step.
    struct Append<'a>(&'a mut Vec<u8>);

    impl postcard::ser_flavors::Flavor for Append<'_> {
        type Output = ();

        #[inline]
        fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
            self.0.push(byte);
            Ok(())
        }

        #[inline]
        fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
            match bytes {
                [byte] => self.0.push(*byte),
                _ => self.0.extend_from_slice(bytes),
            }
            Ok(())
        }

        fn finalize(self) -> postcard::Result<()> {
            Ok(())
        }
    }

    postcard::serialize_with_flavor(value, Append(bytes)).expect("the value has an encoding");
}

/// Decodes a byte string written by [`put_bytes`].
#[inline(always)]
pub fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_varint(bytes)?).ok()?;
    let (string, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(string)
}

/// Gives the fuzz targets access to formats whose types are private. The module of each format adds
/// a function that decodes its input and encodes the result, or returns `None` if it is malformed.
#[cfg(feature = "sim")]
#[doc(hidden)]
#[derive(Debug)]
pub struct Reencode;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skip_varints_handles_all_lengths_and_trailing_bytes() {
        for lengths in 0..1000 {
            let mut bytes = Vec::new();
            for digit in [1, 10, 100] {
                put_varint(&mut bytes, 1 << (7 * (lengths / digit % 10)));
            }
            assert_eq!(skip_varints::<3>(&mut &bytes[..bytes.len() - 1]), None);
            for trailing in [&[][..], &[0; 16], &[0xff; 16]] {
                let mut rest = &[&bytes, trailing].concat()[..];
                assert_eq!((skip_varints::<3>(&mut rest), rest), (Some(()), trailing));
            }
        }
    }

    #[test]
    fn varints_round_trip_and_reject_overlong_encodings() {
        let powers = (0..64).map(|bits| 1 << bits);
        for number in powers.flat_map(|power: u64| [power - 1, power, !power, power | power >> 2]) {
            let mut bytes = Vec::new();
            put_varint(&mut bytes, number);
            assert_eq!(take_varint(&mut &bytes[..]), Some(number));
            assert_eq!(take_varint(&mut &bytes[..bytes.len() - 1]), None);
            bytes.extend([0xff; 8]);
            let mut rest = &bytes[..];
            assert_eq!((take_varint(&mut rest), rest), (Some(number), &[0xff; 8][..]));
            let length = short_varint(*bytes.first_chunk().unwrap()).map(|(_, length)| length);
            assert_eq!(length, (number < 1 << 56).then_some(bytes.len() - 8));
        }
        for length in 1..10 {
            let overlong = [&[0x81; 9][..length], &[0; 9]].concat();
            assert_eq!(take_varint(&mut &overlong[..]), None);
        }
        assert_eq!(take_varint(&mut &[0x80, 0][..]), None, "overlong encoding");
        assert_eq!(
            take_varint(&mut &[0x80, 0, 1, 1, 1, 1, 1, 1][..]),
            None,
            "overlong encoding followed by more bytes"
        );
        assert_eq!(take_varint(&mut &[0xff; 10][..]), None, "more than 64 bits");
        assert_eq!(take_bytes(&mut &[9, 1][..]), None);
    }
}
