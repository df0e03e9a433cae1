//! The calls of the `Kv` service across tablet splits, from callers with old and new routes.

use super::node::NodeProcess;
use bytes::Bytes;
use std::cell::Cell;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use treering_client::proto::batch_write_response::outcome::Outcome;
use treering_client::proto::bulk_load_request::Row;
use treering_client::proto::kv_client::KvClient;
use treering_client::proto::{
    BatchWriteRequest, BulkLoadRequest, ChangesRequest, Mutation, RouteRequest, ScanRequest,
    ScanResponse, WriteOptions, WriteRequest,
};
use treering_client::unstable::token_of;
use treering_client::{Client, Keyspace, Level, Options, Watch};

const KEYSPACE: &str = "trees";
/// The retry delay of a node that reassigns tablets to its threads, within seconds of a split.
const RESHARD_RETRY_MS: u32 = 10;

/// A node with a keyspace, and a gRPC client, which never retries.
struct Fixture {
    node: NodeProcess,
    kv: KvClient<Channel>,
}

impl Fixture {
    async fn new(flags: &[&str]) -> Fixture {
        Fixture::on(NodeProcess::start(&["--memory", "256MiB"]), flags).await
    }

    async fn on(node: NodeProcess, flags: &[&str]) -> Fixture {
        node.cli_ok(&[&["keyspace", "create", KEYSPACE], flags].concat());
        let kv = KvClient::connect(format!("http://{}", node.client_address)).await.unwrap();
        Fixture { node, kv }
    }

    fn split(&self, count: &str) {
        self.node.cli_ok(&["keyspace", "set-tablets", KEYSPACE, count]);
        self.node.wait_for_rebalancing();
    }

    async fn connect(&self) -> Keyspace {
        let mut options = Options::default();
        options.timeout = Duration::from_secs(50);
        Client::connect_with([&self.node.client_address], options).await.unwrap().keyspace(KEYSPACE)
    }

    async fn scan(&self, tablet: Option<u32>) -> Result<Streaming<ScanResponse>, Status> {
        let request = ScanRequest { keyspace: KEYSPACE.into(), tablet, ..Default::default() };
        Ok(self.kv.clone().scan(request).await?.into_inner())
    }

    /// Puts each key, in groups where possible. Every write must succeed, except that it is
    /// repeated if the node is resharding.
    async fn write(&self, keys: &[Bytes], operation: u64, age_ms: u32) {
        let put = Mutation { value: Some("x".into()), ..Default::default() };
        let write = |key: &Bytes| WriteRequest {
            key: key.clone(),
            mutations: vec![put.clone()],
            ..Default::default()
        };
        let mut request = BatchWriteRequest {
            keyspace: KEYSPACE.into(),
            writes: keys.iter().map(write).collect(),
            options: Some(WriteOptions { age_ms, ..write_options(operation) }),
            group: true,
        };
        let started_at = std::time::Instant::now();
        loop {
            let response = self.kv.clone().batch_write(request.clone()).await.unwrap();
            let mut outcomes = response.into_inner().outcomes;
            outcomes.retain(|it| !matches!(it.outcome, Some(Outcome::Written(_))));
            for it in &outcomes {
                let is_paused = matches!(&it.outcome, Some(Outcome::Error(error))
                    if error.retry_after_ms == RESHARD_RETRY_MS);
                assert!(is_paused && started_at.elapsed().as_secs() < 30, "{it:?}");
            }
            if outcomes.is_empty() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(RESHARD_RETRY_MS.into())).await;
            let age_ms = age_ms + started_at.elapsed().as_millis() as u32;
            request.options = Some(WriteOptions { age_ms, ..write_options(operation) });
        }
    }
}

fn write_options(operation: u64) -> WriteOptions {
    WriteOptions { operation, strict: true, timeout_ms: 50_000, ..Default::default() }
}

/// Returns `count` keys in token order.
fn keys(prefix: &str, count: usize) -> Vec<Bytes> {
    let mut keys = Vec::from_iter((0..count).map(|it| Bytes::from(format!("{prefix}{it}"))));
    keys.sort_by_key(|key| token_of(key));
    keys
}

/// Returns the key of each value in the remaining pages.
async fn receive(mut pages: Streaming<ScanResponse>) -> Vec<Bytes> {
    let mut keys = Vec::new();
    while let Some(page) = pages.message().await.unwrap() {
        keys.extend(page.entries.into_iter().flat_map(|it| vec![it.key; it.values.len()]));
    }
    keys
}

#[tokio::test]
async fn tablet_scans_with_old_routes_cover_the_ring() {
    let (mut it, keys) = (Fixture::new(&["--tablets", "2"]).await, keys("oak", 100));
    it.write(&keys, 1, 0).await;
    it.split("8");
    for (knows_splits, count) in [(false, 2), (true, 8)] {
        let routes = it.kv.route(RouteRequest { keyspace: KEYSPACE.into(), knows_splits }).await;
        assert_eq!(routes.unwrap().into_inner().tablets.len(), count);
    }
    let mut found = receive(it.scan(Some(0)).await.unwrap()).await;
    found.extend(receive(it.scan(Some(1)).await.unwrap()).await);
    assert_eq!(found, keys);
    let refused = it.scan(Some(2)).await.unwrap_err();
    assert!(refused.message().contains("as a segment"), "{refused:?}");
}

