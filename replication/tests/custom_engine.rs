//! An example of a custom replication engine.
//!
//! An [`Engine`] is a state machine that serves one keyspace on one node. Its main inputs are
//! client requests, messages from the same engine on other nodes, store replies and timers. Each
//! call receives an [`EngineContext`], through which the engine reads the cluster state and queues
//! actions: `send`, `store`, `wake_after` and `respond`. An engine performs no I/O and never
//! blocks.
//!
//! A keyspace names its engine, and a node creates the engine with a factory such as
//! [`create_engine`] below. The engine here is called `mirror`, and stores every key on every node.
//! The node that receives a write sends it to all other nodes, and responds once its own store has
//! it. Reads are local.
//!
//! `mirror` omits the hard parts of replication, which the `quorum` engine handles. A node that is
//! down misses writes permanently, a new node never receives earlier writes, and concurrent writes
//! can leave nodes with different values.
#![allow(clippy::unwrap_used, reason = "test code")]

mod common;

use bytes::Bytes;
use common::{MiniCluster, entry, invalid, key, page, read, values, write};
use std::collections::BTreeMap;
use treering_replication::base::ids::{Epoch, NodeId};
use treering_replication::base::time::Timestamp;
use treering_replication::engine::{
    Answer, Capabilities, Engine, Entry, Found, Level, Page, Receipt, Refusal, Request, RequestId,
    Scope, Value, What,
};
use treering_replication::store::{Call, Change, Key, Reply, Span, StoreError, Table};
use treering_replication::version::Seen;

/// The store token for writes replicated from another node. They need no response.
const FROM_AFAR: u64 = u64::MAX;

#[derive(Debug, Default)]
struct Mirror {
    /// The requests that are waiting for the store, each with its keys if it is a read.
    open: BTreeMap<u64, Vec<Key>>,
}

impl Engine for Mirror {
    fn capabilities(&self) -> Capabilities {
        // No optional capabilities. The node rejects requests that need one.
        Capabilities::default()
    }

    fn start(&mut self, scope: &mut Scope<'_>) {
        scope.wake_after(0, 0);
    }

    fn request(&mut self, scope: &mut Scope<'_>, id: RequestId, request: Request) {
        let (keys, call) = match request {
            Request::Write(write) => {
                if let Err(refusal) = write.check() {
                    return scope.refuse(id, refusal);
                }
                let message = postcard::to_allocvec(&write.entries).unwrap();
                let (cluster, own) = (scope.cluster, scope.node);
                for other in cluster.nodes().filter(|node| node.id != own) {
                    scope.send(other.id, &message);
                }
                (Vec::new(), store(scope, write.entries, write.is_synced))
            }
            Request::Read(read) => {
                let What::Keys(keys) = read.what else { unreachable!("the node rejects scans for this engine") };
                let stored = keys.iter().map(|key| key.stored().clone()).collect();
                (keys, Call::Read(Table::Records(scope.id), stored))
            }
        };
        self.open.insert(id.0, keys);
        scope.store(id.0, call);
    }

    fn receive(&mut self, scope: &mut Scope<'_>, _from: NodeId, _epoch: Epoch, message: Bytes) {
        // Ignore a message that does not decode. This engine did not send it.
        let Ok(entries) = postcard::from_bytes(&message) else { return };
        let call = store(scope, entries, false);
        scope.store(FROM_AFAR, call);
    }

    fn stored(&mut self, scope: &mut Scope<'_>, token: u64, reply: Result<Reply, StoreError>) {
        let Some(keys) = self.open.remove(&token) else { return };
        let answer = match reply {
            Ok(Reply::Values(values)) => {
                let entries = keys.into_iter().zip(values).map(found).collect();
                Answer::Read(Page { entries, next: None, replica_count: 1 })
            }
            Ok(_) => Answer::Written(Receipt { replica_count: 1, ..Receipt::default() }),
            Err(error) => Answer::Refused(Refusal::StoreFailed { detail: error.to_string() }),
        };
        scope.answer(RequestId(token), answer);
    }

