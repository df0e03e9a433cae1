//! Loads the state that earlier processes left in the system table.
//!
//! The engine serves nothing until all of it is loaded. For example, a [`Watermark`] covers the
//! writes that all replicas have received, and without it the engine could not distinguish a purged
//! value from a new one. Failed scans are restarted.

use super::io::{Io, StoreCalls, StoreResult};
use super::system_keys;
use crate::base::ids::{NodeId, TabletId};
use crate::engine::EngineContext;
use crate::store::{Call, Reply, Span, Table};
use crate::version::Watermark;

const PAGE_BYTES: usize = 1 << 20;

/// A range of system keys to load.
#[derive(Clone, Copy, Debug)]
pub(super) enum Section {
    Watermarks,
    HintedNodes,
    RebuildMarkers,
}

/// The contents of one loaded page.
#[derive(Debug)]
pub(super) enum Loaded {
    Watermarks(Vec<(TabletId, Watermark)>),
    /// A node for which hints are stored.
    HintedNode(NodeId),
    /// The tablets whose rebuild was interrupted.
    Rebuilds(Vec<TabletId>),
}

/// The progress of loading.
#[derive(Debug, Default)]
pub(super) struct Startup {
    pub(super) calls: StoreCalls<Section>,
    remaining_count: usize,
    failed: Vec<Section>,
}

impl Startup {
    pub(super) fn start(&mut self, scope: &mut EngineContext<'_>, io: &mut Io) {
        let sections = [Section::Watermarks, Section::HintedNodes, Section::RebuildMarkers];
        self.remaining_count = sections.len();
        sections.into_iter().for_each(|section| self.scan(scope, io, section, None));
    }

    pub(super) fn is_done(&self) -> bool {
        self.remaining_count == 0
    }

    pub(super) fn retry_failed(&mut self, scope: &mut EngineContext<'_>, io: &mut Io) {
        for section in std::mem::take(&mut self.failed) {
            self.scan(scope, io, section, None);
        }
    }

    /// Scans `remaining_span`, or the section from its start.
    fn scan(
        &mut self,
        scope: &mut EngineContext<'_>,
        io: &mut Io,
        section: Section,
        rest: Option<Span>,
    ) {
        let (span, bytes_max) = match section {
            Section::Watermarks => (system_keys::watermarks(scope.id), PAGE_BYTES),
            // One hint per node is enough.
            Section::HintedNodes => (system_keys::hints(scope.id), 0),
            Section::RebuildMarkers => (system_keys::rebuild_markers(scope.id), PAGE_BYTES),
        };
        let call = Call::Scan(Table::System, rest.unwrap_or(span), bytes_max);
        self.calls.issue(scope, io, section, call);
    }

    /// Parses a page and requests the next one.
    pub(super) fn on_store_reply(
        &mut self,
        scope: &mut EngineContext<'_>,
        io: &mut Io,
        section: Section,
        reply: StoreResult,
    ) -> Option<Loaded> {
        let Ok(Reply::Page { entries, is_last }) = reply else {
            self.failed.push(section);
            return None;
        };
        let last_key = entries.last().map(|(key, _)| key);
        let (loaded, rest) = match section {
            Section::Watermarks => {
                let watermarks = entries.iter().filter_map(|(key, value)| {
                    Some((system_keys::tablet_of(key)?, Watermark::decode(value).ok()?))
                });
                let rest = last_key.map(|key| system_keys::watermarks(scope.id).after(key));
                (Some(Loaded::Watermarks(watermarks.collect())), rest)
            }
            Section::HintedNodes => {
                let node = last_key.and_then(system_keys::parse_hint).map(|(node, ..)| node);
                let start = node.and_then(|node| system_keys::hints_for(scope.id, node).end);
                let rest = start.map(|start| Span { start, end: system_keys::hints(scope.id).end });
                (node.map(Loaded::HintedNode), rest)
            }
            Section::RebuildMarkers => {
                let tablets = entries.iter().filter_map(|(key, _)| system_keys::tablet_of(key));
                (Some(Loaded::Rebuilds(tablets.collect())), None)
            }
        };
        match rest.filter(|_| !is_last) {
            Some(rest) => self.scan(scope, io, section, Some(rest)),
            None => self.remaining_count -= 1,
        }
        loaded
    }
}
