//! The released interfaces that newer ones have replaced, kept so that existing programs still
//! work. They are hidden from the documentation. Each is an adapter: it converts its arguments, and
//! calls its replacement. Nothing else in this crate or in the server uses them.
//!
//! Every released method that takes a time, `step_ordered` and `report_corruption` included, is a
//! full step: it also fires the timers that are due.
//!
//! | released | replacement |
//! | --- | --- |
//! | `engine` | [`request`](crate::request) and [`protocol`](crate::protocol) |
//! | `store` | [`storage`](crate::storage) |
//! | `node::Event`, the `step` methods | `node::Input`, the `process` methods |
//! | `sim::MiniCluster`, `sim::Stores`, `sim::run` | `TestCluster`, `NodeStores`, `simulate` |

#![allow(missing_docs, reason = "the replacements have the documentation")]

mod bulk;
mod cluster;
pub mod engine;
#[cfg(feature = "lsm")]
mod lsm;
pub(crate) mod node;
mod renamed;
mod request;
#[cfg(feature = "sim")]
pub(crate) mod sim;
pub mod store;
