//! The Treering server: a cluster node, a command-line client and an administration tool in one
//! binary, `treering`.
//!
//! Applications should use the [`treering_client`] crate. To run a node inside your own program,
//! pass [`settings::Settings`] to [`serve::serve`]. To build the `treering` program with your own
//! replication engine, call [`register_replication_engine`] and then [`run_command_line`].
//!
//! The other modules are internal, and hidden here. `docs/internals/architecture.md` lists them.

#![cfg_attr(not(feature = "dynamodb"), allow(dead_code, reason = "its hooks stay unconditional"))]

pub mod base;
pub mod client;
#[doc(hidden)]
pub mod command;
mod compat;
#[doc(hidden)]
pub mod node;
pub mod serve;
#[doc(hidden)]
pub mod service;
pub mod settings;

pub use command::run_command_line;
#[doc(hidden)]
pub use compat::moved::{driver, meta, net};
#[doc(hidden)]
pub use compat::register_engine;
pub use node::engines::register_replication_engine;
