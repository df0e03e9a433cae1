//! The `Watches` call, and watches across changes of a keyspace's history and placement.

use super::{KEYSPACE, connect, grpc, start_node};
use crate::formation::start_nodes;
use crate::node::NodeProcess;
use futures_util::future::try_join_all;
use std::collections::{BTreeMap, VecDeque};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Request, Status, Streaming};
use treering_client::proto::watches_response::{Event, event::Event as Kind};
use treering_client::proto::{
    ChangesRequest, ErrorReason, WatchRequest, WatchesRequest, WatchesResponse,
};
use treering_server::net::tokens::hash;

struct Watches {
    requests: mpsc::UnboundedSender<WatchesRequest>,
    responses: Streaming<WatchesResponse>,
    events: VecDeque<Event>,
    /// The request that resumes each watch.
    open: BTreeMap<u64, WatchRequest>,
    /// Whether a watch that times out is resumed instead of reported.
    resumes: bool,
    resumed_count: usize,
}

fn watch(key: impl ToString, after_version: Option<u64>) -> WatchRequest {
    let (keyspace, key) = (KEYSPACE.into(), key.to_string().into());
    WatchRequest { keyspace, key, after_version, ..WatchRequest::default() }
}

fn as_reader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", "Bearer read".parse().unwrap());
    request
}

async fn final_status<T>(stream: &mut Streaming<T>) -> Status {
    loop {
        match stream.message().await {
            Ok(message) => assert!(message.is_some()),
            Err(status) => return status,
        }
    }
}

impl Watches {
    async fn open(node: &NodeProcess) -> Watches {
        let (requests, receiver) = mpsc::unbounded_channel();
        let request = as_reader(UnboundedReceiverStream::new(receiver));
        let responses = grpc::connect(node).await.watches(request).await.unwrap().into_inner();
        Watches {
            requests,
            responses,
            events: VecDeque::new(),
            open: BTreeMap::new(),
            resumes: false,
            resumed_count: 0,
        }
    }

    fn send(&mut self, id: u64, watch: impl Into<Option<WatchRequest>>) {
        let watch = watch.into();
        self.open.remove(&id);
        self.open.extend(watch.clone().map(|watch| (id, watch)));
        self.requests.send(WatchesRequest { id, watch }).unwrap();
    }

    /// Receives a response, and returns whether it is a heartbeat.
    async fn receive(&mut self) -> bool {
        let events = self.responses.message().await.unwrap().unwrap().events;
        let is_heartbeat = events.is_empty();
        for event in events {
            match (&event.event, self.open.get_mut(&event.id)) {
                (Some(Kind::Error(it)), watch)
                    if self.resumes && it.reason() == ErrorReason::TimedOut =>
                {
                    self.resumed_count += 1;
                    let watch = watch.cloned();
                    self.send(event.id, watch);
                    continue;
                }
                (Some(Kind::Changed(it)), Some(watch)) => watch.after_version = Some(it.version),
                _ => {}
            }
            self.events.push_back(event);
        }
        is_heartbeat
    }

    async fn next(&mut self) -> (u64, Kind) {
        loop {
            if let Some(Event { id, event }) = self.events.pop_front() {
                return (id, event.unwrap());
            }
            self.receive().await;
        }
    }

    /// Returns the next event that has changes or ends its watch.
    async fn next_news(&mut self) -> (u64, Kind) {
        loop {
            match self.next().await {
                (_, Kind::Changed(response)) if response.changes.is_empty() => {}
                event => return event,
            }
        }
    }

