//! Repair rounds: make a tablet equal on all its replicas, so that its tombstones can be purged.
//!
//! ```text
//! BeginRound      each replica reports up to which dot its own writes are stored; W = these dots
//! CheckHandoff    the dots of former replicas that have not handed off are removed from W
//! exchanges       the leader exchanges with each replica, then again with all but the last;
//!                 now every replica holds every write up to W, or a write that replaced it
//! sync            every replica syncs, so that a power failure cannot undo this
//! wait            until no client retries a write that old
//! RaiseWatermark  every replica raises its watermark to W and purges the tombstones below it
//! ```
//!
//! A tablet is a token range, and a dot is the unique version of a write. The tablet's
//! [`Watermark`] covers the writes that all its replicas have received.
//!
//! No clock decides when a tombstone is purged, so a deleted key cannot come back. While a replica
//! is down, no round completes. A long-delayed write is harmless, because it is below the
//! watermark.
//!
//! The first reachable replica of a tablet leads its rounds. If a replica is unreachable, the rest
//! are still made equal, but the watermark does not advance. A shard leads one round at a time.
//! When nothing differs, a round costs 3 short messages and a read of 4096 digests per replica.

use super::pace::{Pace, Workload};
use super::purge::{FinishedPurge, PurgeRequest, Purges};
use super::sloppy_dots::SloppyDots;
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::into_map::IntoMap;
use crate::cluster::Phase;
use crate::membership::SKEW_MAX_MS;
use crate::protocol::EngineContext;
use crate::quorum::exchange_request::{ExchangeOwner, ExchangeRequest};
use crate::quorum::io::Io;
use crate::quorum::message::{Message, Records};
use crate::quorum::peer_requests::{Requester, RoundReport};
use crate::quorum::replica::{JobOwner, Replica};
use crate::version::{Dot, Watermark};
use std::collections::BTreeMap;

#[derive(Debug)]
struct Round {
    /// Distinguishes this round's responses from those of earlier rounds.
    id: u64,
    tablet: TabletId,
    replica_set_epoch: Epoch,
    started_us: u64,
    /// The peers of the remaining exchanges, last one first.
    peers: Vec<NodeId>,
    /// The responses that the current phase still waits for.
    pending_count: usize,
    has_tombstones: bool,
    /// All replicas take part.
    has_all_replicas: bool,
    /// No node outside the replica set has data of the tablet.
    is_handoff_complete: bool,
    /// The watermark that the round establishes if it succeeds.
    watermark: Watermark,
    /// The dots of sloppy writes that it also covers.
    confirmed_sloppy_dots: Option<Watermark>,
    /// The dots of sloppy writes that the replicas reported, which need further proof.
    reported_sloppy_dots: Watermark,
    /// The lowest purge horizon of all replicas.
    purge_horizon_ms: u64,
}

/// A watermark that a round established. It is announced once no client retries a write below it.
#[derive(Debug)]
struct PendingWatermark {
    replica_set_epoch: Epoch,
    due_us: u64,
    request: PurgeRequest,
}

#[derive(Clone, Copy, Debug, Default)]
struct TabletHistory {
    /// When the tablet's latest round ended, successfully or not.
    ended_us: u64,
    /// The expiry limit of the latest announced watermark.
    expired_before_ms: u64,
}

/// The repair rounds that this node leads.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    current: Option<Round>,
    pub(super) pace: Pace,
    history: BTreeMap<TabletId, TabletHistory>,
    /// When each tablet was last equal on all replicas, or when this node became its leader.
    verified_us: BTreeMap<TabletId, u64>,
    /// The replica set epochs for which handoff is known to be complete. It then stays complete.
    handed_off: BTreeMap<TabletId, Epoch>,
    pending_watermarks: BTreeMap<TabletId, PendingWatermark>,
    pub(crate) sloppy_dots: SloppyDots,
    last_tick_us: u64,
    pub(crate) completed_count: u64,
}

impl Rounds {
    /// Discards the current round and the results of earlier ones.
    pub(crate) fn reset(&mut self) {
        *self = Rounds { completed_count: self.completed_count, ..Rounds::default() };
    }

    /// Discards what rounds have established for a tablet, because this replica has lost data.
    pub(super) fn invalidate(&mut self, tablet: TabletId) {
        self.pending_watermarks.remove(&tablet);
        self.current.take_if(|round| round.tablet == tablet);
    }

