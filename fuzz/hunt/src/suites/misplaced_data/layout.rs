//! Locates the data blocks of a table, the records of a blob file and the fragments of a WAL
//! segment. The parsing follows docs/internals/format.md and does not use the engine's readers.

use std::ops::Range;

const FOOTER_BYTES: usize = 64;
const FRAME_TRAILER_BYTES: usize = 8;
const BLOB_HEADER_BYTES: usize = 16;
const WAL_HEADER_BYTES: usize = 4096;
const WAL_FRAME_BYTES: usize = 32 << 10;
const FRAGMENT_HEADER_BYTES: usize = 7;

fn read_u32(bytes: &[u8], offset: usize) -> Option<usize> {
    let chunk = bytes.get(offset..)?.first_chunk::<4>()?;
    Some(u32::from_le_bytes(*chunk) as usize)
}

/// Returns the byte ranges of the data blocks of an intact table. The result is empty unless the
/// table has a flat index.
pub(super) fn data_blocks(table: &[u8]) -> Vec<Range<usize>> {
    data_block_offsets(table).unwrap_or_default().windows(2).map(|pair| pair[0]..pair[1]).collect()
}

fn data_block_offsets(table: &[u8]) -> Option<Vec<usize>> {
    let footer = &table[table.len().checked_sub(FOOTER_BYTES)?..];
    if read_u32(footer, 12)? != 1 {
        return None;
    }
    let start = read_u32(footer, 32)?;
    let index = table.get(start..start + read_u32(footer, 36)? - FRAME_TRAILER_BYTES)?;
    let count = read_u32(index, index.len() - 8)?;
    let offset = count * 8 + (count + 1) * 4;
    (0..=count).map(|block| read_u32(index, offset + block * 4)).collect()
}

/// Returns the section boundaries of a table: the end of each data block, the offsets stored in the
/// footer, and the start of the footer.
pub(super) fn table_boundaries(table: &[u8]) -> Vec<usize> {
    let mut boundaries: Vec<usize> = data_blocks(table).iter().map(|block| block.end).collect();
    if let Some(start) = table.len().checked_sub(FOOTER_BYTES) {
        let footer = &table[start..];
        boundaries
            .extend([24, 32, 40, 48, 52].iter().filter_map(|&offset| read_u32(footer, offset)));
        boundaries.push(start);
    }
    boundaries
}

/// Returns the byte ranges of the records of an intact blob file.
pub(super) fn blob_records(file: &[u8]) -> Vec<Range<usize>> {
    let record_at = |start: usize| Some(start..start + 4 + read_u32(file, start)?);
    std::iter::successors(record_at(BLOB_HEADER_BYTES), |record| record_at(record.end)).collect()
}

/// Returns the offset of each fragment in a WAL segment. The segment's bytes must be in log order.
pub(super) fn fragment_offsets(segment: &[u8]) -> Vec<usize> {
    let mut starts = Vec::new();
    let mut offset = WAL_HEADER_BYTES;
    while let Some(header) = segment.get(offset..offset + FRAGMENT_HEADER_BYTES) {
        let frame_remaining = WAL_FRAME_BYTES - (offset - WAL_HEADER_BYTES) % WAL_FRAME_BYTES;
        if frame_remaining < FRAGMENT_HEADER_BYTES || header[6] == 0 {
            if header.iter().all(|&byte| byte == 0) && frame_remaining == WAL_FRAME_BYTES {
                break;
            }
            offset += frame_remaining;
            continue;
        }
        starts.push(offset);
        offset += FRAGMENT_HEADER_BYTES + usize::from(u16::from_le_bytes([header[4], header[5]]));
    }
    starts
}
