//! Linearizable reads that wait for intents, whose transactions may be visible in other tablets.
//!
//! A read of one key waits only for the intents that it first finds. Later ones commit after it has
//! begun, so it can precede them. A read of several keys of a partition cannot, because it may see
//! a write that follows such a commit. It also waits for the later intents whose votes are sent.
//! The leader withholds further votes meanwhile, so that the read does not starve.

use super::outcome::Outcome;
use super::upkeep::part_count;
use super::view::ReplicaView;
use crate::raft::io::{Call, Io};
use crate::raft::requests::reads;
use crate::raft::state::commit::Vote;
use crate::raft::state::layout::Slot;
use crate::request::{ReadTarget, Request, Response, StreamBounds, Version};

/// How long a read withholds votes. The transactions that it awaits may depend on them.
const WITHHOLD_US: u64 = 50_000;

#[derive(Debug)]
struct Blocked {
    call: Call,
    /// The version of the last intent that matters to it.
    horizon: Version,
    withholds_until_us: u64,
}

#[derive(Debug, Default)]
pub(super) struct BlockedReads {
    /// Each read, with the intent that it awaits.
    waiting: Vec<(Blocked, (Slot, Version))>,
    checked_index: u64,
    /// No vote has been sent for an intent after this version.
    voted: Version,
    withheld: Vec<Outcome>,
}

/// Returns whether `request` is a plain read that must see several keys at one moment.
fn is_atomic(request: &Request) -> bool {
    let Request::Read(read) = request else { return false };
    match &read.target {
        ReadTarget::Keys(keys) => keys.len() > 1,
        ReadTarget::Span { span, .. } => span.first_token() == span.last_token(),
    }
}

impl BlockedReads {
    /// Earlier leaders may have voted for all intents up to `version`.
    pub(super) fn after(version: Version) -> BlockedReads {
        BlockedReads { voted: version, ..BlockedReads::default() }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.withheld.is_empty()
    }

    fn withholds_votes(&self, now_us: u64) -> bool {
        self.waiting.iter().any(|(read, _)| now_us < read.withholds_until_us)
    }

    /// Returns `outcome`, unless it is a vote that has to wait for a read.
    pub(super) fn admit(&mut self, now_us: u64, outcome: Outcome) -> Option<Outcome> {
        if let Outcome::Prepared(_, Some(Vote::Prepared((version, _)))) = outcome {
            if version > self.voted && self.withholds_votes(now_us) {
                self.withheld.push(outcome);
                return None;
            }
            self.voted = self.voted.max(version);
        }
        Some(outcome)
    }

    /// Starts a read that is confirmed, or makes it wait. Returns a blocked transaction of several
    /// keys, which must queue for their locks to see them at one moment.
    #[inline]
    pub(super) fn start(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: ReplicaView<'_>,
        call: Call,
    ) -> Option<Call> {
        let version = replica.visible.version;
        let blocked = |call, horizon| Blocked { call, horizon, withholds_until_us: 0 };
        match &*call.request {
            Request::Bounds(request) => {
                let horizon = request.close;
                self.serve(io, replica, blocked(call, horizon));
            }
            _ if reads::find_intent(replica.resident, &call.request, version).is_none() => {
                reads::start(io, call, version);
            }
            Request::Transaction(it) if it.keys().count() > 1 => return Some(call),
            _ => {
                io.shared.counters.lock_waits += 1;
                self.serve(io, replica, blocked(call, version));
            }
        }
        None
    }

    #[inline(never)]
    fn serve(&mut self, io: &mut Io<'_, '_>, replica: ReplicaView<'_>, mut read: Blocked) {
        let (resident, latest, request) =
            (replica.resident, replica.visible.version, &*read.call.request);
        let mut intent = reads::find_intent(resident, request, read.horizon);
        if intent.is_none() && read.horizon < self.voted && is_atomic(request) {
            (read.horizon, read.withholds_until_us) = (self.voted, io.now_us() + WITHHOLD_US);
            intent = reads::find_intent(resident, request, read.horizon);
            io.wake_after(WITHHOLD_US);
        }
        match (intent, request) {
            (Some(intent), _) => self.waiting.push((read, intent)),
            (None, Request::Bounds(bounds)) => {
                let (stream, now_ms) = (&resident.stream, io.wall_us() / 1000);
                let held_bytes = bounds.hold.map_or(0, |hold| stream.held_bytes(hold.id, now_ms));
                let held_bytes = held_bytes / part_count(io, bounds);
                let oldest = stream.oldest(now_ms);
                let oldest = oldest.map(|oldest| oldest.max(resident.history.start));
                io.respond(
                    read.call,
                    Response::Bounds(StreamBounds { oldest, latest, held_bytes }),
                );
            }
            (None, _) => reads::start(io, read.call, latest),
        }
    }

    /// Continues the reads whose intent is resolved, and returns the votes that are no longer
    /// withheld. All applied entries must be visible.
    #[inline(never)]
    pub(super) fn advance(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: ReplicaView<'_>,
    ) -> Vec<Outcome> {
        let index = replica.visible.position.index;
        if std::mem::replace(&mut self.checked_index, index) != index {
            let resolved = self.waiting.extract_if(.., |it| !replica.resident.has_intent(it.1));
            for (read, _) in resolved.collect::<Vec<_>>() {
                self.serve(io, replica, read);
            }
        }
        match self.withheld.is_empty() || self.withholds_votes(io.now_us()) {
            true => Vec::new(),
            false => std::mem::take(&mut self.withheld),
        }
    }

    pub(super) fn drop_expired(&mut self, now_us: u64) {
        self.waiting.retain(|(read, _)| now_us < read.call.deadline_us);
    }

    pub(super) fn into_calls(self) -> impl Iterator<Item = Call> {
        self.waiting.into_iter().map(|(read, _)| read.call)
    }
}
