//! Prefetches the blob values of a scan whose length is known.
//!
//! Read-ahead must guess where a scan ends, so it starts late and grows slowly. Here a second
//! cursor collects the exact pointers, and the kernel reads all of their values at once. Without a
//! snapshot, that cursor also sees later writes, which can only make the prefetch less accurate.

use crate::base::error::Result;
use crate::version::blob_files::BlobFiles;
use crate::version::merge::MergeCursor;
use crate::version::source::Source;
use crate::version::visible::VisibleCursor;

/// One prefetch ends at either limit. Read-ahead serves the rest of a longer scan.
const BYTES_MAX: usize = 8 << 20;
const COUNT_MAX: usize = 4096;
/// A prefetch also ends after this many consecutive entries without a blob pointer.
const INLINE_RUN_MAX: usize = 64;

type Scout = VisibleCursor<MergeCursor<Source>>;

/// The part of a scan that is still to come.
#[derive(Clone, Copy)]
pub(super) struct Remainder {
    pub(super) count: usize,
    pub(super) bytes: usize,
    pub(super) is_reverse: bool,
}

/// Starts to read the values in `files` that a scan at `key` will need. `scout` is a cursor over
/// the same range that only locates values.
pub(super) fn prefetch(
    scout: &mut Scout,
    key: &[u8],
    remainder: Remainder,
    files: &BlobFiles,
) -> Result<()> {
    let step = if remainder.is_reverse { Scout::prev } else { Scout::next };
    let take_pointer = |scout: &mut Scout| scout.blobs()?.located.take();
    if !scout.seek(key)? {
        return Ok(());
    }
    take_pointer(scout);
    let (mut pointers, mut bytes, mut inline_run) = (Vec::new(), 0, 0);
    for _ in 0..remainder.count.min(COUNT_MAX) {
        if bytes >= remainder.bytes.min(BYTES_MAX) || inline_run == INLINE_RUN_MAX || !step(scout)?
        {
            break;
        }
        let pointer = take_pointer(scout);
        let value_bytes = pointer.map_or(scout.value().len(), |it| it.value_bytes as usize);
        bytes += scout.key().len() + value_bytes;
        inline_run = if pointer.is_some() { 0 } else { inline_run + 1 };
        pointers.extend(pointer);
    }
    pointers.sort_unstable_by_key(|pointer| (pointer.file, pointer.frame.offset));
    for pointers in pointers.chunk_by(|a, b| a.file == b.file) {
        // The scout can see a file that is newer than the scan.
        if let Some(usage) = files.get(pointers[0].file) {
            usage.file.reader()?.prefetch_values(pointers);
        }
    }
    Ok(())
}
