//! The example engine of 0.1.0, which stores every key on every node.

use bytes::Bytes;
use std::collections::BTreeMap;
use treering_replication::base::ids::{Epoch, NodeId};
use treering_replication::base::time::Timestamp;
use treering_replication::engine::{
    Answer, Capabilities, Engine, Entry, Found, Level, Page, Read, Receipt, Refusal, Request,
    RequestId, Scope, Value, What, Write,
};
use treering_replication::sim::MiniCluster;
use treering_replication::store::{Call, Change, Key, Reply, Span, StoreError, Table};
use treering_replication::version::Seen;

const REPLICATED_TOKEN: u64 = u64::MAX;

#[derive(Debug, Default)]
struct Mirror {
    open: BTreeMap<u64, Vec<Key>>,
}

impl Engine for Mirror {
    fn capabilities(&self) -> Capabilities {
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
                let What::Keys(keys) = read.what else { unreachable!("scans were refused") };
                let stored = keys.iter().map(|key| key.stored().clone()).collect();
                (keys, Call::Read(Table::Records(scope.id), stored))
            }
        };
        self.open.insert(id.0, keys);
        scope.store(id.0, call);
    }

    fn receive(&mut self, scope: &mut Scope<'_>, _from: NodeId, _epoch: Epoch, message: Bytes) {
        let Ok(entries) = postcard::from_bytes(&message) else { return };
        let call = store(scope, entries, false);
        scope.store(REPLICATED_TOKEN, call);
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

fn make_engine(name: &str) -> Option<Box<dyn Engine + Send>> {
    match name {
        "mirror" => Some(Box::new(Mirror::default())),
        other => treering_replication::node::make_engine(other),
    }
}

#[test]
fn engine_replicates_and_receives_only_what_it_supports() {
    let mut mini = MiniCluster::new(make_engine, 3);
    let (keyspace, tree) = (mini.create("mirror", 1, 1), Key::new(b"tree", b"").unwrap());
    let written = mini.ask(1, keyspace, Write::new(vec![Entry::put(&tree, "oak")], Level::ONE));
    assert!(matches!(written, Answer::Written(Receipt { replica_count: 1, .. })), "{written:?}");
    for node in 1..=3 {
        let answer = mini.ask(node, keyspace, Read::keys(vec![tree.clone()], Level::ONE));
        let Answer::Read(page) = answer else { panic!("{answer:?}") };
        assert_eq!(page.entries[0].values[0].value, "oak");
    }
    let what = What::Span { span: Span::partition(b"tree"), bytes_max: 1000 };
    let answer = mini.ask(1, keyspace, Read { what, level: Level::ONE, timeout_ms: 1000 });
    assert!(
        matches!(&answer, Answer::Refused(Refusal::Invalid { detail }) if detail.ends_with("scans"))
    );
}

#[test]
fn failing_store_is_seen_with_released_types() {
    let mut mini = MiniCluster::new(make_engine, 1);
    let (keyspace, tree) = (mini.create("mirror", 1, 1), Key::new(b"tree", b"").unwrap());
    mini.failing
        .insert(NodeId(1), |call| matches!(call, Call::Read(..)).then_some(StoreError::Damaged));
    let detail = StoreError::Damaged.to_string();
    assert_eq!(detail, "the stored data is corrupt");
    let answer = mini.ask(1, keyspace, Read::keys(vec![tree], Level::ONE));
    assert_eq!(answer, Answer::Refused(Refusal::StoreFailed { detail }));
}
