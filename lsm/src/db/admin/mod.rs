//! Administrative operations: changing the options of a keyspace, dropping a keyspace, raising the
//! format version, and storing the high-water mark, an application-defined counter that can be
//! raised even on a full disk.

mod drop_keyspace;
mod format_version;
mod high_water_mark;
mod keyspace_options;
