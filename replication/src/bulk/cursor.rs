//! The encoding of a scan's position.
//!
//! ```text
//! | version u8 = 1 | scan u64 | position | checksum u32 |
//! ```
//!
//! `scan` is a hash of the scope, the span and the direction. The position is the stored key at
//! which the rest of the span starts, or ends in a reverse scan. It is empty if nothing remains. A
//! cursor names no node, replica set or epoch, so it stays valid when tablets move or split.

use crate::request::RequestError;
use crate::storage::{KEY_BYTES_MAX, Span};
use bytes::Bytes;
use std::ops::RangeInclusive;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const VERSION: u8 = 1;
/// A position has a token, and at most a key with its length and a terminator after that.
const POSITION_BYTES: RangeInclusive<usize> = 8..=KEY_BYTES_MAX + 16;

/// Writes and checks the cursors of one scan.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursors {
    scan: u64,
    is_reverse: bool,
}

impl Cursors {
    pub(super) fn new(scope: u64, span: &Span, is_reverse: bool) -> Cursors {
        let hash = xxh3_64_with_seed(&span.start, scope);
        let hash = xxh3_64_with_seed(span.end.as_deref().unwrap_or_default(), hash);
        Cursors { scan: hash ^ u64::from(is_reverse), is_reverse }
    }

    /// Returns the cursor for continuing at `position`, or for the end of the scan.
    pub(super) fn encode(self, position: Option<&[u8]>) -> Bytes {
        let position = position.unwrap_or_default();
        let mut bytes = Vec::with_capacity(13 + position.len());
        bytes.push(VERSION);
        bytes.extend_from_slice(&self.scan.to_le_bytes());
        bytes.extend_from_slice(position);
        bytes.extend_from_slice(&checksum(&bytes));
        bytes.into()
    }

    /// Returns the part of `span` that remains after `cursor`, or `None` at the end of the scan.
    pub(super) fn resume(self, span: Span, cursor: &[u8]) -> Result<Option<Span>, RequestError> {
        let rest = verified_body(cursor, VERSION);
        let (scan, position) = rest.and_then(<[u8]>::split_first_chunk).ok_or_else(malformed)?;
        if u64::from_le_bytes(*scan) != self.scan {
            return Err(RequestError::invalid(
                "the cursor belongs to another scan; repeat the keyspace, partition key, bounds, \
                 prefix, segment and direction of the request that returned it (and its node, if \
                 the keyspace uses the `local` engine)",
            ));
        }
        if position.is_empty() {
            return Ok(None);
        }
        // The checksum is no secret, so the position has to be checked too.
        if !POSITION_BYTES.contains(&position.len()) || !span.contains(position) {
            return Err(malformed());
        }
        let position = Bytes::copy_from_slice(position);
        Ok(Some(match self.is_reverse {
            true => Span { end: Some(position), ..span },
            false => Span { start: position, ..span },
        }))
    }
}

pub(super) fn malformed() -> RequestError {
    RequestError::invalid("the cursor is malformed; pass back a response's cursor unchanged")
}

/// Returns the bytes between a cursor's first byte and its checksum, if both are right.
pub(super) fn verified_body(cursor: &[u8], first: u8) -> Option<&[u8]> {
    let (body, stored_checksum) = cursor.split_last_chunk()?;
    body.strip_prefix(&[first]).filter(|_| checksum(body) == *stored_checksum)
}

pub(super) fn checksum(bytes: &[u8]) -> [u8; 4] {
    (xxh3_64(bytes) as u32).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Key;

    #[test]
    fn position_after_the_longest_key_is_accepted_and_a_longer_one_is_not() {
        let span = Span { start: Bytes::new(), end: None };
        let cursors = Cursors::new(1, &span, false);
        let half = [b'k'; KEY_BYTES_MAX / 2];
        let position = span.after(Key::new(&half, &half).unwrap().stored()).start;
        let rest = cursors.resume(span.clone(), &cursors.encode(Some(&position)));
        assert_eq!(rest.unwrap().unwrap().start, position);
        assert!(cursors.resume(span, &cursors.encode(Some(&vec![1; 2 * KEY_BYTES_MAX]))).is_err());
    }
}
