//! A replica's part in a split: its end as a parent, and its start and its layers as a child.

use super::events::Replica;
use crate::base::ids::NodeId;
use crate::base::planted::{Bug, planted};
use crate::raft::consensus::Position;
use crate::raft::consensus::config::Config;
use crate::raft::io::message::{Birth, Message, Tail};
use crate::raft::io::writer::Writer;
use crate::raft::io::{Call, Io};
use crate::raft::split::ancestor::Succession;
use crate::raft::split::layer_copy;
use crate::raft::split::layers::{self, Page};
use crate::raft::split::tail::TailFetch;
use crate::raft::state::layout::{
    self, Applied, Ended, Inherited, Layer, ReplicaState, StoredGroup,
};
use std::ops::Range;

impl Replica {
    /// Returns whether the replica has applied the last entry of its group. The caller must then
    /// [split](Replica::split) it before the next write starts.
    #[inline]
    pub(crate) fn has_ended(&self) -> bool {
        self.split_epoch.is_some()
    }

    /// Starts looking for the end of the group, whose tablet has split.
    pub(crate) fn expect_end(&mut self, io: &Io<'_, '_>) {
        self.tail.get_or_insert_with(|| Box::new(TailFetch::new(io.now_us())));
    }

    /// Returns whether the replica must split without reaching the end.
    pub(crate) fn cannot_end(&self, io: &Io<'_, '_>) -> bool {
        self.tail
            .as_ref()
            .is_some_and(|it| it.is_futile(io, self.consensus.committed(), &self.state))
    }

    pub(crate) fn on_split_query(&self, io: &mut Io<'_, '_>, from: NodeId) {
        if io.has_saved_split() && !self.state.lacks_data && self.backfill.is_none() {
            io.send(from, &Message::SplitReady);
        }
    }

    pub(crate) fn on_split_ready(&mut self, from: NodeId) {
        self.leadership.iter_mut().for_each(|leadership| leadership.on_split_ready(from));
    }

    pub(crate) fn on_tail(&mut self, io: &mut Io<'_, '_>, from: NodeId, tail: Tail) {
        if let Some(fetch) = &mut self.tail {
            fetch.on_tail(io, (&mut self.consensus, &self.state), from, tail);
        }
    }

    /// Closes the replica, and returns the state of its children and its queued calls. Unless it
    /// has reached the committed end, the children need snapshots.
    #[cold]
    pub(crate) fn split(
        mut self,
        io: &mut Io<'_, '_>,
        writer: &mut Writer,
    ) -> (Succession, Vec<Call>) {
        self.apply_rest(io, writer);
        let (last, version, term) =
            (self.applied.position, self.applied.version, self.consensus.term());
        let epoch = self.split_epoch.filter(|_| last.index <= self.consensus.committed());
        let has_end = epoch.is_some();
        let end = has_end.then_some(last).or(self.tail.as_ref().and_then(|tail| tail.end));
        let (mut state, mut applied) = (self.state.clone(), self.applied);
        let mut inherited = Inherited { layers: self.bequeathed_layers(io), stale: None, version };
        if let Some(epoch) = epoch {
            io.shared.counters.splits += 1;
            state.config.epoch = epoch;
        } else {
            io.shared.counters.forced_splits += 1;
            // Without a configuration it cannot campaign, and overwrite indexes before the end.
            state = ReplicaState {
                config: Config::default(),
                lacks_data: true,
                consistent_index: 0,
                truncated_version: version,
                ..state
            };
            applied = Applied { position: Position::default(), ..applied };
            let recency = (!self.state.lacks_data, !self.is_corrupt, last);
            inherited.stale = self.inherited.stale.or(Some(recency));
            inherited.layers.iter_mut().for_each(|it| (it.log, it.changes) = (0..0, 0..0));
        }
        let log = self.consensus.stored_until(has_end.then_some(last));
        let succession = Succession {
            ended: Ended { end, term, layers: inherited.layers.clone() },
            child: StoredGroup::Child(state, log, inherited),
            applied: Some(applied),
            resident: if has_end { self.resident.bequeath(version) } else { Vec::new() },
            birth: Some(Birth {
                leader: (has_end && self.consensus.is_leader()).then_some((term, last)),
                started_us: self.started_us.filter(|_| has_end),
            }),
            is_forced: !has_end,
        };
        // A watcher that moved to a child would wait again, beyond its deadline.
        self.watchers.release(io, u64::MAX);
        (succession, self.close(io))
    }

