//! Small in-memory clusters. They receive fuzzed messages, and their traffic and stores provide the
//! seeds.

use bytes::Bytes;
use std::collections::BTreeMap;
use treering_replication::base::coding::{put_varint, take_varint};
use treering_replication::base::ids::{KeyspaceId, NodeId, TabletId};
use treering_replication::cluster::{
    ChangeRetention, ClusterVersion, Command, FeatureCommand, RAFT, Settings,
};
use treering_replication::membership::HEARTBEAT_US;
use treering_replication::node::builtin_engine;
use treering_replication::request::{
    BoundsRequest, ChangeHold, ChangesRequest, Condition, DistributedTransaction, Entry,
    Expectation, FeedRequest, Level, QuorumMode, Read, ReadTarget, Request, Step, Transaction,
    Version, Write,
};
use treering_replication::sim::TestCluster;
use treering_replication::storage::{
    ColumnFamily, Key, PageLimits, Span, StoreRequest, StoreResponse,
};
use treering_replication::version::OperationId;

/// The keyspace of a [`cluster`].
pub(crate) const KEYSPACE: KeyspaceId = KeyspaceId(1);
/// A second Raft keyspace, for transactions across tablets.
const OTHER: KeyspaceId = KeyspaceId(2);
/// The keyspace in the envelope of a control message.
pub(crate) const CONTROL: KeyspaceId = KeyspaceId(0);
const NODE_COUNT: u64 = 4;
/// The bit of a route that makes the tablet split before the message arrives.
const DURING_SPLIT: u8 = 1 << 6;

pub(crate) fn key(sort: &str) -> Key {
    Key::new(b"tree", sort.as_bytes()).expect("the key is short")
}

pub(crate) fn put(sort: &str, value: &'static str, operation: u64) -> Write {
    let write = Write::new(vec![Entry::put(&key(sort), value)], Level::Quorum);
    write.with_operation(OperationId(operation))
}

/// Returns a cluster whose keyspace has one tablet with one entry. One node has no replica.
pub(crate) fn cluster(engine: &str) -> TestCluster {
    cluster_with_tablets(engine, 1)
}

/// Like [`cluster`]. A Raft keyspace has a change stream with old values.
pub(crate) fn cluster_with_tablets(engine: &str, tablet_count: u32) -> TestCluster {
    let mut cluster = TestCluster::new(builtin_engine, NODE_COUNT);
    cluster.sent = Some(Vec::new());
    assert_eq!(cluster.create(engine, 3, tablet_count), KEYSPACE);
    if engine == RAFT {
        let mut retention = ChangeRetention::new(20_000);
        retention.has_old_values = true;
        cluster.feature(&FeatureCommand::KeepChanges(KEYSPACE, Some(retention)));
        assert_eq!(
            cluster.create_with(Settings {
                name: "other".to_owned(),
                ..TestCluster::settings(RAFT, 3, 4)
            }),
            OTHER
        );
    }
    // Nodes accept forwarded writes only after they have exchanged heartbeats.
    cluster.advance_time(HEARTBEAT_US);
    cluster.execute(1, KEYSPACE, put("oak", "acorn", 1));
    cluster
}

/// Returns a transaction that `home` coordinates, with keys in several partitions of `other`.
fn across([home, other]: [KeyspaceId; 2], operation: u64) -> Request {
    let expectation = Expectation::Range { min: 0, max: 1000 };
    let mut steps = vec![Step::Touch { key: key("oak"), expires: None }];
    steps.extend([b"fern", b"moss", b"reed"].map(|partition| {
        let key = Key::new(partition, b"").expect("the key is short");
        Step::Replace { key, value: "spore".into(), expires: Some(1 << 41) }
    }));
    let mut transaction =
        Transaction::new(vec![Condition { key: key("rings"), expectation }], steps);
    transaction.operation = OperationId(operation);
    DistributedTransaction::new(transaction, vec![home, other, other, other, other]).into()
}