    fn wake(&mut self, scope: &mut Scope<'_>, _token: u64) {
        // A new replica has nothing to copy, so report its tablets as complete. Otherwise tablet
        // moves would never finish, and no node could leave.
        scope.accept_tablets();
        scope.wake_after(500_000, 0);
    }

    fn cluster_changed(&mut self, scope: &mut Scope<'_>) {
        scope.accept_tablets();
    }

    fn dropped(&mut self, scope: &mut Scope<'_>) {
        self.open.keys().for_each(|id| scope.refuse(RequestId(*id), Refusal::dropped()));
    }
}

fn store(scope: &Scope<'_>, entries: Vec<Entry>, is_synced: bool) -> Call {
    let table = Table::Records(scope.id);
    let change = |entry: Entry| match entry.value {
        Some(value) => Change::Put(table, entry.key.stored().clone(), value),
        None => Change::Delete(table, entry.key.stored().clone()),
    };
    Call::Write { changes: entries.into_iter().map(change).collect(), is_synced }
}

fn found((key, value): (Key, Option<Bytes>)) -> Found {
    let value = value.map(|value| Value { value, time: Timestamp(0), expires: None });
    Found { key, values: value.into_iter().collect(), seen: Seen::NOTHING, time: Timestamp(0) }
}

/// Creates the `mirror` engine or one of the built-in engines.
fn make_engine(name: &str) -> Option<Box<dyn Engine + Send>> {
    match name {
        "mirror" => Some(Box::new(Mirror::default())),
        other => treering_replication::node::make_engine(other),
    }
}

#[test]
fn what_one_node_is_told_all_know() {
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("mirror", 1, 1);
    let (tree, ring) = (key("tree", ""), key("ring", ""));
    let entries = vec![entry(&tree, Some("oak"))];
    let written = mini.ask(1, keyspace, write(entries, Level::ONE, false));
    assert!(matches!(written, Answer::Written(_)), "{written:?}");
    for node in 1..=3 {
        let what = What::Keys(vec![tree.clone(), ring.clone()]);
        let page = page(mini.ask(node, keyspace, read(what, Level::ONE)));
        assert_eq!(values(&page), [Some("oak"), None], "n{node}");
    }
    mini.ask(3, keyspace, write(vec![entry(&tree, None)], Level::ONE, false));
    let page = page(mini.ask(2, keyspace, read(What::Keys(vec![tree]), Level::ONE)));
    assert_eq!(values(&page), [None]);
}

#[test]
fn what_an_engine_cannot_do_is_refused_by_name_before_it_sees_it() {
    let mut mini = MiniCluster::new(make_engine, 2);
    let keyspace = mini.create("mirror", 1, 1);
    let tree = key("tree", "");
    let keys = || What::Keys(vec![tree.clone()]);
    let scan = What::Span { span: Span::partition(b"tree"), bytes_max: 1000 };
    let with_context = Entry { seen: Some(Seen::NOTHING), ..entry(&tree, Some("oak")) };
    for (request, missing) in [
        (read(scan, Level::ONE), "scans"),
        (read(keys(), Level::Linearizable), "linearizable reads and writes"),
        (read(keys(), Level::LocalQuorum), "datacenter-aware consistency levels"),
        (write(vec![with_context], Level::ONE, false), "contexts"),
    ] {
        let refused = invalid(mini.ask(1, keyspace, request));
        let expected =
            format!("the replication engine \"mirror\" of this keyspace does not support {missing}");
        assert_eq!(refused, expected);
    }
}

#[test]
fn a_node_without_the_engine_says_so_and_serves_the_other_keyspaces() {
    // This happens while a new engine is being rolled out to the nodes.
    let mut mini = MiniCluster::new(treering_replication::node::make_engine, 1);
    let (mirror, local) = (mini.create("mirror", 1, 1), mini.create("local", 1, 1));
    let keys = || What::Keys(vec![key("tree", "")]);
    let refused = invalid(mini.ask(1, mirror, read(keys(), Level::ONE)));
    assert_eq!(
        refused,
        "the keyspace uses the replication engine \"mirror\", which this node does not have"
    );
    assert_eq!(values(&page(mini.ask(1, local, read(keys(), Level::ONE)))), [None]);
}
