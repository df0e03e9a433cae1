//! Recomputes the checksums in mutated files, so that the fuzzer reaches the code behind the
//! checksum verification.
//!
//! Only checksums are changed. Lengths, offsets, counts and versions stay as the fuzzer wrote them.
//! Data that is too malformed for its checksums to be located is left unchanged.

use crate::archive::Files;
use std::ops::Range;
use std::sync::Arc;
use treering_lsm::base::checksum::{context_checksum, extend};
use treering_lsm::base::key::FileNumber;
use treering_lsm::file::manifest::{HEADER_BYTES, RECORD_HEADER_BYTES};
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::format::blob;
use treering_lsm::format::block::frame::TRAILER_BYTES;
use treering_lsm::format::change;
use treering_lsm::format::edit::{VersionEdit, WalPosition};
use treering_lsm::format::footer::FOOTER_BYTES;
use treering_lsm::format::index::Index;
use treering_lsm::format::log::{
    DURABLE_LSN_BYTES, DURABLE_LSN_OFFSET, FRAGMENT_HEADER_BYTES, FRAME_BYTES, FragmentKind,
    WAL_HEADER_BYTES, decode_fragment, encode_durable_lsn, frame_remaining, write_fragment_header,
};
use treering_lsm::io::AlignedBuffer;

/// Number of earlier laps of the WAL ring buffer to check when detecting stale fragments.
const LAPS_MAX: u64 = 16;

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    bytes.get(offset..).and_then(|rest| rest.first_chunk()).map_or(0, |b| u32::from_le_bytes(*b))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    bytes.get(offset..).and_then(|rest| rest.first_chunk()).map_or(0, |b| u64::from_le_bytes(*b))
}

fn put_checksum(bytes: &mut [u8], offset: usize, crc: u32) {
    if let Some(field) = bytes.get_mut(offset..offset + 4) {
        field.copy_from_slice(&crc.to_le_bytes());
    }
}

/// Fixes the checksum of a table footer located at file offset `offset`.
pub fn footer(footer: &mut [u8], offset: u64) {
    if footer.len() >= FOOTER_BYTES {
        let crc = context_checksum(u64_at(footer, 16), offset, &footer[..60]);
        put_checksum(footer, 60, crc);
    }
}

/// Fixes the checksum of the block frame at `range` of a table file.
fn frame(table: &mut [u8], table_id: u64, range: Range<usize>) {
    if range.len() >= TRAILER_BYTES && range.end <= table.len() {
        let covered = range.start..range.end - 4;
        let crc = context_checksum(table_id, range.start as u64, &table[covered.clone()]);
        put_checksum(table, covered.end, crc);
    }
}

/// Returns the file ranges of the blocks referenced by the index at `range`. The result is empty if
/// that is not a valid index.
fn block_ranges(table: &[u8], range: Range<usize>) -> Vec<Range<usize>> {
    let payload = range.start..range.end.saturating_sub(TRAILER_BYTES);
    let Some(payload) = table.get(payload) else { return Vec::new() };
    let bytes = Arc::new(AlignedBuffer::copy_of(payload));
    let payload_range = 0..payload.len();
    let Ok(index) = Index::parse(bytes, payload_range, 0..table.len() as u64) else {
        return Vec::new();
    };
    let block_range = |i| {
        let handle = index.handle(i);
        handle.offset as usize..handle.end() as usize
    };
    (0..index.count()).map(block_range).collect()
}

