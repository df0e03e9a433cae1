//! What clients see of a node that was paused.

use super::formation::start_nodes;
use super::node::NodeProcess;
use super::three_nodes::block_on;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use treering_client::proto::kv_client::KvClient;
use treering_client::proto::pipe_request::Operation;
use treering_client::proto::{GetRequest, PipeRequest};

fn get(keyspace: &str) -> GetRequest {
    GetRequest { keyspace: keyspace.into(), key: "oak".into(), ..GetRequest::default() }
}

#[test]
fn calls_that_are_cancelled_during_a_pause_leave_the_connection_open() {
    let node = NodeProcess::start(&[]);
    block_on(async {
        let client = KvClient::connect(format!("http://{}", node.client_address)).await.unwrap();
        let (requests, receiver) = mpsc::channel(1);
        let mut pipe = client.clone().pipe(ReceiverStream::new(receiver)).await.unwrap();
        node.signal(libc::SIGSTOP);
        let calls = (0..500).map(async |_| client.clone().get(get("")).await);
        tokio::time::timeout(Duration::from_millis(300), join_all(calls)).await.unwrap_err();
        // The connection sends the resets meanwhile.
        tokio::time::sleep(Duration::from_millis(100)).await;
        node.signal(libc::SIGCONT);
        let operation = Some(Operation::Get(get("")));
        requests.send(PipeRequest { id: 7, operation, extended_operation: None }).await.unwrap();
        assert_eq!(pipe.get_mut().message().await.unwrap().unwrap().id, 7);
    });
}

#[test]
#[ignore = "ci"]
fn node_without_a_majority_never_reports_a_keyspace_as_absent() {
    let nodes = start_nodes(3, &[]);
    let (others, stale) = (&nodes[..2], &nodes[2]);
    let code = |keyspace| {
        block_on(async {
            let client = KvClient::connect(format!("http://{}", stale.client_address)).await;
            client.unwrap().get(get(keyspace)).await.unwrap_err().code()
        })
    };
    assert_eq!(code("forest"), Code::NotFound);
    // The node cannot tell their pause from one of its own, in which they created the keyspace.
    others.iter().for_each(|node| node.signal(libc::SIGSTOP));
    assert_eq!(code("forest"), Code::Unavailable);
    others.iter().for_each(|node| node.signal(libc::SIGCONT));
}
