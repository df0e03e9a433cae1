//! Reassigns the tablets of a quorum keyspace to the shards of a running node.
//!
//! A split leaves each key on its shard, so a keyspace that grew from 4 tablets would use only 4
//! threads. *Resharding* corrects that. It concerns one node, and affects only its throughput.
//!
//! 1. The control shard announces an [`Attempt`]. Each tablet shard rejects client requests for the
//!    keyspace, and parks the requests of peers, until its engine can hand over its state.
//! 2. If all shards report that in time, the control shard publishes new routes, and they replace
//!    their engines. Otherwise it withdraws the attempt, and the old engines continue.
//! 3. Each shard delivers the parked inputs. An engine passes on those of other shards.
//!
//! Invariant: a new engine starts only after the store has executed all requests of the old ones.

mod attempt;
mod pause;
mod schedule;

pub(super) use attempt::{Attempt, Progress};
pub(super) use pause::{BARRIER_TOKEN_BASE, Pause};
pub(super) use schedule::Schedule;
