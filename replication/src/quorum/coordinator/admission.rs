//! Decides whether a write is coordinated on this node, forwarded or rejected.
//!
//! These checks run before any replica receives the write. After that, a failure can only be
//! reported as an unknown outcome.

use super::full_disks::FullDisks;
use super::origin::Origin;
use crate::base::budget::Charge;
use crate::base::ids::TabletId;
use crate::base::planted::{Bug, planted};
use crate::engine::{EngineContext, RequestError, Write};
use crate::quorum::level::{self, is_satisfied};
use crate::quorum::limits::OVERLOADED;
use crate::quorum::replica::TabletStates;
use crate::quorum::timing::clock_error;
use bytes::Bytes;

/// Memory for the bookkeeping of one write.
pub(super) const WRITE_OVERHEAD_BYTES: usize = 1 << 10;

#[derive(Debug)]
pub(super) enum Admission {
    /// Coordinate the write here. The charge covers its memory.
    Coordinate(TabletId, Charge),
    /// Forward the write, and report the error, if any, when no other replica is available.
    Forward(Option<RequestError>),
    /// Report the error unchanged.
    Fail(RequestError),
    /// Reject this attempt. An earlier one may still have succeeded.
    RejectAttempt(RequestError),
}

pub(super) fn admit(
    cx: &EngineContext<'_>,
    tablets: &TabletStates,
    full_disks: &mut FullDisks,
    origin: Origin,
    write: &Write,
) -> Admission {
    let tablet = cx.keyspace().tablet_of(write.entries[0].key.token());
    let replicas = cx.members(tablet);
    if let Some(error) = replicas.write_sets().find_map(|set| level::check(write.level, set).err())
    {
        return Admission::Fail(error);
    }
    // The coordinator assigns each write a dot (a unique version). A replica that is still copying
    // the tablet must not, because it may lack writes that it coordinated in the past.
    let can_assign_dots = match planted(Bug::IncarnationNotRenewed) {
        true => replicas.contains(cx.node),
        false => replicas.read.contains(&cx.node) && !tablets.is_rebuilding(tablet),
    };
    if !can_assign_dots {
        return Admission::Forward(None);
    }
    let local_error = if full_disks.is_local_full(cx) {
        Some(RequestError::NoSpace)
    } else if cx.identity.incarnation().is_none() {
        // The node is between incarnations, and stays there as long as its disk is full.
        full_disks.suspect_local();
        Some(OVERLOADED)
    } else {
        clock_error(cx)
    };
    if let Some(error) = local_error {
        return match origin {
            Origin::Client(_) => Admission::Forward(Some(error)),
            _ => Admission::Fail(error),
        };
    }
    for set in replicas.write_sets() {
        if !is_satisfied(cx, write.level, set, |node| cx.is_reachable(node)) {
            let reachable = set.iter().filter(|node| cx.is_reachable(**node)).count() as u8;
            let error = RequestError::Unavailable { reachable, members: set.len() as u8 };
            return Admission::RejectAttempt(error);
        }
        let has_space = |node| cx.is_reachable(node) && !full_disks.contains(node);
        if !is_satisfied(cx, write.level, set, has_space) {
            return Admission::RejectAttempt(RequestError::NoSpace);
        }
    }
    match cx.budgets.writes.try_charge(estimate_memory_bytes(write)) {
        Some(charge) => Admission::Coordinate(tablet, charge),
        None => Admission::RejectAttempt(OVERLOADED),
    }
}

/// Estimates the memory of a write in flight: its entries, and their encoded records.
pub(super) fn estimate_memory_bytes(write: &Write) -> usize {
    let entries = write.entries.iter();
    let bytes =
        entries.map(|entry| entry.key.stored().len() + entry.value.as_ref().map_or(0, Bytes::len));
    WRITE_OVERHEAD_BYTES + 2 * bytes.sum::<usize>()
}
