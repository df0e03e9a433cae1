//! The life cycle of a database: opening, closing and destroying it.

mod close;
mod directory;
mod startup;

pub(crate) use close::DbHandle;
pub(crate) use directory::{AccessMode, destroy};
pub(crate) use startup::{open, open_secondary};
