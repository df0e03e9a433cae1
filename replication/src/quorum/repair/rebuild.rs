//! Rebuilds a tablet (a token range) from other replicas after its local records were found to be
//! corrupt.
//!
//! An unreadable record may have been the only copy of a write that this replica acknowledged, or a
//! tombstone for values that others still hold. So it can neither be treated as absent nor be
//! replaced from one arbitrary replica. Instead, the replica:
//!
//! 1. drops the whole tablet,
//! 2. ends its incarnation, the identity under which it assigns dots (write versions), because its
//!    dots may now be known only elsewhere, and
//! 3. copies the tablet from `n - majority + 1` of its `n` replicas, which together have every
//!    write that a quorum acknowledged. The `transfer` module does the copying.
//!
//! While it copies, it accepts writes, but serves no reads or exchanges and coordinates nothing. A
//! marker in the store preserves that state across restarts. If there is no other replica, nothing
//! is dropped and requests fail with an error.
//!
//! Ganesan et al. found that a single corrupt block lost or spread data in 8 of 8 systems
//! ("Redundancy Does Not Imply Fault Tolerance", FAST 2017).

use crate::base::ids::TabletId;
use crate::base::planted::{Bug, planted};
use crate::engine::EngineContext;
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::records::{digest_span, tablet_span};
use crate::quorum::replica::{RebuildStage, Replica, TabletStates};
use crate::quorum::system_keys;
use crate::store::{Change, ColumnFamily, Span, StoreRequest};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Pause after the store failed to drop a tablet.
const RETRY_US: u64 = 500_000;
/// How long the store may take to discard a corrupt block after its tablet was dropped. Reads can
/// fail on the block until then, which is no reason to drop the tablet again.
const DISCARD_US: u64 = 10_000_000;

/// Moves corrupt tablets through the [`RebuildStage`]s, which the replica enforces.
#[derive(Debug, Default)]
pub(crate) struct Rebuilds {
    /// The tablets that the store is dropping.
    pub(super) calls: StoreCalls<TabletId>,
    next_drop_us: u64,
    /// When each tablet was last dropped.
    dropped_us: BTreeMap<TabletId, u64>,
    pub(crate) started_count: u64,
}

impl Rebuilds {
    /// Closes a corrupt tablet. Returns false if it has no other replica or is already closed.
    pub(super) fn start(
        &mut self,
        cx: &EngineContext<'_>,
        tablets: &mut TabletStates,
        tablet: TabletId,
    ) -> bool {
        if !has_source(cx, tablet) || tablets.is_closed(tablet) {
            return false;
        }
        tablets.set_rebuild_stage(cx, tablet, RebuildStage::Closing);
        self.started_count += 1;
        true
    }

    /// Returns true if the tablet was dropped so recently that its corrupt block may still exist.
    pub(crate) fn is_recent(&self, cx: &EngineContext<'_>, tablet: TabletId) -> bool {
        self.dropped_us.get(&tablet).is_some_and(|at_us| at_us + DISCARD_US > cx.now.steady_us)
    }

    /// Returns the tablets to drop so that all of `span` in `family` is deleted, or none if one of
    /// them has no other replica. Recently dropped ones are left out.
    pub(crate) fn plan_range(
        &self,
        cx: &EngineContext<'_>,
        family: ColumnFamily,
        span: &Span,
    ) -> Vec<TabletId> {
        let starts_before =
            |one: &Span, other: &Span| other.end.as_ref().is_none_or(|end| one.start < end);
        let overlaps = |tablet: &TabletId| {
            let own = match family {
                ColumnFamily::Sums(_) => digest_span(*tablet),
                _ => tablet_span(cx, *tablet),
            };
            starts_before(&own, span) && starts_before(span, &own)
        };
        let tablets: Vec<TabletId> =
            cx.keyspace().settings().tablets.all().filter(overlaps).collect();
        let is_possible = tablets.iter().all(|tablet| has_source(cx, *tablet));
        tablets.into_iter().filter(|tablet| is_possible && !self.is_recent(cx, *tablet)).collect()
    }

    /// Starts dropping the closed tablets that have no running jobs, and returns them.
    pub(crate) fn drop_idle(
        &mut self,
        cx: &mut EngineContext<'_>,
        io: &mut Io,
        replica: &mut Replica,
    ) -> Vec<TabletId> {
        if self.next_drop_us > cx.now.steady_us {
            return Vec::new();
        }
        let closing = replica.tablets.in_stage(RebuildStage::Closing);
        let idle: Vec<TabletId> = closing.filter(|tablet| !replica.is_busy(cx, *tablet)).collect();
        for &tablet in &idle {
            replica.tablets.set_rebuild_stage(cx, tablet, RebuildStage::Dropping);
            if !planted(Bug::IncarnationNotRenewed) {
                cx.identity.end();
            }
            let mut changes = replica.tablets.drop_tablet(cx, tablet);
            let marker = system_keys::rebuild_marker(cx.id, tablet);
            changes.push(Change::Put(ColumnFamily::System, marker, Bytes::new()));
            self.calls.issue(cx, io, tablet, StoreRequest::Write { changes, is_synced: true });
        }
        idle
    }

    pub(super) fn on_dropped(
        &mut self,
        cx: &EngineContext<'_>,
        tablets: &mut TabletStates,
        tablet: TabletId,
        has_succeeded: bool,
    ) {
        if has_succeeded {
            self.dropped_us.insert(tablet, cx.now.steady_us);
        } else {
            self.next_drop_us = cx.now.steady_us + RETRY_US;
        }
        let stage = if has_succeeded { RebuildStage::Copying } else { RebuildStage::Closing };
        tablets.set_rebuild_stage(cx, tablet, stage);
    }
}

fn has_source(cx: &EngineContext<'_>, tablet: TabletId) -> bool {
    cx.members(tablet).read.iter().any(|node| *node != cx.node)
}

/// Returns a tablet whose rebuild is pointless because this node no longer replicates it.
pub(crate) fn find_obsolete(cx: &EngineContext<'_>, tablets: &TabletStates) -> Option<TabletId> {
    tablets.in_stage(RebuildStage::Copying).find(|tablet| !cx.members(*tablet).contains(cx.node))
}

/// Ends a rebuild whose copy is complete and synced, or obsolete.
pub(crate) fn finish(
    cx: &mut EngineContext<'_>,
    io: &mut Io,
    tablets: &mut TabletStates,
    tablet: TabletId,
) {
    tablets.end_rebuild(cx, tablet);
    // If a power failure loses this write, the tablet is copied once more.
    let marker = system_keys::rebuild_marker(cx.id, tablet);
    io.write_detached(cx, vec![Change::Delete(ColumnFamily::System, marker)]);
}
