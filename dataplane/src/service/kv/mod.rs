//! The `Kv` service: checks permissions, admits operations and passes them to the
//! [`Driver`](crate::driver::Driver).
//!
//! `state` and `operation` hold the steps that all calls share. `routes` maps HTTP paths to the
//! calls, and most other modules implement one call.

mod batch;
mod bulk_load;
mod change_reader;
mod changes;
mod delete_range;
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;
mod operation;
mod pipe;
mod pipe_batch;
mod pipe_encoder;
mod pipe_operation;
mod pipe_parser;
mod polling;
mod routes;
mod routing_table;
mod scan;
mod scan_page;
mod state;
mod streaming;
mod transaction;
mod unary;
mod watch;
mod watches;
mod write_group;

pub use pipe::PIPE_PATH;
pub use state::KvService;