/// Fixes the checksums of a table: its footer, its metadata blocks, and every block in its index.
pub fn table(bytes: &mut [u8]) {
    let Some(footer_offset) = bytes.len().checked_sub(FOOTER_BYTES) else { return };
    footer(&mut bytes[footer_offset..], footer_offset as u64);
    let table_id = u64_at(bytes, footer_offset + 16);
    let section_range = |bytes: &[u8], field: usize| {
        let start = u32_at(bytes, footer_offset + field) as usize;
        start..start + u32_at(bytes, footer_offset + field + 4) as usize
    };
    for field in [24, 32, 40] {
        let range = section_range(bytes, field);
        frame(bytes, table_id, range);
    }
    let mut blocks = block_ranges(bytes, section_range(bytes, 32));
    if u32_at(bytes, footer_offset + 12) == 2 {
        let partitions = std::mem::take(&mut blocks);
        for partition in partitions {
            frame(bytes, table_id, partition.clone());
            blocks.extend(block_ranges(bytes, partition));
        }
    }
    for block in blocks {
        frame(bytes, table_id, block);
    }
}

/// Returns the file ranges of the frames of a blob file, up to the first one that does not fit.
pub(crate) fn blob_frames(bytes: &[u8]) -> Vec<Range<usize>> {
    let frame_after = |offset: usize| {
        let start = offset + blob::LENGTH_BYTES;
        Some(start..start + u32_at(bytes, offset) as usize).filter(|frame| frame.end <= bytes.len())
    };
    std::iter::successors(frame_after(blob::HEADER_BYTES), |frame| frame_after(frame.end)).collect()
}

/// Fixes the checksums of the header and records of blob file `number`.
pub fn blob_file(bytes: &mut [u8], number: u64) {
    let Some(header) = bytes.get(..12) else { return };
    let crc = context_checksum(number, 0, header);
    put_checksum(bytes, 12, crc);
    for range in blob_frames(bytes) {
        frame(bytes, number, range);
    }
}

/// Fixes the checksums of the header and records of manifest `number`.
pub fn manifest(bytes: &mut [u8], number: FileNumber) {
    if bytes.len() < HEADER_BYTES {
        return;
    }
    let crc = context_checksum(number.0, 0, &bytes[..24]);
    put_checksum(bytes, 24, crc);
    let mut offset = HEADER_BYTES;
    while let Some(end) = record_end(bytes, offset) {
        let crc = context_checksum(number.0, offset as u64, &bytes[offset + 4..end]);
        put_checksum(bytes, offset, crc);
        offset = end;
    }
}

fn record_end(bytes: &[u8], offset: usize) -> Option<usize> {
    let end = offset.checked_add(RECORD_HEADER_BYTES)?;
    bytes.get(offset..end)?;
    let end = end.checked_add(u32_at(bytes, offset + 4) as usize)?;
    (end <= bytes.len()).then_some(end)
}

/// Fixes the checksum in the contents of `CURRENT`.
pub fn current(bytes: &mut Vec<u8>) {
    let marker = b" crc32c=";
    if let Some(offset) = bytes.windows(marker.len()).position(|window| window == marker) {
        let crc = extend(0, &bytes[..offset]);
        bytes.truncate(offset);
        bytes.extend_from_slice(format!(" crc32c={crc:08x}\n").as_bytes());
    }
}

/// Fixes the checksum of a WAL header block. `owner` is the segment's slot number, or 0 for the
/// ring buffer file.
pub fn wal_header(block: &mut [u8], owner: u64) {
    let Some(block) = block.first_chunk_mut::<WAL_HEADER_BYTES>() else { return };
    let mut copy = *block;
    copy[12..16].fill(0);
    copy[DURABLE_LSN_OFFSET..DURABLE_LSN_OFFSET + DURABLE_LSN_BYTES].fill(0);
    put_checksum(block, 12, context_checksum(owner, 0, &copy));
}

/// Fixes the checksums of consecutive WAL fragments. `bytes` starts at `lsn`, a frame boundary.
pub fn fragments(bytes: &mut [u8], epoch: u64, lsn: u64) {
    fix_fragments(bytes, epoch, lsn, None);
}

