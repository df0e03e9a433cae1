//! A zero-copy view of an encoded record, used by the read fast path. It supports records with at
//! most one sibling, which is nearly all of them.

use super::dot::OperationId;
use crate::base::coding::{put_bytes, put_varint};
use crate::base::time::Timestamp;

/// The parts of a record that a read returns, borrowed from its encoding without copying or
/// allocating.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct RecordView<'a> {
    /// The value, or `None` if the key is deleted, has expired or was never written.
    pub value: Option<&'a [u8]>,
    /// The timestamp of the write or deletion, or 0 if there was none.
    pub time: Timestamp,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub expires: Option<u64>,
    /// The record's version vector, as encoded by
    /// [`VersionVector::encode`](super::VersionVector::encode).
    pub context: &'a [u8],
    /// The client's id for the write.
    pub operation: OperationId,
}

impl<'a> RecordView<'a> {
    /// Creates a view of a value without version information, or of a missing key if `value` is
    /// `None`.
    pub const fn unversioned(value: Option<&'a [u8]>) -> RecordView<'a> {
        let (context, operation) = (&[0], OperationId::NONE);
        RecordView { value, time: Timestamp(0), expires: None, context, operation }
    }

    /// Appends the postcard encoding of the record's [`CausalContext`](super::CausalContext).
    #[inline]
    pub fn put_causal_context(&self, bytes: &mut Vec<u8>) {
        put_bytes(bytes, self.context);
        let has_operation = self.operation != OperationId::NONE;
        bytes.push(has_operation.into());
        if has_operation {
            put_varint(bytes, self.operation.0);
        }
    }
}
