//! Treering's replication layer: a distributed key-value store modelled on Amazon's Dynamo
//! (DeCandia et al., SOSP 2007), written as pure state machines.
//!
//! The protocols do no I/O. Time, randomness, disk and network are inputs and outputs, so a whole
//! cluster can run in one thread, with injected faults, and be replayed from a seed. The crate
//! contains no server. A server drives one [`Node`](node::Node) per process, as
//! [`sim::TestCluster`] does in memory:
//!
//! ```
//! use treering_replication::base::ids::NodeId;
//! use treering_replication::node::builtin_engine;
//! use treering_replication::request::{Entry, Level, Read, Response, Write};
//! use treering_replication::sim::TestCluster;
//! use treering_replication::storage::Key;
//!
//! let mut cluster = TestCluster::new(builtin_engine, 3);
//! let carts = cluster.create("quorum", 3, 8); // N = 3 replicas of each of 8 tablets
//! let cart = Key::new(b"cart of ann", b"")?;
//!
//! let write = Write::new(vec![Entry::put(&cart, "tea")], Level::Quorum); // W = 2
//! let Response::Written(receipt) = cluster.execute(NodeId(1), carts, write) else { panic!() };
//! assert!(receipt.replica_count >= 2);
//!
//! cluster.stop(NodeId(1), true, 0); // Crash the node, with a power failure.
//!
//! let read = Read::keys([cart.clone()], Level::Quorum); // R = 2, so W + R > N
//! let Response::Read(page) = cluster.execute(NodeId(2), carts, read) else { panic!() };
//! let current = &page.entries[0];
//! assert_eq!(current.values[0].value, "tea");
//!
//! // Pass the causal context back to replace the value that was read. If two clients do this
//! // concurrently, both values are kept as siblings.
//! let entry = Entry { seen: Some(current.seen.clone()), ..Entry::put(&cart, "tea, milk") };
//! let response = cluster.execute(NodeId(3), carts, Write::new(vec![entry], Level::Quorum));
//! assert!(matches!(response, Response::Written(_)));
//! # Ok::<(), treering_replication::Error>(())
//! ```
//!
//! `docs/developing/consistency.md` describes the guarantees of each consistency level, and
//! `docs/internals/replication.md` covers repair and tablet migration. To write a custom
//! replication engine, see [`protocol`].
//!
//! # Comparison with Dynamo
//!
//! Each item starts with the paper's term.
//!
//! - **N** is the [`ReplicationFactor`](placement::ReplicationFactor) of a keyspace. It can also be
//!   set per datacenter.
//! - **R and W** are the consistency [`Level`](request::Level). It is chosen per request, not per
//!   store, because a shopping cart and a password need different guarantees.
//! - **Ring positions and virtual nodes** are [`Token`](base::token::Token)s and *tablets*
//!   ([`Tablets`](base::token::Tablets)). A keyspace has equal tablets (strategy 3 in section 6.2
//!   of the paper), which split as it grows. A joining node takes over whole tablets.
//! - **The preference list** is the [`ReplicaSet`](cluster::ReplicaSet) of a tablet. It has exactly
//!   N nodes and all nodes agree on it, because quorums overlap only within a known set.
//! - **The coordinator** of a write is the replica that assigns its dot. As in the paper, a node
//!   that is not a replica forwards the write to one. Any node coordinates the reads it receives.
//! - **Sloppy quorums** are chosen per request ([`QuorumMode`](request::QuorumMode)). By default
//!   only true replicas count, because W + R > N guarantees nothing if substitutes count.
//! - **Hinted handoff** has two forms. A substitute holds whole records until it has returned them.
//!   Otherwise the coordinator stores only the key, and later sends the latest record.
//! - **Vector clocks** are dotted version vectors ([`version`]). One version vector covers all
//!   values of a key, and each value also has a *dot* that identifies its write. With a vector
//!   clock alone, two clients that write through one node look like one client writing twice, and a
//!   value is lost. The paper also truncates long clocks.
//! - **The context** is a [`CausalContext`](version::CausalContext).
//! - **Divergent versions** are *siblings*, which the client reconciles. A keyspace can use
//!   last-writer-wins instead ([`Conflict`](version::Conflict)).
//! - **Read repair** completes before the response is sent, so a value that one quorum read has
//!   returned cannot disappear from the next.
//! - **Anti-entropy** uses one Merkle tree per tablet, which is updated with each write and never
//!   rebuilt. A repair round that includes all replicas advances the stable
//!   [`Watermark`](version::Watermark), which allows tombstones to be purged. The paper has no
//!   equivalent.
//! - **Gossip-based membership** is replaced by a log of [`Command`](cluster::Command)s that
//!   produces the [`Cluster`](cluster::Cluster) state, versioned by [`Epoch`](base::ids::Epoch),
//!   because nodes that disagree on who owns a key can lose writes. Gossip only spreads failures
//!   and load ([`membership`]).
//! - **The local persistence engine** is a [`Store`](storage::Store).
//!
//! # Layers
//!
//! The modules are listed from the bottom up. Each depends only on those before it.
//!
//! | module | contents |
//! | --- | --- |
//! | [`base`] | ids, tokens, timestamps, errors and encoding |
//! | [`version`] | dots, version vectors, records and siblings |
//! | [`placement`] | assignment of tablets to nodes by weight, datacenter and rack |
//! | [`cluster`] | the agreed cluster state: nodes, keyspaces, replica sets and migrations |
//! | [`storage`] | the storage interface and the key encoding |
//! | [`membership`] | failure detection, clock skew and load reports |
//! | [`balance`] | tablet load, hot keys, and the swaps that even out load |
//! | [`healing`] | the policy that rebuilds the replicas of dead nodes |
//! | [`autoscale`] | the policy that derives a node count from the load |
//! | [`request`] | client requests and their responses |
//! | [`protocol`] | the interface of a replication engine |
//! | [`bulk`] | operations that take many requests: scans, range deletes and batches |
//! | [`quorum`] | the Dynamo-style engine: quorums, hints, anti-entropy and data transfer |
//! | [`raft`] | the strongly consistent engine: one Raft group per tablet |
//! | [`local`] | an engine without replication |
//! | [`node`] | the state machine of one node, which hosts the engines |
//! | [`sim`] | deterministic simulation of a cluster, with fault injection |

pub mod autoscale;
pub mod balance;
pub mod base;
pub mod bulk;
pub mod cluster;
mod compat;
pub mod healing;
pub mod local;
pub mod membership;
pub mod node;
pub mod placement;
pub mod protocol;
pub mod quorum;
pub mod raft;
pub mod request;
#[cfg(feature = "sim")]
pub mod sim;
pub mod storage;
pub mod version;

pub use base::error::{Error, Result};

#[doc(hidden)]
pub use compat::{engine, store};
