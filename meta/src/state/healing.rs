//! Checks the versions of nodes: earlier ones cannot apply exclusions and maintenance modes.
//!
//! The leader cannot ask a node that is down for its version. If that node returns with an earlier
//! one, it rejects the resulting states, and so stays behind until it is upgraded.

use crate::base::error::MetaError;
use crate::net::peers::HEALING_PROTOCOL;
use crate::state::{Change, MetaState};

pub(crate) fn unsupported() -> MetaError {
    let reason = "this requires every node to run a version later than 0.2.0; upgrade the others";
    MetaError::Refused(reason.to_owned())
}

/// Refuses the join of a node of version `protocol` if it could not read `state`.
pub(crate) fn check_join(
    state: &MetaState,
    change: &Change,
    protocol: u32,
) -> Result<(), MetaError> {
    let cluster = &state.cluster;
    let is_readable = protocol >= HEALING_PROTOCOL
        || cluster.excluded().is_empty() && cluster.maintenance().is_empty();
    match change {
        Change::Join { ticket, .. } if !is_readable && !state.tickets.contains_key(ticket) => {
            let reason = "a node is being rebuilt or is in maintenance, which the version of the \
                joining node does not support; upgrade that node";
            Err(MetaError::Refused(reason.to_owned()))
        }
        _ => Ok(()),
    }
}
