//! Versions: the tables that make up each keyspace, the version set that records changes to them in
//! the manifest, and the cursors that present a merged view of memtables and tables.

mod blob_corruption;
pub mod blob_files;
pub mod blob_scan;
mod dropped_names;
pub mod garbage;
pub mod keyspace;
pub mod level;
pub mod level_cursor;
pub mod merge;
pub mod range_tombstone_lookup;
pub mod read_state;
pub mod seek;
pub mod set;
pub mod shortcuts;
pub mod source;
pub mod table;
pub mod tables;
pub(crate) mod timeline;
pub mod visible;
