//! What a reader is told of a record with one sibling or none, as nearly all are, without taking the record apart.

use super::dot::OperationId;
use crate::base::coding::{put_bytes, put_varint};
use crate::base::time::Timestamp;

/// Parts of the bytes of a record: nothing is copied and nothing allocated.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Glance<'a> {
    /// `None` if it is deleted, has expired, or was never written.
    pub value: Option<&'a [u8]>,
    /// Of the write, also if that was a deletion; 0 if there was none.
    pub time: Timestamp,
    /// When the value goes by itself, in milliseconds since 1970.
    pub expires: Option<u64>,
    /// As [`Context::encode`](super::Context::encode) makes it.
    pub context: &'a [u8],
    /// The client's name for the write.
    pub operation: OperationId,
}

impl<'a> Glance<'a> {
    /// A value that has no version, or nothing at all.
    pub const fn plain(value: Option<&'a [u8]>) -> Glance<'a> {
        let (context, operation) = (&[0], OperationId::NONE);
        Glance { value, time: Timestamp(0), expires: None, context, operation }
    }

    /// Appends what its reader has [`Seen`](super::Seen), as postcard writes that.
    #[inline]
    pub fn put_seen(&self, bytes: &mut Vec<u8>) {
        put_bytes(bytes, self.context);
        let has_operation = self.operation != OperationId::NONE;
        bytes.push(has_operation.into());
        if has_operation {
            put_varint(bytes, self.operation.0);
        }
    }
}
