//! The three ways to change what readers see: inserting into the memtables, switching to new
//! memtables, and applying a version edit. Nothing here waits for background work.

mod memtable_insert;
mod memtable_switch;
mod version_edit;

pub(crate) use memtable_insert::{apply_batch, apply_entry, batch_cost};
