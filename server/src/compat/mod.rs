//! The released interfaces that newer ones have replaced, kept so that existing programs still
//! work. They are hidden from the documentation. Each is an adapter that calls its replacement, and
//! the server itself uses none of them.

#![allow(missing_docs, reason = "the replacements have the documentation")]

pub mod keyspace_names;
mod metrics;
pub(crate) mod moved;
mod renamed;
pub(crate) mod scaling;

use crate::node::engines::register_replication_engine;
use treering_dataplane::base::error::Result;
use treering_replication::engine::Engine;

/// Like [`register_replication_engine`], for an engine with the released interface.
pub fn register_engine(name: &'static str, create: fn() -> Box<dyn Engine + Send>) -> Result<()> {
    register_replication_engine(name, move || create().into())
}
