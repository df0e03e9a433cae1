//! Floor 5: which nodes can be reached, and whose clock is off. It decides whom to ask first, never who owns what.
//!
//! Two opinions are kept apart. [`Gossip`] is the cluster's: SWIM with indirect probes, where a node is down only if others could not reach it either (Das, Gupta, Motivala, "SWIM", 2002; the crate `foca`).
//! [`Peers`] is this node's own: how long ago it heard from each, by the phi accrual of Hayashibara and others (2004), and how far the clocks are apart. [`Moments`] says which writes are older than a request. Requests follow
//! the second, for who cannot be reached from here is of no use here, whatever others say.

mod clock;
mod gossip;
mod moments;
mod peers;

pub use clock::{ClusterTime, SKEW_MAX_MS};
pub use gossip::{Gossip, GossipAction, GossipTimer};
pub use moments::Moments;
pub use peers::{HEARTBEAT_US, Heartbeat, Peers};
