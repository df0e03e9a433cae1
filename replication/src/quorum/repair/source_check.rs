//! Checks that other replicas can supply a corrupt tablet, before this replica drops it.
//!
//! Most of a corrupt tablet is readable, so it is worth more than a copy that cannot complete. The
//! replica probes the others with a `Fetch` of an empty span. A replica does not respond if it is
//! rebuilding the tablet, or is waiting to. One rebuild therefore cannot cause the next by reading
//! a corrupt block on its source.

use crate::base::ids::{NodeId, TabletId};
use crate::base::into_map::IntoMap;
use crate::protocol::EngineContext;
use crate::quorum::io::Io;
use crate::quorum::message::Message;
use crate::quorum::peer_requests::{CompletedRequest, PeerResponse, Requester};
use crate::quorum::records::tablet_span;
use crate::quorum::split::Split;
use crate::quorum::transfer::rebuild_source_count;
use crate::request::ReadTarget;
use crate::storage::{PageLimits, Span};
use std::collections::BTreeMap;

/// The minimum time between the probes of one tablet.
const PROBE_INTERVAL_US: u64 = 500_000;

#[derive(Debug, Default)]
struct Check {
    /// The IDs of the probes in flight.
    pending: Vec<u64>,
    /// The number of sources that have yet to respond.
    missing_count: usize,
    next_probe_us: u64,
}

/// The corrupt tablets that have not been dropped yet.
#[derive(Debug, Default)]
pub(crate) struct SourceChecks {
    waiting: BTreeMap<TabletId, Check>,
}

/// Returns the other replicas of a tablet that are still in the cluster.
pub(super) fn sources(cx: &EngineContext<'_>, tablet: TabletId) -> Vec<NodeId> {
    let is_source = |node: &NodeId| *node != cx.node && cx.cluster.node(*node).is_some();
    cx.members(tablet).read.iter().copied().filter(is_source).collect()
}

fn probe_target(cx: &EngineContext<'_>, tablet: TabletId) -> ReadTarget {
    // No key is as short as a bare token.
    let start = tablet_span(cx, tablet).start;
    let end = Some([&start[..], &[0]].concat().into());
    ReadTarget::Span { span: Span { start, end }, limits: PageLimits::bytes(1) }
}

impl Check {
    /// Sends probes if they are due. Returns false if the tablet has no other replica.
    fn probe(&mut self, io: &mut Io<'_, '_>, tablet: TabletId) -> bool {
        if !self.pending.is_empty() || self.next_probe_us > io.cx.now.steady_us {
            return true;
        }
        let (members, mut sources) = (io.cx.members(tablet), sources(io.cx, tablet));
        // This node need not be a replica: a corrupt block can span the tablets of others.
        if sources.is_empty() {
            return false;
        }
        self.missing_count = rebuild_source_count(members.read.len()).min(sources.len());
        self.next_probe_us = io.cx.now.steady_us + PROBE_INTERVAL_US;
        sources.retain(|node| io.cx.is_reachable(*node));
        if sources.len() >= self.missing_count {
            for source in sources {
                let target = probe_target(io.cx, tablet);
                let probe = |id| Message::Fetch { id, target };
                self.pending.push(io.request(source, Requester::Source(tablet), probe));
            }
        }
        true
    }
}

impl SourceChecks {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Starts again for the children of each tablet, any of which may be the corrupt one.
    pub(super) fn on_split(&mut self, split: Split) {
        let children = self.waiting.keys().flat_map(|parent| split.children(*parent));
        self.waiting = children.map(|child| (child, Check::default())).into_map();
    }

    /// Starts checking the sources of a corrupt tablet, unless that is under way.
    pub(super) fn start(&mut self, io: &mut Io<'_, '_>, tablet: TabletId) {
        if !self.waiting.entry(tablet).or_default().probe(io, tablet) {
            self.waiting.remove(&tablet);
        }
    }

    /// Returns true if `target` is a peer's probe for a tablet that is corrupt here too.
    pub(crate) fn ignores(&self, cx: &EngineContext<'_>, target: &ReadTarget) -> bool {
        let ReadTarget::Span { span, .. } = target else { return false };
        let tablet = cx.keyspace().tablet_of(span.first_token());
        self.waiting.contains_key(&tablet) && *target == probe_target(cx, tablet)
    }

    /// Sends the probes that are due, and abandons the tablets that have no other replica.
    pub(super) fn tick(&mut self, io: &mut Io<'_, '_>) {
        self.waiting.retain(|tablet, check| check.probe(io, *tablet));
    }

    /// Handles the end of a probe. Returns true if the tablet now has enough sources.
    pub(super) fn on_response(&mut self, tablet: TabletId, probe: &CompletedRequest) -> bool {
        let Some(check) = self.waiting.get_mut(&tablet) else { return false };
        let Some(index) = check.pending.iter().position(|id| *id == probe.id) else { return false };
        check.pending.swap_remove(index);
        if matches!(probe.response, Some(PeerResponse::Page(Some(_)))) {
            check.missing_count -= 1;
        }
        check.missing_count == 0 && self.waiting.remove(&tablet).is_some()
    }
}
