//! Floor 1: which of two values is the newer one, and when neither is.
//!
//! Every write gets a [`Dot`], a name that no other write ever has. What is stored under a key is a [`Record`]: the values that nobody has replaced yet (*siblings*), and a [`Context`]
//! that says which dots were seen. Two records are joined without asking anybody: a value that is in one of them and seen by the other was replaced there. These are the dotted version
//! vector sets of Preguica, Baquero, Almeida, Fonte and Goncalves ("Dotted Version Vectors: Logical Clocks for Optimistic Replication", 2010), with three things of ours:
//! incarnations, so that lost state never reuses a dot; [`Floor`]s, which let deleted keys go without a clock; and operation ids, which make a retry no second write.

mod context;
mod dot;
mod floor;
mod glance;
mod record;
mod wire;

pub use context::Context;
pub use dot::{Dot, Incarnation, OperationId};
pub use floor::Floor;
pub use glance::Glance;
pub use record::{
    AGAIN_COUNT_MAX, Conflict, Put, Record, SETTLED_COUNT_MAX, SIBLING_COUNT_MAX,
    SIBLING_COUNT_WARNED, Seen, Sibling,
};
