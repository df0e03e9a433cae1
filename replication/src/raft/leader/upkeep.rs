//! Logs the changes of a tablet's [`History`] and [`Stream`], between the batches of writes.

use super::draft::Tail;
use crate::base::ids::Epoch;
use crate::base::planted::{Bug, planted};
use crate::cluster::{ChangeRetention, Feature};
use crate::raft::consensus::Consensus;
use crate::raft::io::{Call, Io};
use crate::raft::state::batch::Effect;
use crate::raft::state::history::History;
use crate::raft::state::layout::Slot;
use crate::raft::state::resident::Resident;
use crate::raft::state::stream::Stream;
use crate::request::{BoundsRequest, Request, RequestError, Response, Version};
use std::collections::VecDeque;

/// A hold can retain this many times a tablet's equal share of the free disk space. That space
/// shrinks as the tablets grow, so at least 1/5 of it stays free.
const HOLD_SHARE_COUNT: u64 = 4;

#[derive(Debug)]
pub(super) struct Upkeep {
    /// The state as of the last entry that this leader has proposed, and the index of that entry.
    history: History,
    stream: Stream,
    index: u64,
    /// When the replica started from its disk or as a founder, until the history reflects that.
    started_us: Option<u64>,
    /// The next run is due in another epoch, or at this size of new changes.
    epoch: Epoch,
    due_bytes: u64,
    /// The size of its own entries that the stream keeps in the log. Only the next hold counts it,
    /// because counting takes a further entry.
    own_bytes: u64,
    /// No majority of the group had disk space when the next run was scheduled.
    lacks_room: bool,
    /// The requests for bounds that wait for the next run, and then for the entry with an index.
    requests: Vec<Call>,
    logged: VecDeque<(u64, Call)>,
}

/// Returns how many ranges like that of `request` it takes to cover the group. A request for a
/// single token refers to the whole group.
pub(super) fn part_count(io: &Io<'_, '_>, request: &BoundsRequest) -> u64 {
    let (first, last) = io.tokens().into_inner();
    match request.last_token.saturating_sub(request.token) {
        0 | u64::MAX => 1,
        distance => (last - first) / (distance + 1) + 1,
    }
}

impl Upkeep {
    pub(super) fn new(resident: &Resident, started_us: Option<u64>) -> Upkeep {
        Upkeep {
            history: resident.history.clone(),
            stream: resident.stream.clone(),
            index: 0,
            started_us,
            epoch: Epoch(0),
            due_bytes: 0,
            own_bytes: 0,
            lacks_room: false,
            requests: Vec::new(),
            logged: VecDeque::new(),
        }
    }

    pub(super) fn submit(&mut self, call: Call) {
        self.requests.push(call);
        self.due_bytes = 0;
    }

    pub(super) fn schedule(&mut self, lacks_room: bool) {
        (self.due_bytes, self.lacks_room) = (0, lacks_room);
    }

    #[inline]
    pub(super) fn is_due(&self, io: &Io<'_, '_>, tail: &Tail) -> bool {
        tail.change_bytes >= self.due_bytes || self.epoch != io.cx.cluster.epoch()
    }

    /// Proposes an entry if the state has changed, or if there are slots to clear. With the epoch
    /// of a split, the entry is the `end` of the group.
    #[cold]
    pub(super) fn run(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        (tail, cleared): (&mut Tail, Vec<Slot>),
        end: Option<Epoch>,
    ) {
        let (version, before) = (tail.version, self.stream.clone());
        io.shared.builder.start(tail.generation);
        let empty_bytes = io.shared.builder.byte_count();
        cleared.into_iter().for_each(|slot| io.shared.builder.push(Effect::Clear { slot }));
        if io.cx.cluster.allows(Feature::ChangeStreams) && !planted(Bug::HistoryLossIgnored) {
            self.update_history(io, consensus.term(), tail);
        }
        tail.version_min = self.history.end();
        let mut accepted = Vec::new();
        for call in std::mem::take(&mut self.requests) {
            let Request::Bounds(request) = &*call.request else { continue };
            if request.hold.is_some_and(|it| it.ttl_ms == 0) && part_count(io, request) > 1 {
                // The other half may still need the hold, so its end must wait for the split.
                io.decline(call.caller);
                continue;
            }
            match self.accept(io, request, tail) {
                Ok(()) => accepted.push(call),
                Err(error) => io.respond(call, Response::Error(error)),
            }
        }
        self.update_stream(io, tail);
        if let Some(epoch) = end {
            self.stream.halve();
            // The children of a follower with corrupt resident data thus start intact.
            io.shared.builder.set(Slot::HISTORY, &self.history);
            io.shared.builder.set(Slot::STREAM, &self.stream);
            io.shared.builder.push(Effect::End { epoch });
        } else if self.stream != before {
            io.shared.builder.set(Slot::STREAM, &self.stream);
        }
        if tail.version != version || io.shared.builder.byte_count() > empty_bytes {
            let data = io.shared.builder.finish(tail.version, io.cx.arena);
            self.own_bytes = if tail.keeps_log { self.own_bytes + data.len() as u64 } else { 0 };
            self.index = consensus.propose(false, data);
        }
        self.logged.extend(accepted.into_iter().map(|call| (self.index, call)));
        self.logged.retain(|(_, call)| io.now_us() < call.deadline_us);
        (self.epoch, self.due_bytes) = (io.cx.cluster.epoch(), self.stream.segment_bytes().max(1));
    }

