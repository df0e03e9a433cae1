//! Admission control and memory limits.
//!
//! The tests count outcomes and read the peak RSS of the nodes. `bench/scenarios` measures
//! goodput and latency.

use super::clock;
use super::node::NodeProcess;
use super::three_nodes::block_on;
use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::pipe_request::Operation;
use treering_server::base::wire::v1::pipe_response::Outcome;
use treering_server::base::wire::v1::{
    ErrorReason, GetRequest, KeyRef, MultiGetRequest, Mutation, PipeRequest, PutRequest,
    ReadOptions, ScanRequest, WriteOptions, WriteRequest,
};

const MIB: usize = 1 << 20;
const MEMORY_FLAGS: [&str; 4] = ["--memory", "256MiB", "--threads", "2"];
/// 1.5 times the `--memory` setting.
const PEAK_MIB_MAX: usize = 384;

fn start_cluster() -> Vec<NodeProcess> {
    let mut nodes = vec![NodeProcess::start(&MEMORY_FLAGS)];
    for _ in 0..2 {
        nodes.push(NodeProcess::start(
            &[&MEMORY_FLAGS[..], &["--join", &nodes[0].peer_address]].concat(),
        ));
    }
    nodes[0].wait_for_rebalancing();
    nodes
}

fn endpoint(node: &NodeProcess) -> Endpoint {
    Endpoint::from_shared(format!("http://{}", node.client_address)).unwrap()
}

async fn connect_to(endpoint: Endpoint) -> KvClient<Channel> {
    KvClient::new(endpoint.connect().await.unwrap()).max_decoding_message_size(64 * MIB)
}

async fn connect(node: &NodeProcess) -> KvClient<Channel> {
    connect_to(endpoint(node)).await
}

fn peak_rss_mib(node: &NodeProcess) -> usize {
    node.process().peak_rss_mib().unwrap()
}

#[track_caller]
fn assert_within_memory(nodes: &[NodeProcess]) {
    let peaks: Vec<usize> = nodes.iter().map(peak_rss_mib).collect();
    println!("peak RSS in MiB: {peaks:?}");
    assert!(peaks.iter().all(|peak| *peak <= PEAK_MIB_MAX), "peak RSS in MiB: {peaks:?}");
}

fn incompressible(length: usize) -> Bytes {
    let mut bytes = vec![0; length];
    getrandom::fill(&mut bytes).unwrap();
    bytes.into()
}

fn put(key: impl ToString, value: &Bytes) -> PutRequest {
    // A long timeout, so that a loaded test machine does not cause unknown outcomes.
    let options = Some(WriteOptions { timeout_ms: 30_000, ..WriteOptions::default() });
    PutRequest { key: key.to_string().into(), value: value.clone(), options, ..Default::default() }
}

fn get(key: impl ToString) -> GetRequest {
    let options = Some(ReadOptions { timeout_ms: 30_000, ..ReadOptions::default() });
    GetRequest { key: key.to_string().into(), options, ..GetRequest::default() }
}

fn pipe_request(id: u64, operation: Operation) -> PipeRequest {
    PipeRequest { id, operation: Some(operation), extended_operation: None }
}

/// Counts results by their code.
fn count_by_code<T>(results: Vec<Result<T, Status>>) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for result in results {
        let code = result.map_or_else(|status| status.code(), |_| Code::Ok);
        *counts.entry(format!("{code:?}")).or_default() += 1;
    }
    println!("{counts:?}");
    counts
}

#[test]
#[ignore = "ci"]
fn unthrottled_streams_are_slowed_down_and_their_writes_succeed() {
    let _turn = crate::overlap::take_busy_turn();
    let nodes = start_cluster();
    let value = incompressible(64 << 10);
    let (stream_count, put_count) = (24, 150);
    let reasons = block_on(join_all((0..stream_count).map(|stream| {
        let (node, value) = (&nodes[stream % 3], value.clone());
        async move {
            let request =
                move |id| pipe_request(id, Operation::Put(put(format!("{stream}/{id}"), &value)));
            let requests = tokio_stream::iter((0..put_count).map(request));
            let mut responses = connect(node).await.pipe(requests).await.unwrap().into_inner();
            let mut reasons = Vec::new();
            while let Some(response) = responses.message().await.unwrap() {
                reasons.push(match response.outcome.unwrap() {
                    Outcome::Error(error) => Some(error.reason()),
                    _ => None,
                });
            }
            reasons
        }
    })));
    let reasons = reasons.concat();
    let count = |reason| reasons.iter().filter(|actual| **actual == reason).count();
    assert_eq!(reasons.len(), stream_count * put_count as usize);
    assert_eq!(count(Some(ErrorReason::UnknownOutcome)), 0);
    assert!(count(None) * 2 > reasons.len(), "{} of {} succeeded", count(None), reasons.len());
    assert_within_memory(&nodes);
}

