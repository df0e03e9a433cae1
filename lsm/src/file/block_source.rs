//! The interface through which batched and asynchronous gets read a table block or a value in a
//! blob file.

use crate::base::error::Result;
use crate::file::page_cache_probe::probe;
use crate::file::table_reader::BlockHandle;
use crate::file::table_reader::buffer_pool::recycle_buffer;
use crate::format::block::Block;
use crate::io::{Completion, Request};
use std::fmt::Debug;
use std::sync::Arc;

/// A file from which a suspended get needs a block.
pub(crate) trait BlockSource: Debug + Send + Sync {
    /// Builds an I/O queue request that reads the block, aligned if the file uses direct I/O.
    fn read_request(&self, handle: BlockHandle, token: u64) -> Request;

    /// Verifies and decodes the block that the request has read.
    fn complete_read(
        &self,
        handle: BlockHandle,
        completion: Completion,
        fill_cache: bool,
    ) -> Result<Arc<Block>>;

    /// Returns the block from the cache, or reads it on the calling thread.
    fn block(&self, handle: BlockHandle, fill_cache: bool) -> Result<Arc<Block>>;

    /// Returns true if a block of `bytes` is too large to read together with others.
    fn is_large(&self, bytes: usize) -> bool;

    /// Returns the unverified uncompressed size of the block in `completion`, or 0 if the read
    /// failed.
    fn declared_bytes(&self, handle: BlockHandle, completion: &Completion) -> usize;

    /// Reads the block from the page cache without waiting for the disk. Returns `None` if it is
    /// not there or unlikely to be, or if its stored or uncompressed size exceeds `bytes_max`.
    fn read_from_page_cache(
        &self,
        handle: BlockHandle,
        bytes_max: usize,
        fill_cache: bool,
    ) -> Result<Option<Arc<Block>>> {
        if handle.bytes as usize > bytes_max {
            return Ok(None);
        }
        let Request { token, file, offset, mut buffer, .. } = self.read_request(handle, 0);
        let is_read = !file.direct() && probe(|| file.read_cached_at(offset, &mut buffer));
        let completion = Completion { token, result: Ok(buffer.len()), buffer };
        if is_read && self.declared_bytes(handle, &completion) <= bytes_max {
            return self.complete_read(handle, completion, fill_cache).map(Some);
        }
        recycle_buffer(completion.buffer);
        Ok(None)
    }
}
