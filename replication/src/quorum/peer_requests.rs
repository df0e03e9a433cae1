//! Retransmits background requests to peers until they get a response or time out.
//!
//! Client reads and writes do not use this table, because they have their own deadlines.

use super::message::{RecordPage, Records, StoreStatus};
use super::timing::RESEND_US;
use crate::base::ids::{NodeId, TabletId};
use crate::protocol::EngineContext;
use crate::version::{Dot, Watermark};
use bytes::Bytes;
use std::collections::BTreeMap;

/// A request times out if no response arrives within this time.
const TIMEOUT_US: u64 = 3_000_000;

/// The activity that receives the response. Numbers are the ids of those activities.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Requester {
    Exchange,
    Hints,
    RoundBegin(u64),
    RoundHandoffCheck(u64),
    RoundSync(u64),
    Copy(u64),
    DiskProbe,
    Source(TabletId),
    HeldCheck(u64),
    Handback(u64),
}

/// The payload of a response message.
#[derive(Debug)]
pub(crate) enum PeerResponse {
    Status(StoreStatus),
    Page(Option<RecordPage>),
    Digests(Vec<u64>, Watermark),
    Difference(Difference),
    RoundBegun(RoundReport),
}

/// The fields of a `Compared` message.
#[derive(Debug)]
pub(crate) struct Difference {
    pub(crate) records: Records,
    pub(crate) missing_keys: Vec<Bytes>,
    pub(crate) until: Option<Bytes>,
    pub(crate) watermark: Watermark,
}

/// The fields of a `RoundBegun` message.
#[derive(Clone, Debug)]
pub(crate) struct RoundReport {
    pub(crate) last_dots: Vec<Dot>,
    pub(crate) wall_ms: u64,
    pub(crate) has_tombstones: bool,
}

/// A request that got its response or timed out.
#[derive(Debug)]
pub(crate) struct CompletedRequest {
    pub(crate) id: u64,
    pub(crate) peer: NodeId,
    pub(crate) requester: Requester,
    /// `None` after a timeout.
    pub(crate) response: Option<PeerResponse>,
}

impl CompletedRequest {
    /// Returns the status, if the response was a `Replicated` message.
    pub(crate) fn status(&self) -> Option<StoreStatus> {
        match self.response {
            Some(PeerResponse::Status(status)) => Some(status),
            _ => None,
        }
    }

    /// Returns true if the peer responded with success.
    pub(crate) fn is_acknowledged(&self) -> bool {
        self.status().is_some_and(StoreStatus::is_stored)
    }
}

#[derive(Debug)]
struct PendingRequest {
    peer: NodeId,
    message: Vec<u8>,
    requester: Requester,
    resend_us: u64,
    deadline_us: u64,
    /// A later deadline, which applies while the peer is reachable.
    extended_deadline_us: u64,
}

/// The background requests in flight, by id.
#[derive(Debug, Default)]
pub(crate) struct PeerRequests {
    pending: BTreeMap<u64, PendingRequest>,
}

impl PeerRequests {
    /// Sends an encoded request and starts tracking it.
    pub(crate) fn send(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: u64,
        peer: NodeId,
        requester: Requester,
        message: Vec<u8>,
    ) {
        cx.send(peer, &message);
        let resend_us = next_resend_us(cx, &message);
        let deadline_us = cx.now.steady_us + TIMEOUT_US;
        let extended_deadline_us = deadline_us;
        let request = PendingRequest {
            peer,
            message,
            requester,
            resend_us,
            deadline_us,
            extended_deadline_us,
        };
        self.pending.insert(id, request);
    }

    /// Matches a response to its request. Returns `None` for a late or duplicate response.
    pub(crate) fn complete(
        &mut self,
        from: NodeId,
        id: u64,
        response: PeerResponse,
    ) -> Option<CompletedRequest> {
        let requester = self.pending.get(&id).filter(|request| request.peer == from)?.requester;
        self.pending.remove(&id);
        Some(CompletedRequest { id, peer: from, requester, response: Some(response) })
    }

    /// Makes the timeouts of a requester's requests start at `start_us`, for reachable peers.
    pub(crate) fn postpone(&mut self, requester: Requester, start_us: u64) {
        let requests = self.pending.values_mut().filter(|it| it.requester == requester);
        requests.for_each(|request| request.extended_deadline_us = start_us + TIMEOUT_US);
    }

    /// Forgets the requests that concern a tablet. A retransmission would carry the new epoch, in
    /// which its tablet number means another range.
    pub(crate) fn on_split(&mut self) {
        self.pending.retain(|_, request| matches!(request.requester, Requester::DiskProbe));
    }

    /// Retransmits the requests that are due, and returns those that have timed out.
    pub(crate) fn tick(&mut self, cx: &mut EngineContext<'_>) -> Vec<CompletedRequest> {
        let now_us = cx.now.steady_us;
        let mut timed_out = Vec::new();
        self.pending.retain(|&id, request| {
            let (peer, requester) = (request.peer, request.requester);
            if request.deadline_us <= now_us
                && (request.extended_deadline_us <= now_us || !cx.is_reachable(peer))
            {
                timed_out.push(CompletedRequest { id, peer, requester, response: None });
                return false;
            }
            if request.resend_us <= now_us {
                request.resend_us = next_resend_us(cx, &request.message);
                cx.send(peer, &request.message);
            }
            true
        });
        timed_out
    }
}

/// Returns when to retransmit a message that is sent now. Each full MiB adds 1/16 s.
fn next_resend_us(cx: &EngineContext<'_>, message: &[u8]) -> u64 {
    let transfer_us = (message.len() as u64 >> 20) * 62_500;
    cx.now.steady_us + RESEND_US + transfer_us + cx.budgets.write_delay_us()
}
