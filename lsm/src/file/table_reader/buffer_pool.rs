//! A per-thread pool of the buffers that queued block reads use.

use crate::io::AlignedBuffer;
use std::cell::RefCell;

/// Limits of the per-thread pool of request buffers: their number, and the size of each.
const POOLED_BUFFERS_MAX: usize = 64;
const POOLED_BUFFER_BYTES_MAX: usize = 16 << 10;

thread_local! {
    /// Buffers of completed requests. Reusing one saves an allocation and zeroing a page.
    static BUFFER_POOL: RefCell<Vec<AlignedBuffer>> = const { RefCell::new(Vec::new()) };
}

/// Returns a request buffer of `length` bytes with unspecified contents.
pub(super) fn take_buffer(length: usize) -> AlignedBuffer {
    let spare = BUFFER_POOL.with_borrow_mut(|pool| {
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
pub(super) fn recycle_buffer(buffer: AlignedBuffer) {
    if buffer.capacity() <= POOLED_BUFFER_BYTES_MAX {
        BUFFER_POOL.with_borrow_mut(|pool| {
            if pool.len() < POOLED_BUFFERS_MAX {
                pool.push(buffer);
            }
        });
    }
}
