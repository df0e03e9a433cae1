//! Failure detection and clock skew. The results decide which replicas to contact first, but never
//! which nodes own data.
//!
//! There are two failure detectors:
//!
//! - [`Gossip`] is the cluster-wide view. It uses SWIM with indirect probes, so a node is down only
//!   if other nodes cannot reach it either (Das, Gupta and Motivala, "SWIM", 2002; implemented by
//!   the `foca` crate).
//! - [`Peers`] is this node's own view. It applies a phi accrual detector (Hayashibara et
//!   al., 2004) to heartbeats, and also measures clock skew.
//!
//! Requests are routed by [`Peers`], because a coordinator cannot use a replica that only other
//! nodes can reach.
//!
//! [`CounterHistory`] tracks each node's write counter over time, to determine which writes predate
//! a request.

mod clock;
mod counter_history;
mod gossip;
mod load;
mod peers;

pub use clock::{ClusterTime, SKEW_MAX_MS};
pub use counter_history::CounterHistory;
pub use gossip::{Gossip, GossipAction, GossipTimer};
pub use load::NodeLoad;
pub use peers::{HEARTBEAT_US, Heartbeat, Peers};

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::CounterHistory as Moments;
