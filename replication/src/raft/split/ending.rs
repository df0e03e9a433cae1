//! Decides when the leader of a tablet that has split proposes the last entry of its group.

use crate::base::ids::{Epoch, NodeId};
use crate::raft::consensus::Consensus;
use crate::raft::consensus::config::{Config, Member};
use crate::raft::io::Io;
use crate::raft::io::message::Message;
use std::collections::BTreeSet;

/// How long a leader waits for a minority that is alive but not ready. It may then need snapshots.
const STRAGGLER_US_MAX: u64 = 3_000_000;
/// A group that has waited this long for its end may wait much longer.
const IMMINENT_US_MAX: u64 = 10_000_000;
/// How long the first drain may block new transactions across tablets. Each further one takes twice
/// as long, up to the maximum.
const DRAIN_US_MIN: u64 = 50_000;
const DRAIN_US_MAX: u64 = 4_000_000;
/// The pause after a drain that has timed out is this many times as long as the drain.
const PAUSE_FACTOR: u64 = 10;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Phase {
    Waiting,
    /// The drain starts when this phase ends.
    Scheduled,
    Draining,
    /// The leader has proposed the end at this time.
    Proposed(u64),
}

#[derive(Debug)]
pub(crate) struct Ending {
    /// The epoch of the split.
    epoch: Epoch,
    started_us: u64,
    /// The voters that have stored that epoch, and have complete data.
    ready: BTreeSet<NodeId>,
    drain_us: u64,
    phase: Phase,
    /// The end of the phase. A wait can take longer.
    until_us: u64,
}

/// Returns whether the group has exactly the replicas with which its children start.
fn is_settled(io: &Io<'_, '_>, consensus: &Consensus, config: &Config) -> bool {
    config.has_voters(io.placement().members().read)
        && config.learners.is_empty()
        && !consensus.has_pending_config()
}

/// Returns how many groups this engine leads before a doubling, if leaders are spread evenly.
fn parents_per_engine(io: &Io<'_, '_>) -> u64 {
    let engine_count = io.cx.cluster.nodes().count() * io.cx.shard.count.max(1);
    u64::from(io.cx.keyspace().settings().tablets.count() / 2) / engine_count as u64
}

impl Ending {
    pub(crate) fn new(epoch: Epoch, now_us: u64) -> Ending {
        Ending {
            epoch,
            started_us: now_us,
            ready: BTreeSet::new(),
            drain_us: DRAIN_US_MIN,
            phase: Phase::Waiting,
            until_us: 0,
        }
    }

    /// Returns whether the group waits for its transactions across tablets.
    pub(crate) fn is_draining(&self) -> bool {
        self.phase == Phase::Draining
    }

    /// Returns whether the group is likely to end soon.
    pub(crate) fn is_imminent(&self, now_us: u64) -> bool {
        self.phase != Phase::Waiting || now_us < self.started_us + IMMINENT_US_MAX
    }

    /// Adjusts the pace of the other groups, because this leadership has ended.
    pub(crate) fn finish(&self, io: &mut Io<'_, '_>) {
        if let Phase::Proposed(since_us) = self.phase {
            io.shared.ending_pace.record(io.now_us() - since_us);
        }
    }

    pub(crate) fn on_ready(&mut self, node: NodeId) {
        self.ready.insert(node);
    }

    /// Asks the voters whether they are ready, and schedules a drain once they are.
    pub(crate) fn tick(&mut self, io: &mut Io<'_, '_>, (consensus, config): (&Consensus, &Config)) {
        self.ready.extend(io.has_saved_split().then_some(io.cx.node));
        let (now_us, is_ready) = (io.now_us(), |it: Member| self.ready.contains(&it.node()));
        let mut has_straggler = false;
        for voter in config.all_voters().filter(|voter| !is_ready(*voter)) {
            has_straggler |= !io.is_suspect(voter);
            io.send(voter.node(), &Message::SplitQuery);
        }
        if self.phase == Phase::Waiting
            && now_us >= self.until_us
            && config.has_majority(is_ready)
            && (!has_straggler || now_us >= self.started_us + STRAGGLER_US_MAX)
            && is_settled(io, consensus, config)
            && consensus.accepts_proposals()
            && let Some(start_us) = io.shared.ending_pace.reserve(now_us, parents_per_engine(io))
        {
            (self.phase, self.until_us) = (Phase::Scheduled, start_us);
            io.wake_after(start_us - now_us);
        }
    }

    /// Starts a scheduled drain if it is due, and returns whether it was.
    pub(crate) fn start_drain(&mut self, io: &mut Io<'_, '_>) -> bool {
        let is_due = self.phase == Phase::Scheduled && io.now_us() >= self.until_us;
        if is_due {
            (self.phase, self.until_us) = (Phase::Draining, io.now_us() + self.drain_us);
            io.wake_after(self.drain_us);
        }
        is_due
    }

    /// Continues a drain, which may time out. Returns the epoch of the split if the caller must
    /// propose the end now.
    pub(crate) fn advance(
        &mut self,
        io: &mut Io<'_, '_>,
        (consensus, config): (&Consensus, &Config),
        is_drained: bool,
    ) -> Option<Epoch> {
        if is_drained && is_settled(io, consensus, config) {
            self.phase = Phase::Proposed(io.now_us());
            return Some(self.epoch);
        }
        if io.now_us() >= self.until_us {
            (self.phase, self.until_us) =
                (Phase::Waiting, io.now_us() + PAUSE_FACTOR * self.drain_us);
            self.drain_us = (2 * self.drain_us).min(DRAIN_US_MAX);
        }
        None
    }
}
