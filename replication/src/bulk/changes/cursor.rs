//! The encoding of a consumer's [`Progress`]. Consumers store it, so it is a stored format.
//!
//! ```text
//! | format u8 = 2 | selection u64 | scope u64 | floor | newest | cut | scan | ranges | checksum |
//! range: | first token, with its bits reversed | complete - previous complete | read - complete |
//! part:  | position | first token u64 | last token u64 | last version | last key |
//! ```
//!
//! A cursor within a large write has format 3, and a count and its parts after `scan`.
//!
//! Numbers without a type are varints, and the signed difference is in zigzag encoding. `scan` is a
//! length and the cursor of a scan, after a byte that is 1 until the scan has ended. A range ends
//! where the next one starts, so adjacent tablets at the same position share one. A cursor
//! therefore stays valid when tablets split.

use super::parts::Part;
use super::progress::{Progress, Range};
use super::types::{GapCause, StreamError, StreamOptions};
use crate::base::coding::{put_bytes, put_varint, take_bytes, take_u8, take_u64, take_varint};
use crate::base::token::TABLET_COUNT_MAX;
use crate::bulk::cursor::{checksum, malformed, verified_body};
use crate::request::{RequestError, Version};
use crate::storage::Span;
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// It differs from the first byte of a scan's cursor.
const FORMAT: u8 = 2;
const FORMAT_WITH_PARTS: u8 = 3;

/// Writes and checks the cursors of one stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursors {
    /// A hash of the keyspace's name, the prefix and the segment.
    selection: u64,
    scope: u64,
}

impl Cursors {
    pub(super) fn new(scope: u64, name: &str, span: &Span, options: &StreamOptions) -> Cursors {
        let end = span.end.as_deref().unwrap_or_default();
        let parts = [name.as_bytes(), &options.prefix, &span.start, end];
        let selection = parts.iter().fold(0, |hash, part| xxh3_64_with_seed(part, hash));
        Cursors { selection, scope }
    }

    pub(super) fn encode(self, progress: &Progress) -> Bytes {
        let has_parts = !progress.parts.is_empty();
        let mut bytes = vec![if has_parts { FORMAT_WITH_PARTS } else { FORMAT }];
        bytes.extend([self.selection, self.scope].map(u64::to_le_bytes).as_flattened());
        for version in [progress.floor, progress.newest, progress.cut.unwrap_or_default()] {
            put_varint(&mut bytes, version.0);
        }
        bytes.push(progress.scan.is_some().into());
        put_bytes(&mut bytes, progress.scan.as_deref().unwrap_or_default());
        if has_parts {
            put_varint(&mut bytes, progress.parts.len() as u64);
        }
        for part in &progress.parts {
            put_varint(&mut bytes, part.position.0);
            bytes.extend([part.first_token, part.last_token].map(u64::to_le_bytes).as_flattened());
            put_varint(&mut bytes, part.last_version.0);
            put_bytes(&mut bytes, &part.last_key);
        }
        let is_same = |a: &Range, b: &Range| (a.complete, a.read) == (b.complete, b.read);
        let mut previous = progress.floor;
        for range in progress.ranges.chunk_by(is_same).map(|run| &run[0]) {
            let step = range.complete.0.wrapping_sub(previous.0) as i64;
            put_varint(&mut bytes, range.first_token.reverse_bits());
            put_varint(&mut bytes, ((step << 1) ^ (step >> 63)) as u64);
            put_varint(&mut bytes, range.read.0 - range.complete.0);
            previous = range.complete;
        }
        bytes.extend(checksum(&bytes));
        bytes.into()
    }

    /// Moves a new `progress` to `cursor`.
    pub(super) fn resume(self, progress: &mut Progress, cursor: &[u8]) -> Result<(), StreamError> {
        let has_parts = cursor.starts_with(&[FORMAT_WITH_PARTS]);
        let format = if has_parts { FORMAT_WITH_PARTS } else { FORMAT };
        let body = &mut verified_body(cursor, format).ok_or_else(malformed)?;
        if take_u64(body).ok_or_else(malformed)? != self.selection {
            return Err(StreamError::Request(RequestError::invalid(
                "the cursor belongs to another change stream; repeat the keyspace, prefix and \
                 segment of the request that returned it",
            )));
        }
        if take_u64(body).ok_or_else(malformed)? != self.scope {
            return Err(StreamError::Gap(GapCause::Replaced));
        }
        Ok(decode(progress, body, has_parts).ok_or_else(malformed)?)
    }
}

/// The checksum is no secret, so this must accept only a division of the range of `progress`.
fn decode(progress: &mut Progress, body: &mut &[u8], has_parts: bool) -> Option<()> {
    progress.floor = Version(take_varint(body)?);
    progress.newest = Version(take_varint(body)?);
    let cut = Version(take_varint(body)?);
    let (is_scanning, scan) = (take_u8(body)? == 1, take_bytes(body)?);
    progress.scan = is_scanning.then(|| Bytes::copy_from_slice(scan));
    let part_count = if has_parts { take_varint(body)? } else { 0 };
    if part_count > u64::from(TABLET_COUNT_MAX) {
        return None;
    }
    for _ in 0..part_count {
        progress.parts.push(Part {
            position: Version(take_varint(body)?),
            first_token: take_u64(body)?,
            last_token: take_u64(body)?,
            last_version: Version(take_varint(body)?),
            last_key: Bytes::copy_from_slice(take_bytes(body)?),
        });
    }
    let (whole, mut complete) = (progress.ranges.pop()?, progress.floor);
    while !body.is_empty() || progress.ranges.is_empty() {
        let first_token = take_varint(body)?.reverse_bits();
        match progress.ranges.last_mut() {
            None if first_token == whole.first_token => {}
            Some(previous) if can_divide(previous, first_token) => {
                previous.last_token = first_token - 1;
            }
            _ => return None,
        }
        let step = take_varint(body)?;
        complete.0 = complete.0.wrapping_add((step >> 1) ^ (step & 1).wrapping_neg());
        let read = Version(complete.0.checked_add(take_varint(body)?)?);
        progress.ranges.push(Range { first_token, complete, read, ..whole });
    }
    // A cut that has held nothing back yet can be replaced by a later one.
    progress.cut = progress.ranges.iter().any(|it| it.complete < it.read).then_some(cut);
    Some(())
}

/// Returns whether a tablet can start at `token`, within `range`. The cursor may come from a node
/// that knows of more splits than this one.
fn can_divide(range: &Range, token: u64) -> bool {
    range.first_token < token && token <= range.last_token && token << TABLET_COUNT_MAX.ilog2() == 0
}
