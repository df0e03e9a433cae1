//! The client side of the `Hello` RPC, which returns a node's id, cluster and version.

use super::dial::Dialer;
use crate::base::wire::peer::peer_client::PeerClient;
use crate::base::wire::peer::{HelloRequest, HelloResponse};
use std::error::Error as _;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Status};

const HELLO_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends `Hello` to the peer port at `address`. On failure, returns a message for the operator.
pub async fn hello(
    dialer: &Dialer,
    address: &str,
    request: HelloRequest,
) -> std::result::Result<HelloResponse, String> {
    let channel = dialer.dial(address).map_err(|error| error.to_string())?;
    hello_on(channel, request).await.map_err(|status| describe_failure(&status))
}

/// Sends `Hello` over `channel`, with a timeout.
pub async fn hello_on(
    channel: Channel,
    request: HelloRequest,
) -> std::result::Result<HelloResponse, Status> {
    match tokio::time::timeout(HELLO_TIMEOUT, PeerClient::new(channel).hello(request)).await {
        Ok(response) => Ok(response?.into_inner()),
        Err(_) => Err(Status::deadline_exceeded(format!(
            "no response within {} s",
            HELLO_TIMEOUT.as_secs()
        ))),
    }
}

/// Describes the failure of a call to a peer port by its innermost cause, such as "Connection
/// refused".
pub fn describe_failure(status: &Status) -> String {
    if status.code() == Code::Unimplemented {
        return "this is a client port; use the node's peer port, which is usually the next port \
                number"
            .to_owned();
    }
    let innermost = std::iter::successors(status.source(), |error| (*error).source()).last();
    innermost.map_or_else(|| status.message().to_owned(), ToString::to_string)
}