/// Submits a request of each kind that `engine` supports, each to the next node after `first`.
fn submit_requests(cluster: &mut TestCluster, engine: &str, first: u64) {
    let operation = |number| cluster.now_us + number;
    let span = Span::partition(b"tree");
    let read = Read::keys([key("oak")], Level::Quorum);
    let scan = ReadTarget::Span { span: span.clone(), limits: PageLimits::bytes(1000) };
    let mut requests: Vec<Request> = vec![
        put("oak", "leaf", operation(0)).into(),
        read.clone().into(),
        Read::new(scan, Level::Quorum).into(),
        Write::new(vec![Entry::delete(&key("yew"))], Level::Quorum).into(),
    ];
    if engine == RAFT {
        let steps = vec![
            Step::Increment { key: key("rings"), delta: 1, expires: Some(1 << 41) },
            Step::Get(key("oak")),
        ];
        let conditions = vec![Condition { key: key("oak"), expectation: Expectation::Present }];
        let mut transaction = Transaction::new(conditions, steps);
        transaction.operation = OperationId(operation(1));
        requests.push(transaction.into());
        requests.push(read.in_session(Version(1)).into());
        let poll = ChangesRequest::new(span, Some(Version(1)));
        requests.push(poll.clone().into());
        requests.push(FeedRequest::of_stream(poll).into());
        let mut bounds = BoundsRequest::new(key("").token());
        (bounds.close, bounds.hold) = (Version(2), Some(ChangeHold::new(1, 1000)));
        requests.push(bounds.into());
        requests.push(across([KEYSPACE, OTHER], operation(2)));
        requests.push(across([OTHER, KEYSPACE], operation(3)));
    } else {
        requests
            .push(Request::from(put("elm", "bark", operation(1))).with_mode(QuorumMode::Sloppy));
        requests.push(Request::from(read).with_mode(QuorumMode::Sloppy));
    }
    let nodes: Vec<NodeId> = cluster.nodes.keys().copied().collect();
    for (request, node) in requests.into_iter().zip(nodes.iter().cycle().skip(first as usize)) {
        let keyspace =
            if let Request::Distributed(it) = &request { it.keyspaces[0] } else { KEYSPACE };
        cluster.submit(*node, keyspace, request);
    }
}

/// Returns a [`cluster`] with requests in flight, whose messages are held back.
fn busy_cluster(engine: &str) -> TestCluster {
    let mut cluster = cluster(engine);
    cluster.partition(&[1, 2, 3, 4], &[1, 2, 3, 4]);
    submit_requests(&mut cluster, engine, 0);
    cluster
}

fn release(cluster: &mut TestCluster) {
    cluster.cut.clear();
    for (from, to, message) in std::mem::take(&mut cluster.held) {
        cluster.deliver(from, to, message);
    }
}

/// Delivers a message to a node of a busy cluster, and lets the cluster continue. The low 2 bits of
/// `route` select the sender, the next 2 the receiver, and the next 2 the sender's epoch. It may
/// also have [`DURING_SPLIT`].
pub(crate) fn deliver(engine: &str, route: u8, keyspace: KeyspaceId, body: &[u8]) {
    let [from, to] = [route, route >> 2].map(|bits| NodeId(1 + u64::from(bits) % NODE_COUNT));
    if from == to {
        return;
    }
    let (mut cluster, mut message) = (busy_cluster(engine), Vec::new());
    if route & DURING_SPLIT != 0 {
        cluster.split(KEYSPACE, 2);
    }
    let lead = [0, 1, 2, -1][usize::from(route >> 4 & 3)];
    put_varint(&mut message, cluster.cluster.epoch().0.saturating_add_signed(lead));
    put_varint(&mut message, keyspace.0.into());
    message.extend(body);
    cluster.deliver(from, to, message.into());
    release(&mut cluster);
    cluster.advance_time(100_000);
}

