//! The description of a write that its admission and its commit share.

use crate::job::space::{DELETE_SHARE_DIVISOR, MARKED_SHARE_DIVISOR};

/// The operations of one commit.
#[derive(Clone, Copy)]
pub(super) struct Record<'a> {
    /// The WAL record is their concatenation.
    pub(super) parts: &'a [&'a [u8]],
    pub(super) count: u32,
    /// The memtable space that the operations need.
    pub(super) cost: usize,
    pub(super) class: WriteClass,
}

/// Decides whether a write may use the reserve.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum WriteClass {
    /// The write adds data, and needs headroom.
    Ordinary,
    /// The caller has marked the write. Such writes may take 1/8 of the reserve.
    Marked,
    /// A marked batch that has mostly range deletes. If it is small, it may also proceed as one.
    MarkedRangeDelete,
    /// The write only deletes. It may proceed while at most 1/4 of the reserve is taken.
    Delete,
    /// A single range delete. It waits like other deletes. If nothing can be freed, such writes may
    /// take another 1/16 of the reserve.
    RangeDelete,
}

impl WriteClass {
    pub(super) fn is_marked(self) -> bool {
        matches!(self, WriteClass::Marked | WriteClass::MarkedRangeDelete)
    }

    /// Returns the part of a reserve of `reserve_bytes` that writes of this class share.
    pub(super) fn share_bytes(self, reserve_bytes: u64) -> u64 {
        match self {
            WriteClass::Ordinary => 0,
            WriteClass::Marked | WriteClass::MarkedRangeDelete => {
                reserve_bytes / MARKED_SHARE_DIVISOR
            }
            WriteClass::Delete | WriteClass::RangeDelete => reserve_bytes / DELETE_SHARE_DIVISOR,
        }
    }
}
