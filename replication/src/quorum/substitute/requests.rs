//! Serves the `Hold`, `FetchHeld` and `HandBack` requests of peers.

use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::protocol::EngineContext;
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::message::{HoldTerms, Message, Records, StoreStatus};
use crate::quorum::records::{self, tablet_of};
use crate::quorum::replica::held_read::{held_page_of, read_held_call};
use crate::quorum::replica::incoming::records_with_siblings;
use crate::quorum::replica::{HeldEntry, HeldJob, Job, JobOwner, Replica};
use crate::request::ReadTarget;
use crate::storage::StoreResult;
use crate::version::Record;
use bytes::Bytes;

/// The fields of a `Hold` message.
#[derive(Debug)]
pub(crate) struct HoldRequest {
    pub(crate) id: u64,
    pub(crate) records: Records,
    pub(crate) terms: HoldTerms,
    pub(crate) is_synced: bool,
    pub(crate) is_blind: bool,
}

/// Starts storing a coordinator's records as a substitute, or refuses. Drops a malformed request.
pub(crate) fn on_hold(
    io: &mut Io<'_, '_>,
    replica: &mut Replica,
    peer: NodeId,
    request: HoldRequest,
) {
    let HoldRequest { id, records, terms, is_synced, is_blind } = request;
    let Some((first_key, _)) = records.first() else { return };
    let is_valid = are_in_tablet(io.cx, &records, tablet_of(io.cx, first_key));
    let Some(records) = records::decode(&records).filter(|_| is_valid) else { return };
    if let Some(status) = replica.held.reason_to_refuse(io.cx) {
        return acknowledge_hold(io.cx, peer, id, status, &[]);
    }
    let job = HeldJob::Store(Job::merge(records, is_synced), terms);
    replica.held.submit(io, JobOwner::Hold { peer, id, is_blind }, job);
}

/// Responds to a `Hold`. The response lists the siblings in `records`.
pub(crate) fn acknowledge_hold(
    cx: &mut EngineContext<'_>,
    peer: NodeId,
    id: u64,
    status: StoreStatus,
    records: &[(Bytes, Record)],
) {
    let siblings = records_with_siblings(records);
    cx.send(peer, &Message::Held { id, status, siblings }.encode());
}

/// The continuation of the store call that serves the `FetchHeld` request `id` of `peer`.
#[derive(Debug)]
pub(crate) struct HeldFetch {
    peer: NodeId,
    id: u64,
    keys: Vec<Bytes>,
    is_reverse: bool,
}

impl HeldFetch {
    pub(crate) fn start(
        io: &mut Io<'_, '_>,
        calls: &mut StoreCalls<HeldFetch>,
        (peer, id): (NodeId, u64),
        target: &ReadTarget,
    ) {
        let (keys, call) = read_held_call(io.cx, target);
        calls.issue(io, HeldFetch { peer, id, keys, is_reverse: target.is_reverse() }, call);
    }

    pub(crate) fn respond(self, cx: &mut EngineContext<'_>, reply: StoreResult) {
        let page = held_page_of(&self.keys, self.is_reverse, reply);
        cx.send(self.peer, &Message::Fetched { id: self.id, page }.encode());
    }
}

/// Starts merging a substitute's entries into the local replica. Returns false if it cannot.
///
/// Only a complete replica accepts them. One that is still copying the tablet lacks its watermark,
/// and would store values that were deleted and purged long ago.
pub(crate) fn accept_handback(
    io: &mut Io<'_, '_>,
    replica: &mut Replica,
    owner: JobOwner,
    (tablet, epoch): (TabletId, Epoch),
    entries: &Records,
) -> bool {
    if !replica.tablets.can_adopt_watermark(io.cx, tablet, epoch)
        || !are_in_tablet(io.cx, entries, tablet)
    {
        return false;
    }
    let decode = |(key, entry): &(Bytes, Bytes)| Some((key.clone(), HeldEntry::decode(entry)?));
    let Some(entries) = entries.iter().map(decode).collect() else { return false };
    replica.submit(io, owner, Job::HandBack { entries }).is_ok()
}

fn are_in_tablet(cx: &EngineContext<'_>, records: &Records, tablet: TabletId) -> bool {
    records.iter().all(|(key, _)| tablet_of(cx, key) == tablet)
}
