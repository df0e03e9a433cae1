//! The local replica: the only code that changes the records stored on this node.
//!
//! Other parts submit a [`Job`] to the [`Replica`], and the engine routes the [`FinishedJob`] back
//! to its [`JobOwner`]. [`incoming`] and [`fetch`] serve the writes and reads of peers.

mod acks;
mod apply;
mod direct;
mod fast_path;
pub(crate) mod fetch;
mod heads;
mod held;
pub(crate) mod held_format;
pub(crate) mod held_read;
pub(crate) mod incoming;
mod job;
mod local;
pub(crate) mod local_read;
mod locks;
mod overwrite;
mod run_set;
mod summary;
mod tablets;
pub(crate) mod tombstone_runs;
mod unsynced;

pub(crate) use held::HeldJob;
pub(crate) use held_format::HeldEntry;
pub(crate) use job::{FinishedJob, Job, JobOwner, JobResult, Merge, PreparedWrite, Progress};
pub(crate) use local::Replica;
pub(crate) use summary::version_hash;
pub(crate) use tablets::{RebuildStage, TabletStates};
