//! Lets a job replace a large record without reading its values.
//!
//! A job first reads the *heads* of its records, which hold all version data, and applies itself to
//! those. If an old value survives, or a head was cut short, the job discards the result and starts
//! over with the whole records. Nothing has left the node by then, and unused dots are harmless.

use super::job::{Job, JobOwner};
use super::summary::OldRecord;
use crate::version::Record;
use bytes::Bytes;

/// Decides which records are stored with a head, and counts the jobs that got only a head.
#[derive(Debug, Default)]
pub(crate) struct RecordHeads {
    /// The encoded size from which a record is large. With `None`, no record is.
    pub(crate) min_bytes: Option<usize>,
    /// Jobs that needed only the heads.
    pub(crate) hit_count: u64,
    /// Jobs that then had to read the whole records.
    pub(crate) miss_count: u64,
}

impl RecordHeads {
    #[inline]
    pub(super) fn is_large(&self, encoded: &[u8]) -> bool {
        self.min_bytes.is_some_and(|min_bytes| encoded.len() >= min_bytes)
    }

    /// Returns the bytes to store for `record`, whose wire encoding is `encoded`.
    #[inline]
    pub(super) fn stored_form(&self, record: &Record, encoded: Bytes) -> Bytes {
        if self.is_large(&encoded) { record.encode_envelope() } else { encoded }
    }
}

/// Returns whether a job that has turned `old` into `new` needs a value that it has not read.
pub(super) fn needs_values(owner: JobOwner, job: &Job, old: &OldRecord<'_>, new: &Record) -> bool {
    let Some(head) = old.head.as_deref() else { return false };
    // An unchanged record is not written, but these jobs send their records to peers.
    let is_sent = matches!(job, Job::Coordinate { .. }) || matches!(owner, JobOwner::Exchange);
    new.keeps_value_of(head) && (is_sent || new != head)
}
