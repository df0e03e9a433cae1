//! Reads from files that may have unreadable sectors.

use crate::base::limits::IO_ALIGN;
use crate::io::{AlignedBuffer, File, read_at};
use std::ops::Range;

/// Returns the bytes of `range`, with zeros for those that cannot be read.
pub(crate) fn read_sectors(file: &dyn File, range: Range<u64>) -> Vec<u8> {
    let start = range.start - range.start % IO_ALIGN as u64;
    let length = (range.end - start) as usize;
    let mut buffer = AlignedBuffer::zeroed(length.next_multiple_of(IO_ALIGN));
    if read_at(file, start, &mut buffer).is_err() {
        for (offset, sector) in (start..).step_by(IO_ALIGN).zip(buffer.chunks_mut(IO_ALIGN)) {
            if read_at(file, offset, sector).is_err() {
                sector.fill(0);
            }
        }
    }
    buffer[(range.start - start) as usize..length].to_vec()
}
