//! The per-thread buffers into which stored blocks are read.

use crate::base::thread_cache::with_cache;
use crate::io::AlignedBuffer;
use std::cell::RefCell;

/// Limits of the per-thread pool of request buffers: their number, and the size of each.
const POOLED_BUFFERS_MAX: usize = 64;
const POOLED_BUFFER_BYTES_MAX: usize = 16 << 10;
/// Size limit of the buffer for blocking reads. Larger blocks use a temporary buffer.
const SCRATCH_BYTES_MAX: usize = 1 << 20;

thread_local! {
    /// Holds a stored block until it is decompressed into its own allocation.
    static SCRATCH: RefCell<Option<AlignedBuffer>> = const { RefCell::new(None) };
    /// Buffers of completed requests. Reusing one saves an allocation and zeroing a page.
    static BUFFER_POOL: RefCell<Vec<AlignedBuffer>> = const { RefCell::new(Vec::new()) };
}

/// Lends `consume` a buffer of `length` bytes with unspecified contents. Calls must not nest.
#[inline]
pub(in crate::file) fn with_scratch<T>(
    length: usize,
    consume: impl FnOnce(&mut AlignedBuffer) -> T,
) -> T {
    // Shuttle runs all its threads on one OS thread, so they would share the thread-local buffer.
    if length > SCRATCH_BYTES_MAX || cfg!(shuttle) {
        return consume(&mut AlignedBuffer::zeroed(length));
    }
    with_cache(&SCRATCH, |scratch| {
        let scratch = match scratch {
            Some(scratch) if scratch.capacity() >= length => scratch,
            _ => scratch.insert(AlignedBuffer::with_capacity(
                length.next_power_of_two().max(POOLED_BUFFER_BYTES_MAX),
            )),
        };
        scratch.set_length(length);
        consume(scratch)
    })
}

/// Returns a request buffer of `length` bytes with unspecified contents.
pub(in crate::file) fn take_buffer(length: usize) -> AlignedBuffer {
    let spare = with_cache(&BUFFER_POOL, |pool| {
        let index = pool.iter().rposition(|spare| spare.capacity() >= length)?;
        Some(pool.swap_remove(index))
    });
    match spare {
        Some(mut spare) => {
            spare.set_length(length);
            spare
        }
        None => AlignedBuffer::zeroed(length),
    }
}

/// Keeps `buffer` for a later request, unless it is large or the pool is full.
pub(in crate::file) fn recycle_buffer(buffer: AlignedBuffer) {
    if buffer.capacity() <= POOLED_BUFFER_BYTES_MAX {
        with_cache(&BUFFER_POOL, |pool| {
            if pool.len() < POOLED_BUFFERS_MAX {
                pool.push(buffer);
            }
        });
    }
}
