//! Incremental backups. A backup is a checkpoint whose files are copied instead of linked, into a
//! directory where backups share the files that they have in common.
//!
//! ```text
//! TREERING-BACKUPS    empty; identifies the directory, and is its lock file
//! 000003.backup       catalog of backup 3: its manifest contents and its list of files
//! 000012.sst.HASH     copy of an immutable file; HASH is the XXH3-128 of its contents
//! INCOMPLETE.tmp      the file being written
//! STAGING/            the tables being written from the memtables of a database that cannot flush
//! ```
//!
//! Guarantees:
//! 1. A file gets its final name only after its contents are durable, and a catalog only after the
//!    names of all its files are durable. After a crash, a backup is therefore complete or absent.
//! 2. A file is deleted only after the deletion of every catalog that lists it is durable. A
//!    catalog that cannot be read counts as listing every file.
//! 3. Files are shared only if their contents have the same hash. File numbers prove nothing,
//!    because another database, or a restored one, uses the same numbers for different contents.

mod catalog;
mod engine;
mod info;
mod store;
mod unflushed;

pub use engine::BackupEngine;
pub use info::{BackupInfo, UnreadableBackup};
