//! One replica of a group, and its parts.

mod backfill;
mod catch_up;
mod election;
mod events;
mod links;
mod machine;
mod ready;
mod repair_backoff;
mod restart;
mod retention;
mod snapshot;
mod split;
mod watch;

pub(super) use events::Replica;
