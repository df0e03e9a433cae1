//! Buffers the merge operands of one key during a flush or compaction, so that they can be
//! collapsed into a single entry. No snapshot lies between the buffered operands.

use crate::base::error::{Error, Result};
use crate::base::key::{Kind, Tag};
use crate::base::merge::{MergeOperator, full_merge, partial_merge};
use crate::job::output::Output;
use std::sync::Arc;

/// Number of buffered operands at which a partial merge is attempted to limit memory usage.
const COMBINE_THRESHOLD: usize = 4096;

/// The memtable space of an entry in addition to its key and value, at the least.
const ENTRY_OVERHEAD_BYTES: usize = 32;

/// The merge operands of one key, newest first, in the order in which a job reads them.
#[derive(Debug)]
pub struct OperandBuffer {
    operator: Option<Arc<dyn MergeOperator>>,
    buffered: Vec<(Tag, Vec<u8>)>,
    /// Operand count at which to attempt the next partial merge. It doubles if the attempt fails.
    combine_at: usize,
    /// The largest size of a merged result, without its base value.
    result_bytes_max: usize,
    may_grow: bool,
}

impl OperandBuffer {
    /// Creates an empty buffer. Unless `may_grow` is set, operands stay unmerged if their result
    /// would take more space than they do. A flush has only that much reserved, and must not fail.
    pub fn new(operator: Option<Arc<dyn MergeOperator>>, may_grow: bool) -> OperandBuffer {
        let (buffered, combine_at) = (Vec::new(), COMBINE_THRESHOLD);
        OperandBuffer { operator, buffered, combine_at, result_bytes_max: 0, may_grow }
    }

    fn fits(&self, result: &[u8], base: Option<&[u8]>) -> bool {
        self.may_grow || result.len() <= self.result_bytes_max + base.map_or(0, <[u8]>::len)
    }

    /// Returns true if no operands are buffered.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.buffered.is_empty()
    }

    /// Adds an operand, which must be older than those already buffered.
    pub fn push(&mut self, key: &[u8], tag: Tag, operand: &[u8]) {
        self.buffered.push((tag, operand.to_vec()));
        self.result_bytes_max += operand.len() + ENTRY_OVERHEAD_BYTES;
        if self.buffered.len() >= self.combine_at {
            self.combine(key);
            self.combine_at = COMBINE_THRESHOLD.max(2 * self.buffered.len());
        }
    }

    fn oldest_first(&self) -> Vec<&[u8]> {
        self.buffered.iter().rev().map(|(_, operand)| &operand[..]).collect()
    }

    fn combine(&mut self, key: &[u8]) {
        let Some(operator) = &self.operator else { return };
        if self.buffered.len() > 1
            && let Some(combined) = partial_merge(&**operator, key, &self.oldest_first())
            && self.fits(&combined, None)
        {
            let newest_tag = self.buffered[0].0;
            self.buffered.clear();
            self.buffered.push((newest_tag, combined));
        }
    }

    /// Applies the operands to `base` and clears the buffer. Returns the result as a put with the
    /// sequence number of the newest operand. If the operator fails or its result is too large,
    /// returns `None` and keeps the operands.
    pub fn take_value(
        &mut self,
        key: &[u8],
        base: Option<&[u8]>,
    ) -> Result<Option<(Tag, Vec<u8>)>> {
        let newest_tag = self.buffered[0].0;
        match full_merge(self.operator.as_deref(), key, base, &self.oldest_first()) {
            Ok(value) if !self.fits(&value, base) => Ok(None),
            Ok(value) => {
                self.clear();
                Ok(Some((Tag::new(newest_tag.sequence(), Kind::Put), value)))
            }
            // The job must not lose data, so it keeps the operands. Reads of the key report the
            // error.
            Err(Error::Merge { .. }) => Ok(None),
            Err(other) => Err(other),
        }
    }

    /// Writes the operands to `output` as operands, after a partial merge if the operator supports
    /// one. Clears the buffer and returns the number of entries written.
    pub fn write_unmerged(&mut self, output: &mut Output<'_>, key: &[u8]) -> Result<u64> {
        self.combine(key);
        for (tag, operand) in &self.buffered {
            output.add(key, *tag, operand)?;
        }
        let written = self.buffered.len() as u64;
        self.clear();
        Ok(written)
    }

    fn clear(&mut self) {
        self.buffered.clear();
        (self.combine_at, self.result_bytes_max) = (COMBINE_THRESHOLD, 0);
    }
}