/// Implements [`fragments`]. For the ring buffer, `lap` is its capacity, and the loop stops at a
/// stale fragment from an earlier lap so as not to make it valid again.
fn fix_fragments(bytes: &mut [u8], epoch: u64, mut lsn: u64, lap: Option<u64>) {
    let start = lsn;
    loop {
        let offset = (lsn - start) as usize;
        let remaining = frame_remaining(lsn);
        if remaining < FRAGMENT_HEADER_BYTES {
            lsn += remaining as u64;
            continue;
        }
        let Some(header) = bytes.get(offset..offset + FRAGMENT_HEADER_BYTES) else { return };
        let length = usize::from(u16::from_le_bytes([header[4], header[5]]));
        let end = offset + FRAGMENT_HEADER_BYTES + length;
        let Some(kind) = kind_of(header[6]) else { return };
        if FRAGMENT_HEADER_BYTES + length > remaining || end > bytes.len() {
            return;
        }
        let earlier_lsn = |laps: u64| lap.and_then(|lap| lsn.checked_sub(lap.checked_mul(laps)?));
        let validates_at = |lsn: u64| decode_fragment(epoch, lsn, &bytes[offset..end]).is_some();
        if (1..=LAPS_MAX).filter_map(earlier_lsn).any(validates_at) {
            return;
        }
        write_fragment_header(epoch, lsn, kind, &mut bytes[offset..end]);
        lsn += (end - offset) as u64;
        if kind == FragmentKind::Seal {
            lsn = lsn.next_multiple_of(FRAME_BYTES as u64);
        }
    }
}

pub(crate) fn kind_of(byte: u8) -> Option<FragmentKind> {
    use FragmentKind::{Cancel, First, Full, Last, Middle, Seal, SyncMark};
    [Full, First, Middle, Last, SyncMark, Seal, Cancel].into_iter().find(|kind| *kind as u8 == byte)
}

/// Fixes the checksums of the header and fragments of WAL segment `slot`.
pub fn segment(bytes: &mut [u8], slot: u64) {
    wal_header(bytes, slot);
    let (epoch, base) = (u64_at(bytes, 16), u64_at(bytes, 40));
    let aligned = base.is_multiple_of(FRAME_BYTES as u64) && base < 1 << 62;
    if let Some(wal) = bytes.get_mut(WAL_HEADER_BYTES..)
        && aligned
    {
        fragments(wal, epoch, base);
    }
}

/// Fixes the checksums of the WAL ring buffer file: its header, its durable LSN, and one lap of
/// fragments from LSN `start`, a frame boundary.
pub fn ring(bytes: &mut [u8], start: u64) {
    wal_header(bytes, 0);
    let (epoch, capacity) = (u64_at(bytes, 16), u64_at(bytes, 48));
    let Some((header, wal)) = bytes.split_at_mut_checked(WAL_HEADER_BYTES) else { return };
    let durable_lsn = u64_at(header, DURABLE_LSN_OFFSET);
    if durable_lsn != 0 {
        header[DURABLE_LSN_OFFSET..DURABLE_LSN_OFFSET + DURABLE_LSN_BYTES]
            .copy_from_slice(&encode_durable_lsn(epoch, durable_lsn));
    }
    if capacity == 0
        || capacity > wal.len() as u64
        || !capacity.is_multiple_of(FRAME_BYTES as u64)
        || !start.is_multiple_of(FRAME_BYTES as u64)
    {
        return;
    }
    // Rotate the buffer so that it is in LSN order, beginning at `start`.
    let wal = &mut wal[..capacity as usize];
    let rotation = (start % capacity) as usize;
    wal.rotate_left(rotation);
    fix_fragments(wal, epoch, start, Some(capacity));
    wal.rotate_right(rotation);
}

