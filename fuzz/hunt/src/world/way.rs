//! Writes a commit through any of the storage engine's write APIs. All produce the same contents;
//! they differ only in the durability that success implies.

use super::aside::Aside;
use super::history::{Commit, History, filled};
use super::sizes::tiny_options;
use treering_lsm::{Db, Durability, Error, IngestOptions, Isolation, WriteBatch, WriteOptions};

/// The API through which a commit is written.
#[derive(Clone, Copy, Debug)]
pub enum Way<'a> {
    /// A `WriteBatch`.
    Batch,
    /// A `WriteBatch` that is larger than a memtable and has no merges. The engine writes it
    /// directly to tables.
    LargeBatch,
    /// An `IndexedBatch`.
    IndexedBatch,
    /// An optimistic transaction.
    Transaction,
    /// Ingestion of an SST file built in this directory. The commit must come from
    /// [`ingestible_changes`](super::ingestible_changes) and use only the default keyspace.
    Ingest(&'a Aside),
}

impl Way<'_> {
    /// Writes `commit`, and records it and its durability in `history`.
    ///
    /// # Errors
    /// Returns any storage engine error. The commit then stays in `history` as unacknowledged.
    pub fn write(
        self,
        db: &Db,
        history: &mut History,
        commit: Commit,
        durability: Durability,
    ) -> Result<(), Error> {
        let options = WriteOptions { durability: Some(durability) };
        history.commits.push(commit);
        let commit = history.commits.last().expect("a commit was just pushed");
        match self {
            Way::Batch | Way::LargeBatch => {
                db.write(&filled(WriteBatch::new(), db, commit)?, &options)?;
            }
            Way::IndexedBatch => filled(db.indexed_batch(), db, commit)?.write(&options)?,
            Way::Transaction => {
                let transaction = db.transaction(Isolation::Serializable);
                filled(transaction, db, commit)?.commit(&options)?;
            }
            Way::Ingest(aside) => {
                let (like, how) = (tiny_options().default_keyspace, IngestOptions::default());
                aside.ingest(db.default_keyspace(), commit, 1, &like, &how)?;
            }
        }
        history.acknowledged = history.commits.len();
        // A write that bypasses the WAL is durable on return, and so are all earlier commits.
        let is_past_log = matches!(self, Way::LargeBatch | Way::Ingest(_));
        if durability == Durability::Sync || is_past_log {
            history.synced = history.acknowledged;
        }
        Ok(())
    }
}
