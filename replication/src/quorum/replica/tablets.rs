//! Per-tablet state of the local replica: watermarks, rebuild stages and direct read access.
//!
//! A tablet is a token range with its own replica set. Its watermark is the version vector of
//! writes that all its replicas have received. A dot (write version) below it that no record holds
//! belongs to a value that was overwritten or deleted.

use super::direct::{Access, DirectReadState};
use super::unsynced::SharedCounts;
use crate::base::id_table::IdTable;
use crate::base::ids::{Epoch, TabletId};
use crate::base::into_map::IntoMap;
use crate::base::planted::{Bug, planted};
use crate::protocol::{DirectReads, EngineContext};
use crate::quorum::leaves::LeafState;
use crate::quorum::records::tablet_span;
use crate::quorum::split::Split;
use crate::quorum::system_keys;
use crate::storage::{Change, ColumnFamily};
use crate::version::{Dot, Watermark};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The progress of rebuilding a corrupt tablet.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum RebuildStage {
    /// Running jobs finish, and new ones are rejected.
    Closing,
    /// The store is deleting the tablet.
    Dropping,
    /// The tablet is being copied from other replicas. Writes are accepted.
    Copying,
}

/// The state of all tablets of a keyspace on this node.
#[derive(Debug, Default)]
pub(crate) struct TabletStates {
    /// Keyed by tablet number. Every record update consults it.
    watermarks: IdTable<Watermark>,
    /// The latest dots of former replicas that keep tombstones from being purged.
    pub(super) foreign_dots: BTreeMap<TabletId, Watermark>,
    rebuilds: BTreeMap<TabletId, RebuildStage>,
    pub(crate) leaves: LeafState,
    /// Set when the engine starts.
    direct: Option<Arc<DirectReadState>>,
    /// The engine has loaded its persistent state.
    is_loaded: bool,
}

impl TabletStates {
    pub(super) fn get_watermark(&self, tablet: TabletId) -> Option<&Watermark> {
        self.watermarks.get(&tablet.0.into())
    }

    pub(crate) fn watermark(&self, tablet: TabletId) -> Watermark {
        self.get_watermark(tablet).cloned().unwrap_or_default()
    }

    pub(crate) fn watermark_mut(&mut self, tablet: TabletId) -> &mut Watermark {
        self.watermarks.get_or_insert_with(tablet.0.into(), Watermark::default)
    }

    /// Returns the latest dots of former replicas that keep tombstones from being purged.
    pub(crate) fn foreign_dots(&self, tablet: TabletId) -> impl Iterator<Item = Dot> {
        self.foreign_dots.get(&tablet).into_iter().flat_map(Watermark::dots)
    }

    /// Resets a tablet's watermark and returns the changes that delete its records, its tombstone
    /// index and its Merkle digests from the store.
    pub(crate) fn drop_tablet(&mut self, cx: &EngineContext<'_>, tablet: TabletId) -> Vec<Change> {
        self.watermarks.discard(&tablet.0.into());
        let span = tablet_span(cx, tablet);
        let mut changes = vec![
            Change::DeleteSpan(ColumnFamily::Records(cx.id), span.clone()),
            Change::DeleteSpan(ColumnFamily::EngineState(cx.id), span),
            system_keys::put_watermark(cx, tablet, &Watermark::NONE),
            Change::AllowReserve,
        ];
        changes.extend(self.leaves.drop_tablet(cx, tablet));
        changes
    }

    /// Gives the children of each tablet its state.
    pub(super) fn on_split(&mut self, split: Split) {
        let watermarks = std::mem::take(&mut self.watermarks);
        for (parent, watermark) in watermarks.iter() {
            for child in split.children(TabletId(*parent as u32)) {
                self.watermarks.insert(child.0.into(), watermark.clone());
            }
        }
        split.inherit(&mut self.foreign_dots);
        // The result of a parent's deletion is ignored, so each child repeats it.
        for stage in self.rebuilds.values_mut().filter(|it| **it == RebuildStage::Dropping) {
            *stage = RebuildStage::Closing;
        }
        if planted(Bug::RebuildNotInherited) {
            self.rebuilds.clear();
        }
        split.inherit(&mut self.rebuilds);
    }

    /// Returns true if the local records of the tablet are corrupt or incomplete.
    pub(crate) fn is_rebuilding(&self, tablet: TabletId) -> bool {
        self.rebuilds.contains_key(&tablet)
    }