    /// Applies the entries that may not be committed, because a recovery would commit them.
    fn apply_rest(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer) {
        for index in self.applied.position.index + 1..=self.consensus.stored_last_index() {
            if self.has_ended() || self.state.lacks_data {
                return;
            }
            let entry = self.consensus.entry(index).clone();
            // A new leader may just have replaced it.
            if !self.consensus.contains(entry.position)
                || self.apply_entry(io, writer, &entry).is_none()
            {
                return;
            }
            self.applied.position = entry.position;
        }
    }

    /// Returns the replica's layers, followed by that of its own keys.
    fn bequeathed_layers(&self, io: &Io<'_, '_>) -> Vec<Layer> {
        let (mut layers, applied) = (self.inherited.layers.clone(), &self.applied);
        let after_layers = |part: fn(&Layer) -> &Range<u64>, last: u64| {
            layers.iter().map(|it| part(it).end).max().unwrap_or(0)..last.saturating_add(1)
        };
        let mut own = Layer {
            range: io.range,
            log: after_layers(|layer| &layer.log, applied.position.index),
            generations: 0..applied.empty_generation.saturating_sub(1),
            changes: after_layers(|layer| &layer.changes, applied.version.0),
            expiries_from: Some(layout::expiry_span(io.range).start)
                .filter(|_| !planted(Bug::SplitExpiriesNotInherited)),
        };
        if planted(Bug::SplitReceiptsNotInherited) {
            own.generations = 0..0;
        }
        if planted(Bug::ChildForgetsChanges) {
            own.changes = 0..0;
        }
        layers.push(own);
        layers::narrow(&mut layers, self.consensus.base().index, (applied, &self.resident));
        layers
    }

    /// Continues where the parent has ended in this process, without an election.
    pub(crate) fn on_born(&mut self, io: &mut Io<'_, '_>, birth: Option<Birth>) {
        self.started_us = birth.map_or(self.started_us, |it| it.started_us);
        let may_lead = !self.is_frozen && self.leadership.is_none();
        let leader = birth.and_then(|it| it.leader).filter(|_| may_lead);
        if leader.is_some_and(|(term, end)| self.consensus.continue_leading(term, end)) {
            self.start_leading(io);
        } else if self.consensus.leader().is_none() {
            self.election.expect_leader(io.now_us());
            // The leader's first append may have arrived before this replica existed.
            io.placement().members().all().for_each(|node| io.send(node, &Message::Probe));
        }
    }

    pub(crate) fn layers(&self) -> &[Layer] {
        &self.inherited.layers
    }

    /// Returns whether a request for a page of a snapshot waits for [`Replica::tend_layers`].
    pub(super) fn awaits_layer_copy(&self) -> bool {
        self.catch_up.needs_state()
            && !layer_copy::is_complete(self.layers())
            && !planted(Bug::SplitSnapshotOmitsLayers)
    }

    /// Releases the unused parts of the layers, and copies those that are due. The writer must not
    /// be busy.
    #[cold]
    pub(super) fn tend_layers(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer) {
        self.are_layers_due = false;
        if std::mem::take(&mut self.layer_copy.has_new_expiries) {
            self.leadership.iter_mut().for_each(|leadership| leadership.note_expiry(Some(0)));
        }
        if !self.state.lacks_data {
            self.narrow_layers(io, writer);
            let needs_all = self.awaits_layer_copy();
            self.layer_copy.advance(io, &self.inherited.layers, needs_all);
        }
    }

    fn narrow_layers(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer) {
        let base = self.consensus.base().index;
        if layers::narrow(&mut self.inherited.layers, base, (&self.applied, &self.resident)) {
            self.save_state(io, writer);
        }
    }

    /// Handles a page of a layer, or `None` if its read has failed.
    pub(super) fn on_layer_page(
        &mut self,
        io: &mut Io<'_, '_>,
        writer: &mut Writer,
        read: (u64, Option<Page>),
    ) {
        self.narrow_layers(io, writer);
        self.are_layers_due |= read.1.is_some();
        if self.layer_copy.on_page(io, (writer, &mut self.inherited.layers), read).is_some() {
            self.save_state(io, writer);
        }
    }

    /// Releases all layers, because a snapshot replaces the data.
    pub(super) fn drop_layers(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer) {
        let Inherited { layers, version, .. } = std::mem::take(&mut self.inherited);
        let last = layers.iter().filter_map(|layer| layer.log.clone().next_back()).max();
        if let Some(end) = last.and_then(|index| self.consensus.position(index)) {
            self.truncate_log(io, writer, end, version);
        }
        self.save_state(io, writer);
    }
}