/// Returns a cluster after requests of every kind, an outage and the migration of its tablet.
/// `observe` sees it after each of them.
pub(crate) fn history(engine: &str, mut observe: impl FnMut(&TestCluster)) -> TestCluster {
    let mut cluster = busy_cluster(engine);
    cluster.sent.get_or_insert_default().extend(cluster.held.clone());
    release(&mut cluster);
    let mut run = |cluster: &mut TestCluster, span_us| {
        for first in 0..NODE_COUNT {
            submit_requests(cluster, engine, first);
            cluster.advance_time(1000);
        }
        observe(cluster);
        cluster.advance_time(span_us);
    };
    run(&mut cluster, 1_000_000);
    let keyspace = cluster.cluster.keyspace(KEYSPACE).expect("the keyspace exists");
    let replicas = keyspace.tablets().flat_map(|(_, tablet)| tablet.members().read.to_vec());
    let replicas: Vec<NodeId> = replicas.collect();
    replicas[1..].iter().for_each(|node| cluster.stop(*node, false, 0));
    cluster.advance_time(10_000_000);
    run(&mut cluster, 1_000_000);
    replicas[1..].iter().for_each(|node| cluster.start(*node));
    cluster.advance_time(30_000_000);
    let mut leaving = cluster.cluster.node(replicas[0]).expect("the node exists").clone();
    leaving.weight = 0;
    cluster.command(&Command::ChangeNode(leaving));
    cluster.broadcast_state();
    run(&mut cluster, 30_000_000);
    observe(&cluster);
    cluster
}

/// Returns a cluster whose tablet has split while a replica was down.
fn split_history(engine: &str) -> TestCluster {
    let mut cluster = cluster(engine);
    let keyspace = cluster.cluster.keyspace(KEYSPACE).expect("the keyspace exists");
    let absent = keyspace.tablet(TabletId(0)).members().read[2];
    cluster.stop(absent, false, 0);
    submit_requests(&mut cluster, engine, 0);
    cluster.split(KEYSPACE, 2);
    cluster.advance_time(5_000_000);
    cluster.start(absent);
    cluster.advance_time(10_000_000);
    cluster
}

/// Returns a cluster that has exchanged heartbeats at the newest version.
fn upgrade_history(engine: &str) -> TestCluster {
    let mut cluster = cluster(engine);
    cluster.cluster.raise(ClusterVersion::NEWEST);
    cluster.broadcast_state();
    cluster.advance_time(2 * HEARTBEAT_US);
    cluster
}

/// Returns one message of each kind that a [`history`], a split or an upgrade sends for `keyspace`,
/// as its route and body.
pub(crate) fn messages<Kind: Ord>(
    engine: &str,
    keyspace: KeyspaceId,
    kind_of: impl Fn(&[u8]) -> Kind,
) -> Vec<Vec<u8>> {
    let mut messages = BTreeMap::new();
    let histories = [
        (0, history(engine, |_| {})),
        (DURING_SPLIT, split_history(engine)),
        (0, upgrade_history(engine)),
    ];
    let sent = histories.into_iter().flat_map(|(flag, cluster)| {
        cluster.sent.into_iter().flatten().map(move |sent| (flag, sent))
    });
    for (flag, (from, to, message)) in sent {
        let mut body = &message[..];
        if take_varint(&mut body).and(take_varint(&mut body)) == Some(keyspace.0.into()) {
            let route = ((from.0 - 1) | (to.0 - 1) << 2) as u8 | flag;
            messages.entry(kind_of(body)).or_insert_with(|| [&[route], body].concat());
        }
    }
    messages.into_values().collect()
}

/// Returns the contents of a column family on each running node.
pub(crate) fn stored(cluster: &TestCluster, family: ColumnFamily) -> Vec<Vec<(Bytes, Bytes)>> {
    let scan = StoreRequest::Scan(family, Span::prefix(&[]), PageLimits::bytes(1 << 20));
    let pages = cluster.nodes.values().map(|(_, store)| match store.execute(&scan) {
        Ok(StoreResponse::Page { entries, .. }) => entries,
        other => panic!("expected a page, got {other:?}"),
    });
    pages.collect()
}
