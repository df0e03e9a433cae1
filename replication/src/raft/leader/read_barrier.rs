//! Linearizable reads with ReadIndex (Ongaro, "Consensus: Bridging Theory and Practice", 2014,
//! section 6.4). One round confirms the leadership for all reads that preceded it. There are no
//! leases, so no read depends on a clock.
//!
//! A round normally consists of [claims](crate::raft::io::confirmation), which many groups send
//! together. It uses the group's own heartbeats if a live voter runs 0.2.0, or if it is slow:
//! heartbeats are repeated, and make a deposed leader step down.

use crate::base::planted::{Bug, planted};
use crate::cluster::Feature;
use crate::raft::consensus::Consensus;
use crate::raft::consensus::config::{Config, Member};
use crate::raft::io::confirmation::Claim;
use crate::raft::io::{Call, Io, ROUND_TOKEN};
use smallvec::SmallVec;
use std::collections::VecDeque;

/// A round of claims that is this old at a tick also gets heartbeats.
const CLAIMS_US_MAX: u64 = 20_000;

type Calls = SmallVec<[Call; 1]>;

#[derive(Debug)]
struct Round {
    /// No other round of the group has it, or a late response could confirm this one.
    context: u64,
    /// The commit index after the last of `calls` had arrived.
    index: u64,
    started_us: u64,
    has_heartbeats: bool,
    /// The members whose claims have held.
    confirmers: SmallVec<[Member; 2]>,
    calls: Calls,
}

#[derive(Debug, Default)]
pub(super) struct ReadBarrier {
    /// The reads for the next round.
    waiting: Calls,
    confirming: Option<Round>,
    /// Reads that may start once the log is applied up to their index.
    confirmed: VecDeque<(u64, Call)>,
}

impl ReadBarrier {
    pub(super) fn submit(&mut self, call: Call) {
        self.waiting.push(call);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.confirming.is_none() && self.confirmed.is_empty()
    }

    /// Returns whether a round waits for the responses to heartbeats.
    pub(super) fn needs_heartbeats(&self) -> bool {
        self.confirming.as_ref().is_some_and(|round| round.has_heartbeats)
    }

    /// Starts a round if reads are waiting. The leader must have committed an entry of its term.
    #[inline]
    pub(super) fn advance(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        config: &Config,
    ) {
        match &mut self.confirming {
            _ if self.waiting.is_empty() => {}
            None => self.start_round(io, consensus, config),
            // The claims have yet to be sent, so they also follow these reads.
            Some(round) if io.shared.round.id == Some(round.context) && !round.has_heartbeats => {
                round.index = consensus.committed();
                round.calls.extend(self.waiting.drain(..));
            }
            Some(_) => {}
        }
    }

    #[inline(never)]
    fn start_round(&mut self, io: &mut Io<'_, '_>, consensus: &mut Consensus, config: &Config) {
        let (id, term) = (consensus.id(), consensus.term());
        let others = || config.all_voters().filter(|member| *member != id);
        let needs_heartbeats =
            |node| !io.cx.peers.supports(node, Feature::Batches) && io.cx.is_reachable(node);
        let has_heartbeats = config.has_voters(&[id.node()])
            || others().any(|member| needs_heartbeats(member.node()));
        let context = match io.shared.round.id.filter(|_| !has_heartbeats) {
            _ if planted(Bug::RaftStaleReadIndex) => 1,
            Some(open) => open,
            None => io.shared.next_id(),
        };
        if has_heartbeats {
            consensus.confirm_leadership(context);
        } else {
            if io.shared.round.id.replace(context).is_none() {
                io.cx.wake_after(0, ROUND_TOKEN);
            }
            for member in
                others().filter(|member| io.cx.peers.supports(member.node(), Feature::Batches))
            {
                io.shared.round.add(Claim { range: io.range, term, member });
            }
        }
        self.confirming = Some(Round {
            context,
            index: consensus.committed(),
            started_us: io.now_us(),
            has_heartbeats,
            confirmers: SmallVec::new(),
            calls: std::mem::take(&mut self.waiting),
        });
    }

    /// Counts the claim about `member` that has held in the round `context`.
    pub(super) fn on_claim_held(
        &mut self,
        context: u64,
        member: Member,
        id: Member,
        config: &Config,
    ) {
        let Some(round) = self.confirming.as_mut().filter(|it| it.context == context) else {
            return;
        };
        if !round.confirmers.contains(&member) {
            round.confirmers.push(member);
        }
        if config.has_majority(|it| it == id || round.confirmers.contains(&it)) {
            let index = round.index;
            self.on_confirmed(context, index);
        }
    }

    /// Ends the round `context`, which a majority has confirmed.
    pub(super) fn on_confirmed(&mut self, context: u64, index: u64) {
        if let Some(round) = self.confirming.take_if(|round| round.context == context) {
            round.calls.into_iter().for_each(|call| self.confirmed.push_back((index, call)));
        }
    }

    /// Removes and returns a read that a store with the entries up to `index` can serve.
    #[inline]
    pub(super) fn release(&mut self, index: u64) -> Option<Call> {
        self.confirmed.front().filter(|(needed, _)| *needed <= index)?;
        self.confirmed.pop_front().map(|(_, call)| call)
    }

    /// Drops the reads that are out of time, and adds heartbeats to a slow round.
    pub(super) fn tick(&mut self, now_us: u64, consensus: &mut Consensus) {
        if self.is_idle() {
            return;
        }
        self.waiting.retain(|call| now_us < call.deadline_us);
        self.confirmed.retain(|(_, call)| now_us < call.deadline_us);
        let Some(round) = &mut self.confirming else { return };
        round.calls.retain(|call| now_us < call.deadline_us);
        if !round.has_heartbeats && now_us >= round.started_us + CLAIMS_US_MAX {
            round.has_heartbeats = true;
            consensus.confirm_leadership(round.context);
        }
    }

    pub(super) fn into_calls(self) -> impl Iterator<Item = Call> {
        let confirming = self.confirming.into_iter().flat_map(|round| round.calls);
        let confirmed = self.confirmed.into_iter().map(|(_, call)| call);
        confirming.chain(confirmed).chain(self.waiting)
    }
}
