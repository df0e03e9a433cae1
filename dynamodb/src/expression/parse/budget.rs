//! Bounds the memory of the parsed expressions and statements of one request.

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::host::Meter;
use crate::expression::tree::footprint::Footprint;

/// The node's fixed reservation for a request covers this much, so most requests skip the meter.
const UNCHARGED_BYTES_MAX: usize = 4 << 10;

/// The parts of a batch or a transaction share one budget.
pub(crate) struct MemoryBudget<'a> {
    meter: &'a dyn Meter,
    uncharged_bytes: usize,
    /// Each use of a placeholder after the first adds the length of its JSON.
    pub(super) copied_bytes: usize,
}

impl<'a> MemoryBudget<'a> {
    pub(crate) fn new(meter: &'a dyn Meter) -> MemoryBudget<'a> {
        MemoryBudget { meter, uncharged_bytes: 0, copied_bytes: 0 }
    }

    /// Reserves the memory of `parsed` until the request ends. Call it before the request waits, so
    /// that each thread holds at most one tree that is not counted.
    pub(crate) fn charge<T: Footprint>(&mut self, parsed: &T) -> Result<()> {
        self.uncharged_bytes += parsed.heap_bytes();
        if self.uncharged_bytes <= UNCHARGED_BYTES_MAX
            || self.meter.charge(std::mem::take(&mut self.uncharged_bytes))
        {
            return Ok(());
        }
        let message = "The node has no memory for the parameters of the request; retry later";
        Err(Error::new(ErrorKind::Throttling, message))
    }
}
