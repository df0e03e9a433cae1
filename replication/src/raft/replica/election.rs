//! Decides when a follower gives up on its leader and campaigns.
//!
//! An idle group sends a heartbeat only every few seconds. Its followers instead rely on the node's
//! failure detector, and probe the leader when a request or another replica casts doubt on it.
//! Timing affects only availability, never safety.

use crate::raft::consensus::Consensus;
use crate::raft::consensus::config::{Config, Member};
use crate::raft::io::message::Message;
use crate::raft::io::{Io, is_suspect};
use xxhash_rust::xxh3::xxh3_64;

/// A leader that was heard this recently is alive, whatever the failure detector reports.
const RECENT_US: u64 = 500_000;
/// A leader that leaves a probe unanswered for this long is lost.
const PROBE_US_MAX: u64 = 1_000_000;
/// A leader that is silent for this long is probed. It has missed 3 idle heartbeats.
const SILENCE_US_MAX: u64 = 16_000_000;
/// A leader on an impaired node is replaced if it has not handed over the leadership by then.
const HANDOVER_US_MAX: u64 = 700_000;
/// Each replica campaigns this much later than the one before it in the preference list.
const RANK_DELAY_US: u64 = 400_000;
/// The additional delay of a replica that could not serve requests as the leader.
const UNFIT_DELAY_US: u64 = 2_000_000;
/// The bounds of the interval between pre-votes, which grows with each one.
const RETRY_US_MIN: u64 = 100_000;
const RETRY_US_MAX: u64 = 800_000;
/// The time that an election gets before a participant starts another one.
const ELECTION_US: u64 = 1_200_000;
/// The same, for a participant that has refused its vote to a worse candidate that needs it.
const CONTESTED_US: u64 = 200_000;

#[derive(Debug, Default)]
pub(super) struct Election {
    heard_us: u64,
    /// When this replica began to doubt the leader.
    doubted_us: Option<u64>,
    /// No leader seemed alive at the last tick, and none has sent a message since.
    has_lost_leader: bool,
    /// Since when the leader's node is impaired, while a majority of the voters is not.
    impaired_us: Option<u64>,
    campaign_us: Option<u64>,
    retry_us: u64,
    /// Until this time, a new child waits for its parent's leader and does not campaign.
    quiet_until_us: Option<u64>,
    /// The latest term that the timers account for.
    term: u64,
    /// The latest term in which this replica has refused its vote to a worse candidate.
    contested_term: Option<u64>,
}

impl Election {
    /// Starts without a leader in `term`.
    pub(super) fn new(term: u64) -> Election {
        Election { term, ..Election::default() }
    }

    /// Records a message from the leader of `term`.
    pub(super) fn on_leader_heard(&mut self, now_us: u64, term: u64) {
        // A leader that should leave does not postpone the campaign against it.
        if self.impaired_us.is_none() || term != self.term {
            *self = Election::new(term);
        }
        (self.heard_us, self.doubted_us, self.has_lost_leader) = (now_us, None, false);
    }

    /// Records that this replica has not voted for a candidate of `term` with an older log, or with
    /// an equal log and a lower ID. That candidate would vote for this replica.
    pub(super) fn on_worse_candidate(&mut self, term: u64) {
        self.contested_term = Some(term);
    }

    /// Gives the leader of the group's parent time to continue in this group.
    pub(super) fn expect_leader(&mut self, now_us: u64) {
        (self.quiet_until_us, self.campaign_us) = (Some(now_us + RECENT_US), None);
    }

    pub(super) fn expects_leader(&self) -> bool {
        self.quiet_until_us.is_some()
    }

    /// Starts probing the leader, unless it was heard recently.
    pub(super) fn doubt_leader(&mut self, now_us: u64) {
        if now_us >= self.heard_us + RECENT_US {
            self.doubted_us.get_or_insert(now_us);
        }
    }

    pub(super) fn has_lost_leader(&self) -> bool {
        self.has_lost_leader
    }

