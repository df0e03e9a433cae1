//! Moves a group towards the cluster state: changes its members, reports the changes, and hands
//! the leadership to the preferred replica.

use crate::base::planted::{Bug, planted};
use crate::cluster::{GROUP, Phase};
use crate::raft::consensus::Consensus;
use crate::raft::consensus::config::{Config, Member};
use crate::raft::io::Io;
use crate::raft::state::layout::encode_state;
use std::collections::BTreeMap;

/// A follower counts as responsive for this long after its last response.
const RESPONSIVE_US: u64 = 1_000_000;
/// A follower counts as caught up if it lacks at most this many entries, or only those of the last
/// 2 ticks. A distant follower of a busy group always lacks more.
const LAG_COUNT_MAX: u64 = 64;
/// Writes wait during a transfer, so one that takes longer is aborted.
const TRANSFER_US_MAX: u64 = 500_000;
/// The delay before a leader's first transfer, and before each further one.
const FIRST_TRANSFER_US: u64 = 500_000;
const NEXT_TRANSFER_US: u64 = 3_000_000;
/// The delay between the transfers of a leader that is unfit.
const URGENT_TRANSFER_US: u64 = 700_000;
const REPORT_INTERVAL_US: u64 = 500_000;

/// What a follower has reported with a response, and when.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FollowerStatus {
    pub(crate) at_us: u64,
    pub(crate) declines_leadership: bool,
    pub(crate) is_disk_full: bool,
}

#[derive(Debug)]
pub(crate) struct Steward {
    /// The last response of each follower.
    responses: BTreeMap<Member, FollowerStatus>,
    /// A response of this term has reported a full disk. Otherwise none needs to be looked up.
    had_full_follower: bool,
    /// Another voter is alive and has not declined the leadership.
    pub(super) has_successor: bool,
    transfer_started_us: u64,
    next_transfer_us: u64,
    next_report_us: u64,
    /// An index at or after the entry with the current configuration.
    config_index: u64,
    /// The commit indexes at the last 3 ticks, oldest first.
    recent_commits: [u64; 3],
}

/// Returns whether `member` is a follower that has acknowledged the log up to `index`.
fn has_matched(consensus: &Consensus, member: Member, index: u64) -> bool {
    consensus.followers().any(|it| it.member == member && it.matched >= index)
}

impl Steward {
    pub(super) fn new(now_us: u64, start_index: u64) -> Steward {
        Steward {
            responses: BTreeMap::new(),
            had_full_follower: false,
            has_successor: true,
            transfer_started_us: 0,
            next_transfer_us: now_us + FIRST_TRANSFER_US,
            next_report_us: 0,
            config_index: start_index,
            recent_commits: [start_index; 3],
        }
    }

    /// Samples the commit index. Call it on every tick.
    pub(super) fn note_commit(&mut self, index: u64) {
        self.recent_commits = [self.recent_commits[1], self.recent_commits[2], index];
    }

    /// Returns the index that a follower must have reached to count as caught up.
    fn caught_up_index(&self, consensus: &Consensus) -> u64 {
        consensus.committed().saturating_sub(LAG_COUNT_MAX).min(self.recent_commits[0])
    }

    pub(super) fn on_response(&mut self, from: Member, status: FollowerStatus) {
        self.responses.insert(from, status);
        self.had_full_follower |= status.is_disk_full;
    }

    /// Returns whether a disk is full, and no majority of the voters is known to have room.
    pub(crate) fn lacks_room(&self, io: &Io<'_, '_>, id: Member, config: &Config) -> bool {
        let has_room = |member| match self.responses.get(&member) {
            _ if member == id => !io.shared.disk.is_full(),
            response => response.is_some_and(|it| !it.is_disk_full) && !io.is_suspect(member),
        };
        let has_full_follower = || self.responses.values().any(|it| it.is_disk_full);
        (io.shared.disk.is_full() || self.had_full_follower && has_full_follower())
            && !config.has_majority(has_room)
    }

    /// Returns whether the disk of `member` is full, and it need not spend its reserve on the log:
    /// a majority has room, or is active while `member` has fallen behind.
    pub(crate) fn can_skip(
        &self,
        io: &Io<'_, '_>,
        consensus: &Consensus,
        config: &Config,
        member: Member,
    ) -> bool {
        let is_active = |it| self.is_active(io, consensus, it);
        let index = self.caught_up_index(consensus);
        let is_behind =
            || consensus.followers().any(|it| it.member == member && it.matched < index);
        self.had_full_follower
            && self.responses.get(&member).is_some_and(|it| it.is_disk_full)
            && (!self.lacks_room(io, consensus.id(), config)
                || is_behind() && config.has_majority(is_active))
    }