#[test]
#[ignore = "ci"]
fn many_connections_writing_and_reading_the_largest_values_stay_within_memory() {
    let _turn = crate::overlap::take_busy_turn();
    let nodes = [NodeProcess::start(&MEMORY_FLAGS)];
    let value = incompressible(16 * MIB);
    block_on(async {
        let clients = join_all((0..60).map(|_| connect(&nodes[0]))).await;
        let puts = clients.iter().cloned().enumerate().map(|(key, mut client)| {
            let request = put(key, &value);
            async move { client.put(request).await }
        });
        let counts = count_by_code(join_all(puts).await);
        assert!(counts.keys().all(|code| code == "Ok" || code == "ResourceExhausted"));

        let mut client = clients[0].clone();
        for key in 0..12 {
            client.put(put(key, &value)).await.unwrap();
        }
        let gets = (0..240).map(|number| {
            let mut client = clients[number % clients.len()].clone();
            let check_length =
                |response: tonic::Response<treering_server::base::wire::v1::GetResponse>| {
                    assert_eq!(response.get_ref().values[0].value.len(), 16 * MIB);
                };
            async move { client.get(get(number % 12)).await.map(check_length) }
        });
        let counts = count_by_code(join_all(gets).await);
        assert!(counts.keys().all(|code| code == "Ok" || code == "ResourceExhausted"));
        assert_eq!(client.get(get(0)).await.unwrap().into_inner().values[0].value, value);
    });
    assert_within_memory(&nodes);
}

#[test]
#[ignore = "ci"]
fn requests_that_expand_when_decoded_are_rejected_before_they_cost_memory() {
    let node = NodeProcess::start(&MEMORY_FLAGS);
    let initial_peak_mib = peak_rss_mib(&node);
    let batch = |key_length: usize, count: usize| WriteRequest {
        key: vec![b'k'; key_length].into(),
        mutations: (0..count)
            .map(|sort| Mutation { sort: sort.to_string().into(), ..Mutation::default() })
            .collect(),
        ..WriteRequest::default()
    };
    block_on(async {
        let mut client = connect(&node).await;
        let cases = [
            (batch(30_000, 30_000), "30000 entries"),
            (batch(1, 500_000), "500000 entries"),
            (batch(30_000, 1024), "--memory"),
            (WriteRequest { key: vec![0; 18 * MIB].into(), ..batch(0, 1) }, "--memory"),
        ];
        for (request, cause) in cases {
            let status = client.write(request.clone()).await.unwrap_err();
            assert_eq!(status.code(), Code::InvalidArgument);
            assert!(status.message().contains(cause), "{status}");

            // On a stream, only this operation fails.
            let requests = [
                pipe_request(0, Operation::Write(request)),
                pipe_request(8, Operation::Get(get(1))),
            ];
            let mut responses =
                client.pipe(tokio_stream::iter(requests)).await.unwrap().into_inner();
            let first = responses.message().await.unwrap().unwrap();
            assert!(matches!(first.outcome, Some(Outcome::Error(e)) if e.message.contains(cause)));
            assert_eq!((first.id, responses.message().await.unwrap().unwrap().id), (0, 8));
        }
        let keys = vec![KeyRef::default(); 1_000_000];
        let status = client.multi_get(MultiGetRequest { keys, ..Default::default() }).await;
        assert!(status.unwrap_err().message().contains("1000000 keys"));
        client.write(batch(1000, 1024)).await.unwrap();
    });
    assert!(
        peak_rss_mib(&node) < initial_peak_mib + 48,
        "from {initial_peak_mib} to {} MiB",
        peak_rss_mib(&node)
    );
}

#[test]
fn clients_that_do_not_read_responses_neither_exhaust_memory_nor_block_others() {
    clock::enable();
    let nodes = [NodeProcess::start(&MEMORY_FLAGS)];
    block_on(async {
        let mut client = connect(&nodes[0]).await;
        let (small, large) = (incompressible(4 << 10), incompressible(MIB));
        client.put(put("small", &small)).await.unwrap();
        client.put(put("large", &large)).await.unwrap();
        let mut stalled_streams = Vec::new();
        for _ in 0..20 {
            let mut client = connect_to(endpoint(&nodes[0]).initial_stream_window_size(1024)).await;
            let requests = (0..200).map(|id| pipe_request(id, Operation::Get(get("large"))));
            let pipe = client.pipe(tokio_stream::iter(requests)).await.unwrap();
            stalled_streams.push((pipe, client.scan(ScanRequest::default()).await.unwrap()));
        }
        assert_eq!(client.get(get("small")).await.unwrap().into_inner().values[0].value, small);
        // Large responses fit again once the stalled connections have been closed.
        let mut rejection_count = 0;
        while let Err(status) = client.get(get("large")).await {
            assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
            rejection_count += 1;
            assert!(rejection_count < 240, "the stalled clients still hold the memory");
            clock::skip(&[nodes[0].process()], Duration::from_millis(500));
        }
        assert!(rejection_count > 0, "the stalled clients never filled the response memory");
    });
    assert_within_memory(&nodes);
}

#[test]
fn streams_end_at_their_deadline() {
    let node = NodeProcess::start(&[]);
    block_on(async {
        // tonic's client enforces a timeout only until the response headers arrive.
        let mut client = connect(&node).await;
        let mut request = Request::new(tokio_stream::pending::<PipeRequest>());
        request.set_timeout(Duration::from_secs(2));
        let mut responses = client.pipe(request).await.unwrap().into_inner();
        assert_eq!(responses.message().await.unwrap_err().code(), Code::DeadlineExceeded);
    });
}

#[test]
fn only_a_small_memory_budget_disables_huge_pages() {
    let has_huge_pages = |process: u32| {
        let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
        status.contains("THP_enabled:\t1")
    };
    let [small, large] = ["256MiB", "512MiB"].map(|it| NodeProcess::start(&["--memory", it]));
    assert!(!has_huge_pages(small.process().id()));
    assert_eq!(has_huge_pages(large.process().id()), has_huge_pages(std::process::id()));
}
