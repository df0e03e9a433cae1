//! Cluster metadata (nodes, keyspaces, tablets and addresses), replicated by a Raft log. A tablet
//! is a token range of a keyspace with its own replica set. The epoch is the version of the
//! metadata.
//!
//! An odd number of nodes, at most 5 and spread over racks, are voters. All other nodes are
//! learners, so every node receives every change. Losing a minority of the voters has no effect.
//! Losing a majority blocks metadata changes, but not reads or writes.
//!
//! Raft is implemented by openraft. Its log and state are stored in a keyspace of the storage
//! engine. The `protocol` numbers in this module are versions of the peer protocol, which
//! `peers::PROTOCOL` lists. 0 is the first release.
//!
//! `handle` defines [`Meta`]. `epochs`, `gossip`, `proposals`, `autoscale`, `archive`, `pre_vote`,
//! `resignation`, `splits` and `recovery` add operations to it, and `handle` calls none of them.

mod addresses;
mod archive;
mod autoscale;
mod codec;
mod confirmation;
mod entry;
mod epochs;
mod error;
mod features;
mod fence;
mod fitness;
mod generation;
mod gossip;
mod handle;
mod healing;
mod leader;
mod limits;
mod log;
mod marks;
mod network;
mod observations;
mod peers;
mod pre_vote;
mod proposals;
mod raft_keyspaces;
mod recovered_state;
mod recovery;
mod reports;
mod resignation;
mod splits;
mod state;
mod state_machine;
mod state_store;
mod stored;
mod voters;

pub use entry::TypeConfig;
pub use error::MetaError;
pub use handle::Meta;
pub use state::{Address, Change, MetaState, Outcome, default_settings};
pub use treering_dataplane::keyspace_names::{DEFAULT_KEYSPACE, keyspace_name};

pub(crate) use codec::{decode, encode};
#[cfg(feature = "dynamodb")]
pub(crate) use handle::CHANGE_TIMEOUT;
pub(crate) use limits::automatic_max;
pub(crate) use observations::{Latencies, Outage};
pub(crate) use peers::PROTOCOL;
pub(crate) use state::metadata_source;
pub(crate) use state_store::KEYSPACE;
pub(crate) use stored::StoredMeta;

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::default_settings as usual_settings;
