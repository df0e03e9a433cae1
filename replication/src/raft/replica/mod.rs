//! One replica of a group, and its parts.

mod backfill;
mod catch_up;
mod election;
mod events;
mod layer_copy;
mod links;
mod machine;
mod ready;
mod repair_backoff;
mod restart;
mod retention;
mod snapshot;
mod split;
mod tail;
mod watch;

pub(super) use events::Replica;
