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
//! marker in the store preserves that state across restarts. Until `source_check` has found enough
//! other replicas, nothing is dropped and reads of the corrupt records fail.
//!
//! Ganesan et al. found that a single corrupt block lost or spread data in 8 of 8 systems
//! ("Redundancy Does Not Imply Fault Tolerance", FAST 2017).

use super::source_check::{SourceChecks, sources};
use crate::base::ids::TabletId;
use crate::base::planted::{Bug, planted};
use crate::protocol::EngineContext;
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::leaves::Levels;
use crate::quorum::records::tablet_span;
use crate::quorum::replica::{RebuildStage, Replica, TabletStates};
use crate::quorum::split::Split;
use crate::quorum::system_keys;
use crate::storage::{ColumnFamily, Span, StoreRequest};
use std::collections::BTreeSet;

/// Pause after the store failed to drop a tablet.
const RETRY_US: u64 = 500_000;
/// How long the store may take to discard a corrupt block after all its tablets were dropped. Reads
/// can fail on the block until then, which is no reason to drop a tablet again.
const DISCARD_US: u64 = 10_000_000;

/// Moves corrupt tablets through the [`RebuildStage`]s, which the replica enforces.
#[derive(Debug, Default)]
pub(crate) struct Rebuilds {
    pub(crate) source_checks: SourceChecks,
    /// The tablets that the store is dropping.
    pub(super) calls: StoreCalls<TabletId>,
    next_drop_us: u64,
    /// The dropped tablets whose corrupt blocks may still exist, until `discarded_us`.
    dropped: BTreeSet<TabletId>,
    discarded_us: u64,
    pub(crate) started_count: u64,
}

impl Rebuilds {
    /// Begins to check the sources of a corrupt tablet, unless it is closed, was just dropped or
    /// belongs to another shard.
    pub(crate) fn request(
        &mut self,
        io: &mut Io<'_, '_>,
        tablets: &TabletStates,
        tablet: TabletId,
    ) {
        if io.cx.owns(tablet) && !tablets.is_closed(tablet) && !self.dropped.contains(&tablet) {
            self.source_checks.start(io, tablet);
        }
    }

    /// Closes a corrupt tablet that has enough sources. Returns false if it is already closed.
    pub(super) fn start(
        &mut self,
        cx: &EngineContext<'_>,
        tablets: &mut TabletStates,
        tablet: TabletId,
    ) -> bool {
        if tablets.is_closed(tablet) {
            return false;
        }
        tablets.set_rebuild_stage(cx, tablet, RebuildStage::Closing);
        self.started_count += 1;
        true
    }

    pub(super) fn on_split(&mut self, split: Split) {
        self.calls = StoreCalls::default();
        self.source_checks.on_split(split);
        split.inherit_set(&mut self.dropped);
    }

    pub(crate) fn tick(&mut self, io: &mut Io<'_, '_>) {
        self.source_checks.tick(io);
        if self.source_checks.is_empty() && self.dropped.is_empty() {
            return;
        }
        let (now_us, mut waited_us) = (io.cx.now.steady_us, io.cx.shared.rebuilds_waited_us());
        if !self.source_checks.is_empty() {
            waited_us.insert(io.cx.id, now_us);
        }
        // A waiting tablet of any shard may share a block with the dropped ones.
        let wait_end_us = waited_us.get(&io.cx.id).map_or(0, |waited_us| waited_us + DISCARD_US);
        if self.discarded_us.max(wait_end_us) <= now_us {
            self.dropped.clear();
        }
    }

    /// Returns the tablets to drop so that all of `span` in `family` is deleted, or none if one of
    /// them has no other replica.
    pub(crate) fn plan_range(
        cx: &EngineContext<'_>,
        family: ColumnFamily,
        span: &Span,
    ) -> Vec<TabletId> {
        let starts_before =
            |one: &Span, other: &Span| other.end.as_ref().is_none_or(|end| one.start < end);
        let meets = |own: Span| starts_before(&own, span) && starts_before(span, &own);
        let overlaps = |tablet: &TabletId| match family {
            ColumnFamily::LeafDigests(_) => Levels::of(cx.keyspace()).spans(*tablet).any(meets),
            _ => meets(tablet_span(cx, *tablet)),
        };
        let tablets: Vec<TabletId> =
            cx.keyspace().settings().tablets.all().filter(overlaps).collect();
        let is_possible = tablets.iter().all(|tablet| !sources(cx, *tablet).is_empty());
        if is_possible { tablets } else { Vec::new() }
    }

    /// Starts dropping the closed tablets that have no running jobs, and returns them.
    pub(crate) fn drop_idle(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
    ) -> Vec<TabletId> {
        if self.next_drop_us > io.cx.now.steady_us {
            return Vec::new();
        }
        let closing = replica.tablets.in_stage(RebuildStage::Closing);
        let idle: Vec<TabletId> =
            closing.filter(|tablet| !replica.is_busy(io.cx, *tablet)).collect();
        for &tablet in &idle {
            replica.tablets.set_rebuild_stage(io.cx, tablet, RebuildStage::Dropping);
            if !planted(Bug::IncarnationNotRenewed) {
                io.cx.identity.end();
            }
            let mut changes = replica.tablets.drop_tablet(io.cx, tablet);
            changes.push(system_keys::put_rebuild_marker(io.cx, tablet));
            self.calls.issue(io, tablet, StoreRequest::write(changes, true));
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
            self.dropped.insert(tablet);
            self.discarded_us = cx.now.steady_us + DISCARD_US;
        } else {
            self.next_drop_us = cx.now.steady_us + RETRY_US;
        }
        let stage = if has_succeeded { RebuildStage::Copying } else { RebuildStage::Closing };
        tablets.set_rebuild_stage(cx, tablet, stage);
    }
}

/// Returns a tablet whose rebuild is pointless because this node no longer replicates it.
pub(crate) fn find_obsolete(cx: &EngineContext<'_>, tablets: &TabletStates) -> Option<TabletId> {
    tablets.in_stage(RebuildStage::Copying).find(|tablet| !cx.members(*tablet).contains(cx.node))
}

/// Ends a rebuild whose copy is complete and synced, or obsolete.
pub(crate) fn finish(io: &mut Io<'_, '_>, tablets: &mut TabletStates, tablet: TabletId) {
    tablets.end_rebuild(io.cx, tablet);
    // If a power failure loses this write, the tablet is copied once more.
    io.write_detached(system_keys::clear_rebuild_marker(io.cx, tablet));
}
