//! [`Meta`](handle::Meta), the handle through which a node reads and changes the metadata.
//!
//! `handle` defines it. The other modules add operations to it, and `handle` calls none of them.

mod catch_up;
pub(crate) mod changes;
pub(crate) mod elections;
pub(crate) mod epochs;
pub(crate) mod gossip;
pub(crate) mod handle;
pub(crate) mod proposals;
pub(crate) mod reports;
