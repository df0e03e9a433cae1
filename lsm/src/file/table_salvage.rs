//! Reads the entries that survive in a corrupt table, for repair.
//!
//! The index locates the data blocks if it can be read. Otherwise each block is found where the
//! previous one ends, and its own end is where its checksum matches. A single corrupt sector
//! therefore costs only the blocks that it overlaps.

use crate::base::checksum::{context_seed, extend};
use crate::base::error::{IoContext, Result};
use crate::base::hash::key_hash;
use crate::base::key::Tag;
use crate::base::options::Compression;
use crate::file::damaged::read_sectors;
use crate::format::block::frame::{self, TRAILER_BYTES};
use crate::format::block::{Block, BlockPosition, fingerprint};
use crate::format::compression::{self, BLOCK_BYTES_MAX, decompress};
use crate::format::index::BlockHandle;
use crate::format::table_info::TableInfo;
use crate::io::{Disk, File, OpenMode};
use std::path::Path;
use std::sync::Arc;

/// The size of each read in the search for the end of a block.
const SEARCH_BYTES: u64 = 16 << 10;

/// A range of keys in which a table has lost entries. A bound is `None` at an end of the table.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LostRange {
    /// The last readable key before the range.
    pub after: Option<Vec<u8>>,
    /// The first readable key after it.
    pub before: Option<Vec<u8>>,
}

/// The result of [`salvage`].
#[derive(Clone, Debug, Default)]
pub struct Salvage {
    /// The number of entries that were read.
    pub entry_count: u64,
    /// The ranges of the other entries, in order.
    pub lost: Vec<LostRange>,
}

/// Passes the readable entries of the table that `info` describes to `visit`, in order.
/// `known_blocks` are those that [`TableReader::known_blocks`] returns, if the table can be opened.
///
/// # Errors
/// Fails if the file cannot be opened, or if `visit` fails.
///
/// [`TableReader::known_blocks`]: super::table_reader::TableReader::known_blocks
pub fn salvage(
    disk: &Arc<dyn Disk>,
    path: &Path,
    info: &TableInfo,
    known_blocks: &[BlockHandle],
    mut visit: impl FnMut(&[u8], Tag, &[u8]) -> Result<()>,
) -> Result<Salvage> {
    let file = disk.open(path, OpenMode::READ).context("open", path)?;
    let end = info.tail_offset.min(file.size().context("stat", path)?);
    let (mut salvage, mut last_key, mut offset) = (Salvage::default(), None::<Vec<u8>>, 0);
    let mut has_skipped = false;
    while offset < end && last_key.as_ref() != Some(&info.largest) {
        let later =
            &known_blocks[known_blocks.partition_point(|it| u64::from(it.offset) < offset)..];
        let stored = match later.first() {
            Some(known) if u64::from(known.offset) == offset => {
                Some(read_sectors(&*file, offset..known.end().min(end)))
            }
            _ => find_frame(&*file, info, offset, end),
        };
        let block = stored.as_ref().and_then(|stored| decode(info, offset, stored));
        let block = block.filter(|block| is_plausible(block, info, last_key.as_deref()));
        let (Some(stored), Some(block)) = (stored, block) else {
            has_skipped = true;
            let next = later.iter().map(|it| u64::from(it.offset)).find(|next| *next > offset);
            offset = next.unwrap_or(end);
            continue;
        };
        offset += stored.len() as u64;
        let mut position = BlockPosition::default();
        position.set(&block, 0);
        if std::mem::take(&mut has_skipped) {
            let before = Some(position.key(&block).to_vec());
            salvage.lost.push(LostRange { after: last_key.take(), before });
        }
        loop {
            let (key, tag) = (position.key(&block), position.tag());
            visit(key, tag, position.value(&block))?;
            salvage.entry_count += 1;
            key.clone_into(last_key.get_or_insert_default());
            if !position.next(&block) {
                break;
            }
        }
    }
    if last_key.as_ref() != Some(&info.largest) {
        salvage.lost.push(LostRange { after: last_key, before: None });
    }
    Ok(salvage)
}

/// Returns the frame that starts at `start`, and ends with a matching checksum by `end`.
fn find_frame(file: &dyn File, info: &TableInfo, start: u64, end: u64) -> Option<Vec<u8>> {
    let (mut crc, mut offset) = (context_seed(info.checksum_context(), start), start);
    while offset + TRAILER_BYTES as u64 <= end.min(start + BLOCK_BYTES_MAX as u64) {
        let bytes = read_sectors(file, offset..end.min(offset + SEARCH_BYTES));
        let mut summed_bytes = 0;
        for (index, trailer) in bytes.windows(TRAILER_BYTES).enumerate() {
            if let [kind, 0, 0, 0, a, b, c, d] = *trailer
                && compression::from_u8(kind).is_some()
            {
                crc = extend(crc, &bytes[std::mem::replace(&mut summed_bytes, index)..index]);
                if extend(crc, &trailer[..4]) == u32::from_le_bytes([a, b, c, d]) {
                    return Some(read_sectors(
                        file,
                        start..offset + (index + TRAILER_BYTES) as u64,
                    ));
                }
            }
        }
        // The next read repeats the bytes at which no whole trailer has fit.
        let searched_bytes = bytes.len() + 1 - TRAILER_BYTES;
        crc = extend(crc, &bytes[summed_bytes..searched_bytes]);
        offset += searched_bytes as u64;
    }
    None
}

fn decode(info: &TableInfo, offset: u64, stored: &[u8]) -> Option<Block> {
    let (kind, payload) = frame::open(info.checksum_context(), offset, stored).ok()?;
    let mut bytes = Vec::new();
    match kind {
        Compression::None => payload.clone_into(&mut bytes),
        _ => decompress(kind, payload, BLOCK_BYTES_MAX, &mut bytes).ok()?,
    }
    let block = Block::parse(bytes).ok()?;
    match info.ingested {
        Some(ingested) => block.with_global_sequence(ingested.sequence).ok(),
        None => Some(block),
    }
}

/// Returns true if the entries of `block` can follow `last_key` in the table. An index partition
/// also has a valid frame.
fn is_plausible(block: &Block, info: &TableInfo, last_key: Option<&[u8]>) -> bool {
    let (mut previous_key, mut previous_tag) = (last_key.map(<[u8]>::to_vec), Tag(0));
    let mut position = BlockPosition::default();
    position.set(block, 0);
    loop {
        let (key, tag) = (position.key(block), position.tag());
        let is_ordered = previous_key
            .as_deref()
            .is_none_or(|previous| previous < key || previous == key && tag < previous_tag);
        if !is_ordered
            || !(&info.smallest[..]..=&info.largest[..]).contains(&key)
            || !(info.sequence_min..=info.sequence_max).contains(&tag.sequence())
            || block.fingerprint_of(position.index() as usize) != fingerprint(key_hash(key))
        {
            return false;
        }
        key.clone_into(previous_key.get_or_insert_default());
        previous_tag = tag;
        if !position.next(block) {
            return true;
        }
    }
}
