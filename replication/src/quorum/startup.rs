//! Loads the state that earlier processes left in the system table.
//!
//! The engine serves nothing until all of it is loaded. For example, a [`Watermark`] covers the
//! writes that all replicas have received, and without it the engine could not distinguish a purged
//! value from a new one. Failed scans are restarted.
//!
//! A tablet's state is the entry of the narrowest range that contains it. Ancestors sort first, so
//! each entry overrides the earlier ones.
//!
//! A crash can lose a split from the saved cluster state, and keep entries of its tablets. Their
//! ancestors' entries are outdated, so loading does not finish until the split arrives again.

use super::io::{Io, StoreCalls};
use super::leaves::Levels;
use super::replica::held_format::HeldTablet;
use super::split::{range_of_tablet, tablets_of_range};
use super::system_keys;
use crate::base::ids::{NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::protocol::EngineContext;
use crate::storage::{
    ColumnFamily, PageLimits, Span, StoreError, StoreRequest, StoreResponse, StoreResult,
};
use crate::version::Watermark;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

const PAGE_BYTES: usize = 1 << 20;

/// A range of keys to load.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Section {
    Watermarks,
    HintedNodes,
    RebuildMarkers,
    HeldTablets,
    /// The Merkle leaves of tablets that the cluster state does not have yet.
    FinerLeaves,
}

impl Section {
    fn span(self, cx: &EngineContext<'_>) -> Span {
        match self {
            Section::Watermarks => system_keys::watermarks(cx.id),
            Section::HintedNodes => system_keys::hints(cx.id),
            Section::RebuildMarkers => system_keys::rebuild_markers(cx.id),
            Section::HeldTablets => system_keys::held_tablets(cx.id),
            Section::FinerLeaves => Levels::of(cx.keyspace()).finer_span(),
        }
    }
}

/// The stored state of the tablets that the engine owns.
#[derive(Debug, Default)]
pub(super) struct LoadedState {
    pub(super) watermarks: BTreeMap<TabletId, Watermark>,
    /// The nodes for which hints are stored.
    pub(super) hinted_nodes: BTreeSet<NodeId>,
    /// The tablets whose rebuild was interrupted.
    pub(super) rebuilds: BTreeSet<TabletId>,
    /// The tablets of which this node holds records as a substitute.
    pub(super) held_tablets: BTreeMap<TabletId, HeldTablet>,
}

impl LoadedState {
    /// Applies the entry of a range to one of its `tablet_count` tablets.
    fn apply(&mut self, section: Section, tablet: TabletId, value: &Bytes, tablet_count: usize) {
        let is_inherited = tablet_count > 1;
        match section {
            Section::Watermarks => {
                let is_ignored =
                    planted(Bug::ParentWatermarkWins) && self.watermarks.contains_key(&tablet);
                if !is_ignored {
                    // An entry that cannot be decoded still overrides its ancestors.
                    self.watermarks.insert(tablet, Watermark::decode(value).unwrap_or_default());
                }
            }
            Section::RebuildMarkers if is_inherited && planted(Bug::RebuildNotInherited) => {}
            Section::RebuildMarkers if value.is_empty() => _ = self.rebuilds.insert(tablet),
            Section::RebuildMarkers => _ = self.rebuilds.remove(&tablet),
            Section::HeldTablets if is_inherited && planted(Bug::HeldNotInherited) => {}
            Section::HeldTablets if value.is_empty() => _ = self.held_tablets.remove(&tablet),
            Section::HeldTablets => {
                self.held_tablets.insert(tablet, HeldTablet::decode(value).share(tablet_count));
            }
            Section::HintedNodes | Section::FinerLeaves => unreachable!("they have other keys"),
        }
    }
}

/// The progress of loading.
#[derive(Debug, Default)]
pub(super) struct Startup {
    pub(super) calls: StoreCalls<Section>,
    remaining_count: usize,
    failed: Vec<Section>,
    loaded: LoadedState,
}

impl Startup {
    /// Starts loading, and discards any earlier progress.
    pub(super) fn start(&mut self, io: &mut Io<'_, '_>) {
        let sections = [
            Section::Watermarks,
            Section::HintedNodes,
            Section::RebuildMarkers,
            Section::HeldTablets,
            Section::FinerLeaves,
        ];
        *self = Startup { remaining_count: sections.len(), ..Startup::default() };
        sections.into_iter().for_each(|section| self.scan(io, section, section.span(io.cx)));
    }

    pub(super) fn is_done(&self) -> bool {
        self.remaining_count == 0
    }

    pub(super) fn retry_failed(&mut self, io: &mut Io<'_, '_>) {
        for section in std::mem::take(&mut self.failed) {
            self.scan(io, section, section.span(io.cx));
        }
    }

    fn scan(&mut self, io: &mut Io<'_, '_>, section: Section, span: Span) {
        // One leaf is enough, and one hint per node.
        let (family, bytes_max) = match section {
            Section::FinerLeaves => (ColumnFamily::LeafDigests(io.cx.id), 0),
            Section::HintedNodes => (ColumnFamily::System, 0),
            _ => (ColumnFamily::System, PAGE_BYTES),
        };
        let call = StoreRequest::Scan(family, span, PageLimits::bytes(bytes_max));
        self.calls.issue(io, section, call);
    }

    /// Parses a page and requests the next one. Returns the state once it is complete.
    pub(super) fn on_store_reply(
        &mut self,
        io: &mut Io<'_, '_>,
        section: Section,
        reply: StoreResult,
    ) -> Option<LoadedState> {
        let (entries, is_last) = match reply {
            Ok(StoreResponse::Page { entries, is_last }) => (entries, is_last),
            // Only a running engine can rebuild corrupt leaves, or make room on a full disk.
            Err(StoreError::Corruption | StoreError::NoSpace)
                if section == Section::FinerLeaves =>
            {
                (Vec::new(), true)
            }
            _ => {
                self.failed.push(section);
                return None;
            }
        };
        let (span, last_key) = (section.span(io.cx), entries.last().map(|(key, _)| key));
        let (remaining_span, awaits_split) = match section {
            Section::FinerLeaves => (None, last_key.is_some()),
            Section::HintedNodes => {
                let node = last_key.and_then(system_keys::parse_hint).map(|(node, ..)| node);
                self.loaded.hinted_nodes.extend(node);
                let start = node.and_then(|node| system_keys::hints_for(io.cx.id, node).end);
                (start.map(|start| Span { start, ..span }), false)
            }
            _ => (last_key.map(|key| span.after(key)), !self.load_ranges(io.cx, section, &entries)),
        };
        match remaining_span.filter(|_| !is_last) {
            _ if awaits_split => {}
            Some(remaining_span) => self.scan(io, section, remaining_span),
            None => self.remaining_count -= 1,
        }
        self.is_done().then(|| std::mem::take(&mut self.loaded))
    }

    /// Loads entries that are keyed by range. Returns false if one is narrower than a tablet.
    fn load_ranges(
        &mut self,
        cx: &EngineContext<'_>,
        section: Section,
        entries: &[(Bytes, Bytes)],
    ) -> bool {
        for (key, value) in entries {
            let Some(range) = system_keys::range_of(key) else { continue };
            let tablets = tablets_of_range(cx, range);
            let tablet_count = tablets.len();
            for tablet in tablets {
                if range > range_of_tablet(cx, tablet) {
                    return false;
                }
                if cx.owns(tablet) {
                    self.loaded.apply(section, tablet, value, tablet_count);
                }
            }
        }
        true
    }
}
