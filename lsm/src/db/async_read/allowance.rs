//! Limits the total size of the medium-sized blocks that the reactor (the I/O thread of
//! asynchronous gets) has read for futures that have not been polled yet.
//!
//! A get that would exceed the allowance does not wait for it. The reactor defers the get to
//! `large_reads`, as it does for a large block.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Blocks up to this size do not count against the allowance.
pub(crate) const UNCOUNTED_BYTES_MAX: usize = 16 << 10;

#[derive(Debug)]
pub(super) struct Allowance {
    bytes_max: usize,
    used_bytes: AtomicUsize,
}

impl Allowance {
    pub(super) fn new(bytes_max: usize) -> Arc<Allowance> {
        Arc::new(Allowance { bytes_max, used_bytes: AtomicUsize::new(0) })
    }

    /// Grows `reservation` to cover a block of `bytes`. Returns false if that would exceed the
    /// allowance. Only the reactor thread calls this, so the check cannot race with another
    /// increase.
    #[inline]
    pub(super) fn try_reserve(
        self: &Arc<Self>,
        reservation: &mut Option<Reservation>,
        bytes: usize,
    ) -> bool {
        if bytes <= UNCOUNTED_BYTES_MAX {
            return true;
        }
        let reservation = reservation
            .get_or_insert_with(|| Reservation { allowance: Arc::clone(self), bytes: 0 });
        let additional_bytes = bytes.saturating_sub(reservation.bytes);
        if self.used_bytes.load(Ordering::Relaxed) + additional_bytes > self.bytes_max {
            return false;
        }
        self.used_bytes.fetch_add(additional_bytes, Ordering::Relaxed);
        reservation.bytes += additional_bytes;
        true
    }
}

/// Bytes reserved from the allowance. The reservation is held until the future returns its result.
#[derive(Debug)]
pub(crate) struct Reservation {
    allowance: Arc<Allowance>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.allowance.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