#[tokio::test]
#[ignore = "ci"]
async fn open_scan_continues_after_a_split() {
    for engine in ["quorum", "raft"] {
        let it = Fixture::new(&["--tablets", "1", "--engine", engine]).await;
        // The values exceed the buffers of the connection, so the scan waits for its client.
        let (trees, keys, value) =
            (it.connect().await, keys("oak", 64), Bytes::from(vec![7; 256 << 10]));
        for key in &keys {
            trees.put(key.clone(), value.clone()).await.unwrap();
        }
        let pages = it.scan(None).await.unwrap();
        it.split("16");
        assert_eq!(receive(pages).await, keys, "{engine}");
    }
}

#[tokio::test]
async fn open_stream_watch_and_session_continue_after_splits() {
    let mut it =
        Fixture::new(&["--tablets", "1", "--engine", "raft", "--keep-changes", "1h"]).await;
    let (session, keys) = (it.connect().await.session(), keys("oak", 20));
    let request = ChangesRequest { keyspace: KEYSPACE.into(), follow: true, ..Default::default() };
    let mut pages = it.kv.changes(request).await.unwrap().into_inner();
    let mut watch = session.watch(Watch::key(keys[19].clone())).await.unwrap();
    for count in ["1", "2", "8"] {
        it.split(count);
        let (mut written, mut changed) = (Vec::new(), Vec::new());
        for key in &keys {
            written.push((key.clone(), session.put(key.clone(), count).await.unwrap().version));
        }
        // With its old routes, the session sends the token of the last tablet to all of them.
        for key in &keys {
            let entry = session.at(Level::One).get(key.clone()).await.unwrap();
            assert_eq!(entry.value(), Some(count.as_bytes()));
        }
        while changed.len() < written.len() {
            let page = pages.message().await.unwrap().unwrap();
            changed.extend(page.changes.into_iter().map(|it| (it.key, it.version)));
        }
        changed.sort_by_key(|(key, _)| token_of(key));
        assert_eq!(changed, written);
        let watched = watch.next_changes().await.unwrap();
        assert_eq!(Vec::from_iter(watched.iter().map(|it| it.version)), [written[19].1]);
    }
}

#[tokio::test]
async fn load_for_a_split_tablet_is_divided_and_keeps_its_operation_ids() {
    // With several threads, resharding could reject a part of a load.
    let node = NodeProcess::start(&["--memory", "256MiB", "--threads", "1"]);
    let (mut it, keys) = (Fixture::on(node, &["--tablets", "1"]).await, keys("oak", 100));
    it.split("8");
    let row = |key: &Bytes| Row { key: key.clone(), value: "loaded".into(), ..Row::default() };
    let load = |rows| BulkLoadRequest {
        keyspace: KEYSPACE.into(),
        rows,
        options: Some(write_options(1000)),
        keeps_values: false,
    };
    let unsorted = it.kv.bulk_load(load(keys.iter().rev().map(row).collect())).await.unwrap_err();
    assert_eq!(unsorted.code(), Code::Unavailable, "{unsorted:?}");
    assert!(receive(it.scan(None).await.unwrap()).await.is_empty());

    let started_at = std::time::Instant::now();
    it.kv.bulk_load(load(keys.iter().map(row).collect())).await.unwrap();
    it.write(&keys, 1000, started_at.elapsed().as_millis() as u32 + 1).await;
    let trees = it.connect().await;
    for key in &keys {
        assert_eq!(trees.get(key.clone()).await.unwrap().value(), Some(&b"loaded"[..]));
    }

    // Only the part with the repeated key is rejected.
    let rows = [0, 99, 99].map(|index| row(&keys[index])).to_vec();
    let request = BulkLoadRequest { options: Some(write_options(2000)), ..load(rows) };
    assert_eq!(it.kv.bulk_load(request).await.unwrap_err().code(), Code::DeadlineExceeded);
}

#[tokio::test]
async fn groups_in_flight_succeed_during_splits() {
    let it = Fixture::new(&["--tablets", "1"]).await;
    let (batch_count, is_done) = (Cell::new(0), Cell::new(false));
    let write = async |_| {
        while !is_done.get() {
            let number = batch_count.replace(batch_count.get() + 1);
            it.write(&keys(&format!("{number}-"), 64), 1 + 64 * number, 0).await;
        }
    };
    let split = async {
        for count in ["2", "4", "8", "16"] {
            let mut command = it.node.program();
            command.args([
                "keyspace",
                "set-tablets",
                KEYSPACE,
                count,
                "--node",
                &it.node.client_address,
            ]);
            let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await;
            assert!(output.unwrap().status.success());
        }
        is_done.set(true);
    };
    tokio::join!(futures_util::future::join_all((0..4).map(write)), split);
    assert_eq!(receive(it.scan(None).await.unwrap()).await.len() as u64, 64 * batch_count.get());
}

#[tokio::test]
#[ignore = "ci"]
#[allow(clippy::await_holding_lock, reason = "each test has a runtime of its own")]
async fn streams_reserve_only_their_growth_after_a_split() {
    let _turn = super::overlap::take_busy_turn();
    let mut it =
        Fixture::new(&["--tablets", "128", "--engine", "raft", "--keep-changes", "1h"]).await;
    // With 256 tablets, these streams take 97% of the memory for polls.
    let mut streams = Vec::new();
    for _ in 0..30 {
        let request =
            ChangesRequest { keyspace: KEYSPACE.into(), follow: true, ..Default::default() };
        streams.push(it.kv.changes(request).await.unwrap().into_inner());
    }
    it.split("256");
    it.connect().await.put("oak", "leaf").await.unwrap();
    for mut pages in streams {
        while pages.message().await.unwrap().unwrap().changes.is_empty() {}
    }
}