    pub(crate) fn rebuild_count(&self) -> usize {
        self.rebuilds.len()
    }

    /// Returns true if the tablet cannot accept writes now.
    pub(crate) fn is_closed(&self, tablet: TabletId) -> bool {
        matches!(self.rebuild_stage(tablet), Some(RebuildStage::Closing | RebuildStage::Dropping))
    }

    pub(crate) fn rebuild_stage(&self, tablet: TabletId) -> Option<RebuildStage> {
        self.rebuilds.get(&tablet).copied()
    }

    pub(crate) fn in_stage(&self, stage: RebuildStage) -> impl Iterator<Item = TabletId> {
        self.rebuilds
            .iter()
            .filter(move |(_, current_stage)| **current_stage == stage)
            .map(|(tablet, _)| *tablet)
    }

    pub(crate) fn set_rebuild_stage(
        &mut self,
        cx: &EngineContext<'_>,
        tablet: TabletId,
        stage: RebuildStage,
    ) {
        if self.rebuilds.insert(tablet, stage).is_none() {
            self.refresh_direct_reads(cx);
        }
    }

    pub(crate) fn end_rebuild(&mut self, cx: &EngineContext<'_>, tablet: TabletId) {
        self.rebuilds.remove(&tablet);
        self.refresh_direct_reads(cx);
    }

    /// Resumes the rebuilds that a restart interrupted. Only valid before [`Self::set_loaded`].
    pub(crate) fn restore_rebuilds(&mut self, tablets: BTreeSet<TabletId>) {
        self.rebuilds =
            tablets.into_iter().map(|tablet| (tablet, RebuildStage::Copying)).into_map();
    }

    /// Returns true if this node may answer a repair request sent in `epoch`: it is a replica, the
    /// sender knew the current replica set, and the tablet is not being rebuilt.
    pub(crate) fn can_serve_repair(
        &self,
        cx: &EngineContext<'_>,
        tablet: TabletId,
        epoch: Epoch,
    ) -> bool {
        cx.keyspace().has_tablet(tablet)
            && cx.members(tablet).contains(cx.node)
            && cx.is_current(tablet, epoch)
            && !self.is_rebuilding(tablet)
    }

    /// Returns true if this node may adopt a watermark sent in `epoch`.
    ///
    /// A replica that is still copying or rebuilding has not seen the writes below the watermark,
    /// and would treat the records that it copies as deleted. A stale request with a watermark can
    /// still reach it if it was a replica before.
    pub(crate) fn can_adopt_watermark(
        &self,
        cx: &EngineContext<'_>,
        tablet: TabletId,
        epoch: Epoch,
    ) -> bool {
        self.can_serve_repair(cx, tablet, epoch) && cx.members(tablet).read.contains(&cx.node)
    }

    /// Creates the state for the current tablets. Readers that have an earlier one are denied.
    pub(super) fn open_direct_reads(&mut self, cx: &EngineContext<'_>, unsynced: SharedCounts) {
        self.close_direct_reads();
        let tablets = cx.keyspace().settings().tablets;
        self.direct = Some(Arc::new(DirectReadState::new(tablets, unsynced)));
    }

    pub(crate) fn direct_reads(&self) -> Option<Arc<dyn DirectReads>> {
        self.direct.clone().map(|direct| direct as Arc<dyn DirectReads>)
    }

    /// Enables direct reads once the persistent state is loaded.
    pub(crate) fn set_loaded(&mut self, cx: &EngineContext<'_>) {
        self.is_loaded = true;
        self.refresh_direct_reads(cx);
    }

    /// Recomputes which tablets allow direct reads. Must be called when a replica set changes, and
    /// when the local copy of a tablet becomes complete or incomplete.
    pub(crate) fn refresh_direct_reads(&self, cx: &EngineContext<'_>) {
        let Some(direct) = &self.direct else { return };
        direct.update(|tablet| {
            let replicas = cx.members(tablet);
            let is_here = self.is_loaded && replicas.read.contains(&cx.node) && cx.owns(tablet);
            if !is_here || self.is_rebuilding(tablet) {
                Access::Denied
            } else if replicas.write_sets().all(|set| set == [cx.node]) {
                Access::SoleReplica
            } else {
                Access::OneReplica
            }
        });
    }

    /// Denies all direct reads until the next [`Self::refresh_direct_reads`].
    pub(crate) fn close_direct_reads(&self) {
        if let Some(direct) = &self.direct {
            direct.update(|_| Access::Denied);
        }
    }
}
