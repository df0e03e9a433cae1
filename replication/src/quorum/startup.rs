//! Loads the state that earlier processes left in the system table.
//!
//! The engine serves nothing until all of it is loaded. For example, a [`Watermark`] covers the
//! writes that all replicas have received, and without it the engine could not distinguish a purged
//! value from a new one. Failed scans are restarted.

use super::io::{Io, StoreCalls};
use super::replica::held_format::HeldTablet;
use super::system_keys;
use crate::base::ids::{NodeId, TabletId};
use crate::protocol::EngineContext;
use crate::storage::{ColumnFamily, PageLimits, Span, StoreRequest, StoreResponse, StoreResult};
use crate::version::Watermark;

const PAGE_BYTES: usize = 1 << 20;

/// A range of system keys to load.
#[derive(Clone, Copy, Debug)]
pub(super) enum Section {
    Watermarks,
    HintedNodes,
    RebuildMarkers,
    HeldTablets,
}

/// The contents of one loaded page.
#[derive(Debug)]
pub(super) enum LoadedState {
    Watermarks(Vec<(TabletId, Watermark)>),
    /// A node for which hints are stored.
    HintedNode(NodeId),
    /// The tablets whose rebuild was interrupted.
    Rebuilds(Vec<TabletId>),
    /// The tablets of which this node holds records as a substitute.
    HeldTablets(Vec<(TabletId, HeldTablet)>),
}

/// The progress of loading.
#[derive(Debug, Default)]
pub(super) struct Startup {
    pub(super) calls: StoreCalls<Section>,
    remaining_count: usize,
    failed: Vec<Section>,
}

impl Startup {
    pub(super) fn start(&mut self, cx: &mut EngineContext<'_>, io: &mut Io) {
        let sections = [
            Section::Watermarks,
            Section::HintedNodes,
            Section::RebuildMarkers,
            Section::HeldTablets,
        ];
        self.remaining_count = sections.len();
        sections.into_iter().for_each(|section| self.scan(cx, io, section, None));
    }

    pub(super) fn is_done(&self) -> bool {
        self.remaining_count == 0
    }

    pub(super) fn retry_failed(&mut self, cx: &mut EngineContext<'_>, io: &mut Io) {
        for section in std::mem::take(&mut self.failed) {
            self.scan(cx, io, section, None);
        }
    }

    /// Scans `remaining_span`, or the section from its start.
    fn scan(
        &mut self,
        cx: &mut EngineContext<'_>,
        io: &mut Io,
        section: Section,
        remaining_span: Option<Span>,
    ) {
        let (span, bytes_max) = match section {
            Section::Watermarks => (system_keys::watermarks(cx.id), PAGE_BYTES),
            // One hint per node is enough.
            Section::HintedNodes => (system_keys::hints(cx.id), 0),
            Section::RebuildMarkers => (system_keys::rebuild_markers(cx.id), PAGE_BYTES),
            Section::HeldTablets => (system_keys::held_tablets(cx.id), PAGE_BYTES),
        };
        let call = StoreRequest::Scan(
            ColumnFamily::System,
            remaining_span.unwrap_or(span),
            PageLimits::bytes(bytes_max),
        );
        self.calls.issue(cx, io, section, call);
    }

    /// Parses a page and requests the next one.
    pub(super) fn on_store_reply(
        &mut self,
        cx: &mut EngineContext<'_>,
        io: &mut Io,
        section: Section,
        reply: StoreResult,
    ) -> Option<LoadedState> {
        let Ok(StoreResponse::Page { entries, is_last }) = reply else {
            self.failed.push(section);
            return None;
        };
        let last_key = entries.last().map(|(key, _)| key);
        let own_tablet = |key: &[u8]| system_keys::tablet_of(key).filter(|it| cx.owns(*it));
        let (loaded, remaining_span) = match section {
            Section::Watermarks => {
                let watermarks = entries.iter().filter_map(|(key, value)| {
                    Some((own_tablet(key)?, Watermark::decode(value).ok()?))
                });
                let remaining_span = last_key.map(|key| system_keys::watermarks(cx.id).after(key));
                (Some(LoadedState::Watermarks(watermarks.collect())), remaining_span)
            }
            Section::HintedNodes => {
                let node = last_key.and_then(system_keys::parse_hint).map(|(node, ..)| node);
                let start = node.and_then(|node| system_keys::hints_for(cx.id, node).end);
                let remaining_span =
                    start.map(|start| Span { start, end: system_keys::hints(cx.id).end });
                (node.map(LoadedState::HintedNode), remaining_span)
            }
            Section::RebuildMarkers => {
                let tablets = entries.iter().filter_map(|(key, _)| own_tablet(key));
                (Some(LoadedState::Rebuilds(tablets.collect())), None)
            }
            Section::HeldTablets => {
                let tablets = entries
                    .iter()
                    .filter_map(|(key, value)| Some((own_tablet(key)?, HeldTablet::decode(value))));
                let remaining_span =
                    last_key.map(|key| system_keys::held_tablets(cx.id).after(key));
                (Some(LoadedState::HeldTablets(tablets.collect())), remaining_span)
            }
        };
        match remaining_span.filter(|_| !is_last) {
            Some(remaining_span) => self.scan(cx, io, section, Some(remaining_span)),
            None => self.remaining_count -= 1,
        }
        loaded
    }
}
