//! Recovery: replays the WAL and removes orphaned files. It runs when the database is opened or, if
//! the disk is full at that time, when space becomes available. A secondary keeps replaying the
//! changes of its primary.

pub(crate) mod deferred;
mod orphaned_files;
mod recover;
mod replay;
mod secondary;
mod wal_mirror;

pub(crate) use orphaned_files::{check_tables, highest_file_number};
pub(crate) use recover::{RecoveredState, intact_change_files, recover, replay_into_memory};
pub(crate) use replay::DeferredState;
pub(crate) use secondary::Secondary;
