//! The life cycle of a database: opening, closing and destroying it.

mod close;
mod directory;
mod startup;

pub(crate) use close::Handle;
pub(crate) use directory::{Purpose, destroy};
pub(crate) use startup::open;
