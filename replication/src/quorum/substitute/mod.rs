//! The substitute's side of sloppy quorums.
//!
//! `coordinator::substitutes` chooses the nodes that stand in for unavailable replicas, and
//! `replica::held` stores their records. Here, [`requests`] serves the messages of peers, and
//! [`Handbacks`] returns the records to the replicas. `repair::sloppy_dots` keeps a watermark from
//! covering a write while it is held.

mod handback;
pub(super) mod requests;

pub(super) use handback::Handbacks;
