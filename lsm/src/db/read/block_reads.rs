//! Issues the block reads of one `multi_get` through a single I/O queue. A block that several
//! searches need is read once.

use crate::file::block_source::BlockSource;
use crate::file::table_reader::BlockHandle;
use crate::io::{Completion, Disk, Queue};
use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// Maximum number of reads in flight.
const QUEUE_DEPTH: usize = 64;

/// The outstanding block reads of one `multi_get`, and the searches that wait for each. A search is
/// identified by its index.
pub(super) struct BlockReads {
    queue: Box<dyn Queue>,
    /// The number of requests queued since the last submit.
    unsubmitted_count: usize,
    /// The token of each outstanding read.
    tokens: HashMap<(*const (), BlockHandle), usize>,
    /// The searches that wait for each read, indexed by token. Cleared when the read completes.
    waiters: Vec<Waiters>,
    /// Tokens of large blocks. The caller reads them one at a time, after the others.
    large_tokens: Vec<usize>,
}

/// The searches that wait for one block.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    pub(super) first: usize,
    /// Usually empty, which avoids an allocation.
    pub(super) others: Vec<usize>,
}

/// A completed read and the searches that were waiting for it.
pub(super) struct CompletedRead {
    /// `None` for a large block, which the caller must read itself.
    pub(super) completion: Option<Completion>,
    pub(super) waiters: Waiters,
}

impl BlockReads {
    /// Creates an empty set of reads, sized for `search_count` searches.
    pub(super) fn new(disk: &dyn Disk, search_count: usize) -> BlockReads {
        BlockReads {
            queue: disk.queue(QUEUE_DEPTH.min(search_count)),
            unsubmitted_count: 0,
            tokens: HashMap::with_capacity(search_count),
            waiters: Vec::with_capacity(search_count),
            large_tokens: Vec::new(),
        }
    }

    /// Requests a block on behalf of a search. Joins the outstanding read of that block if there is
    /// one.
    pub(super) fn request(
        &mut self,
        reader: &dyn BlockSource,
        handle: BlockHandle,
        search_index: usize,
    ) {
        match self.tokens.entry((std::ptr::from_ref(reader).cast(), handle)) {
            Entry::Occupied(token) => self.waiters[*token.get()].others.push(search_index),
            Entry::Vacant(entry) => {
                let token = *entry.insert(self.waiters.len());
                self.waiters.push(Waiters { first: search_index, others: Vec::new() });
                if reader.is_large(handle.bytes as usize) {
                    return self.large_tokens.push(token);
                }
                self.queue.push(reader.read_request(handle, token as u64));
                self.unsubmitted_count += 1;
            }
        }
    }

    /// Submits the queued reads, so that the disk works while other searches advance. A single read
    /// is not submitted yet: it may remain the only one, and is then faster as a plain `pread`.
    pub(super) fn submit(&mut self) {
        if self.unsubmitted_count > 0 && self.in_flight() > 1 {
            self.queue.submit();
            self.unsubmitted_count = 0;
        }
    }

    /// Returns the number of queued reads that have not been collected yet.
    pub(super) fn in_flight(&self) -> usize {
        self.queue.in_flight()
    }

    /// Waits for the next read to complete. Returns `None` if no reads are outstanding.
    pub(super) fn wait(&mut self) -> Option<CompletedRead> {
        let completion = self.queue.wait();
        let token = match &completion {
            Some(completion) => completion.token as usize,
            None => self.large_tokens.pop()?,
        };
        let waiters = std::mem::take(&mut self.waiters[token]);
        Some(CompletedRead { completion, waiters })
    }

    /// Returns a completed read if one is available without waiting.
    pub(super) fn take_ready(&mut self) -> Option<CompletedRead> {
        if self.queue.ready() > 0 { self.wait() } else { None }
    }

    /// Marks the read of a block as finished. A later request for the block starts a new read.
    pub(super) fn finish(&mut self, reader: &dyn BlockSource, handle: BlockHandle) {
        self.tokens.remove(&(std::ptr::from_ref(reader).cast(), handle));
    }
}
