//! Decides whether a write is coordinated on this node, forwarded or rejected.
//!
//! These checks run before any replica receives the write. After that, a failure can only be
//! reported as an unknown outcome.

use super::full_disks::FullDisks;
use super::origin::Origin;
use super::sloppy_write::SloppyWrite;
use super::substitutes::Substitutes;
use crate::base::budget::Charge;
use crate::base::ids::{NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::protocol::EngineContext;
use crate::quorum::level::{self, is_satisfied};
use crate::quorum::limits::OVERLOADED;
use crate::quorum::message::StoreStatus;
use crate::quorum::replica::Replica;
use crate::quorum::timing::clock_error;
use crate::request::{Level, RequestError, Write};
use crate::version::Actor;
use bytes::Bytes;

/// Memory for the bookkeeping of a write with one entry, and for that of each further entry.
const WRITE_OVERHEAD_BYTES: usize = 1 << 10;
const ENTRY_OVERHEAD_BYTES: usize = 256;

#[derive(Debug)]
pub(super) enum Admission {
    /// Coordinate the write here. The charge covers its memory.
    Coordinate(TabletId, Charge, Option<Box<SloppyWrite>>),
    /// Forward the write, and report the error, if any, when no other replica is available.
    Forward(Option<RequestError>),
    /// Report the error unchanged.
    Fail(RequestError),
    /// Reject this attempt. An earlier one may still have succeeded.
    RejectAttempt(RequestError),
}

/// `actor` is the role in which this node would coordinate the write.
pub(super) fn admit(
    cx: &EngineContext<'_>,
    replica: &mut Replica,
    full_disks: &mut FullDisks,
    origin: Origin,
    write: &Write,
    actor: Actor,
) -> Admission {
    let tablet = cx.keyspace().tablet_of(write.entries[0].key.token());
    let replicas = cx.members(tablet);
    if let Some(error) = replicas.write_sets().find_map(|set| level::check(write.level, set).err())
    {
        return Admission::Fail(error);
    }
    if actor == Actor::Substitute {
        match replica.held.reason_to_refuse(cx) {
            None if !replicas.contains(cx.node) => {}
            Some(StoreStatus::NoSpace) => return Admission::RejectAttempt(RequestError::NoSpace),
            _ => return Admission::RejectAttempt(OVERLOADED),
        }
    }
    // The coordinator assigns each write a dot (a unique version). A replica that is still copying
    // the tablet must not, because it may lack writes that it coordinated in the past.
    let can_assign_dots = match planted(Bug::IncarnationNotRenewed) {
        true => replicas.contains(cx.node),
        false => replicas.read.contains(&cx.node) && !replica.tablets.is_rebuilding(tablet),
    };
    if !can_assign_dots && actor != Actor::Substitute {
        if actor == Actor::Sloppy
            && matches!(origin, Origin::Peer(..))
            && replica.tablets.is_rebuilding(tablet)
        {
            // This may last as long as the outage, so the sender has to turn to substitutes.
            let members = replicas.read.len() as u8;
            return Admission::Fail(RequestError::Unavailable { reachable: 0, members });
        }
        return Admission::Forward(None);
    }
    let needs_space = write.entries.iter().any(|entry| entry.value.is_some());
    let local_error = if needs_space && full_disks.is_local_full(cx) {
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
            _ if actor == Actor::Substitute => Admission::RejectAttempt(error),
            Origin::Client(_) | Origin::Group(_) => Admission::Forward(Some(error)),
            _ => Admission::Fail(error),
        };
    }
    let mut sloppy = None;
    if actor != Actor::Strict {
        let Some(mut state) = SloppyWrite::new(cx, tablet, write, actor) else {
            return Admission::RejectAttempt(OVERLOADED);
        };
        state.assign(cx, full_disks, (tablet, write.level), |_| None);
        sloppy = Some(Box::new(state));
    }
    let full_disks = needs_space.then_some(&*full_disks);
    if let Some(error) = find_shortage(cx, full_disks, tablet, write.level, sloppy.as_deref()) {
        return Admission::RejectAttempt(error);
    }
    match cx.budgets.writes.try_charge(estimate_memory_bytes(write)) {
        Some(charge) => Admission::Coordinate(tablet, charge, sloppy),
        None => Admission::RejectAttempt(OVERLOADED),
    }
}

/// Returns the error for a write whose level cannot be reached with the nodes that are available.
/// `full_disks` is `None` if the write needs no space.
fn find_shortage(
    cx: &EngineContext<'_>,
    full_disks: Option<&FullDisks>,
    tablet: TabletId,
    level: Level,
    sloppy: Option<&SloppyWrite>,
) -> Option<RequestError> {
    let can_store = |node: NodeId| match sloppy {
        Some(sloppy) => {
            sloppy.can_write_to(cx, full_disks.unwrap_or(&FullDisks::default()), node)
                || sloppy.substitutes.replaces(node)
        }
        None => cx.is_reachable(node) && !full_disks.is_some_and(|it| it.contains(node)),
    };
    let replicas = cx.members(tablet);
    let set = replicas.write_sets().find(|set| !is_satisfied(cx, level, set, can_store))?;
    // Space is the cause if the reachable nodes would suffice.
    let is_on_substitute = sloppy.is_some_and(|sloppy| sloppy.is_on_substitute);
    let is_reachable = |node| cx.is_reachable(node) && !is_on_substitute;
    let mut substitutes = Substitutes::default();
    if sloppy.is_some() {
        substitutes.assign(cx, tablet, level, |node| !is_reachable(node), |it| cx.is_reachable(it));
    }
    if is_satisfied(cx, level, set, |node| is_reachable(node) || substitutes.replaces(node)) {
        return Some(RequestError::NoSpace);
    }
    let reachable = set.iter().filter(|node| cx.is_reachable(**node)).count() as u8;
    Some(RequestError::Unavailable { reachable, members: set.len() as u8 })
}

/// Estimates the memory of a write in flight: its entries, and their encoded records.
pub(super) fn estimate_memory_bytes(write: &Write) -> usize {
    let entries = write.entries.iter();
    let bytes =
        entries.map(|entry| entry.key.stored().len() + entry.value.as_ref().map_or(0, Bytes::len));
    overhead_bytes(write.entries.len()) + 2 * bytes.sum::<usize>()
}

/// Returns the memory of a write beyond its keys and values.
pub(super) fn overhead_bytes(entry_count: usize) -> usize {
    WRITE_OVERHEAD_BYTES + entry_count.saturating_sub(1) * ENTRY_OVERHEAD_BYTES
}
