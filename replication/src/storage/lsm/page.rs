//! Reads a page with [`PageLimits`] from the storage engine.

use crate::storage::{ColumnFamily, Leaf, PageLimits, Span, StoreResponse};
use bytes::{Bytes, BytesMut};
use std::path::Path;
use treering_lsm::{Error, Keyspace, ReadOptions, Snapshot, scan_cached};

/// The thread that requests a short page gives up after this many bytes.
const CACHED_BYTES_MAX: usize = 256 << 10;
/// A page of up to this many entries usually spans few blocks, so [`read_cached`] does not read
/// ahead for it. [`read`] always does, because it also gets the pages with many tombstones.
const NO_READ_AHEAD_COUNT_MAX: u32 = 16;
/// A blocking read prefetches the rest of its page once it meets a value of this size. Smaller
/// values share disk pages, so they gain less than the second pass over their keys costs.
const PREFETCH_VALUE_BYTES_MIN: usize = 4 << 10;
/// The number of lookups that cost clearly more than a seek.
const SEEK_KEY_COUNT_MIN: usize = 32;
/// The entries of a page share buffers, which double in size up to this.
const BUFFER_BYTES_MAX: usize = 256 << 10;

/// Returns the page if it is small and in memory. Never waits for the disk.
pub(super) fn read_cached(
    keyspace: &Keyspace,
    family: ColumnFamily,
    span: &Span,
    limits: PageLimits,
) -> Option<StoreResponse> {
    if !limits.is_short() {
        return None;
    }
    // The blocking read that follows reports any error.
    scan_cached(|| read_within(keyspace, family, span, limits, None, CACHED_BYTES_MAX)).ok()??
}

/// Returns true if memory alone shows that there is no entry from the first to the last of many
/// sorted keys. For the keys of a load, that one seek replaces thousands of lookups.
pub(super) fn are_all_absent(keyspace: &Keyspace, family: ColumnFamily, keys: &[Bytes]) -> bool {
    if keys.len() < SEEK_KEY_COUNT_MIN || !keys.is_sorted() {
        return false;
    }
    let end = [&keys[keys.len() - 1][..], &[0]].concat().into();
    let span = Span { start: keys[0].clone(), end: Some(end) };
    let limits = PageLimits { count_max: 1, reads_heads: true, ..PageLimits::UNLIMITED };
    let page = read_cached(keyspace, family, &span, limits);
    matches!(page, Some(StoreResponse::Page { entries, .. }) if entries.is_empty())
}

/// Returns the page as of `snapshot`, or else as of now.
pub(super) fn read(
    keyspace: &Keyspace,
    family: ColumnFamily,
    span: &Span,
    limits: PageLimits,
    snapshot: Option<Snapshot>,
) -> Result<StoreResponse, Error> {
    let page = read_within(keyspace, family, span, limits, snapshot, usize::MAX)?;
    Ok(page.expect("no page exceeds an unlimited budget"))
}