/// Fixes the checksums of a change file's header and frames, including the End frame.
pub fn changes(bytes: &mut [u8]) {
    let Some(header) = bytes.get(..24) else { return };
    let first = u64_at(header, 16);
    let crc = context_checksum(first, 0, header);
    put_checksum(bytes, 24, crc);
    let fix_frame = |bytes: &mut [u8], offset: usize, end: usize| {
        let crc = context_checksum(first, offset as u64, &bytes[offset + 4..end]);
        put_checksum(bytes, offset, crc);
    };
    let frame_end = |bytes: &[u8], offset: usize| {
        let payload = offset.checked_add(change::FRAME_HEADER_BYTES)?;
        let end = payload.checked_add(u32_at(bytes, offset + 4) as usize)?;
        (end <= bytes.len()).then_some(end)
    };
    if let Some(offset) = bytes.len().checked_sub(change::FRAME_HEADER_BYTES) {
        let end = bytes.len();
        fix_frame(bytes, offset, end);
    }
    let mut offset = change::HEADER_BYTES;
    while let Some(end) = frame_end(bytes, offset) {
        fix_frame(bytes, offset, end);
        offset = end;
    }
}

/// Fixes the checksums of every file in a database directory.
pub(crate) fn files(files: &mut Files) {
    for (name, bytes) in files.iter_mut() {
        match name::parse(name) {
            Some(FileKind::Current) => current(bytes),
            Some(FileKind::Manifest(number)) => manifest(bytes, number),
            Some(FileKind::Table(_)) => table(bytes),
            Some(FileKind::Blob(number)) => blob_file(bytes, number.0),
            Some(FileKind::Wal(slot)) => segment(bytes, slot),
            Some(FileKind::Changes(_)) => changes(bytes),
            _ => {}
        }
    }
    let start = wal_start(files).lsn.next_multiple_of(FRAME_BYTES as u64);
    if let Some(bytes) = files.get_mut(name::RING) {
        ring(bytes, start);
    }
}

/// Returns the start of the WAL according to the manifests.
fn wal_start(files: &Files) -> WalPosition {
    let mut position = WalPosition::default();
    for (_, bytes) in files.iter().filter(|(name, _)| name.starts_with("MANIFEST-")) {
        let mut offset = HEADER_BYTES;
        while let Some(end) = record_end(bytes, offset) {
            let edit = VersionEdit::decode(&bytes[offset + RECORD_HEADER_BYTES..end]);
            position = edit.ok().and_then(|edit| edit.wal_start).unwrap_or(position);
            offset = end;
        }
    }
    position
}

/// Fixes the XXH3-64 that ends a cluster state, a delta or a placement. `seed` is 1 for a state or
/// delta with an extension, and otherwise 0.
pub(crate) fn xxh3_trailer(bytes: &mut [u8], seed: u8) {
    if let Some((body, checksum)) = bytes.split_last_chunk_mut() {
        *checksum = xxhash_rust::xxh3::xxh3_64_with_seed(body, seed.into()).to_le_bytes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples;

    /// Otherwise the modes that fix checksums would never test valid files.
    #[test]
    fn valid_files_are_unchanged() {
        for (close, original) in [
            (true, samples::database(30, true)),
            (false, samples::database(30, false)),
            (true, samples::database_with_blob_files(30)),
        ] {
            let mut repaired = original.clone();
            files(&mut repaired);
            for (name, bytes) in &original {
                let offset = bytes
                    .iter()
                    .zip(&repaired[name])
                    .position(|(original, actual)| original != actual);
                assert_eq!(offset, None, "{name} changed (closed: {close})");
            }
        }
    }

    /// Otherwise mutated inputs would never get past checksum verification.
    #[test]
    fn mutated_files_get_new_checksums() {
        let original = samples::database(30, true);
        let (name, table_bytes) = original.iter().find(|(name, _)| name.ends_with(".sst")).unwrap();
        let mut bytes = table_bytes.clone();
        bytes[5] ^= 1;
        let changed = bytes.clone();
        table(&mut bytes);
        assert_ne!(bytes, changed, "{name}");
        let mut text = original["CURRENT"].clone();
        text[9] ^= 1;
        let changed = text.clone();
        current(&mut text);
        assert_ne!(text, changed);
        assert_eq!(text.len(), changed.len());
    }
}
