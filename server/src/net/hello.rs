//! The client side of the `Hello` RPC, which returns a node's id, cluster and version.

use super::dial::Dialer;
use crate::base::wire::peer::peer_client::PeerClient;
use crate::base::wire::peer::{HelloRequest, HelloResponse};
use std::time::Duration;
use tonic::Code;

const HELLO_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends `Hello` to the peer port at `address`. On failure, returns a message for the operator.
pub(crate) async fn hello(
    dialer: &Dialer,
    address: &str,
    request: HelloRequest,
) -> std::result::Result<HelloResponse, String> {
    let channel = dialer.dial(address).map_err(|error| error.to_string())?;
    let mut client = PeerClient::new(channel);
    let response = tokio::time::timeout(HELLO_TIMEOUT, client.hello(request)).await;
    match response {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            Err("this is a client port; use the node's peer port, which is usually the next port \
                 number"
                .to_owned())
        }
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err(format!("no response within {} s", HELLO_TIMEOUT.as_secs())),
    }
}
