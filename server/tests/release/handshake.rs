//! A node of either release can join through a node of the working tree.
//!
//! The unit tests of `check_version` cover the other direction, and the rolling upgrade runs both
//! with the released binaries.

use crate::process::{ServerProcess, free_addresses};
use tonic::client::Grpc;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

/// The field of the released message on which a joining node decides.
#[derive(prost::Message)]
struct HelloResponse {
    #[prost(string, tag = "4")]
    version: String,
}

/// The rule of both released binaries, which know themselves as 0.1.0: the major versions are
/// equal, and the minor versions differ by at most 1.
fn is_accepted_by_the_releases(version: &str) -> bool {
    matches!(version.split('.').collect::<Vec<_>>()[..], ["0", "0" | "1" | "2", ..])
}

#[tokio::test]
async fn released_nodes_accept_the_version_in_hello() {
    let (directory, addresses) = (tempfile::tempdir().unwrap(), free_addresses());
    let mut node = ServerProcess::spawn(
        ServerProcess::serve_command(directory.path(), &addresses),
        &addresses[0],
    );
    node.wait_until_serving();

    let endpoint = Endpoint::new(format!("http://{}", addresses[1])).unwrap();
    let mut peer = Grpc::new(endpoint.connect().await.unwrap());
    peer.ready().await.unwrap();
    let path = "/treering.peer.v1.Peer/Hello".parse().unwrap();
    let codec = ProstCodec::<(), HelloResponse>::default();
    let hello = peer.unary(tonic::Request::new(()), path, codec).await.unwrap().into_inner();
    assert!(is_accepted_by_the_releases(&hello.version), "Hello reports {}", hello.version);
    // Operators still see the product version.
    assert_eq!(node.status()["nodes"][0]["version"], env!("CARGO_PKG_VERSION"));
}
