//! The storage engine options of each column family.

use crate::storage::{ColumnFamily, LARGE_RECORD_BYTES, RECORD_HEAD_BYTES};
use treering_lsm::{
    Compression, Counter, Db, Error, FilterPolicy, Keyspace, KeyspaceOptions, MergeOperator,
};

/// The number of level 0 tables that triggers a compaction of the Merkle leaf digests.
const DIGEST_LEVEL0_TABLES: u32 = 16;

/// Returns the options for [`LsmStore::new`](super::LsmStore::new) that store large records in blob
/// files, and their heads also in tables.
pub fn record_options() -> KeyspaceOptions {
    let mut options = KeyspaceOptions::default();
    options.blob_min_bytes = Some(LARGE_RECORD_BYTES);
    options.blob_inline_bytes = RECORD_HEAD_BYTES;
    options
}

/// Opens or creates a keyspace for short-lived data, which never uses blob files. Such data is
/// deleted before compactions would rewrite it often, and would only leave garbage in them.
///
/// # Errors
/// Those of [`Db::open_or_create_keyspace`].
pub fn open_without_blobs(db: &Db, name: &str) -> Result<Keyspace, Error> {
    open(db, name, without_blobs(KeyspaceOptions::default()))
}

fn without_blobs(mut options: KeyspaceOptions) -> KeyspaceOptions {
    (options.blob_min_bytes, options.blob_inline_bytes) = (None, 0);
    options
}

/// Derives the options of a column family from those for records.
pub(super) fn options_of(family: ColumnFamily, records: &KeyspaceOptions) -> KeyspaceOptions {
    let mut options = records.clone();
    match family {
        ColumnFamily::Records(_) => return options,
        ColumnFamily::LeafDigests(_) => {
            options.merge_operator = Some(Counter.name().to_owned());
            // Every write adds a few bytes here, and reads scan whole tablets. Filters would be
            // useless, and less frequent compactions each combine more merge operands.
            options.filter = FilterPolicy::None;
            options.compression.fill(Compression::None);
            options.level0_tables = DIGEST_LEVEL0_TABLES;
        }
        // Most of a Raft log, and most receipts, are deleted before they leave level 0.
        ColumnFamily::EngineState(_) => options.compression[0] = Compression::None,
        ColumnFamily::System => {}
    }
    without_blobs(options)
}

/// Opens or creates a keyspace. An existing one takes only the blob options from `options`.
pub(super) fn open(db: &Db, name: &str, options: KeyspaceOptions) -> Result<Keyspace, Error> {
    let blob_options = (options.blob_min_bytes, options.blob_inline_bytes);
    let keyspace = db.open_or_create_keyspace(name, options)?;
    let mut stored = keyspace.options()?;
    if (stored.blob_min_bytes, stored.blob_inline_bytes) != blob_options {
        (stored.blob_min_bytes, stored.blob_inline_bytes) = blob_options;
        // These options affect only costs, and a full or read-only database must stay readable.
        // The next process tries again.
        let _best_effort = keyspace.set_options(stored);
    }
    Ok(keyspace)
}
