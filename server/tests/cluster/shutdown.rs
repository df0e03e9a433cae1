//! Tests the graceful shutdown of a node under load.

use super::node::NodeProcess;
use std::collections::BTreeSet;
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::{PutRequest, WriteResponse};

#[test]
fn shutdown_under_load_keeps_exactly_the_acknowledged_writes() {
    let mut node = NodeProcess::start(&[]);
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let address = node.client_address.clone();
    let writers: Vec<_> = (0..16)
        .map(|writer| {
            let address = address.clone();
            runtime.spawn(async move {
                let mut client = KvClient::connect(format!("http://{address}")).await.unwrap();
                let mut acknowledged = Vec::new();
                for number in 0_u32.. {
                    let key = format!("{writer}:{number}");
                    let put = PutRequest {
                        key: key.clone().into(),
                        value: "ring".into(),
                        ..PutRequest::default()
                    };
                    match client.put(put).await {
                        Ok(response) => {
                            let WriteResponse { replicas, .. } = response.into_inner();
                            assert_eq!(replicas, 1);
                            acknowledged.push(key);
                        }
                        Err(status) => {
                            // While the node drains, it rejects calls with a reason. Afterwards,
                            // the connection closes before the call is accepted.
                            let is_closed = std::error::Error::source(&status).is_some();
                            assert!(!status.details().is_empty() || is_closed, "{status:?}");
                            return acknowledged;
                        }
                    }
                }
                acknowledged
            })
        })
        .collect();
    while node.cli_ok(&["scan", "-n", "100"]).lines().count() < 100 {}
    assert!(node.stop());
    let acknowledged: BTreeSet<String> =
        writers.into_iter().flat_map(|writer| runtime.block_on(writer).unwrap()).collect();
    node.launch();
    let stored = node.cli_ok(&["scan"]);
    let stored: BTreeSet<String> =
        stored.lines().map(|line| line.trim_end_matches(" = ring").to_owned()).collect();
    assert!(acknowledged.len() >= 100);
    // Every acknowledged write is stored, and no unacknowledged one is.
    assert_eq!(stored, acknowledged);
}