    /// Returns the longest time since any tablet was verified to be equal on all replicas.
    pub(crate) fn oldest_unverified_ms(&self) -> u64 {
        let ages = self
            .verified_us
            .values()
            .map(|verified_us| self.last_tick_us.saturating_sub(*verified_us));
        ages.max().unwrap_or(0) / 1000
    }

    /// Announces due watermarks, and starts a round for the tablet that has waited longest.
    pub(super) fn tick(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        purges: &mut Purges,
    ) -> Option<ExchangeRequest> {
        let now_us = io.cx.now.steady_us;
        self.last_tick_us = now_us;
        self.announce_due(io, replica, purges);
        if let Some(round) = &self.current {
            if purges.is_awaited(round.tablet, (io.cx.node, round.id)) {
                // The peers walk an index of the same size, and may take 3 times as long.
                let start_us = now_us + 2 * (now_us - round.started_us);
                io.shared.peer_requests.postpone(Requester::RoundBegin(round.id), start_us);
            }
            self.current
                .take_if(|round| io.cx.members(round.tablet).since != round.replica_set_epoch);
            return None;
        }
        if !self.pace.is_due(now_us) {
            return None;
        }
        let led_tablets = io.cx.keyspace().tablets().filter(|(id, tablet)| {
            let replicas = tablet.members().read;
            replicas.contains(&io.cx.node)
                && tablet.phase() == Phase::Settled
                && !replica.tablets.is_rebuilding(*id)
                && replicas.iter().find(|node| io.cx.is_reachable(**node)) == Some(&io.cx.node)
        });
        let led_tablets: Vec<TabletId> = led_tablets.map(|(id, _)| id).collect();
        let owned = led_tablets.iter().filter(|id| io.cx.owns(**id));
        if !owned.clone().eq(self.verified_us.keys()) {
            let verified_us = |id| self.verified_us.get(id).copied().unwrap_or(now_us);
            self.verified_us = owned.map(|id| (*id, verified_us(id))).into_map();
        }
        let workload = Workload {
            tablets: io.cx.keyspace().settings().tablets,
            led_count: led_tablets.len() as u64,
            owned_count: self.verified_us.len() as u64,
            record_count: replica.written_record_count,
            tombstone_count: purges.last_entry_count,
        };
        self.pace.on_due(now_us, workload);
        // Both maps are sorted, so one pass replaces a lookup for each tablet.
        let mut history = self.history.iter().peekable();
        let ended_us = |id: &&TabletId| {
            while history.next_if(|(earlier, _)| earlier < id).is_some() {}
            history.next_if(|(next, _)| next == id).map_or(0, |(_, history)| history.ended_us)
        };
        let tablet = *self.verified_us.keys().min_by_key(ended_us)?;
        self.start(io, replica, purges, tablet)
    }

    fn start(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        purges: &mut Purges,
        tablet: TabletId,
    ) -> Option<ExchangeRequest> {
        let replicas = io.cx.members(tablet);
        let others: Vec<NodeId> =
            replicas.read.iter().copied().filter(|node| *node != io.cx.node).collect();
        let mut peers: Vec<NodeId> =
            others.iter().copied().filter(|node| io.cx.is_reachable(*node)).collect();
        // A watermark needs all replicas. An absent one would treat the writes that it missed as
        // deleted. Hints usually hide that, but they can be lost.
        let has_all_replicas = peers.len() == others.len();
        if has_all_replicas {
            // Records from later peers must reach the earlier ones too.
            peers.extend_from_slice(&others[..others.len().saturating_sub(1)]);
        }
        peers.reverse();
        let (id, watermark) = (io.next_id(), replica.tablets.watermark(tablet));
        self.current = Some(Round {
            id,
            tablet,
            replica_set_epoch: replicas.since,
            started_us: io.cx.now.steady_us,
            peers,
            pending_count: others.len() + 1,
            has_tombstones: false,
            has_all_replicas,
            is_handoff_complete: true,
            watermark: Watermark::NONE,
            confirmed_sloppy_dots: self.sloppy_dots.confirmed(io.cx, tablet, &watermark),
            reported_sloppy_dots: Watermark::NONE,
            purge_horizon_ms: purge_horizon_ms(io.cx),
        });
        if !has_all_replicas {
            return self.next_exchange(io, replica);
        }
        // The leader purges and reports like any other replica.
        let expired_before_ms =
            self.history.get(&tablet).map_or(0, |history| history.expired_before_ms);
        let waiter = Some((io.cx.node, id));
        let request = PurgeRequest {
            expired_before_ms,
            waiter,
            ..PurgeRequest::new(tablet, watermark.clone())
        };
        purges.request(io, replica, request);
        for node in others {
            let watermark = watermark.clone();
            let message = |id| Message::BeginRound { id, tablet, watermark, expired_before_ms };
            io.request(node, Requester::RoundBegin(id), message);
        }
        None
    }

