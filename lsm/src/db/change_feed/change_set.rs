//! The changes of one commit, as a change feed returns them.

use crate::base::error::{Error, Result};
use crate::base::key::{KeyspaceId, Kind};
use crate::format::batch::BatchReader;
use crate::format::change::{FrameHead, FrameKind, take_ingested};

/// One change to one keyspace.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Change<'a> {
    /// The key has this value now.
    Put {
        /// Whose key.
        keyspace: KeyspaceId,
        /// The key.
        key: &'a [u8],
        /// Its value.
        value: &'a [u8],
    },
    /// The key is gone.
    Delete {
        /// Whose key.
        keyspace: KeyspaceId,
        /// The key.
        key: &'a [u8],
    },
    /// An operand was added to the key's value.
    Merge {
        /// Whose key.
        keyspace: KeyspaceId,
        /// The key.
        key: &'a [u8],
        /// The operand.
        operand: &'a [u8],
    },
    /// All keys from `start` to before `end` are gone.
    DeleteRange {
        /// Whose keys.
        keyspace: KeyspaceId,
        /// The first.
        start: &'a [u8],
        /// The first that stays; `None`: there is none.
        end: Option<&'a [u8]>,
    },
    /// A file was ingested. What it holds is not told: read the keys from `smallest` to `largest`, at a snapshot of this commit or later. A crash may take
    /// back what a later one sees: who has not followed up to the number of that snapshot by the time the database ends begins anew.
    Ingest {
        /// Whose keys.
        keyspace: KeyspaceId,
        /// The first key of the file.
        smallest: &'a [u8],
        /// The last.
        largest: &'a [u8],
    },
}

/// A commit: all of its changes happened together.
#[derive(Clone, Debug)]
pub struct ChangeSet {
    pub(super) head: FrameHead,
    pub(super) payload: Vec<u8>,
}

impl ChangeSet {
    /// The sequence number of its first change.
    pub fn first(&self) -> u64 {
        self.head.sequence
    }

    /// The sequence number of its last change: to go on from here later, ask for the changes after it.
    pub fn last(&self) -> u64 {
        self.head.last()
    }

    /// Its changes, in their order.
    ///
    /// # Errors
    /// Each may be [`Error::Corruption`]: bytes under a right checksum that this release cannot read.
    pub fn changes(&self) -> impl Iterator<Item = Result<Change<'_>>> {
        let is_batch = self.head.kind == FrameKind::Batch;
        let mut batch = is_batch.then(|| BatchReader::new(&self.payload, self.head.count));
        let mut rest: &[u8] = if is_batch { &[] } else { &self.payload };
        let mut done = false;
        let wrong = |detail: String| Error::corruption("the change log".as_ref(), 0, detail);
        std::iter::from_fn(move || {
            if done {
                return None;
            }
            let next = match &mut batch {
                Some(batch) => batch.next().map(|item| match item {
                    Ok(operation) => {
                        let (keyspace, key, value) =
                            (operation.keyspace, operation.key, operation.value);
                        Ok(match operation.kind {
                            Kind::Put => Change::Put { keyspace, key, value },
                            Kind::Delete => Change::Delete { keyspace, key },
                            Kind::Merge => Change::Merge { keyspace, key, operand: value },
                            Kind::DeleteRange => {
                                let end = (!value.is_empty()).then_some(value);
                                Change::DeleteRange { keyspace, start: key, end }
                            }
                        })
                    }
                    Err(damage) => Err(wrong(damage.detail.to_string())),
                }),
                None if rest.is_empty() => None,
                None => Some(match take_ingested(&mut rest) {
                    Some((keyspace, smallest, largest)) => {
                        Ok(Change::Ingest { keyspace, smallest, largest })
                    }
                    None => Err(wrong("an ingest that says nothing".to_owned())),
                }),
            };
            done = !matches!(next, Some(Ok(_)));
            next
        })
    }
}
