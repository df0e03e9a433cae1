//! The block reads of one multi_get: each block once, all in one queue, for every search that waits for it.

use crate::file::table_reader::{BlockHandle, TableReader};
use crate::io::{Completion, Disk, Queue};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

/// Reads in flight.
const DEPTH: usize = 64;

/// See the head of the file. A search is known by its number.
#[derive(Debug)]
pub(super) struct BlockReads {
    queue: Box<dyn Queue>,
    /// Pushed since the device was last told to begin.
    pushed: usize,
    /// Token of the read of a block that is under way.
    token_of: HashMap<(*const TableReader, BlockHandle), usize>,
    /// For each token, who waits for it, until it is answered.
    waiters: Vec<Waiters>,
    /// Tokens of large blocks. The caller reads them one at a time, after the others.
    large: Vec<usize>,
}

/// The searches that wait for one block.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    pub(super) first: usize,
    /// Seldom any.
    pub(super) others: Vec<usize>,
}

/// What came of a read, and who waited for it.
#[derive(Debug)]
pub(super) struct Answer {
    /// `None` for a large block, which the caller has to read.
    pub(super) completion: Option<Completion>,
    pub(super) waiters: Waiters,
}

impl BlockReads {
    /// Nothing is under way; `searches` of them at most will ask.
    pub(super) fn new(disk: &dyn Disk, searches: usize) -> BlockReads {
        BlockReads {
            queue: disk.queue(DEPTH.min(searches)),
            pushed: 0,
            token_of: HashMap::with_capacity(searches),
            waiters: Vec::with_capacity(searches),
            large: Vec::new(),
        }
    }

    /// Asks for a block in the name of a search, which then waits for it.
    pub(super) fn want(&mut self, reader: &Arc<TableReader>, handle: BlockHandle, search: usize) {
        match self.token_of.entry((Arc::as_ptr(reader), handle)) {
            Entry::Occupied(token) => self.waiters[*token.get()].others.push(search),
            Entry::Vacant(place) => {
                let token = *place.insert(self.waiters.len());
                self.waiters.push(Waiters { first: search, others: Vec::new() });
                if reader.properties().is_large_block(handle.bytes as usize) {
                    return self.large.push(token);
                }
                self.queue.push(reader.request(handle, token as u64));
                self.pushed += 1;
            }
        }
    }

    /// Has the device begin while other searches still look; not for one read alone, which may stay the only one and is then faster without a ring.
    pub(super) fn start(&mut self) {
        if self.pushed > 0 && self.in_flight() > 1 {
            self.queue.submit();
            self.pushed = 0;
        }
    }

    /// Blocks that were asked for and not taken yet.
    pub(super) fn in_flight(&self) -> usize {
        self.queue.in_flight()
    }

    /// Waits for a block; `None` when nothing is under way.
    pub(super) fn wait(&mut self) -> Option<Answer> {
        let completion = self.queue.wait();
        let token = match &completion {
            Some(completion) => completion.token as usize,
            None => self.large.pop()?,
        };
        let waiters = std::mem::take(&mut self.waiters[token]);
        Some(Answer { completion, waiters })
    }

    /// A block that is there without waiting.
    pub(super) fn take_ready(&mut self) -> Option<Answer> {
        if self.queue.ready() > 0 { self.wait() } else { None }
    }

    /// The block was read: whoever wants it from now on asks anew.
    pub(super) fn done(&mut self, reader: &Arc<TableReader>, handle: BlockHandle) {
        self.token_of.remove(&(Arc::as_ptr(reader), handle));
    }
}
