//! Full verification of a table. Reads every block and cross-checks it against the index, filter
//! and properties.

use super::metadata::{LoadedMetadata, Metadata};
use super::{BlockHandle, TableReader};
use crate::base::error::Result;
use crate::base::hash::{key_hash, prefix_hash};
use crate::base::key::{Kind, SEQUENCE_MAX, SequenceNumber, Tag};
use crate::file::table_cursor::stream::Stream;
use crate::format::blob::BlobPointer;
use crate::format::block::{BlockPosition, fingerprint};
use crate::format::filter::Filter;
use crate::format::index::Index;
use std::collections::BTreeMap;

/// Size of each read.
const CHUNK_BYTES: u64 = 1 << 20;

/// Totals counted by [`TableReader::verify`].
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct TableCheck {
    /// Number of data blocks.
    pub blocks: u64,
    /// Number of entries, including tombstones.
    pub entries: u64,
    /// Number of tombstones.
    pub tombstones: u64,
    /// Stored size of the data blocks.
    pub bytes: u64,
}

/// Verification state that is carried from one block to the next.
struct Verifier<'a> {
    table: &'a TableReader,
    filter: &'a Filter,
    stream: Stream,
    /// The previous block's buffer, kept for reuse.
    spare_buffer: Vec<u8>,
    /// Key hashes of the current block.
    hashes: Vec<u64>,
    totals: TableCheck,
    last_key: Vec<u8>,
    last_tag: Tag,
    /// Smallest and largest sequence number so far.
    sequence_range: (SequenceNumber, SequenceNumber),
    /// Total size of the keys so far.
    key_bytes: u64,
    value_bytes: u64,
    blob_count: u64,
    /// The size of the records that the pointers so far refer to, by blob file.
    blob_bytes: BTreeMap<u64, u64>,
    /// Separator of the previous block.
    last_separator: Option<Vec<u8>>,
    /// End offset of the previous block.
    last_block_end: u64,
}

pub(super) fn verify(table: &TableReader) -> Result<TableCheck> {
    let LoadedMetadata { filter, top_index } = match &table.metadata {
        Metadata::Pinned(pinned) => pinned,
        Metadata::Paged(footer) => &table.load_metadata(footer)?,
    };
    let mut verifier = Verifier {
        table,
        filter,
        stream: Stream::open(table, CHUNK_BYTES)?,
        spare_buffer: Vec::new(),
        hashes: Vec::new(),
        totals: TableCheck::default(),
        last_key: Vec::new(),
        last_tag: Tag(0),
        sequence_range: (SEQUENCE_MAX, 0),
        key_bytes: 0,
        value_bytes: 0,
        blob_count: 0,
        blob_bytes: BTreeMap::new(),
        last_separator: None,
        last_block_end: 0,
    };
    if table.has_stored_partitions {
        for number in 0..top_index.count() {
            let partition = table.read_partition(top_index.handle(number))?;
            verifier.verify_index(&partition)?;
            if verifier.last_separator.as_ref() != Some(&top_index.separator_key(number)) {
                let detail = format!(
                    "the last separator of index partition {number} does not match the top-level \
                     index"
                );
                return Err(table.corruption(top_index.handle(number), detail));
            }
        }
    } else {
        verifier.verify_index(top_index)?;
    }
    let info = &table.properties.info;
    let totals = &verifier.totals;
    if totals.entries != info.entry_count
        || totals.tombstones != info.tombstone_count
        || totals.blocks != table.properties.block_count
        || verifier.last_key != info.largest
        || verifier.sequence_range != (info.sequence_min, info.sequence_max)
        || verifier.key_bytes != info.raw_key_bytes
        || verifier.value_bytes != info.raw_value_bytes
        || verifier.last_block_end != table.data_end
    {
        let detail = format!("the blocks contain {totals:?}, but the properties record {info:?}");
        return Err(table.corruption(BlockHandle { offset: 0, bytes: 0 }, detail));
    }
    let references = info.blob_references.iter().map(|file| (file.number, file.bytes));
    if verifier.blob_count != info.blob_count || !references.eq(verifier.blob_bytes) {
        let detail = "the blob pointers do not match the references in the properties".to_owned();
        return Err(table.corruption(BlockHandle { offset: 0, bytes: 0 }, detail));
    }
    verify_padding(table, top_index)?;
    Ok(verifier.totals)
}

impl TableReader {
    /// Returns the data blocks that the readable parts of the index list, in file order.
    pub fn known_blocks(&self) -> Vec<BlockHandle> {
        let handles =
            |index: &Index| (0..index.count()).map(|i| index.handle(i)).collect::<Vec<_>>();
        let list = |LoadedMetadata { top_index, .. }: &LoadedMetadata| {
            if !self.has_stored_partitions {
                return handles(top_index);
            }
            let partitions = handles(top_index).into_iter().flat_map(|it| self.read_partition(it));
            partitions.flat_map(|partition| handles(&partition)).collect()
        };
        match &self.metadata {
            Metadata::Pinned(pinned) => list(pinned),
            Metadata::Paged(footer) => {
                self.load_metadata(footer).map_or(Vec::new(), |it| list(&it))
            }
        }
    }
}

