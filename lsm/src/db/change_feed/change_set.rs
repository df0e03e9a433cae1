//! The changes of one commit, as a change feed returns them.

use crate::base::error::{Error, Result};
use crate::base::key::{KeyspaceId, Kind};
use crate::format::batch::{BatchReader, Operation};
use crate::format::change::{FrameHeader, FrameKind, take_ingested};

/// One operation of a commit, as reported by a [`ChangeFeed`](crate::ChangeFeed).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Change<'a> {
    /// A key was set to a value.
    Put {
        /// The keyspace that was modified.
        keyspace: KeyspaceId,
        /// The key that was set.
        key: &'a [u8],
        /// The new value.
        value: &'a [u8],
    },
    /// A key was deleted.
    Delete {
        /// The keyspace that was modified.
        keyspace: KeyspaceId,
        /// The key that was deleted.
        key: &'a [u8],
    },
    /// An operand was merged into the value of a key.
    Merge {
        /// The keyspace that was modified.
        keyspace: KeyspaceId,
        /// The key that was merged into.
        key: &'a [u8],
        /// The merge operand, not the resulting value.
        operand: &'a [u8],
    },
    /// All keys in the range `start..end` were deleted.
    DeleteRange {
        /// The keyspace that was modified.
        keyspace: KeyspaceId,
        /// The inclusive start of the range.
        start: &'a [u8],
        /// The exclusive end of the range, or `None` if the range is unbounded.
        end: Option<&'a [u8]>,
    },
    /// An SST file was ingested.
    ///
    /// The feed does not include the file's entries. To get them, read `smallest..=largest` at a
    /// snapshot taken at or after this commit. A later snapshot can include commits that a crash
    /// then loses, so the consumer must start again from a new copy of the data if the database
    /// stops before the feed has reached that snapshot's sequence number.
    Ingest {
        /// The keyspace that was modified.
        keyspace: KeyspaceId,
        /// The smallest key in the file.
        smallest: &'a [u8],
        /// The largest key in the file.
        largest: &'a [u8],
    },
}

/// The changes of one atomic commit: a single write, a batch, a transaction or an ingest.
#[derive(Clone, Debug)]
pub struct ChangeSet {
    pub(super) header: FrameHeader,
    pub(super) payload: Vec<u8>,
}

impl ChangeSet {
    /// Returns the first sequence number of the commit.
    pub fn first(&self) -> u64 {
        self.header.sequence
    }

    /// Returns the last sequence number of the commit. To resume after this commit later, pass the
    /// number to [`Db::changes`](crate::Db::changes).
    pub fn last(&self) -> u64 {
        self.header.last_sequence()
    }

    /// Returns an iterator over the commit's changes, in the order in which they were applied.
    ///
    /// # Errors
    /// The iterator returns [`Error::Corruption`] and then ends if a record has a valid checksum
    /// but cannot be decoded.
    pub fn changes(&self) -> impl Iterator<Item = Result<Change<'_>>> {
        let is_batch = self.header.kind == FrameKind::Batch;
        let mut batch = is_batch.then(|| BatchReader::new(&self.payload, self.header.count));
        let mut ingest_records: &[u8] = if is_batch { &[] } else { &self.payload };
        let mut is_finished = false;
        let corruption_error =
            |detail: String| Error::corruption("the change log".as_ref(), 0, detail);
        std::iter::from_fn(move || {
            if is_finished {
                return None;
            }
            let next_change = match &mut batch {
                Some(batch) => batch.next().map(|item| match item {
                    Ok(Operation { kind, keyspace, key, value }) => Ok(match kind {
                        Kind::Put => Change::Put { keyspace, key, value },
                        Kind::Delete => Change::Delete { keyspace, key },
                        Kind::Merge => Change::Merge { keyspace, key, operand: value },
                        Kind::DeleteRange => {
                            let end = (!value.is_empty()).then_some(value);
                            Change::DeleteRange { keyspace, start: key, end }
                        }
                    }),
                    Err(error) => Err(corruption_error(error.detail.to_string())),
                }),
                None if ingest_records.is_empty() => None,
                None => Some(match take_ingested(&mut ingest_records) {
                    Some((keyspace, smallest, largest)) => {
                        Ok(Change::Ingest { keyspace, smallest, largest })
                    }
                    None => Err(corruption_error("malformed ingest record".to_owned())),
                }),
            };
            is_finished = !matches!(next_change, Some(Ok(_)));
            next_change
        })
    }
}
