//! A group that has split on this node. It creates its two children, sends the end of its log to
//! lagging replicas, and deletes its state as its descendants release it.

use super::layers;
use crate::base::ids::NodeId;
use crate::base::planted::{Bug, planted};
use crate::raft::consensus::Position;
use crate::raft::consensus::config::Config;
use crate::raft::io::message::{Birth, Message, Tail};
use crate::raft::io::writer::Writer;
use crate::raft::io::{Io, Purpose};
use crate::raft::state::layout::{self, Applied, Ended, Layer, Slot, StoredGroup};
use crate::storage::{
    Change, PageLimits, Span, StoreError, StoreRequest, StoreResponse, StoreResult,
};
use bytes::Bytes;

/// The state with which a group ends, and that with which each of its children starts.
#[derive(Debug)]
pub(crate) struct Succession {
    pub(crate) ended: Ended,
    pub(crate) child: StoredGroup,
    pub(crate) applied: Option<Applied>,
    pub(crate) resident: Vec<(Slot, Bytes)>,
    pub(crate) birth: Option<Birth>,
    /// The group may have keys that only an orderly end would have deleted.
    pub(crate) is_forced: bool,
}

impl Succession {
    /// Returns the succession of a node that has no usable replica.
    pub(crate) fn without_replica(child: StoredGroup) -> Succession {
        Succession {
            is_forced: matches!(child, StoredGroup::Unloadable),
            ended: Ended::default(),
            child,
            applied: None,
            resident: Vec::new(),
            birth: None,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Ancestor {
    ended: Ended,
    birth: Option<Birth>,
    /// The children get `birth` once their state is in the store.
    is_birth_due: bool,
    /// Some of its keys are corrupt. It deletes all that are unused, and rewrites its marker.
    is_corrupt: bool,
    is_reading_children: bool,
}

/// Starts reading the group keys of both children.
pub(crate) fn read_children(io: &mut Io<'_, '_>, purpose: Purpose) {
    let keys = io.children().map(layout::group_key).collect();
    io.store(purpose, StoreRequest::read(io.state(), keys));
}

/// Returns the layers that the children with these stored states use, or `None` if that is unknown.
fn used_layers(children: &[Option<Bytes>]) -> Option<Vec<Layer>> {
    let mut used = Vec::new();
    let skipped_count = usize::from(planted(Bug::SplitLayerFreedByOneChild));
    for child in children.iter().flatten().skip(skipped_count) {
        let layers = match layout::decode_state(child)? {
            StoredGroup::Child(_, _, inherited) => inherited.layers,
            StoredGroup::Ended(ended) => ended.layers,
            _ => continue,
        };
        layers.into_iter().for_each(|layer| layers::merge(&mut used, layer));
    }
    Some(used)
}

impl Ancestor {
    pub(crate) fn open(ended: Ended) -> Ancestor {
        Ancestor { ended, ..Ancestor::default() }
    }

    /// Ends the group and creates its children, in one atomic write.
    pub(crate) fn create(io: &mut Io<'_, '_>, writer: &mut Writer, from: Succession) -> Ancestor {
        let (state, stored) = (io.state(), layout::encode_state(&from.child));
        for child in io.children() {
            writer.push(Change::Put(state, layout::group_key(child), stored.clone()));
            if let Some(applied) = &from.applied {
                let key = io.key(&layout::applied_key(child));
                writer.push(Change::Put(state, key, layout::encode_state(applied)));
            }
            for (slot, item) in &from.resident {
                let key = io.key(&layout::slot_key(child, *slot));
                writer.push(Change::Put(state, key, item.clone()));
            }
        }
        let ancestor =
            Ancestor { birth: from.birth, is_birth_due: true, ..Ancestor::open(from.ended) };
        let unused = if from.is_forced { ancestor.unused_spans(io) } else { Vec::new() };
        ancestor.save(io, writer, unused);
        ancestor
    }

    /// Returns the last entry of the group, if this node knows that one was committed.
    pub(crate) fn end(&self) -> Option<Position> {
        self.ended.end
    }

    pub(crate) fn has_layers(&self) -> bool {
        !self.ended.layers.is_empty()
    }

    pub(crate) fn mark_corrupt(&mut self) {
        self.is_corrupt = true;
    }

    /// Returns whether this node leads the children from their start.
    pub(crate) fn has_led(&self) -> bool {
        self.birth.is_some_and(|birth| birth.leader.is_some())
    }

    pub(crate) fn repeat_birth(&mut self) {
        self.is_birth_due = true;
    }

    /// Notifies the children if that is due, and returns whether it was.
    #[cold]
    pub(crate) fn step(&mut self, io: &mut Io<'_, '_>, writer: &Writer) -> bool {
        let is_due = !writer.is_busy() && std::mem::take(&mut self.is_birth_due);
        if is_due {
            io.children().for_each(|child| io.send_locally(child, &Message::Born(self.birth)));
        }
        is_due
    }

    /// Reports the end of the group to a replica that has not reached it.
    pub(crate) fn send_end(&self, io: &mut Io<'_, '_>, to: NodeId) {
        if self.ended.end.is_some() {
            self.send_tail(io, to, Some(Vec::new()));
        }
    }

    /// Reports the end to all voters. No further append would carry its commit.
    pub(crate) fn broadcast_end(&self, io: &mut Io<'_, '_>, config: &Config) {
        config.all_voters().for_each(|voter| self.send_end(io, voter.node()));
    }

    fn send_tail(&self, io: &mut Io<'_, '_>, to: NodeId, entries: Option<Vec<(Bytes, Bytes)>>) {
        let Ended { end, term, .. } = self.ended;
        io.send(to, &Message::Tail(Tail { term, end, entries }));
    }

    /// Starts reading the page of the log that begins at the index `first`.
    pub(crate) fn on_tail_request(&self, io: &mut Io<'_, '_>, from: NodeId, first: u64) {
        match self.ended.layers.iter().find(|layer| layer.log.contains(&first)) {
            Some(layer) => {
                let span = layout::log_span(layer.range, first, layer.log.end);
                let limits = PageLimits::bulk(io.shared.limits.page_bytes as usize);
                io.store(Purpose::Tail(from), StoreRequest::Scan(io.state(), span, limits));
            }
            None => self.send_tail(io, from, None),
        }
    }

    /// Starts checking which layers the children still use.
    pub(crate) fn check_children(&mut self, io: &mut Io<'_, '_>, writer: &Writer) {
        if (self.has_layers() || self.is_corrupt) && !writer.is_busy() && !self.is_reading_children
        {
            self.is_reading_children = true;
            read_children(io, Purpose::Children);
        }
    }

    /// Handles the result of a read. One that has failed is repeated by its requester.
    pub(crate) fn on_read(
        &mut self,
        io: &mut Io<'_, '_>,
        writer: &mut Writer,
        purpose: Purpose,
        response: StoreResult,
    ) {
        match (purpose, response) {
            (Purpose::Tail(to), Ok(StoreResponse::Page { entries, .. })) => {
                self.send_tail(io, to, Some(entries));
            }
            (Purpose::Tail(to), Err(StoreError::Corruption)) => self.send_tail(io, to, None),
            (Purpose::Children, response) => {
                self.is_reading_children = false;
                if let Ok(StoreResponse::Values(children)) = response
                    && let Some(used) = used_layers(&children)
                {
                    self.retain(io, writer, used);
                }
            }
            (purpose, _) => purpose.abandon(io),
        }
    }

    fn retain(&mut self, io: &Io<'_, '_>, writer: &mut Writer, used: Vec<Layer>) {
        let is_corrupt = std::mem::take(&mut self.is_corrupt);
        if is_corrupt || used != self.ended.layers {
            let before = self.unused_spans(io);
            self.ended.layers = used;
            let mut unused = self.unused_spans(io);
            unused.retain(|span| is_corrupt || !before.contains(span));
            self.save(io, writer, unused);
        }
    }

    /// Returns the spans of the group's keys that are outside its own layer.
    fn unused_spans(&self, io: &Io<'_, '_>) -> Vec<Span> {
        let own = self.ended.layers.iter().filter(|layer| layer.range == io.range);
        let (mut rest, mut unused) = (io.state_span(), Vec::new());
        for used in own.flat_map(Layer::spans) {
            let end = used.end.expect("the state of a group is bounded");
            let start = std::mem::replace(&mut rest.start, end);
            unused.push(Span { start, end: Some(used.start) });
        }
        unused.push(rest);
        unused
    }

    fn save(&self, io: &Io<'_, '_>, writer: &mut Writer, unused: Vec<Span>) {
        unused.into_iter().for_each(|span| writer.push(Change::DeleteSpan(io.state(), span)));
        let marker = layout::encode_state(&StoredGroup::Ended(self.ended.clone()));
        writer.push(Change::Put(io.state(), layout::group_key(io.range), marker));
    }
}
