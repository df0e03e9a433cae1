//! Balancing by load.
//!
//! Each node counts the requests that it serves as a replica in a [`Traffic`], and turns the counts
//! into [`Rates`].

mod rates;
mod traffic;

pub use rates::{HotKey, Rates, TabletRate};
pub use traffic::{KEY_PREFIX_BYTES, KeyspaceTraffic, Traffic};
