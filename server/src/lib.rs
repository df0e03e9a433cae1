//! Treering as a server: one binary that is a node of a cluster, its client, and its operator's tool.
//!
//! Rust programs want [`client`]. Floors, bottom first; a file uses only floors below its own (`tests/layers.rs`):
//!
//! | floor | what stands there |
//! | --- | --- |
//! | [`base`] | messages, clocks, errors |
//! | `admission` | limits on the work and memory that clients and peers can cause |
//! | [`net`] | connections, both ways; certificates and tokens |
//! | [`client`] | the client for Rust programs |
//! | [`settings`] | what a node is started with |
//! | [`driver`] | runs the state machine of the replication for real |
//! | [`meta`] | what all nodes agree on, by a Raft log |
//! | [`node`] | what a node has besides: an identity, names, numbers |
//! | [`service`] | what is answered to clients, operators and other nodes |
//! | [`serve`] | a whole node |
//! | [`command`] | the program |

mod admission;
pub mod base;
pub mod client;
pub mod command;
pub mod driver;
pub mod meta;
pub mod net;
pub mod node;
pub mod serve;
pub mod service;
pub mod settings;
