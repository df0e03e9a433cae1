//! The calls that wait while the leader of a group becomes the leader of its children.
//!
//! They need the leader, so a retry would only add pauses to their latency.

use crate::raft::io::lineage::range_of;
use crate::raft::io::{Call, Io, timeline_version};
use crate::raft::requests::translate;

/// How long calls wait for this node's store. After that, a child may have another leader.
const HOLD_US_MAX: u64 = 100_000;

#[derive(Debug, Default)]
pub(crate) struct HeldCalls {
    calls: Vec<Call>,
    /// After this time, calls are declined until the next [`HeldCalls::take`].
    until_us: Option<u64>,
}

impl HeldCalls {
    pub(crate) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Holds a call, or declines it if a follower can serve it.
    pub(crate) fn push(&mut self, io: &mut Io<'_, '_>, call: Call) {
        if timeline_version(&call.request).is_some() {
            return io.decline(call.caller);
        }
        self.until_us.get_or_insert(io.now_us() + HOLD_US_MAX);
        self.calls.push(call);
        self.decline_if_late(io);
    }

    pub(crate) fn take(&mut self) -> Vec<Call> {
        std::mem::take(self).calls
    }

    /// Passes the calls of an ended group to the descendants that have their keys.
    pub(crate) fn pass_on(&mut self, io: &mut Io<'_, '_>) {
        for call in self.take() {
            let tablet = translate::check(io.cx, &call.request).ok();
            match tablet.map(|tablet| range_of(io.cx.keyspace(), tablet)) {
                Some(range) if range != io.range && io.now_us() < call.deadline_us => {
                    io.shared.passed_calls.push_back((range, call));
                }
                _ => io.decline(call.caller),
            }
        }
    }

    pub(crate) fn decline_if_late(&mut self, io: &mut Io<'_, '_>) {
        if self.until_us.is_some_and(|until_us| io.now_us() >= until_us) {
            io.decline_all(std::mem::take(&mut self.calls));
        }
    }
}
