//! The built-in replication engines, in the one configuration that servers and simulations share.

use crate::cluster::RAFT;
use crate::local::Local;
use crate::protocol::Engine;
use crate::quorum::{Quorum, SLOPPY_QUORUM};
use crate::raft::Raft;

/// Creates one of the built-in engines as the server runs it: `quorum`, `sloppy-quorum`, `raft` or
/// `local`. Returns `None` for any other name.
pub fn builtin_engine(name: &str) -> Option<Box<dyn Engine + Send>> {
    Some(match name {
        "quorum" | SLOPPY_QUORUM => Box::new(Quorum::for_server()),
        RAFT => Box::new(Raft::new()),
        "local" => Box::new(Local::new().reporting_full_disks()),
        _ => return None,
    })
}