    /// Handles a replica's response to `BeginRound`. `None` fails the round.
    pub(super) fn on_report(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        report: Option<RoundReport>,
    ) -> Option<ExchangeRequest> {
        let round = self.current.as_mut().filter(|round| round.id == id)?;
        let Some(report) = report else {
            self.finish(io.cx, false);
            return None;
        };
        for dot in report.last_dots {
            match dot.is_sloppy() {
                true => round.reported_sloppy_dots.raise(dot),
                false => round.watermark.raise(dot),
            }
        }
        round.purge_horizon_ms = round.purge_horizon_ms.min(report.wall_ms);
        round.has_tombstones |= report.has_tombstones;
        round.pending_count -= 1;
        if round.pending_count > 0 {
            return None;
        }
        let sloppy_dots = std::mem::take(&mut round.reported_sloppy_dots);
        if !replica.tablets.watermark(round.tablet).covers_all(&sloppy_dots) {
            self.sloppy_dots.propose(io.cx, round.tablet, sloppy_dots);
        }
        self.check_handoffs(io, replica)
    }

    /// Asks nodes outside the replica set whether they have handed off the tablet. A former replica
    /// may hold the only copy of its writes, so until then they do not count as seen by all.
    fn check_handoffs(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
    ) -> Option<ExchangeRequest> {
        let round = self.current.as_mut()?;
        let (id, tablet, replicas) = (round.id, round.tablet, io.cx.members(round.tablet));
        let has_written = |node| round.watermark.dots().any(|dot| dot.incarnation.node == node);
        // Before a purge, any node may still hold the deleted values. Removed nodes are ignored.
        let asks_all = round.has_tombstones
            && !self.pending_watermarks.contains_key(&tablet)
            && self.handed_off.get(&tablet) != Some(&round.replica_set_epoch);
        let nodes = io.cx.cluster.nodes().map(|node| node.id);
        let nodes =
            nodes.filter(|node| !replicas.contains(*node) && (asks_all || has_written(*node)));
        let (reachable, unreachable): (Vec<NodeId>, Vec<NodeId>) =
            nodes.partition(|node| io.cx.is_reachable(*node));
        round.is_handoff_complete = unreachable.is_empty();
        unreachable.into_iter().for_each(|node| round.watermark.remove_node(node));
        round.pending_count = reachable.len();
        if reachable.is_empty() {
            return self.next_exchange(io, replica);
        }
        for node in reachable {
            let message = |id| Message::CheckHandoff { id, tablet };
            io.request(node, Requester::RoundHandoffCheck(id), message);
        }
        None
    }

    pub(super) fn on_handoff_checked(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        node: NodeId,
        has_handed_off: bool,
    ) -> Option<ExchangeRequest> {
        let round = self.current.as_mut().filter(|round| round.id == id)?;
        if !has_handed_off {
            round.is_handoff_complete = false;
            round.watermark.remove_node(node);
        }
        round.pending_count -= 1;
        if round.pending_count == 0 { self.next_exchange(io, replica) } else { None }
    }

    /// Returns the next exchange. After the last one, syncs the replicas or ends the round.
    fn next_exchange(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
    ) -> Option<ExchangeRequest> {
        let round = self.current.as_mut()?;
        let (id, tablet) = (round.id, round.tablet);
        if let Some(peer) = round.peers.pop() {
            return Some(ExchangeRequest { tablet, peer, owner: ExchangeOwner::Round(id) });
        }
        if !round.has_all_replicas
            || !round.has_tombstones
            || self.pending_watermarks.contains_key(&tablet)
        {
            self.finish(io.cx, true);
            return None;
        }
        let replicas = io.cx.members(tablet);
        round.pending_count = replicas.all().count();
        for node in replicas.all() {
            if node == io.cx.node {
                replica.sync(io, JobOwner::RoundSync(id));
            } else {
                let message = |id| Message::replicate_synced(id, Records::new());
                io.request(node, Requester::RoundSync(id), message);
            }
        }
        None
    }

