//! Failure detection, clock skew and the load of other nodes. The results decide which replicas to
//! contact first, but never which nodes own data.
//!
//! There are two failure detectors:
//!
//! - [`Gossip`] is the cluster-wide view. It uses SWIM with indirect probes (Das, Gupta and
//!   Motivala, "SWIM", 2002; implemented by the `foca` crate), and also spreads each [`NodeLoad`].
//! - [`Peers`] is this node's own view. It probes the peers that this node has traffic with,
//!   applies a phi accrual detector (Hayashibara et al., 2004), and measures clock skew.
//!
//! Requests are routed by [`Peers`], because a coordinator cannot use a replica that only other
//! nodes can reach. A node counts as down only if both detectors agree, so a single peer with a
//! broken network cannot declare it down.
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
pub(crate) use load::{LoadReport, Loads};
pub(crate) use peers::Echo;
pub use peers::{HEARTBEAT_US, Heartbeat, Peers};

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::CounterHistory as Moments;