/// Returns the page, or `None` if it would exceed `budget_bytes`.
fn read_within(
    keyspace: &Keyspace,
    family: ColumnFamily,
    span: &Span,
    limits: PageLimits,
    snapshot: Option<Snapshot>,
    budget_bytes: usize,
) -> Result<Option<StoreResponse>, Error> {
    let is_records = matches!(family, ColumnFamily::Records(_));
    let is_digests = matches!(family, ColumnFamily::LeafDigests(_));
    // Readers keep single entries of the other column families, which would pin a shared buffer.
    let shares_buffers = is_records || is_digests;
    let options = ReadOptions {
        snapshot,
        // A scan of many partitions would evict the working set.
        fill_cache: !limits.is_bulk && (!is_records || span.first_token() == span.last_token()),
        lower_bound: Some(span.start.to_vec()),
        upper_bound: span.end.as_deref().map(<[u8]>::to_vec),
        read_ahead: budget_bytes > CACHED_BYTES_MAX || limits.count_max > NO_READ_AHEAD_COUNT_MAX,
    };
    if limits.reads_heads && is_digests {
        return sum_digests(keyspace, &options).map(Some);
    }
    let mut cursor = match limits.reads_heads {
        true => keyspace.inline_only().cursor(&options)?,
        false => keyspace.cursor(&options)?,
    };
    let mut page = PageBuffer::default();
    let (mut bytes, mut count) = (0, 0);
    let mut is_prefetched = false;
    let mut has_entry =
        if limits.is_reverse { cursor.seek_to_last()? } else { cursor.seek_to_first()? };
    while has_entry && bytes < limits.bytes_max.max(1) {
        let (key, value) = (cursor.key(), cursor.value());
        bytes += key.len() + value.len();
        if bytes > budget_bytes {
            return Ok(None);
        }
        if is_digests {
            decode_digest(keyspace, key, value)?;
        }
        match shares_buffers {
            true => page.push(key, value, limits.count_max - count),
            false => {
                page.entries.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)))
            }
        }
        count += u32::from(limits.counts(value));
        // A look at the next entry could cost a disk read, so a full page is never the last.
        if count >= limits.count_max {
            break;
        }
        if !is_prefetched && value.len() >= PREFETCH_VALUE_BYTES_MIN {
            let count = (limits.count_max - count) as usize;
            let bytes = limits.bytes_max.saturating_sub(bytes);
            is_prefetched = match limits.is_reverse {
                true => cursor.prefetch_prev(count, bytes),
                false => cursor.prefetch_next(count, bytes),
            };
        }
        has_entry = if limits.is_reverse { cursor.prev()? } else { cursor.next()? };
    }
    if limits.is_reverse {
        page.entries.reverse();
    }
    Ok(Some(StoreResponse::Page { entries: page.entries, is_last: !has_entry }))
}

/// Returns the sum of the leaf digests within the bounds of `options`, under the first one's key.
fn sum_digests(keyspace: &Keyspace, options: &ReadOptions) -> Result<StoreResponse, Error> {
    let mut cursor = keyspace.cursor(options)?;
    let mut has_entry = cursor.seek_to_first()?;
    let (key, mut sum) = (has_entry.then(|| Bytes::copy_from_slice(cursor.key())), 0u64);
    while has_entry {
        sum = sum.wrapping_add(decode_digest(keyspace, cursor.key(), cursor.value())?);
        has_entry = cursor.next()?;
    }
    let entry = key.map(|key| (key, Bytes::copy_from_slice(&sum.to_le_bytes())));
    Ok(StoreResponse::Page { entries: Vec::from_iter(entry), is_last: true })
}

/// Decodes a leaf digest. A malformed one is corruption, which makes the node rebuild its tablet.
fn decode_digest(keyspace: &Keyspace, key: &[u8], stored: &[u8]) -> Result<u64, Error> {
    Leaf::from_stored(key).and(Leaf::decode_digest(stored)).ok_or_else(|| {
        let (key_bytes, bytes) = (key.len(), stored.len());
        let detail =
            format!("a leaf and its digest have {key_bytes} and {bytes} bytes, not 4 and 8");
        Error::corruption(Path::new(&keyspace.name()), 0, detail)
    })
}

/// The entries of a page, copied into a few shared buffers. Without a copy, each small value could
/// pin a whole block.
#[derive(Default)]
struct PageBuffer {
    entries: Vec<(Bytes, Bytes)>,
    buffer: BytesMut,
    /// The size of the last allocation.
    buffer_bytes: usize,
}

impl PageBuffer {
    /// Adds an entry. At most about `remaining_count` entries are to come, including this one.
    fn push(&mut self, key: &[u8], value: &[u8], remaining_count: u32) {
        let bytes = key.len() + value.len();
        if self.buffer.capacity() < bytes {
            let expected_bytes = bytes.saturating_mul(remaining_count.min(16) as usize);
            self.buffer_bytes =
                expected_bytes.max(2 * self.buffer_bytes).min(BUFFER_BYTES_MAX).max(bytes);
            self.buffer = BytesMut::with_capacity(self.buffer_bytes / bytes * bytes);
        }
        self.buffer.extend_from_slice(key);
        self.buffer.extend_from_slice(value);
        let mut value = self.buffer.split().freeze();
        self.entries.push((value.split_to(key.len()), value));
    }
}
