//! Faults that are aimed at the messages of transactions across tablets.
//!
//! | message | targeted fault | what it exposes |
//! | --- | --- | --- |
//! | a commit | its prepare and then the commit arrive again | a commit that applies twice |
//! | a commit | it is lost for a while, and witnesses use its partitions | missing locks |
//! | a commit | it is lost, and its sender or its receiver crashes | state that only a leader has |
//! | a vote | it is late, so that an older transaction wounds the attempt | a late commit |
//! | a vote | a deposed leader also gets it, before the commit | an abort without authority |

use super::event::RaftEvent;
use super::faults::count;
use crate::base::ids::NodeId;
use crate::node::Input;
use crate::raft::inspect::{CommitStep, commit_step};
use crate::sim::Fault;
use crate::sim::run::{SimEvent, Simulation};
use crate::version::OperationId;
use bytes::Bytes;
use std::collections::BTreeMap;

/// The least time between crashes, in which the cluster makes progress.
const CRASH_PAUSE_US: u64 = 3_000_000;

#[derive(Debug, Default)]
pub(super) struct CommitFaults {
    /// The prepares that each node has received for an operation.
    prepares: BTreeMap<(OperationId, NodeId), Vec<Bytes>>,
    /// Until when the commits of an operation are lost.
    lost_until_us: BTreeMap<OperationId, u64>,
    /// When the deposed leader resumes, and the votes that it then receives.
    resume_us: u64,
    votes: Vec<(NodeId, Bytes)>,
    next_crash_us: u64,
    /// The number of inquiries that have arrived, and of those that wound an attempt.
    pub(super) inquiry_count: u64,
    pub(super) wound_count: u64,
}

impl CommitFaults {
    /// Inspects the next event. Returns true if it was a message, and has been removed.
    pub(super) fn intercept(&mut self, sim: &mut Simulation<'_>) -> bool {
        let Some((&(at_us, id), &SimEvent::Deliver(from, to, ref message))) =
            sim.queue.first_key_value()
        else {
            return false;
        };
        let Some((operation, step)) = commit_step(message) else { return false };
        let (message, rate) = (message.clone(), sim.plan.ambushes);
        sim.now_us = at_us;
        sim.log_event(|| format!("{step:?} of operation {} from {from} to {to}", operation.0));
        let mut is_removed = false;
        match step {
            CommitStep::Prepare => self.prepares.entry((operation, to)).or_default().push(message),
            CommitStep::Vote if at_us < self.resume_us && self.resume_us < at_us + 500_000 => {
                self.votes.push((from, message));
                self.lost_until_us.insert(operation, self.resume_us + 20_000);
            }
            CommitStep::Vote if sim.random.per_mille(rate) => {
                let delay_us = sim.random.below(150_000);
                sim.schedule(delay_us, SimEvent::Deliver(from, to, message));
                count(sim, "vote delayed");
                is_removed = true;
            }
            CommitStep::Commit => {
                if sim.random.per_mille(2 * rate) && !self.lost_until_us.contains_key(&operation) {
                    self.lose_commit(sim, operation, [from, to]);
                }
                is_removed = self.lost_until_us.get(&operation).is_some_and(|it| at_us < *it);
                if !is_removed && sim.random.per_mille(3 * rate) {
                    self.repeat(sim, operation, (from, to, message));
                }
            }
            CommitStep::Inquiry => self.inquiry_count += 1,
            CommitStep::Wound => self.wound_count += 1,
            CommitStep::Vote | CommitStep::Other => {}
        }
        is_removed && sim.queue.remove(&(at_us, id)).is_some()
    }

    fn lose_commit(&mut self, sim: &mut Simulation<'_>, operation: OperationId, ends: [NodeId; 2]) {
        let mut duration_us = 100_000 << sim.random.below(4);
        let loses_power = sim.plan.faults.contains(&Fault::PowerLoss);
        if (loses_power || sim.plan.faults.contains(&Fault::Kill))
            && sim.now_us >= self.next_crash_us
        {
            let victim = sim.random.below(2) as usize;
            sim.crash(ends[victim], loses_power);
            let delay_us = 10_000 << sim.random.below(9);
            sim.schedule(delay_us, SimEvent::Start(ends[victim]));
            count(sim, ["coordinator killed", "participant killed"][victim]);
            self.next_crash_us = sim.now_us + CRASH_PAUSE_US;
            duration_us += delay_us;
        }
        self.lost_until_us.insert(operation, sim.now_us + duration_us);
        sim.schedule(duration_us - 80_000, SimEvent::Raft(RaftEvent::Contend(operation.0)));
        count(sim, "commit lost");
    }

    /// The commit must arrive after the second intent is logged, and before the coordinator has
    /// aborted that. Several prepares are therefore each followed by it at another distance.
    fn repeat(
        &mut self,
        sim: &mut Simulation<'_>,
        operation: OperationId,
        (from, to, commit): (NodeId, NodeId, Bytes),
    ) {
        let Some(prepares) = self.prepares.remove(&(operation, to)) else { return };
        for prepare in prepares.iter().cycle().take(4) {
            let (delay_us, distance_us) =
                (sim.random.below(400_000), 2000 + sim.random.below(8000));
            sim.schedule(delay_us, SimEvent::Deliver(from, to, prepare.clone()));
            sim.schedule(delay_us + distance_us, SimEvent::Deliver(from, to, commit.clone()));
        }
        count(sim, "prepare duplicated");
    }

    /// Starts collecting votes for a deposed leader that resumes at this time.
    pub(super) fn await_deposed(&mut self, resume_us: u64) {
        self.resume_us = resume_us;
    }

    /// Delivers the collected votes to the deposed `leader`, and lets it respond.
    pub(super) fn on_resumed(&mut self, sim: &mut Simulation<'_>, leader: NodeId) {
        for (from, message) in self.votes.drain(..).filter(|(from, _)| *from != leader) {
            sim.network.cut_links.remove(&(leader, from));
            sim.step(leader, Input::Message { from, message });
            count(sim, "vote sent to a deposed leader");
        }
    }
}
