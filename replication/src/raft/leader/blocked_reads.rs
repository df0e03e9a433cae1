//! Linearizable reads that wait for intents, whose transactions may be visible in other tablets.
//!
//! A read waits only for the intents that it first finds. Later ones commit after it has begun, so
//! it can precede them.

use super::ReplicaView;
use crate::raft::io::{Call, Io};
use crate::raft::reads;
use crate::raft::resident::Slot;
use crate::request::{Request, Response, StreamBounds, Version};

#[derive(Debug, Default)]
pub(super) struct BlockedReads {
    /// Each read, the version of the last intent that matters to it, and the intent that it awaits.
    waiting: Vec<(Call, Version, (Slot, Version))>,
    checked_index: u64,
}

impl BlockedReads {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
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
        match &*call.request {
            Request::Bounds(request) => self.serve(io, replica, request.close, call),
            _ if reads::find_intent(replica.resident, &call.request, version).is_none() => {
                reads::start(io, call, version);
            }
            Request::Transaction(it) if it.keys().count() > 1 => return Some(call),
            _ => {
                io.shared.counters.lock_waits += 1;
                self.serve(io, replica, version, call);
            }
        }
        None
    }

    #[inline(never)]
    fn serve(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: ReplicaView<'_>,
        horizon: Version,
        call: Call,
    ) {
        let (resident, latest) = (replica.resident, replica.visible.version);
        match reads::find_intent(resident, &call.request, horizon) {
            Some(intent) => self.waiting.push((call, horizon, intent)),
            None if matches!(*call.request, Request::Bounds(_)) => {
                let oldest = resident.stream.oldest(io.wall_us() / 1000);
                let oldest = oldest.map(|oldest| oldest.max(resident.history.start));
                io.respond(call, Response::Bounds(StreamBounds { oldest, latest }));
            }
            None => reads::start(io, call, latest),
        }
    }

    /// Continues the reads whose intent is resolved. All applied entries must be visible.
    #[inline(never)]
    pub(super) fn advance(&mut self, io: &mut Io<'_, '_>, replica: ReplicaView<'_>) {
        let index = replica.visible.position.index;
        if std::mem::replace(&mut self.checked_index, index) != index {
            let resolved = self.waiting.extract_if(.., |it| !replica.resident.has_intent(it.2));
            for (call, horizon, _) in resolved.collect::<Vec<_>>() {
                self.serve(io, replica, horizon, call);
            }
        }
    }

    pub(super) fn drop_expired(&mut self, now_us: u64) {
        self.waiting.retain(|(call, ..)| now_us < call.deadline_us);
    }

    /// Returns all calls to their callers, because the leadership has ended.
    pub(super) fn abandon(self, io: &mut Io<'_, '_>) {
        self.waiting.iter().for_each(|(call, ..)| io.decline(call.caller));
    }
}