    pub(super) fn on_exchanged(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        is_equal: bool,
    ) -> Option<ExchangeRequest> {
        self.current.as_ref().filter(|round| round.id == id)?;
        if is_equal {
            return self.next_exchange(io, replica);
        }
        self.finish(io.cx, false);
        None
    }

    pub(super) fn on_synced(&mut self, cx: &EngineContext<'_>, id: u64, is_synced: bool) {
        let Some(round) = self.current.as_mut().filter(|round| round.id == id) else { return };
        round.pending_count -= 1;
        if !is_synced || round.pending_count == 0 {
            self.finish(cx, is_synced);
        }
    }

    fn finish(&mut self, cx: &EngineContext<'_>, has_succeeded: bool) {
        let Some(round) = self.current.take() else { return };
        let Round { tablet, replica_set_epoch, mut watermark, is_handoff_complete, .. } = round;
        watermark.merge(&round.confirmed_sloppy_dots.unwrap_or_default());
        let now_us = cx.now.steady_us;
        self.pace.on_finished(now_us);
        // A failed tablet also moves to the back of the queue.
        self.history.entry(tablet).or_default().ended_us = now_us;
        if !has_succeeded || !round.has_all_replicas {
            return;
        }
        self.verified_us.insert(tablet, now_us);
        self.completed_count += 1;
        if !round.has_tombstones || self.pending_watermarks.contains_key(&tablet) {
            return;
        }
        if is_handoff_complete {
            self.handed_off.insert(tablet, replica_set_epoch);
        }
        let expired_before_ms = round.purge_horizon_ms.saturating_sub(SKEW_MAX_MS);
        let request = PurgeRequest {
            tablet,
            watermark,
            expired_before_ms,
            is_handoff_complete,
            waiter: None,
        };
        let due_us = now_us + u64::from(cx.keyspace().settings().retry_ms) * 1000;
        self.pending_watermarks
            .insert(tablet, PendingWatermark { replica_set_epoch, due_us, request });
    }

    /// Sends the watermarks whose delay has passed to all replicas.
    fn announce_due(&mut self, io: &mut Io<'_, '_>, replica: &mut Replica, purges: &mut Purges) {
        let due = self
            .pending_watermarks
            .iter()
            .filter(|(_, pending)| pending.due_us <= io.cx.now.steady_us);
        for tablet in due.map(|(tablet, _)| *tablet).collect::<Vec<TabletId>>() {
            let replicas = io.cx.members(tablet);
            let pending = self
                .pending_watermarks
                .remove(&tablet)
                .filter(|it| it.replica_set_epoch == replicas.since);
            let Some(PendingWatermark { request, .. }) = pending else { continue };
            let PurgeRequest { expired_before_ms, is_handoff_complete, .. } = request;
            self.history.entry(tablet).or_default().expired_before_ms = expired_before_ms;
            let watermark = request.watermark.clone();
            let message = Message::RaiseWatermark {
                tablet,
                watermark,
                expired_before_ms,
                is_handoff_complete,
            };
            let message = message.encode();
            for node in replicas.all() {
                if node != io.cx.node {
                    io.cx.send(node, &message);
                }
            }
            purges.request(io, replica, request);
        }
    }
}

/// Builds this replica's response to `BeginRound`.
///
/// It is sent after the purge, so that trees do not differ merely by purged tombstones.
/// `first_unstored` is the first dot assigned by this node that peers may receive although it is
/// not stored here.
pub(super) fn report(
    cx: &EngineContext<'_>,
    replica: &Replica,
    purge: &FinishedPurge,
    first_unstored: Option<Dot>,
) -> RoundReport {
    let previous = |dot: Dot| Dot { counter: dot.counter - 1, ..dot };
    let local_dot = replica.last_stored_dot(cx.identity);
    let local_dot = local_dot
        .map(|local_dot| first_unstored.map_or(local_dot, |dot| local_dot.min(previous(dot))));
    let last_dots =
        local_dot.into_iter().chain(replica.tablets.foreign_dots(purge.tablet)).collect();
    RoundReport { last_dots, wall_ms: purge_horizon_ms(cx), has_tombstones: purge.has_tombstones }
}

/// Returns this replica's limit for purging expired values. A round uses the lowest of all.
fn purge_horizon_ms(cx: &EngineContext<'_>) -> u64 {
    cx.peers.purge_horizon_ms(cx.now.steady_us, cx.now.wall_us)
}
