//! Coordinates reads: asks as many replicas as the level requires, merges their records, and
//! repairs stale replicas before it responds.
//!
//! Usually only the nearest replica returns the records, and the others return a digest of their
//! versions. If all digests match, every replica that was asked holds the result. In any other case
//! the read fetches the records from all of them. A scan asks for digests once its page has
//! arrived, so that they cover exactly the same keys.
//!
//! Repairing first makes reads monotonic. A value that was returned once is stored on a majority,
//! which every later majority intersects (Attiya, Bar-Noy and Dolev, "Sharing Memory Robustly in
//! Message-Passing Systems", 1995). Any replica that stores the result counts, even one that was
//! not read, so a replica that cannot write does not fail reads.
//!
//! While a tablet (a token range) migrates, the next read may use the other replica set: some nodes
//! do not know of the switch, and new replicas may have copied before the value arrived. So the
//! result must reach the level in both sets, like a write. It usually has, because the sets mostly
//! overlap.
//!
//! A sloppy read asks substitutes only if too few replicas are available. It then guarantees none
//! of this, and repairs nothing: the handback does that.

use super::pending_read::{Fanout, PendingRead, ReadOwner};
use super::replica_order::ReplicaOrders;
use super::skipping::{PartitionScan, ScannedWindow};
use crate::base::id_table::IdTable;
use crate::base::ids::{NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::base::token::Tablets;
use crate::cluster::Feature;
use crate::protocol::{EngineContext, RequestId};
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::level;
use crate::quorum::limits::OVERLOADED;
use crate::quorum::message::{Message, RecordPage, StoreStatus};
use crate::quorum::records::{DecodedRecords, encode};
use crate::quorum::replica::held_read::{held_page_of, read_held_call};
use crate::quorum::replica::local_read::{LocalPage, LocalRead};
use crate::quorum::replica::{Job, JobOwner, Replica};
use crate::quorum::timing::RESEND_US;
use crate::quorum::wire::put_fetch_digest;
use crate::request::{Level, Read, ReadTarget, RequestError, Response};
use crate::storage::{StoreRequest, StoreResult};
use bytes::Bytes;

/// The result of a read on behalf of a write, or of a scan of a partition with tombstones. Other
/// reads are answered directly.
#[derive(Debug)]
pub(super) enum ReadOutcome {
    PreRead { write_id: u64, records: DecodedRecords },
    Lookup { write_id: u64, records: DecodedRecords, holders: Vec<NodeId> },
    Failed { write_id: u64, error: RequestError },
    Scanned(Box<ScannedWindow>),
}

/// The continuation of a store call for the local replica's part of the read `id`.
#[derive(Debug)]
pub(crate) enum ReadCall {
    /// Reads the local records.
    Read { id: u64, read: LocalRead },
    /// Reads the records that this node holds as a substitute.
    ReadHeld { id: u64, keys: Vec<Bytes>, is_reverse: bool },
    /// Waits until the records that were read are synced.
    Sync { id: u64, page: RecordPage },
}

/// The reads that this node is coordinating, by id.
#[derive(Debug, Default)]
pub(super) struct Reads {
    pending: IdTable<PendingRead>,
    pub(super) calls: StoreCalls<ReadCall>,
    orders: ReplicaOrders,
    pub(super) repair_count: u64,
    pub(super) mismatch_count: u64,
}

impl Reads {
    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.pending.contains_key(&id)
    }

    pub(super) fn waiting_clients(&self) -> impl Iterator<Item = RequestId> {
        self.pending.values().filter_map(|pending| match pending.owner {
            ReadOwner::Client(client) => Some(client),
            _ => None,
        })
    }

    pub(super) fn start(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &Replica,
        (owner, read): (ReadOwner, Read),
        is_sloppy: bool,
        scan: Option<Box<PartitionScan>>,
    ) -> Option<ReadOutcome> {
        let tablet = match check(io.cx, &read, is_sloppy) {
            Ok(tablet) => tablet,
            Err(error) => return report_error(io.cx, owner, error),
        };
        let (id, skips_local) = (io.next_id(), replica.tablets.is_rebuilding(tablet));
        let pending = self
            .pending
            .insert_with(id, || PendingRead::new(io.cx, owner, read, tablet, is_sloppy));
        pending.scan = scan;
        pending.choose_method(io.cx);
        pending.schedule_hedge(io.cx);
        if !pending.assign_substitutes(io.cx, skips_local) {
            let can_respond =
                |node| io.cx.is_reachable(node) && !(skips_local && node == io.cx.node);
            let error = unavailable_error(io.cx.members(tablet).read, can_respond);
            return self.fail(io.cx, id, error);
        }
        self.fetch(io, replica, id, Fanout::Minimal);
        None
    }

    /// Requests records or digests from replicas.
    fn fetch(&mut self, io: &mut Io<'_, '_>, replica: &Replica, id: u64, fanout: Fanout) {
        let Some(pending) = self.pending.get_mut(&id) else { return };
        let skips_local = replica.tablets.is_rebuilding(pending.tablet);
        if fanout != Fanout::Minimal {
            pending.assign_substitutes(io.cx, skips_local);
        }
        let targets = pending.select_targets(io.cx, &mut self.orders, fanout, skips_local);
        if pending.uses_digests && !pending.can_use_digests(io.cx, fanout, &targets) {
            return self.fetch_records(io, replica, id, fanout);
        }
        for &node in &targets {
            let is_first = !pending.asked.contains(&node);
            let is_substitute = pending.substitutes.contains(node);
            let send = |cx: &mut EngineContext<'_>, message: Message| {
                cx.send_all([node], |bytes| message.encode_to(bytes));
            };
            if pending.uses_digests && !pending.asked.is_empty() {
                if let Some(key) = pending.read.only_key() {
                    io.cx.send_all([node], |bytes| put_fetch_digest(bytes, id, key));
                } else {
                    let Some(target) = pending.digest_target() else { return };
                    send(io.cx, Message::FetchDigest { id, target });
                }
            } else if node != io.cx.node {
                let target = pending.target_for(io.cx, node);
                match is_substitute {
                    true => send(io.cx, Message::FetchHeld { id, target }),
                    false => send(io.cx, Message::Fetch { id, target }),
                }
            } else if is_first && is_substitute {
                let (keys, call) = read_held_call(io.cx, &pending.read.target);
                let is_reverse = pending.read.target.is_reverse();
                self.calls.issue(io, ReadCall::ReadHeld { id, keys, is_reverse }, call);
            } else if is_first {
                let read = LocalRead::new(pending.read.target.duplicate());
                let call = read.call(io.cx);
                self.calls.issue(io, ReadCall::Read { id, read }, call);
            }
            if is_first {
                pending.asked.push(node);
            }
        }
    }

    /// Makes a read that uses digests request the records instead.
    fn fetch_records(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &Replica,
        mut id: u64,
        fanout: Fanout,
    ) {
        let Some(mut pending) = self.pending.remove(&id) else { return };
        if pending.stop_digests() {
            id = io.next_id();
        }
        if fanout == Fanout::Minimal {
            pending.schedule_hedge(io.cx);
        }
        self.pending.insert(id, pending);
        self.fetch(io, replica, id, fanout);
    }

    /// Returns the tablet whose records a store call reads.
    pub(super) fn tablet_of_call(&self, token: u64) -> Option<TabletId> {
        match self.calls.get(token)? {
            ReadCall::Read { id, .. } => Some(self.pending.get(id)?.tablet),
            ReadCall::ReadHeld { .. } | ReadCall::Sync { .. } => None,
        }
    }

    pub(super) fn on_store_reply(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        call: ReadCall,
        reply: StoreResult,
    ) -> Option<ReadOutcome> {
        let (id, page) = match call {
            ReadCall::Read { id, mut read } => {
                read.count(io.cx, &reply);
                let level = self.pending.get(&id)?.read.level;
                match read.on_reply(reply) {
                    LocalPage::Repeat => {
                        let call = read.call(io.cx);
                        self.calls.issue(io, ReadCall::Read { id, read }, call);
                        return None;
                    }
                    // Above level `ONE`, a value that was read must survive a power failure.
                    LocalPage::Done(Some(page))
                        if level != Level::ONE && replica.has_unsynced(&page.0) =>
                    {
                        self.calls.issue(io, ReadCall::Sync { id, page }, StoreRequest::sync());
                        return None;
                    }
                    LocalPage::Done(page) => (id, page),
                }
            }
            ReadCall::ReadHeld { id, keys, is_reverse } => {
                (id, held_page_of(&keys, is_reverse, reply))
            }
            ReadCall::Sync { id, page } => (id, reply.is_ok().then_some(page)),
        };
        self.on_response(io, replica, id, io.cx.node, page)
    }

    /// Handles a replica's records. `None` means that it could not read them.
    pub(super) fn on_response(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        node: NodeId,
        page: Option<RecordPage>,
    ) -> Option<ReadOutcome> {
        let pending = self.pending.get_mut(&id)?;
        let is_expected = io.cx.members(pending.tablet).read.contains(&node)
            || pending.substitutes.contains(node);
        let is_expected =
            is_expected && (!pending.uses_digests || pending.asked.first() == Some(&node));
        if !is_expected || pending.has_responded(node) || pending.merged.is_some() {
            return None;
        }
        let Some(page) = page else {
            // Skip replicas that were asked, or two failing ones would be retried in a tight loop.
            self.fetch(io, replica, id, Fanout::Unasked);
            return None;
        };
        if !pending.add_response(node, page) {
            return self.fail(io.cx, id, OVERLOADED);
        }
        if pending.uses_digests && matches!(pending.read.target, ReadTarget::Span { .. }) {
            pending.schedule_hedge(io.cx);
            self.fetch(io, replica, id, Fanout::Minimal);
        }
        self.merge_if_enough(io, replica, id)
    }

    /// Handles a replica's digest. `None` means that it has other records, or could not read them.
    pub(super) fn on_digest(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        node: NodeId,
        digest: Option<u64>,
    ) -> Option<ReadOutcome> {
        let pending = self.pending.get_mut(&id)?;
        let is_expected = pending.uses_digests && pending.asked.get(1..)?.contains(&node);
        if !is_expected || pending.has_responded(node) || pending.merged.is_some() {
            return None;
        }
        let Some(digest) = digest else {
            self.mismatch_count += 1;
            let fanout = pending.fanout_after_mismatch(1);
            self.fetch_records(io, replica, id, fanout);
            return None;
        };
        pending.add_digest(node, digest);
        self.merge_if_enough(io, replica, id)
    }

    /// Merges the responses once there are enough, and repairs the replicas that are stale.
    fn merge_if_enough(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
    ) -> Option<ReadOutcome> {
        let pending = self.pending.get_mut(&id)?;
        if !pending.has_enough_responses(io.cx) {
            return None;
        }
        let Some(mut stale) = pending.merge(io.cx) else {
            // The record passed its replica's checksums, so the coordinator cannot repair it.
            let detail = "a stored record is corrupt and cannot be decoded".to_owned();
            return self.fail(io.cx, id, RequestError::StoreFailed { detail });
        };
        if pending.uses_digests {
            if pending.digests_match() {
                return self.finish(io.cx, id);
            }
            self.mismatch_count += 1;
            let fanout = pending.fanout_after_mismatch(0);
            self.fetch_records(io, replica, id, fanout);
            return None;
        }
        pending.schedule_resend(io.cx, RESEND_US);
        if pending.substitute_count() > 0 {
            return self.finish(io.cx, id);
        }
        let records = &pending.merged.as_ref()?.records;
        let is_level_one = pending.read.level == Level::ONE;
        let needs_no_quorum =
            is_level_one || records.is_empty() || matches!(pending.owner, ReadOwner::PreRead(_));
        if stale.is_empty() && (needs_no_quorum || pending.is_replicated(io.cx)) {
            return self.finish(io.cx, id);
        }
        let replicas = io.cx.members(pending.tablet);
        if !is_level_one && replicas.write_sets().nth(1).is_some() {
            // Only a migration requires writing to replicas that were not read.
            let unread = replicas.all().filter(|node| !pending.has_responded(*node));
            stale.extend(unread.map(|node| (node, records.clone())));
        }
        self.repair_count += 1;
        let outcome = self.repair(io, replica, id, stale);
        if planted(Bug::ReadRepairNotAwaited) {
            return outcome.or_else(|| self.finish(io.cx, id));
        }
        outcome
    }

    /// Writes records to stale replicas. They are synced, so that every later read finds them.
    fn repair(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        stale: Vec<(NodeId, DecodedRecords)>,
    ) -> Option<ReadOutcome> {
        let mut outcome = None;
        for (node, records) in stale {
            if node != io.cx.node {
                let message = Message::replicate_synced(id, encode(&records));
                io.cx.send_all([node], |bytes| message.encode_to(bytes));
                continue;
            }
            let job = Job::merge(records, true);
            if replica.submit(io, JobOwner::ReadRepair(id), job).is_err() {
                outcome = self.on_repaired(io.cx, id, node, StoreStatus::Failed);
            }
        }
        outcome
    }

    pub(super) fn on_repaired(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: u64,
        node: NodeId,
        status: StoreStatus,
    ) -> Option<ReadOutcome> {
        let pending = self.pending.get_mut(&id)?;
        if status.is_stored() && !pending.holders.contains(&node) {
            pending.holders.push(node);
        }
        let is_done = pending.merged.is_some() && pending.is_replicated(cx);
        if is_done { self.finish(cx, id) } else { None }
    }

    /// Delivers the merged result, unless it has to wait for the cluster time.
    fn finish(&mut self, cx: &mut EngineContext<'_>, id: u64) -> Option<ReadOutcome> {
        let pending = self.pending.get_mut(&id)?;
        let now_ms = cluster_time_ms(cx);
        if now_ms.is_none() && pending.depends_on_time() {
            pending.awaits_time = true;
            return None;
        }
        let outcome = pending.merged.take().and_then(|merged| match pending.owner {
            ReadOwner::Client(client) => {
                let page = pending.build_page(cx, &merged, now_ms.unwrap_or(0));
                if pending.scan.is_none() && merged.records.len() > page.entries.len() {
                    pending.scan = PartitionScan::new(cx, client, &pending.read, pending.is_sloppy);
                }
                if let Some(scan) = pending.scan.take() {
                    let scanned = ScannedWindow { scan, merged, page };
                    return Some(ReadOutcome::Scanned(Box::new(scanned)));
                }
                cx.send_response(client, Response::Read(page));
                None
            }
            ReadOwner::PreRead(write_id) => {
                Some(ReadOutcome::PreRead { write_id, records: merged.records })
            }
            ReadOwner::Lookup(write_id) => {
                let (records, holders) = (merged.records, pending.holders.to_vec());
                Some(ReadOutcome::Lookup { write_id, records, holders })
            }
        });
        self.pending.discard(&id);
        outcome
    }

    fn fail(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: u64,
        error: RequestError,
    ) -> Option<ReadOutcome> {
        let owner = self.pending.remove(&id)?.owner;
        report_error(cx, owner, error)
    }

    /// Finishes the reads that were waiting for the cluster time, if it is known by now.
    pub(super) fn finish_awaiting_time(&mut self, cx: &mut EngineContext<'_>) -> Vec<ReadOutcome> {
        if cluster_time_ms(cx).is_none() {
            return Vec::new();
        }
        let ids = self.pending.matching_ids(|pending| pending.awaits_time);
        ids.into_iter().filter_map(|id| self.finish(cx, id)).collect()
    }

    /// Returns the reads for which [`Self::on_timer`] has something to do.
    pub(super) fn due_ids(&self, now_us: u64) -> Vec<u64> {
        self.pending.matching_ids(|pending| pending.resend_us.min(pending.deadline_us) <= now_us)
    }

    /// Times out a read, or retransmits its fetches or repairs.
    pub(super) fn on_timer(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
    ) -> Option<ReadOutcome> {
        let pending = self.pending.get_mut(&id)?;
        if pending.deadline_us <= io.cx.now.steady_us {
            let error = RequestError::TimedOut { heard: pending.response_count() };
            return self.fail(io.cx, id, error);
        }
        pending.schedule_resend(io.cx, RESEND_US);
        if pending.awaits_time {
            return None;
        }
        let Some(merged) = &pending.merged else {
            self.fetch(io, replica, id, Fanout::Unanswered);
            return self.merge_if_enough(io, replica, id);
        };
        // Any replica can complete the quorum, including one that was not read.
        let stale =
            io.cx.members(pending.tablet).all().filter(|node| !pending.holders.contains(node));
        let stale = stale.map(|node| (node, merged.records.clone())).collect();
        self.repair(io, replica, id, stale)
    }

    /// Assigns each read its new tablet, and fails those that span several.
    pub(super) fn on_split(&mut self, cx: &mut EngineContext<'_>) {
        for id in self.pending.matching_ids(|_| true) {
            let Some(pending) = self.pending.get_mut(&id) else { continue };
            match single_tablet(cx, &pending.read.target) {
                Ok(tablet) => pending.tablet = tablet,
                // There is no outcome, because the read for a write stays within one partition.
                Err(error) => drop(self.fail(cx, id, error)),
            }
        }
    }

    /// Restarts the reads whose replica set has changed.
    pub(super) fn on_cluster_changed(&mut self, io: &mut Io<'_, '_>, replica: &Replica) {
        for old_id in self.pending.matching_ids(|pending| {
            io.cx.members(pending.tablet).since != pending.replica_set_epoch
        }) {
            let Some(mut pending) = self.pending.remove(&old_id) else { continue };
            pending.reset(io.cx);
            // A new id keeps late responses of the old replicas from counting.
            let id = io.next_id();
            self.pending.insert(id, pending);
            self.fetch(io, replica, id, Fanout::Minimal);
        }
    }

    /// Stops counting the local replica for a tablet whose records are being dropped.
    pub(super) fn discard_local_holder(&mut self, cx: &EngineContext<'_>, tablet: TabletId) {
        for pending in self.pending.values_mut().filter(|pending| pending.tablet == tablet) {
            pending.holders.retain(|holder| *holder != cx.node);
        }
    }
}

