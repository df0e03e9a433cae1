//! Delivers the result of a write to its origin: a client, a peer or the deferred write queue.

use super::deferred::DeferredWrites;
use crate::base::ids::NodeId;
use crate::protocol::{EngineContext, RequestId};
use crate::quorum::io::Io;
use crate::quorum::message::Message;
use crate::request::{RequestError, Response, Write};
use crate::version::OperationId;

/// Where a write came from.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Origin {
    /// A client of this node.
    Client(RequestId),
    /// A client of this node that sent a [group](crate::request::Request::Group).
    Group(RequestId),
    /// A node that forwarded the write, with the id of its message.
    Peer(NodeId, u64),
    /// This node's queue of deferred writes.
    Deferred(OperationId),
}

impl Origin {
    pub(super) fn client(self) -> Option<RequestId> {
        if let Origin::Client(client) | Origin::Group(client) = self { Some(client) } else { None }
    }
}

/// Sends responses. It owns the deferred write queue, which is one of their destinations.
#[derive(Debug, Default)]
pub(super) struct Responder {
    pub(super) deferred: DeferredWrites,
    /// Clients understand [`RequestError::UnknownNoSpace`].
    pub(super) reports_full_disks: bool,
}

impl Responder {
    #[inline(always)]
    pub(super) fn respond(&mut self, io: &mut Io<'_, '_>, origin: Origin, response: Response) {
        match origin {
            Origin::Client(client) | Origin::Group(client) => io.cx.send_response(client, response),
            Origin::Peer(node, id) => respond_to_peer(io.cx, node, id, response),
            Origin::Deferred(operation) => {
                self.deferred.on_attempt_finished(io, operation, &response)
            }
        }
    }

    pub(super) fn fail(&mut self, io: &mut Io<'_, '_>, origin: Origin, error: RequestError) {
        self.respond(io, origin, Response::Error(error));
    }

    /// Rejects one attempt of a write. A client's retry gets an unknown outcome instead, because an
    /// earlier attempt may have succeeded.
    pub(super) fn reject_attempt(
        &mut self,
        io: &mut Io<'_, '_>,
        origin: Origin,
        write: &Write,
        error: RequestError,
    ) {
        let error = match origin {
            Origin::Client(_) if write.age_ms.is_some() && !is_final(&error) => self
                .unknown_outcome(
                    origin,
                    write.operation,
                    0,
                    matches!(error, RequestError::NoSpace),
                ),
            // A forwarding node needs the real error to decide whether to try another replica.
            _ => error,
        };
        self.fail(io, origin, error);
    }

    /// Returns the error for an unknown outcome. The error names full disks as the cause if
    /// `is_disk_full` is set and `origin` understands that variant.
    pub(super) fn unknown_outcome(
        &self,
        origin: Origin,
        operation: OperationId,
        acknowledged: u8,
        is_disk_full: bool,
    ) -> RequestError {
        if is_disk_full && self.reports_full_disks && origin.client().is_some() {
            RequestError::UnknownNoSpace { operation, acknowledged }
        } else {
            RequestError::Unknown { operation, acknowledged }
        }
    }
}

/// Returns true for errors that are reported unchanged even if an earlier attempt may have
/// succeeded. `Forgotten` means that the retry can no longer be deduplicated.
pub(super) fn is_final(error: &RequestError) -> bool {
    matches!(error, RequestError::Forgotten | RequestError::Invalid { .. })
}

fn respond_to_peer(cx: &mut EngineContext<'_>, node: NodeId, id: u64, response: Response) {
    let message = match response.substitute_count() {
        0 => Message::Forwarded { id, response },
        substitute_count => Message::ForwardedSloppy { id, response, substitute_count },
    };
    cx.send_all([node], |bytes| message.encode_to(bytes));
}
