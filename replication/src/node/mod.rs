//! The state machine of one node, which hosts a replication engine for each keyspace.
//!
//! [`Node::process`] takes a burst of [`Input`]s and returns the
//! [`Output`](crate::protocol::Output)s to perform. The *driver* that calls it owns the sockets,
//! the store, the clock and the threads. The server drives one node, and the simulator drives a
//! whole cluster in one thread. [`TestCluster`](crate::sim::TestCluster) is the simplest driver.
//!
//! The node handles everything that the keyspaces share:
//!
//! - **Incarnations** (see [`Incarnation`](crate::version::Incarnation)), which keep write ids
//!   unique. On every start, and whenever an engine ends the current incarnation, the node picks a
//!   larger incarnation number. It syncs the number to disk before any write uses it.
//! - **The cluster state.** A node sends its changes to peers with an older epoch, so it is enough
//!   that one node follows the metadata log. A message from a newer epoch is deferred until that
//!   epoch is known.
//! - **Failure detection and load reports**, with gossip and probes.
//! - **Capabilities.** The node rejects requests that the keyspace's engine does not support.
//!
//! To use several threads, a driver divides the node with [`Node::into_shards`].
//!
//! Every message starts with an envelope. Keyspace 0 marks a control message between nodes.
//!
//! ```text
//! epoch varint | keyspace varint | message
//! ```
//!
//! [`Node`] only routes inputs to its parts, and their outcomes onward. Each part owns its state.
//!
//! | part | job |
//! | --- | --- |
//! | `host` | runs the engines of one shard, and checks their requests |
//! | `startup` | loads the saved state |
//! | `incarnations` | picks and stores incarnation numbers |
//! | `persistence` | saves the cluster state, and deletes dropped keyspaces |
//! | `liveness` | heartbeats, gossip, load reports and the versions of peers |
//! | `compat` | infers cluster version 2, which the cluster state cannot store |
//! | `state_transfer` | updates the peers that are behind, and defers messages from newer epochs |
//! | `shard_control` | the routes, and the exchange of state with the tablet shards |
//! | `reshard` | reassigns the tablets of a keyspace to the shards after splits |

mod board;
mod builtin;
mod compat;
mod control;
mod host;
mod incarnations;
mod input;
mod io;
mod journal;
mod lagging_peers;
mod liveness;
mod persistence;
mod requests;
mod reshard;
mod router;
mod routes;
mod shard;
mod shard_control;
mod startup;
mod state_transfer;
mod tablet_shard;

pub use builtin::builtin_engine;
pub use host::Gauges;
pub use input::Input;
pub use router::Node;
pub use routes::Routes;
pub use shard::{Shard, combine_gauges};

pub(crate) use host::AdapterState;

#[doc(hidden)]
pub use crate::compat::node::*;
