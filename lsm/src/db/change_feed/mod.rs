//! The change feed, which returns committed changes in sequence number order. It reads the
//! [`ChangeLog`](crate::db::state::ChangeLog) that the write path appends to.

mod change_set;
mod feed;

pub use change_set::{Change, ChangeSet};
pub use feed::ChangeFeed;
