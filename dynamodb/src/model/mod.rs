//! Tables, and the keys and records in which they are stored. Nothing here does I/O.

pub(crate) mod entries;
pub(crate) mod key;
pub(crate) mod layout;
pub(crate) mod records;
pub(crate) mod schema;
pub(crate) mod shards;