/// Returns the tablet of a read, or an error if it is invalid or its replicas cannot serve it.
fn check(cx: &EngineContext<'_>, read: &Read, is_sloppy: bool) -> Result<TabletId, RequestError> {
    let tablet = single_tablet(cx, &read.target)?;
    let replicas = cx.members(tablet).read;
    level::check(read.level, replicas)?;
    let is_upgraded = |node| !cx.peers.lacks(node, Feature::Digests);
    if read.target.is_reverse() && !replicas.iter().copied().all(is_upgraded) {
        if !level::is_satisfied(cx, read.level, replicas, is_upgraded) {
            return Err(RequestError::invalid(Feature::Digests.refusal()));
        }
        let can_respond = |node| is_upgraded(node) && cx.is_reachable(node);
        if !is_sloppy && !level::is_satisfied(cx, read.level, replicas, can_respond) {
            return Err(unavailable_error(replicas, can_respond));
        }
    }
    Ok(tablet)
}

fn unavailable_error(replicas: &[NodeId], can_respond: impl Fn(NodeId) -> bool) -> RequestError {
    let reachable = replicas.iter().filter(|node| can_respond(**node)).count() as u8;
    RequestError::Unavailable { reachable, members: replicas.len() as u8 }
}

fn report_error(
    cx: &mut EngineContext<'_>,
    owner: ReadOwner,
    error: RequestError,
) -> Option<ReadOutcome> {
    match owner {
        ReadOwner::Client(client) => {
            cx.respond_error(client, error);
            None
        }
        ReadOwner::PreRead(write_id) | ReadOwner::Lookup(write_id) => {
            Some(ReadOutcome::Failed { write_id, error })
        }
    }
}

