//! Recovery: replays the WAL and removes orphaned files. It runs when the database is opened or, if
//! the disk is full at that time, when space becomes available.

pub(crate) mod deferred;
mod orphaned_files;
mod recover;
mod replay;

pub(crate) use orphaned_files::{check_tables, highest_file_number};
pub(crate) use recover::{RecoveredState, intact_change_files, recover, replay_into_memory};
