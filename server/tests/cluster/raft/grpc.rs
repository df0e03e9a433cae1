//! `Transact`, `Watch` and session tokens through the generated stubs: retries, limits, permissions
//! and the end of a stream.

use super::{KEYSPACE, start_node};
use crate::node::NodeProcess;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::pipe_request::ExtendedOperation;
use treering_server::base::wire::v1::pipe_response::{ExtendedOutcome, Outcome};
use treering_server::base::wire::v1::step::{Action, Get, Increment};
use treering_server::base::wire::v1::{
    Condition, KeyRef, Level, MultiGetRequest, PipeRequest, PipeResponse, ReadOptions,
    RouteRequest, Step, TransactRequest, WatchRequest, WatchResponse, WriteOptions,
    multi_get_response,
};
use treering_server::net::tokens::hash;

pub(super) async fn connect(node: &NodeProcess) -> KvClient<Channel> {
    KvClient::connect(format!("http://{}", node.client_address)).await.unwrap()
}

fn transaction(action: Action) -> TransactRequest {
    let steps = vec![Step { action: Some(action), ..Step::default() }];
    let options = Some(WriteOptions { timeout_ms: 50_000, ..WriteOptions::default() });
    TransactRequest {
        keyspace: KEYSPACE.into(),
        key: "hits".into(),
        steps,
        options,
        ..<_>::default()
    }
}

/// Returns an attempt to add 1 to the counter "hits".
pub(super) fn increment(operation: u64, age_ms: u32) -> TransactRequest {
    let request = transaction(Action::Increment(Increment { delta: 1, ttl_ms: 0 }));
    let options = request.options.map(|options| WriteOptions { operation, age_ms, ..options });
    TransactRequest { options, ..request }
}

fn watch() -> WatchRequest {
    WatchRequest { keyspace: KEYSPACE.into(), key: "hits".into(), ..WatchRequest::default() }
}

fn with_token<T>(secret: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {secret}").parse().unwrap());
    request
}

async fn pipe(
    client: &mut KvClient<Channel>,
    secret: &str,
    request: TransactRequest,
) -> PipeResponse {
    let extended_operation = Some(ExtendedOperation::Transact(request));
    let requests = tokio_stream::iter([PipeRequest { id: 7, operation: None, extended_operation }]);
    let mut responses = client.pipe(with_token(secret, requests)).await.unwrap().into_inner();
    let response = responses.message().await.unwrap().unwrap();
    assert_eq!(response.id, 7);
    response
}

/// Reads a watch to its end.
async fn final_status(mut stream: Streaming<WatchResponse>) -> Status {
    loop {
        match stream.message().await {
            Ok(response) => assert!(response.is_some(), "a watch must end with an error"),
            Err(status) => return status,
        }
    }
}

