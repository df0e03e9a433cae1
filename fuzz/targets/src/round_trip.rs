//! The round trip of a format whose decoded types are private.

use bytes::Bytes;

/// Returns whether `reencode`, which decodes its input and encodes the result, accepts `input`.
///
/// A decoder may accept several encodings of a value, so the first pass can change the bytes. This
/// asserts that the second does not.
pub(crate) fn is_accepted(input: &[u8], reencode: impl Fn(&Bytes) -> Option<Vec<u8>>) -> bool {
    let Some(encoded) = reencode(&Bytes::copy_from_slice(input)) else { return false };
    assert_eq!(reencode(&encoded.clone().into()), Some(encoded), "the encoding is not stable");
    true
}