    async fn next_error(&mut self) -> (u64, Code) {
        match self.next_news().await {
            (id, Kind::Error(error)) => (id, error.code.into()),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn thousands_of_watches_open_and_a_refused_one_fails_alone() {
    let mut node = start_node(&[]);
    let ledger = connect(&node).await.keyspace(KEYSPACE);
    let mut watches = Watches::open(&node).await;
    let not_raft = WatchRequest { keyspace: "default".into(), ..watch("oak", None) };
    for request in [watch("", None), watch("k".repeat(100_000), None), not_raft] {
        watches.send(10_000, request);
        assert_eq!(watches.next_error().await, (10_000, Code::InvalidArgument));
    }
    // Some of these watches time out if the node gets too little CPU time.
    watches.resumes = true;
    (0..8200).for_each(|id| watches.send(id, watch(id, None)));
    let mut firsts = BTreeMap::new();
    while firsts.len() < 8200 {
        firsts.extend([watches.next().await]);
    }
    assert!(firsts.values().take(7000).all(|it| matches!(it, Kind::Changed(_))));
    assert!(matches!(&firsts[&8199], Kind::Error(it) if it.retry_after_ms > 0));
    while !watches.receive().await {}
    assert!(watches.events.len() <= watches.resumed_count, "an idle watch sends no events");

    // The refusal shows that the node has read the cancellation.
    watches.send(1, None);
    watches.send(10_001, watch("", None));
    assert_eq!(watches.next_error().await.0, 10_001);
    ledger.put("1", "unseen").await.unwrap();
    for id in [0, 6999] {
        let version = ledger.put(id.to_string(), "x").await.unwrap().version;
        let (changed, Kind::Changed(response)) = watches.next_news().await else { panic!() };
        assert_eq!((changed, response.changes[0].version), (id, version));
    }
    let stopped = tokio::task::spawn_blocking(move || node.stop());
    let status = final_status(&mut watches.responses).await;
    assert!(status.message().contains("shutting down"), "{status}");
    assert!(stopped.await.unwrap());
}

#[tokio::test]
async fn each_watch_and_change_stream_needs_permission_for_its_keyspace() {
    let entry =
        |it| format!("[[token]]\nname = '{it}'\nsha256 = '{}'\nrights = '{it}'\n", hash(it));
    let reader = |keyspace: &str| entry("read") + &format!("keyspaces = ['{keyspace}']\n");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, entry("admin") + &reader(KEYSPACE)).unwrap();
    let node = NodeProcess::start(&["--tokens", file.path().to_str().unwrap()]);
    let reload = |reader: &str| {
        std::fs::write(&file, entry("admin") + reader).unwrap();
        node.signal(libc::SIGHUP);
    };
    let create = ["keyspace", "create", KEYSPACE, "--engine", "raft", "--tablets", "1"];
    node.cli_ok(&[&create[..], &["--keep-changes", "1h", "--token", "admin"]].concat());
    let (mut client, mut watches) = (grpc::connect(&node).await, Watches::open(&node).await);
    let follow = ChangesRequest { keyspace: KEYSPACE.into(), follow: true, ..Default::default() };
    assert_eq!(client.changes(follow.clone()).await.unwrap_err().code(), Code::Unauthenticated);
    let mut changes = client.changes(as_reader(follow)).await.unwrap().into_inner();
    watches.send(1, watch("oak", None));
    assert!(matches!(watches.next().await, (1, Kind::Changed(_))));
    watches.send(2, WatchRequest { keyspace: "default".into(), ..watch("oak", None) });
    assert_eq!(watches.next_error().await, (2, Code::PermissionDenied));

    reload(&reader("default"));
    assert_eq!(watches.next_error().await, (1, Code::PermissionDenied));
    assert_eq!(final_status(&mut changes).await.code(), Code::PermissionDenied);
    reload("");
    assert_eq!(final_status(&mut watches.responses).await.code(), Code::Unauthenticated);
}

#[tokio::test]
async fn version_that_a_restore_has_lost_is_a_gap() {
    let (node, directory) = (start_node(&[]), tempfile::tempdir().unwrap());
    let backup = directory.path().join("backup").display().to_string();
    let ledger = connect(&node).await.keyspace(KEYSPACE);
    ledger.put("elm", "kept").await.unwrap();
    node.cli_ok(&["keyspace", "drop", "default"]);
    node.cli_ok(&["backup", "--cluster", &backup]);
    let lost = ledger.put("oak", "lost").await.unwrap().version;
    node.cli_ok(&["keyspace", "drop", KEYSPACE]);
    node.cli_ok(&["restore", &backup]);
    let mut watches = Watches::open(&node).await;
    watches.send(1, watch("oak", Some(lost)));
    assert!(matches!(watches.next().await, (1, Kind::OldestVersion(oldest)) if oldest > lost));
    let output = node.cli(&["watch", "-k", KEYSPACE, "oak", "--after", &lost.to_string()]);
    assert_eq!(output.status.code(), Some(9));

    (0..2).for_each(|_| watches.send(2, watch("oak", None)));
    assert!(final_status(&mut watches.responses).await.message().contains("ID 2 is in use"));
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "moves tablets between 4 nodes; run by .ci/long"]
    async fn watches_and_cursors_resume_on_every_node_after_a_join() {
        let mut nodes = start_nodes(3, &[]);
        let seed = nodes[0].peer_address.clone();
        let create = ["keyspace", "create", KEYSPACE, "--engine", "raft", "--tablets", "8"];
        nodes[0].cli_ok(&[&create[..], &["--keep-changes", "1h"]].concat());
        nodes[0].wait_for_rebalancing();
        let ledger = connect(&nodes[0]).await.keyspace(KEYSPACE);
        let fill = || try_join_all((0..40).map(|id| ledger.put(id.to_string(), "x")));
        let seen = fill().await.unwrap();
        let cursor = nodes[0].cli(&["changes", "-k", KEYSPACE, "--print-cursor"]).stderr;
        let resume = ["changes", "-k", KEYSPACE, "--cursor", str::from_utf8(&cursor).unwrap()];
        let missed = fill().await.unwrap();
        nodes.push(NodeProcess::start(&["--join", &seed]));
        nodes[3].wait_for_rebalancing();
        for node in &nodes {
            let mut watches = Watches::open(node).await;
            (0..).zip(&seen).for_each(|(id, it)| watches.send(id, watch(id, Some(it.version))));
            for _ in &missed {
                let event = watches.next_news().await;
                let (id, Kind::Changed(response)) = event else { panic!("{event:?}") };
                assert_eq!(response.changes[0].version, missed[id as usize].version);
            }
            assert_eq!(node.cli_ok(&resume).lines().count(), 40);
        }
    }
}
