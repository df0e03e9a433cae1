//! Readers and writers for the files of a database: tables (SSTs), blob files, the WAL, the
//! manifest and change files. Their byte layouts are in [`format`](mod@crate::format).

pub mod blob;
pub(crate) mod block_source;
pub mod bounds;
pub mod change_file;
pub mod copy;
pub mod damaged;
pub mod database_copy;
pub(crate) mod drop_behind;
pub mod manifest;
pub mod name;
mod page_cache_probe;
pub mod table_cursor;
pub mod table_reader;
pub mod table_salvage;
pub mod table_writer;
pub mod wal;