    /// Returns whether `member` is this leader, or is active and has intact data.
    pub(super) fn is_healthy(
        &self,
        io: &Io<'_, '_>,
        consensus: &Consensus,
        member: Member,
    ) -> bool {
        self.is_active(io, consensus, member)
            && !self.responses.get(&member).is_some_and(|it| it.declines_leadership)
    }

    /// Returns whether `member` is this leader, or is responsive and caught up.
    fn is_active(&self, io: &Io<'_, '_>, consensus: &Consensus, member: Member) -> bool {
        member == consensus.id()
            || self.responses.get(&member).is_some_and(|it| io.now_us() < it.at_us + RESPONSIVE_US)
                && has_matched(
                    consensus,
                    member,
                    self.caught_up_index(consensus).max(self.config_index),
                )
    }

    /// Starts or aborts a transfer of the leadership. Returns whether one is in progress.
    pub(super) fn place_leader(
        &mut self,
        io: &Io<'_, '_>,
        consensus: &mut Consensus,
        config: &Config,
        (is_intact, ends_soon): (bool, bool),
    ) -> bool {
        let (now_us, id) = (io.now_us(), consensus.id());
        self.has_successor = config.voters.iter().any(|it| {
            *it != id
                && !io.is_suspect(*it)
                && !self.responses.get(it).is_some_and(|it| it.declines_leadership)
        });
        if consensus.is_transferring() {
            if now_us >= self.transfer_started_us + TRANSFER_US_MAX {
                consensus.abort_transfer();
            }
            return true;
        }
        let is_fit = is_intact && !io.is_impaired();
        let voter_on = |node: &_| config.voters.iter().copied().find(|it| it.node() == *node);
        let replicas = io.placement().members();
        // A group that is about to end would make its writes wait twice in a row.
        if is_fit && ends_soon && replicas.read.contains(&id.node()) {
            return false;
        }
        let preferred =
            replicas.read.iter().filter_map(voter_on).chain(config.voters.iter().copied());
        let mut candidates = preferred
            .filter(|it| if *it == id { is_fit } else { !io.cx.is_impaired(it.node()) })
            .filter(|it| self.is_healthy(io, consensus, *it));
        let target = match is_intact {
            true => candidates.next(),
            // A follower that is behind may need a snapshot, which a corrupt leader cannot send.
            false => {
                candidates.min_by_key(|it| !has_matched(consensus, *it, consensus.committed()))
            }
        };
        let Some(target) = target else { return self.has_successor };
        let is_urgent = !is_fit && now_us >= self.transfer_started_us + URGENT_TRANSFER_US;
        if target != id
            && consensus.accepts_proposals()
            && (is_urgent || now_us >= self.next_transfer_us)
        {
            (self.transfer_started_us, self.next_transfer_us) = (now_us, now_us + NEXT_TRANSFER_US);
            consensus.transfer_leadership(target);
        }
        target != id
    }

    /// Proposes the next configuration, or reports that the last one is in place. Returns whether
    /// the tablet's move still needs this leader.
    pub(super) fn change_members(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        config: &Config,
    ) -> bool {
        let (tablet, id) = (io.placement(), consensus.id());
        let replicas = tablet.members();
        let is_switched = tablet.phase() == Phase::Switched;
        let next = config.next(tablet);
        let skips_change = planted(Bug::RaftSettledEarly) && is_switched;
        if let Some(next) = next.filter(|_| !skips_change) {
            // The group must stay available, and its leader must stay a voter.
            let is_safe = next.is_voter(id)
                && (next.voters == config.voters
                    || next.has_majority(|it| self.is_active(io, consensus, it)));
            if is_safe && !consensus.has_pending_config() && consensus.accepts_proposals() {
                io.shared.counters.config_changes += 1;
                self.config_index = consensus.propose(true, encode_state(&next));
                self.responses.retain(|member, _| next.contains(*member));
            }
            return true;
        }
        if !is_switched && !io.cx.keyspace().awaits_group(io.tablet) {
            return false;
        }
        // The old replicas will delete their logs. The new ones must know by then that they no
        // longer need their votes.
        let knows_config = |member| {
            let mut followers = consensus.followers();
            member == id
                || followers.any(|it| it.member == member && it.committed >= self.config_index)
        };
        // A deposed leader may have the same voters from before the tablet moved away and back.
        let is_done = config.epoch >= replicas.since
            && config.has_voters(replicas.read)
            && !consensus.has_pending_config()
            && config.has_majority(knows_config);
        if (is_done || skips_change) && io.now_us() >= self.next_report_us {
            self.next_report_us = io.now_us() + REPORT_INTERVAL_US;
            io.report(GROUP, replicas.since);
        }
        true
    }
}