#[tokio::test]
async fn retries_apply_once_and_invalid_requests_name_the_cause() {
    let node = start_node(&[]);
    let mut client = connect(&node).await;
    let route =
        client.route(RouteRequest { keyspace: KEYSPACE.into(), knows_splits: true }).await.unwrap();
    assert!(route.into_inner().is_raft);

    let first = client.transact(increment(41, 0)).await.unwrap().into_inner();
    assert_eq!(client.transact(increment(41, 1)).await.unwrap().into_inner(), first);
    let piped = pipe(&mut client, "", increment(41, 2)).await.extended_outcome;
    assert_eq!(piped, Some(ExtendedOutcome::Transacted(first.clone())));
    assert_eq!(client.transact(increment(42, 600_000)).await.unwrap_err().code(), Code::Aborted);

    let keys = vec![KeyRef { key: "hits".into(), min_version: first.version, ..<_>::default() }];
    let options = ReadOptions { level: Level::One.into(), ..ReadOptions::default() };
    let mut request = MultiGetRequest { keyspace: KEYSPACE.into(), keys, options: Some(options) };
    let mut outcomes = client.multi_get(request.clone()).await.unwrap().into_inner().outcomes;
    let Some(multi_get_response::outcome::Outcome::Found(found)) = outcomes.remove(0).outcome
    else {
        panic!("the read failed")
    };
    assert_eq!(found.values.first(), first.results[0].value.as_ref());
    assert_eq!(found.values[0].value, "1");
    request.options = Some(ReadOptions { min_version: 1, ..options });
    assert!(client.multi_get(request).await.unwrap_err().message().contains("in each key"));

    let valid = increment(0, 0);
    let conditions = |count| vec![Condition::default(); count];
    let steps = |count| vec![Step::default(); count];
    let sloppy = Some(WriteOptions { sloppy: true, ..WriteOptions::default() });
    for (request, cause) in [
        (TransactRequest { conditions: conditions(1025), ..valid.clone() }, "1025 conditions"),
        (TransactRequest { steps: steps(100_000), ..valid.clone() }, "100000 steps"),
        (TransactRequest { conditions: conditions(1), ..valid.clone() }, "condition 0 must set"),
        (TransactRequest { steps: steps(1), ..valid.clone() }, "step 0 must set"),
        (TransactRequest { steps: steps(0), ..valid.clone() }, "at least one"),
        (TransactRequest { key: "".into(), ..valid.clone() }, "must not be empty"),
        (TransactRequest { options: sloppy, ..valid.clone() }, "sloppy"),
        (
            TransactRequest { key: vec![7; 30_000].into(), steps: steps(1024), ..valid.clone() },
            "bytes of memory",
        ),
    ] {
        let status = client.transact(request.clone()).await.unwrap_err();
        assert!(
            status.code() == Code::InvalidArgument && status.message().contains(cause),
            "{status}"
        );
        let Some(Outcome::Error(error)) = pipe(&mut client, "", request).await.outcome else {
            panic!("{cause}")
        };
        assert_eq!(error.message, status.message());
    }
    let both = WatchRequest { sort: Some("a".into()), sort_prefix: "a".into(), ..watch() };
    assert_eq!(client.watch(both).await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
#[ignore = "ci"]
async fn watches_are_limited_and_release_their_place() {
    const WATCH_COUNT_MAX: usize = 1024;
    let node = start_node(&[]);
    // Nothing reads the progress messages, and h2 closes a connection whose unread small frames
    // take half of its window.
    let endpoint = Channel::from_shared(format!("http://{}", node.client_address)).unwrap();
    let endpoint = endpoint.initial_connection_window_size(1 << 30);
    let connect = async || KvClient::new(endpoint.connect().await.unwrap());
    // A connection carries at most 1,024 calls.
    let (mut clients, mut streams) = ([connect().await, connect().await], Vec::new());
    for index in 0..WATCH_COUNT_MAX {
        streams.push(clients[index % 2].watch(watch()).await.unwrap());
    }
    let status = clients[0].watch(watch()).await.unwrap_err();
    assert!(status.message().contains("limit: watches"), "{status}");
    clients[0].transact(increment(1, 0)).await.unwrap();
    streams.clear();
    while let Err(status) = clients[0].watch(watch()).await {
        assert_eq!(status.code(), Code::ResourceExhausted);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn permissions_apply_and_watches_end_on_revocation_deadline_and_shutdown() {
    let entry =
        |it| format!("[[token]]\nname = '{it}'\nsha256 = '{}'\nrights = '{it}'\n", hash(it));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, entry("admin") + &entry("read")).unwrap();
    let mut node = NodeProcess::start(&["--tokens", file.path().to_str().unwrap()]);
    let create = ["keyspace", "create", KEYSPACE, "--engine", "raft", "--tablets", "1"];
    node.cli_ok(&[&create[..], &["--token", "admin"]].concat());
    let mut client = connect(&node).await;

    let read = transaction(Action::Get(Get {}));
    client.transact(with_token("read", read.clone())).await.unwrap();
    assert!(pipe(&mut client, "read", read).await.extended_outcome.is_some());
    let denied = client.transact(with_token("read", increment(1, 0))).await.unwrap_err();
    assert_eq!(denied.code(), Code::PermissionDenied);
    let denied = pipe(&mut client, "read", increment(1, 0)).await.outcome;
    assert!(matches!(denied, Some(Outcome::Error(it)) if it.code == Code::PermissionDenied as i32));
    assert_eq!(client.watch(watch()).await.unwrap_err().code(), Code::Unauthenticated);

    let revoked = client.watch(with_token("read", watch())).await.unwrap().into_inner();
    let mut kept = client.watch(with_token("admin", watch())).await.unwrap().into_inner();
    let mut request = with_token("admin", watch());
    request.set_timeout(Duration::from_secs(1));
    // On a loaded machine, the deadline can pass before the stream has opened.
    if let Ok(expiring) = client.watch(request).await {
        assert_eq!(final_status(expiring.into_inner()).await.code(), Code::DeadlineExceeded);
    }
    for _ in 0..2 {
        assert_eq!(kept.message().await.unwrap().unwrap().changes, [], "a progress report");
    }

    std::fs::write(&file, entry("admin")).unwrap();
    node.signal(libc::SIGHUP);
    assert_eq!(final_status(revoked).await.code(), Code::Unauthenticated);
    let stopped = tokio::task::spawn_blocking(move || node.stop());
    let status = final_status(kept).await;
    assert!(status.message().contains("shutting down"), "{status}");
    assert!(stopped.await.unwrap());
}
