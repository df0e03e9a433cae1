//! Linearizable reads with ReadIndex (Ongaro, "Consensus: Bridging Theory and Practice", 2014,
//! section 6.4). One round of heartbeats confirms the leadership for all reads that preceded it.
//! There are no leases, so no read depends on a clock.

use crate::base::planted::{Bug, planted};
use crate::raft::consensus::Consensus;
use crate::raft::io::{Call, Io};
use std::collections::VecDeque;

#[derive(Debug, Default)]
pub(super) struct ReadBarrier {
    /// The reads for the next round.
    waiting: Vec<Call>,
    /// The context and the reads of the round in progress.
    confirming: Option<(u64, Vec<Call>)>,
    /// Reads that may start once the log is applied up to their index.
    confirmed: VecDeque<(u64, Vec<Call>)>,
}

impl ReadBarrier {
    pub(super) fn submit(&mut self, call: Call) {
        self.waiting.push(call);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.confirming.is_none() && self.confirmed.is_empty()
    }

    /// Starts a round if reads are waiting. The leader must have committed an entry of its term.
    pub(super) fn start_round(&mut self, io: &mut Io<'_, '_>, consensus: &mut Consensus) {
        if self.confirming.is_none() && !self.waiting.is_empty() {
            // A reused context would let a late response to an earlier round confirm this one.
            let context = if planted(Bug::RaftStaleReadIndex) { 1 } else { io.shared.next_id() };
            self.confirming = Some((context, std::mem::take(&mut self.waiting)));
            consensus.confirm_leadership(context);
        }
    }

    pub(super) fn on_confirmed(&mut self, context: u64, index: u64) {
        let round = self.confirming.take_if(|(expected, _)| *expected == context);
        self.confirmed.extend(round.map(|(_, calls)| (index, calls)));
    }

    /// Removes and returns reads that a store with the entries up to `index` can serve.
    pub(super) fn release(&mut self, index: u64) -> Option<Vec<Call>> {
        self.confirmed.front().filter(|(needed, _)| *needed <= index)?;
        self.confirmed.pop_front().map(|(_, calls)| calls)
    }

    fn lists(&mut self) -> impl Iterator<Item = &mut Vec<Call>> {
        let rounds = self.confirming.iter_mut().chain(&mut self.confirmed);
        rounds.map(|(_, calls)| calls).chain([&mut self.waiting])
    }

    pub(super) fn drop_expired(&mut self, now_us: u64) {
        self.lists().for_each(|calls| calls.retain(|call| now_us < call.deadline_us));
    }

    /// Returns all calls to their callers, because the leadership has ended.
    pub(super) fn abandon(mut self, io: &mut Io<'_, '_>) {
        self.lists().flatten().for_each(|call| io.decline(call.caller));
    }
}
