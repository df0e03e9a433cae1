//! The `quorum` replication engine: leaderless replication in the style of Dynamo.
//!
//! Any node accepts a request. A replica of the key's *tablet* (a token range) coordinates a write
//! and assigns it a *dot* (a unique version), and the other replicas merge the resulting record. A
//! read asks as many replicas as its consistency level requires, merges their records, and repairs
//! stale replicas before it responds. A replica catches up on missed writes through hints, read
//! repair and anti-entropy rounds. `docs/developing/consistency.md` states the guarantees of each
//! level, and `docs/internals/replication.md` describes the protocol.
//!
//! A node has one engine for each shard that owns tablets of the keyspace. The engines of a node
//! never share a key, so each works on its own tablets as if the others did not exist.
//!
//! The engine consists of parts that own their state and return outcomes. [`Quorum`] only routes
//! events to the parts, and outcomes between them.
//!
//! | part | job | uses |
//! | --- | --- | --- |
//! | `coordinator` | client reads and writes, forwarding, deferred writes | `replica` |
//! | `repair` | hints, Merkle exchanges, rounds, tombstone purge, scrub, rebuild | `replica` |
//! | `transfer` | copies arriving tablets and hands off departing ones | `replica` |
//! | `substitute` | hands back the records held for sloppy quorums | `replica` |
//! | `replica` | changes and serves the local records, including the held ones | |
//! | `startup` | loads persistent state | |
//!
//! The other modules are shared by all parts and depend on none of them.

mod coordinator;
mod exchange_request;
mod io;
pub mod leaves;
pub(crate) mod level;
mod limits;
mod message;
pub mod metrics;
#[cfg(feature = "lsm")]
pub mod offline;
mod peer_requests;
mod records;
mod repair;
mod replica;
mod router;
mod split;
mod startup;
mod subject;
mod substitute;
pub(crate) mod system_keys;
mod timing;
mod transfer;
mod wire;

pub use level::SLOPPY_QUORUM;
#[cfg(feature = "sim")]
pub(crate) use replica::HeldEntry;
pub use router::Quorum;
pub(crate) use system_keys::all as saved_spans;