    fn update_history(&mut self, io: &mut Io<'_, '_>, term: u64, tail: &mut Tail) {
        let before = self.history.clone();
        self.history.note_term(term, tail.version.max(Version(io.wall_us())));
        tail.version = tail.version.max(self.history.start);
        if let Some(started_us) = self.started_us.take() {
            let started = Version(io.wall_us().saturating_sub(io.now_us() - started_us));
            self.history.note_start(tail.version, started);
        }
        if self.history != before {
            io.shared.builder.set(Slot::HISTORY, &self.history);
        }
    }

    fn accept(
        &mut self,
        io: &Io<'_, '_>,
        request: &BoundsRequest,
        tail: &mut Tail,
    ) -> Result<(), RequestError> {
        if let Some(hold) = request.hold {
            tail.change_bytes += std::mem::take(&mut self.own_bytes);
            if hold.ttl_ms > 0 && io.shared.disk.is_full() {
                return Err(RequestError::NoSpace);
            }
            let update =
                if part_count(io, request) == 1 { Stream::hold } else { Stream::hold_part };
            if !update(&mut self.stream, hold, tail.version, io.wall_us() / 1000) {
                return Err(RequestError::invalid(
                    "too many backups or consumers hold the changes of this keyspace; wait until \
                     one of them has finished or its hold has expired",
                ));
            }
        }
        if request.close > tail.version.max(tail.version_min) {
            self.count_changes(io, tail);
            (tail.version, tail.raised_ms) = (request.close, io.wall_us() / 1000);
        }
        Ok(())
    }

    fn count_changes(&mut self, io: &Io<'_, '_>, tail: &mut Tail) {
        let end_ms =
            tail.version.to_timestamp().millis().max(tail.raised_ms).min(io.wall_us() / 1000);
        self.stream.append(tail.version, std::mem::take(&mut tail.change_bytes), end_ms);
    }

    fn update_stream(&mut self, io: &mut Io<'_, '_>, tail: &mut Tail) {
        let (keyspace, now_ms) = (io.cx.keyspace(), io.wall_us() / 1000);
        let count = u64::from(io.origin().0.count());
        let share = |it: ChangeRetention| ChangeRetention { bytes_max: it.bytes_max / count, ..it };
        self.count_changes(io, tail);
        self.stream.configure(keyspace.change_retention().map(share), io.cx.cluster.epoch());
        let is_full = io.shared.disk.is_full() || std::mem::take(&mut self.lacks_room);
        let free_bytes = if is_full { 0 } else { io.cx.shared.free_bytes() };
        self.stream.limit_holds(free_bytes / (count / HOLD_SHARE_COUNT).max(1), now_ms);
        if let Some(position) = self.stream.trim(tail.version, now_ms) {
            io.shared.builder.push(Effect::Trim { position });
        }
        tail.keeps_changes = self.stream.since.is_some();
        tail.keeps_log = self.stream.log_needed_after().is_some();
        tail.keeps_old_values = self.stream.has_old_values();
    }

    #[inline]
    pub(super) fn has_logged(&self) -> bool {
        !self.logged.is_empty()
    }

    /// Removes and returns a request whose effects are among the entries up to `index`.
    pub(super) fn release(&mut self, index: u64) -> Option<Call> {
        self.logged.front().filter(|(needed, _)| *needed <= index)?;
        self.logged.pop_front().map(|(_, call)| call)
    }

    /// Returns all calls to their callers, because the leadership has ended.
    pub(super) fn abandon(self, io: &mut Io<'_, '_>) {
        let logged = self.logged.into_iter().map(|(_, call)| call);
        logged.chain(self.requests).for_each(|call| io.decline(call.caller));
    }
}