    /// Returns the leader of a follower, unless it seems to have failed or is too slow to leave.
    pub(super) fn live_leader(&self, io: &Io<'_, '_>, consensus: &Consensus) -> Option<Member> {
        let now_us = io.now_us();
        let is_unanswered = |since_us| now_us >= since_us + PROBE_US_MAX;
        let is_overdue = self.impaired_us.is_some_and(|since| now_us >= since + HANDOVER_US_MAX);
        let leader = consensus.leader().filter(|it| !is_overdue || !io.cx.is_impaired(it.node()));
        leader.filter(|leader| {
            now_us < self.heard_us + RECENT_US
                || !io.is_suspect(*leader) && !self.doubted_us.is_some_and(is_unanswered)
        })
    }

    /// Probes the leader or campaigns if either is due. Returns whether it needs the next tick.
    pub(super) fn tick(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        config: &Config,
        (is_fit, is_durable): (bool, bool),
    ) -> bool {
        let (now_us, id) = (io.now_us(), consensus.id());
        self.quiet_until_us.take_if(|until_us| now_us >= *until_us);
        if now_us >= self.heard_us + SILENCE_US_MAX {
            self.doubt_leader(now_us);
        }
        if let Some(leader) = consensus.leader().filter(|it| !io.is_suspect(*it))
            && self.doubted_us.is_some()
        {
            io.send(leader.node(), &Message::Probe);
        }
        let is_impaired = |member: Member| io.cx.is_impaired(member.node());
        // A pre-vote forgets the leader until its next message, and must not restart the wait.
        let was_impaired = self.impaired_us.is_some() && self.term == consensus.term();
        let should_leave = consensus.leader().map_or(was_impaired, is_impaired)
            && config.has_majority(|it| !is_impaired(it) && !io.is_suspect(it));
        self.impaired_us = should_leave.then(|| self.impaired_us.unwrap_or(now_us));
        self.has_lost_leader = self.live_leader(io, consensus).is_none();
        if !self.has_lost_leader {
            self.campaign_us = None;
            // A change of the failure detector may have arrived while the leader was still recent.
            return self.doubted_us.is_some() || now_us < self.heard_us + RECENT_US || should_leave;
        }
        if !config.is_voter(id) || !config.has_majority(|it| !io.is_suspect(it)) {
            self.campaign_us = None;
            return self.expects_leader();
        }
        let jitter =
            xxh3_64([now_us, id.0, io.range.0.into()].map(u64::to_le_bytes).as_flattened());
        if std::mem::replace(&mut self.term, consensus.term()) < self.term {
            // An election has begun, and its votes must be synced.
            self.campaign_us = Some(now_us + ELECTION_US + jitter % ELECTION_US);
        }
        let may_vote_soon = |it| it != id && !is_impaired(it) && !io.is_suspect(it);
        if self.contested_term.take() == Some(self.term)
            && is_fit
            && !config.has_majority(may_vote_soon)
        {
            let soon_us = now_us + CONTESTED_US + jitter % CONTESTED_US;
            self.campaign_us = self.campaign_us.map(|it| it.min(soon_us));
        }
        let campaign_us = *self.campaign_us.get_or_insert_with(|| {
            let lost = consensus.leader().map(Member::node);
            let rivals = io.placement().members().read.iter().take_while(|it| **it != id.node());
            let rivals = rivals.filter(|it| Some(**it) != lost && !io.cx.is_impaired(**it));
            let rank = rivals.filter(|it| !is_suspect(io.cx, **it)).count();
            let gives_way = !is_fit && !config.has_voters(&[id.node()]);
            self.quiet_until_us.unwrap_or(now_us)
                + rank as u64 * RANK_DELAY_US
                + u64::from(gives_way) * UNFIT_DELAY_US
        });
        if now_us >= campaign_us && is_durable {
            self.retry_us = (2 * self.retry_us).clamp(RETRY_US_MIN, RETRY_US_MAX);
            self.campaign_us = Some(now_us + self.retry_us + jitter % self.retry_us);
            consensus.campaign();
        }
        true
    }
}
