//! In-memory structures: memtables and their arenas, the block cache, and the memory budget.

pub mod arena;
pub mod budget;
pub mod cache;
mod entry;
pub mod generation;
mod key_filter;
mod key_index;
pub(crate) mod large;
mod leaf;
mod leaf_sort;
mod lookup;
#[cfg(all(test, loom))]
mod loom_models;
pub mod memtable;
pub mod memtable_cursor;
#[cfg(test)]
mod memtable_tests;
pub(crate) mod prefix;
mod reindex;
mod skiplist;
mod tower;
mod zeroed;
