//! Encoding primitives: LEB128 varints, little-endian integers and length-prefixed byte strings.
//!
//! The `put_*` functions append to a buffer. The `take_*` functions decode from the front of a
//! slice and advance it. They never panic or allocate, and return `None` if the input is truncated
//! or invalid.

/// The top bit of each of 8 bytes. It is set in every byte of a varint except the last.
const CONTINUATION_BITS: u64 = 0x8080_8080_8080_8080;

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
    let word = (number & 0x0fff_ffff) | ((number & 0x00ff_ffff_f000_0000) << 4);
    let word = (word & 0x0000_3fff_0000_3fff) | ((word & 0x0fff_c000_0fff_c000) << 2);
    let word = (word & 0x007f_007f_007f_007f) | ((word & 0x3f80_3f80_3f80_3f80) << 1);
    if number >> 56 != 0 {
        return ((word | CONTINUATION_BITS).to_le_bytes(), 8);
    }
    let last_index = (word | 1).ilog2() / 8;
    (
        (word | (CONTINUATION_BITS & ((1 << (8 * last_index)) - 1))).to_le_bytes(),
        last_index as usize + 1,
    )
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
    match bytes.first_chunk::<8>().map(|word| u64::from_le_bytes(*word)) {
        // Incarnation numbers, counters and lengths take up to 5 bytes. Decode them without a loop.
        Some(word) if word & CONTINUATION_BITS != CONTINUATION_BITS => {
            let length = (!word & CONTINUATION_BITS).trailing_zeros() as usize / 8 + 1;
            let word = word & (u64::MAX >> (64 - 8 * length));
            if word >> (8 * (length - 1)) == 0 {
                return None;
            }
            let word = (word & 0x007f_007f_007f_007f) | ((word & 0x7f00_7f00_7f00_7f00) >> 1);
            let word = (word & 0x0000_3fff_0000_3fff) | ((word & 0x3fff_0000_3fff_0000) >> 2);
            *bytes = &bytes[length..];
            Some((word & 0x0fff_ffff) | ((word & 0x0fff_ffff_0000_0000) >> 4))
        }
        _ => {
            // Pass a copy. If the address of `bytes` escaped, the compiler could not keep the slice
            // in registers on the fast paths either.
            let mut rest = *bytes;
            take_long_varint(&mut rest).inspect(|_| *bytes = rest)
        }
    }
}

/// Skips a varint that [`take_varint`] accepts, if it ends within 8 bytes that are all present.
#[inline(always)]
pub(crate) fn skip_short_varint(bytes: &mut &[u8]) -> Option<()> {
    let word = bytes.first_chunk::<8>()?;
    let last = (!u64::from_le_bytes(*word) & CONTINUATION_BITS).trailing_zeros() as usize / 8;
    (*word.get(last)? != 0 || last == 0).then(|| *bytes = &bytes[last + 1..])
}

/// Decodes byte by byte. Used for varints longer than 8 bytes, and near the end of the input.
fn take_long_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for (index, &byte) in bytes.iter().enumerate().take(10) {
        let bits = u64::from(byte & 0x7f);
        if index == 9 && bits > 1 {
            return None;
        }
        number |= bits << (7 * index);
        if byte < 0x80 {
            if byte == 0 && index > 0 {
                return None;
            }
            *bytes = &bytes[index + 1..];
            return Some(number);
        }
    }
    None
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
            let mut rest = &bytes[..];
            let rest = skip_short_varint(&mut rest).map(|()| rest);
            assert_eq!(rest, (number < 1 << 56).then_some(&[0xff; 8][..]));
        }
        assert_eq!(skip_short_varint(&mut &[0x80, 0, 1, 1, 1, 1, 1, 1][..]), None);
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