/// Returns the tablet that contains all of `target`.
fn single_tablet(cx: &EngineContext<'_>, target: &ReadTarget) -> Result<TabletId, RequestError> {
    let keyspace = cx.keyspace();
    match tablet_within(keyspace.settings().tablets, target) {
        Some(tablet) => Ok(tablet),
        None if tablet_within(keyspace.first_tablets(), target).is_some() => {
            Err(RequestError::Split)
        }
        None => Err(RequestError::invalid("a read must target keys or a span within one tablet")),
    }
}

#[inline]
fn tablet_within(tablets: Tablets, target: &ReadTarget) -> Option<TabletId> {
    let (first, is_within) = match target {
        ReadTarget::Keys(keys) => {
            let first = tablets.of(keys.first()?.token());
            (first, keys.iter().all(|key| tablets.of(key.token()) == first))
        }
        ReadTarget::Span { span, .. } => {
            let first = tablets.of(span.first_token());
            (first, tablets.of(span.last_token()) == first)
        }
    };
    (is_within || planted(Bug::WideReadServed)).then_some(first)
}

fn cluster_time_ms(cx: &EngineContext<'_>) -> Option<u64> {
    let wall_us = cx.peers.cluster_time().wall_us(cx.now.steady_us, cx.now.wall_us)?;
    Some(wall_us / 1000)
}
