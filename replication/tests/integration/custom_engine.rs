//! An example of a custom replication engine.
//!
//! An [`Engine`] is a state machine that serves one keyspace on one node. Its main inputs are
//! client requests, messages from the same engine on other nodes, store responses and timers. Each
//! call receives an [`EngineContext`], through which the engine reads the cluster state and queues
//! outputs: `send`, `request_store`, `wake_after` and `send_response`. An engine performs no I/O
//! and never blocks.
//!
//! A keyspace names its engine, and a node creates the engine with a factory such as
//! [`create_engine`] below. The engine here is called `mirror`, and stores every key on every node.
//! The node that receives a write sends it to all other nodes, and responds once its own store has
//! it. Reads are local.
//!
//! `mirror` omits the hard parts of replication, which the `quorum` engine handles. A node that is
//! down misses writes permanently, a new node never receives earlier writes, and concurrent writes
//! can leave nodes with different values.
//!
//! The tests drive a `TestCluster`. The last argument of `write` is `is_synced`. The field `seen`
//! is the causal context.

use crate::common::{TestCluster, entry, invalid_message, key, page, read, values, write};
use bytes::Bytes;
use std::collections::BTreeMap;
use treering_replication::base::ids::{Epoch, NodeId};
use treering_replication::base::time::Timestamp;
use treering_replication::protocol::{Capabilities, Engine, EngineContext, RequestId};
use treering_replication::request::{
    Entry, Level, Page, ReadEntry, ReadTarget, Request, RequestError, Response, Value, WriteReceipt,
};
use treering_replication::storage::{
    Change, ColumnFamily, Key, PageLimits, Span, StoreError, StoreRequest, StoreResponse,
};
use treering_replication::version::CausalContext;

/// The store token for writes replicated from another node. They need no response.
const REPLICATED_WRITE: u64 = u64::MAX;

#[derive(Debug, Default)]
struct Mirror {
    /// The requests that are waiting for the store, each with its keys if it is a read.
    in_flight: BTreeMap<u64, Vec<Key>>,
}

impl Engine for Mirror {
    fn capabilities(&self) -> Capabilities {
        // No optional capabilities. The node rejects requests that need one.
        Capabilities::default()
    }

    fn start(&mut self, context: &mut EngineContext<'_>) {
        context.wake_after(0, 0);
    }

    fn request(&mut self, context: &mut EngineContext<'_>, id: RequestId, request: Request) {
        let (keys, store_request) = match request {
            Request::Write(write) => {
                if let Err(error) = write.check() {
                    return context.respond_error(id, error);
                }
                let message = postcard::to_allocvec(&write.entries).unwrap();
                let (cluster, local_node) = (context.cluster, context.node);
                for other in cluster.nodes().filter(|node| node.id != local_node) {
                    context.send(other.id, &message);
                }
                (Vec::new(), write_request(context, write.entries, write.is_synced))
            }
            Request::Read(read) => {
                let ReadTarget::Keys(keys) = read.target else {
                    unreachable!("the node rejects scans for this engine")
                };
                let stored_keys = keys.iter().map(|key| key.stored().clone()).collect();
                (
                    keys.into_vec(),
                    StoreRequest::read(ColumnFamily::Records(context.id), stored_keys),
                )
            }
            _ => unreachable!("the node rejects requests that need a capability"),
        };
        self.in_flight.insert(id.0, keys);
        context.request_store(id.0, store_request);
    }

    fn receive(
        &mut self,
        context: &mut EngineContext<'_>,
        _from: NodeId,
        _epoch: Epoch,
        message: Bytes,
    ) {
        // Ignore a message that does not decode. This engine did not send it.
        let Ok(entries) = postcard::from_bytes(&message) else { return };
        let store_request = write_request(context, entries, false);
        context.request_store(REPLICATED_WRITE, store_request);
    }

    fn stored(
        &mut self,
        context: &mut EngineContext<'_>,
        token: u64,
        store_response: Result<StoreResponse, StoreError>,
    ) {
        let Some(keys) = self.in_flight.remove(&token) else { return };
        let response = match store_response {
            Ok(StoreResponse::Values(values)) => {
                let entries = keys.into_iter().zip(values).map(read_entry).collect();
                Response::Read(Page::new(entries))
            }
            Ok(_) => {
                let mut receipt = WriteReceipt::default();
                receipt.replica_count = 1;
                Response::Written(receipt)
            }
            Err(error) => Response::Error(RequestError::StoreFailed { detail: error.to_string() }),
        };
        context.send_response(RequestId(token), response);
    }