/// Checks that the padding before the tail is all zeros. No checksum covers it. Other bytes there
/// are harmless, but show that the file was modified.
fn verify_padding(table: &TableReader, top_index: &Index) -> Result<()> {
    let last = top_index.handle(top_index.count() - 1);
    let Some(bytes) = table.properties.info.tail_offset.checked_sub(last.end()) else {
        return Err(table.corruption(last, "the last block overlaps the table's tail".to_owned()));
    };
    let padding = BlockHandle { offset: last.end() as u32, bytes: bytes as u32 };
    if bytes == 0 {
        return Ok(());
    }
    table.with_stored_block(padding, |stored| match stored.iter().all(|&byte| byte == 0) {
        true => Ok(()),
        false => Err(table
            .corruption(padding, "the padding before the tail contains nonzero bytes".to_owned())),
    })
}

impl Verifier<'_> {
    fn verify_index(&mut self, index: &Index) -> Result<()> {
        for i in 0..index.count() {
            let handle = index.handle(i);
            if u64::from(handle.offset) != self.last_block_end {
                let detail = format!(
                    "block is not contiguous with the previous block, which ends at offset {}",
                    self.last_block_end
                );
                return Err(self.table.corruption(handle, detail));
            }
            let separator = index.separator_key(i);
            self.verify_block(handle, &separator)?;
            self.last_separator = Some(separator);
            self.last_block_end = handle.end();
        }
        Ok(())
    }

    fn verify_block(&mut self, handle: BlockHandle, separator: &[u8]) -> Result<()> {
        let table = self.table;
        let buffer = std::mem::take(&mut self.spare_buffer);
        let block = table.decode_block(handle, self.stream.read(table, handle)?, buffer)?;
        let mut position = BlockPosition::default();
        position.set(&block, 0);
        loop {
            let (key, tag) = (position.key(&block), position.tag());
            let corrupt = |problem: &str| {
                let detail =
                    format!("entry {} (key {:?}): {problem}", position.index(), key.escape_ascii());
                Err(table.corruption(handle, detail))
            };
            let is_first_entry = self.totals.entries == 0;
            let is_same_key = !is_first_entry && key == self.last_key;
            if is_first_entry && key != table.properties.info.smallest {
                return corrupt("first key differs from the smallest key in the properties");
            }
            if !is_first_entry && (key < &self.last_key[..] || is_same_key && tag >= self.last_tag)
            {
                return corrupt("out of order");
            }
            if is_same_key && position.index() == 0 {
                return corrupt("versions of the key span two blocks");
            }
            if key > separator
                || self
                    .last_separator
                    .as_ref()
                    .is_some_and(|previous_separator| key <= previous_separator)
            {
                return corrupt("key is outside the block's range in the index");
            }
            let prefix = table.properties.prefix_bytes.and_then(|n| key.get(..usize::from(n)));
            if let Some(prefix) = prefix
                && !self.last_key.starts_with(prefix)
                && !self.filter.may_contain(prefix_hash(prefix))
            {
                return corrupt("key prefix is missing from the filter");
            }
            if tag.is_blob_pointer() {
                let Some((pointer, _)) = BlobPointer::decode(position.value(&block)) else {
                    return corrupt("invalid blob pointer");
                };
                self.blob_count += 1;
                *self.blob_bytes.entry(pointer.file).or_default() += pointer.record_bytes();
            }
            let hash = key_hash(key);
            self.filter.prefetch(hash);
            self.hashes.push(hash);
            self.totals.entries += 1;
            let (min, max) = self.sequence_range;
            self.sequence_range = (min.min(tag.sequence()), max.max(tag.sequence()));
            self.key_bytes += key.len() as u64;
            self.value_bytes += position.value(&block).len() as u64;
            self.totals.tombstones += u64::from(tag.kind() == Kind::Delete);
            self.last_tag = tag;
            self.last_key.clear();
            self.last_key.extend_from_slice(key);
            if !position.next(&block) {
                break;
            }
        }
        self.totals.blocks += 1;
        // Query the filter last, so that the prefetches above have had time to complete.
        for (index, hash) in self.hashes.drain(..).enumerate() {
            let corrupt =
                |problem: &str| Err(table.corruption(handle, format!("entry {index}: {problem}")));
            if !self.filter.may_contain(hash) {
                return corrupt("key is missing from the filter");
            }
            // The block is known to be sorted, so only a wrong fingerprint could still make a point
            // read miss the key.
            if block.fingerprint_of(index) != fingerprint(hash) {
                return corrupt("fingerprint does not match the key");
            }
        }
        self.totals.bytes += u64::from(handle.bytes);
        self.spare_buffer = block.into_bytes();
        Ok(())
    }
}
