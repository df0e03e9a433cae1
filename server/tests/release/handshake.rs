//! A node of every release accepts the handshake of the working tree.
//!
//! The rolling upgrade joins nodes in both directions, with the released binaries.

use crate::process::{ServerProcess, free_addresses};
use tonic::client::Grpc;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

/// The fields of the released message on which other nodes decide.
#[derive(prost::Message)]
struct HelloResponse {
    #[prost(string, tag = "4")]
    version: String,
    #[prost(uint32, tag = "8")]
    protocol: u32,
}

/// The peer protocol of 0.3.0. Its nodes refuse their newest features while a peer reports less.
const RELEASED_PROTOCOL: u32 = 6;

/// The binaries of 0.1.0 and 0.2.0 accept 0.0 to 0.2, and that of 0.3.0 accepts 0.1 to 0.3.
fn is_accepted_by_the_releases(version: &str) -> bool {
    matches!(version.split('.').collect::<Vec<_>>()[..], ["0", "1" | "2", ..])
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
    assert!(hello.protocol >= RELEASED_PROTOCOL, "Hello reports protocol {}", hello.protocol);
    // Operators still see the product version.
    assert_eq!(node.status()["nodes"][0]["version"], env!("CARGO_PKG_VERSION"));
}