    fn wake(&mut self, context: &mut EngineContext<'_>, _token: u64) {
        // A new replica has nothing to copy, so report its tablets as complete. Otherwise tablet
        // moves would never finish, and no node could leave.
        context.accept_tablets();
        context.wake_after(500_000, 0);
    }

    fn cluster_changed(&mut self, context: &mut EngineContext<'_>) {
        context.accept_tablets();
    }

    fn dropped(&mut self, context: &mut EngineContext<'_>) {
        self.in_flight
            .keys()
            .for_each(|id| context.respond_error(RequestId(*id), RequestError::dropped()));
    }
}

fn write_request(
    context: &EngineContext<'_>,
    entries: Vec<Entry>,
    is_synced: bool,
) -> StoreRequest {
    let column_family = ColumnFamily::Records(context.id);
    let change = |entry: Entry| match entry.value {
        Some(value) => Change::Put(column_family, entry.key.stored().clone(), value),
        None => Change::Delete(column_family, entry.key.stored().clone()),
    };
    StoreRequest::write(entries.into_iter().map(change).collect(), is_synced)
}

fn read_entry((key, value): (Key, Option<Bytes>)) -> ReadEntry {
    let value = value.map(|value| Value { value, time: Timestamp(0), expires: None });
    ReadEntry {
        key,
        values: value.into_iter().collect(),
        seen: CausalContext::EMPTY,
        time: Timestamp(0),
    }
}

/// Creates the `mirror` engine or one of the built-in engines.
fn create_engine(name: &str) -> Option<Box<dyn Engine + Send>> {
    match name {
        "mirror" => Some(Box::new(Mirror::default())),
        other => treering_replication::node::builtin_engine(other),
    }
}

#[test]
fn write_reaches_every_node() {
    let mut mini = TestCluster::new(create_engine, 3);
    let keyspace = mini.create("mirror", 1, 1);
    let (tree_key, ring_key) = (key("tree", ""), key("ring", ""));
    let entries = vec![entry(&tree_key, Some("oak"))];
    let response = mini.execute(1, keyspace, write(entries, Level::ONE, false));
    assert!(matches!(response, Response::Written(_)), "{response:?}");
    for node in 1..=3 {
        let target = ReadTarget::Keys(vec![tree_key.clone(), ring_key.clone()].into());
        let page = page(mini.execute(node, keyspace, read(target, Level::ONE)));
        assert_eq!(values(&page), [Some("oak"), None], "n{node}");
    }
    mini.execute(3, keyspace, write(vec![entry(&tree_key, None)], Level::ONE, false));
    let page = page(mini.execute(2, keyspace, read(ReadTarget::key(tree_key), Level::ONE)));
    assert_eq!(values(&page), [None]);
}

#[test]
fn node_rejects_requests_that_the_engine_does_not_support() {
    let mut mini = TestCluster::new(create_engine, 2);
    let keyspace = mini.create("mirror", 1, 1);
    let tree_key = key("tree", "");
    let keys = || ReadTarget::key(tree_key.clone());
    let scan = ReadTarget::Span { span: Span::partition(b"tree"), limits: PageLimits::bytes(1000) };
    let with_context = Entry { seen: Some(CausalContext::EMPTY), ..entry(&tree_key, Some("oak")) };
    for (request, missing) in [
        (read(scan, Level::ONE), "scans"),
        (read(keys(), Level::Linearizable), "linearizable reads and writes"),
        (read(keys(), Level::LocalQuorum), "datacenter-aware consistency levels"),
        (write(vec![with_context], Level::ONE, false), "contexts"),
    ] {
        let message = invalid_message(mini.execute(1, keyspace, request));
        let expected = format!(
            "the replication engine \"mirror\" of this keyspace does not support {missing}"
        );
        assert_eq!(message, expected);
    }
}

#[test]
fn node_without_the_engine_reports_it_and_serves_other_keyspaces() {
    // This happens while a new engine is being rolled out to the nodes.
    let mut mini = TestCluster::new(treering_replication::node::builtin_engine, 1);
    let (mirror, local) = (mini.create("mirror", 1, 1), mini.create("local", 1, 1));
    let keys = || ReadTarget::key(key("tree", ""));
    let message = invalid_message(mini.execute(1, mirror, read(keys(), Level::ONE)));
    assert_eq!(
        message,
        "the keyspace uses the replication engine \"mirror\", which this node does not have"
    );
    assert_eq!(values(&page(mini.execute(1, local, read(keys(), Level::ONE)))), [None]);
}
