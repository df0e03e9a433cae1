//! The client side of the `Status` RPC, as one node calls it on another.

use crate::base::wire::MESSAGE_BYTES_MAX;
use crate::base::wire::v1::admin_client::AdminClient;
use crate::base::wire::v1::{StatusRequest, StatusResponse};
use tonic::Status;
use tonic::transport::Channel;

/// Fetches the status of the peer behind `channel`. The caller applies the timeout.
pub async fn fetch_status(
    channel: Channel,
    request: StatusRequest,
) -> Result<StatusResponse, Status> {
    // The tablets of a large cluster exceed the default limit of gRPC.
    let mut client = AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    Ok(client.status(StatusRequest { knows_splits: true, ..request }).await?.into_inner())
}
