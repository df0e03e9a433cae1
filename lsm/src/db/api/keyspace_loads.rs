//! The bulk loads of a [`Keyspace`].

use crate::base::error::Result;
use crate::db::api::keyspace::Keyspace;
use crate::db::api::write_batch::WriteBatch;

impl Keyspace {
    /// Writes `entries`, whose keys must ascend, straight to tables, and commits them together with
    /// `batch`. Like the hidden modules, this is not part of the stable API.
    ///
    /// Returns false, and changes nothing, if that would take a flush or an early compaction, or
    /// would delay a checkpoint. Write an ordinary batch then. It helps if the keys are new, and
    /// dense within their range.
    ///
    /// # Errors
    /// [`Error::InvalidOption`](crate::Error::InvalidOption) if `entries` are empty or out of
    /// order. Otherwise the same as [`Db::write`](crate::Db::write), or the error of
    /// `before_commit`.
    ///
    /// # Durability
    /// The entries are durable on return, but the batch is not synced. After a crash or an error,
    /// the keyspace may have the entries without the batch. To detect that, `before_commit` can
    /// write a marker, which is durable before the entries are.
    #[doc(hidden)]
    pub fn bulk_load(
        &self,
        entries: &[(&[u8], &[u8])],
        batch: &WriteBatch,
        before_commit: impl FnOnce() -> Result<()>,
    ) -> Result<bool> {
        let db = &self.handle.inner;
        batch.check_owner(db)?;
        db.bulk_load(self.id, entries, &batch.operations, before_commit)
    }
}
