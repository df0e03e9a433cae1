//! The metadata on disk: the Raft log and its entries, the applied state, and the progress marks.

pub(crate) mod entry;
pub(crate) mod log;
pub(crate) mod marks;
pub(crate) mod state_machine;
pub(crate) mod state_store;
pub(crate) mod stored;
