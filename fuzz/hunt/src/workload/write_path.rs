//! Writes a commit through any of the storage engine's write APIs. All produce the same contents;
//! they differ only in the durability that success implies.

use super::history::{Commit, History, fill_batch};
use super::options::tiny_options;
use super::scratch_dir::ScratchDir;
use treering_lsm::{Db, Durability, Error, IngestOptions, Isolation, WriteBatch, WriteOptions};

/// The API through which a commit is written.
#[derive(Clone, Copy, Debug)]
pub enum WritePath<'a> {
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
    Ingest(&'a ScratchDir),
}

impl WritePath<'_> {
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
            WritePath::Batch | WritePath::LargeBatch => {
                db.write(&fill_batch(WriteBatch::new(), db, commit)?, &options)?;
            }
            WritePath::IndexedBatch => {
                fill_batch(db.indexed_batch(), db, commit)?.write(&options)?
            }
            WritePath::Transaction => {
                let transaction = db.transaction(Isolation::Serializable);
                fill_batch(transaction, db, commit)?.commit(&options)?;
            }
            WritePath::Ingest(scratch) => {
                let (keyspace_options, ingest_options) =
                    (tiny_options().default_keyspace, IngestOptions::default());
                scratch.ingest(
                    db.default_keyspace(),
                    commit,
                    1,
                    &keyspace_options,
                    &ingest_options,
                )?;
            }
        }
        history.acknowledged = history.commits.len();
        // A write that bypasses the WAL is durable on return, and so are all earlier commits.
        let bypasses_wal = matches!(self, WritePath::LargeBatch | WritePath::Ingest(_));
        if durability == Durability::Sync || bypasses_wal {
            history.synced = history.acknowledged;
        }
        Ok(())
    }
}
