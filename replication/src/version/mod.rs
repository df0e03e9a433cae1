//! Causality tracking: decides whether one value of a key replaces another or is concurrent with
//! it.
//!
//! Every write gets a unique id, its [`Dot`]. Each key stores a [`Record`], which holds
//! the values that have not been replaced (*siblings*) and a [`VersionVector`] of the dots it has
//! seen. Two records can be merged without coordination: if one record has seen a value's dot but
//! no longer holds the value, then the value was replaced.
//!
//! These are the dotted version vector sets of Preguica, Baquero, Almeida, Fonte and Goncalves
//! ("Dotted Version Vectors: Logical Clocks for Optimistic Replication", 2010), with 3 extensions:
//!
//! - [`Incarnation`]s ensure that a node never reuses a dot after it loses state.
//! - [`Watermark`]s allow tombstones to be purged without relying on clocks.
//! - [`OperationId`]s make retries idempotent.

mod actor;
mod blind;
mod dot;
mod overwrite;
mod record;
mod record_view;
mod stored;
mod version_vector;
mod watermark;
mod wire;

pub use dot::{Dot, Incarnation, OperationId};
pub use record::{
    CausalContext, Conflict, Put, RETRIED_COUNT_MAX, Record, SIBLING_COUNT_MAX,
    SIBLING_COUNT_WARNED, SUPERSEDED_COUNT_MAX, Sibling,
};
pub use record_view::RecordView;
pub use version_vector::VersionVector;
pub use watermark::Watermark;

pub(crate) use actor::Actor;
pub(crate) use blind::CLOCK_MARGIN_MS;
pub(crate) use overwrite::{
    BlindWrite, Overwritten, hash_only_version, overwrite, repeat_overwrite,
};
pub(crate) use stored::{envelope_of, head_of, lacks_values, to_head, to_wire};

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::{
    CausalContext as Seen, RETRIED_COUNT_MAX as AGAIN_COUNT_MAX, RecordView as Glance,
    SUPERSEDED_COUNT_MAX as SETTLED_COUNT_MAX, VersionVector as Context, Watermark as Floor,
};
