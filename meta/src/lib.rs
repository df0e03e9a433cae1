//! The metadata group of the `treering` program: the nodes, keyspaces, tablets and addresses of a
//! cluster, replicated by a Raft log. A tablet is a token range of a keyspace with its own replica
//! set. The epoch is the version of the metadata.
//!
//! The API of this crate serves only that program. It is unstable, and may change in any release.
//!
//! An odd number of nodes, at most 5 and spread over racks, are voters. All other nodes are
//! learners, so every node receives every change. Losing a minority of the voters has no effect.
//! Losing a majority blocks metadata changes, but not reads or writes.
//!
//! Raft is implemented by openraft. Its log and state are stored in a keyspace of the storage
//! engine. `docs/internals/architecture.md` describes the modules.

#![allow(missing_docs, reason = "many items are public only for treering-server")]

mod base;
mod compat;
mod group;
mod leader;
mod net;
mod recovery;
mod state;
mod storage;

pub use base::codec::{decode, encode};
pub use base::error::MetaError;
pub use base::observations::{Latencies, Outage};
pub use group::handle::{CHANGE_TIMEOUT, Meta};
pub use net::protocol::PROTOCOL;
pub use recovery::Recovery;
pub use state::limits::automatic_max;
pub use state::{Address, Change, MetaState, Outcome, default_settings, metadata_source};
pub use storage::entry::TypeConfig;
pub use storage::state_store::KEYSPACE;
pub use storage::stored::StoredMeta;
