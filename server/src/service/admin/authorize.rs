//! The permission check of the services that run on both the client port and the peer port.

use tonic::{Request, Status};
use treering_dataplane::net::tokens::{Right, Tokens};
use treering_dataplane::service::convert::response::{denial_error, to_status};

/// Checks that the caller has the cluster-wide permission `right`. The peer port allows only reads.
/// If `tokens` is `None`, token authentication is disabled.
pub(super) fn authorize_cluster_call<T>(
    tokens: Option<&Tokens>,
    is_peer_port: bool,
    request: &Request<T>,
    right: Right,
) -> Result<(), Status> {
    if is_peer_port && right != Right::Read {
        return Err(Status::permission_denied(
            "this call is not available on the peer port; connect to the client port",
        ));
    }
    let Some(tokens) = tokens else { return Ok(()) };
    let allowed = tokens.grant(request.metadata()).and_then(|grant| grant.check(right, None));
    allowed.map_err(|denial| to_status(denial_error(&denial)))
}
