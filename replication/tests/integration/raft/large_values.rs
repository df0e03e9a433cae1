//! How much of its large values a replica loads from the LSM engine.

use super::fixture::{Fixture, oak, put_step, steps};
use crate::common::{TestCluster, key};
use bytes::Bytes;
use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use tempfile::TempDir;
use treering_lsm::{Db, Options};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::RAFT;
use treering_replication::node::{Node, builtin_engine};
use treering_replication::request::{
    Condition, Expectation, Request, Response, Step, Transaction, Verdict,
};
use treering_replication::storage::{
    ColumnFamily, Key, LsmStore, Progress, RECORD_HEAD_BYTES, Store, StoreError, StoreRequest,
    StoreResponse, record_options,
};

/// The size of each response to a point read of records.
type ReadSizes = Rc<RefCell<Vec<usize>>>;

/// A store that reads records as the server does.
struct Meter(LsmStore, ReadSizes);

impl Store for Meter {
    fn execute(&self, request: &StoreRequest) -> Result<StoreResponse, StoreError> {
        let (StoreRequest::Read(ColumnFamily::Records(_), _, _) | StoreRequest::WriteIf { .. }) =
            request
        else {
            return self.0.execute(request);
        };
        let response = match self.0.start(request) {
            Progress::Done(response) => response,
            Progress::Reading(mut read) => loop {
                match read.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(response) => break response,
                    Poll::Pending => std::thread::yield_now(),
                }
            },
            _ => unreachable!(),
        };
        let Ok(StoreResponse::Values(values)) = &response else { panic!("{response:?}") };
        self.1.borrow_mut().push(values.iter().flatten().map(Bytes::len).sum());
        response
    }
}

/// Starts one node that keeps `head_bytes` of each large record in its tables.
fn start(head_bytes: u16) -> (TempDir, Db, Fixture, ReadSizes) {
    let (directory, sizes) = (tempfile::tempdir().unwrap(), ReadSizes::default());
    let (mut options, mut records) = (Options::default(), record_options());
    (options.memory_limit, records.blob_inline_bytes) = (32 << 20, head_bytes);
    let db = Db::open(directory.path(), options).unwrap();
    let store = Box::new(Meter(LsmStore::new(db.clone(), records), sizes.clone()));
    let mut mini = TestCluster::new(builtin_engine, 1);
    mini.nodes.insert(NodeId(1), (Node::with_engines(NodeId(1), 1, builtin_engine), store));
    (directory, db, Fixture::with(mini, RAFT, 1, 1), sizes)
}

fn row(number: u8) -> Key {
    key("tree", &number.to_string())
}

/// Returns a transaction that runs `step` if the rows exist.
fn if_present(rows: impl IntoIterator<Item = u8>, step: Step) -> Transaction {
    let present = |number| Condition { key: row(number), expectation: Expectation::Present };
    Transaction::new(rows.into_iter().map(present).collect(), vec![step])
}

#[test]
fn transactions_load_a_bounded_size_in_one_read() {
    let (_directory, db, mut it, sizes) = start(RECORD_HEAD_BYTES);
    for number in 0..60 {
        it.transact(1, steps([put_step(&row(number), vec![number; 1 << 20])])).unwrap();
    }
    db.flush().unwrap();
    let committed = Verdict::Committed(vec![None]);
    for step in [Step::Get(oak()), Step::Delete(oak())] {
        let result = it.transact(1, if_present(0..60, step.clone())).unwrap();
        assert_eq!(result.verdict, Verdict::ResultTooLarge);
        assert!(matches!(sizes.take()[..], [bytes] if bytes <= 48 << 20));
        assert_eq!(it.transact(1, if_present([0; 60], step)).unwrap().verdict, committed);
        assert_eq!(sizes.take().len(), 1);
    }

    let rows = [9, 0, 70, 31, 59, 4, 18, 25];
    let result = it.transact(1, steps(rows.map(|number| Step::Get(row(number))))).unwrap();
    let Verdict::Committed(values) = result.verdict else { panic!("{result:?}") };
    let last_bytes = values.into_iter().map(|it| it.map(|it| it.value[(1 << 20) - 1]));
    assert!(last_bytes.eq(rows.map(|number| (number < 60).then_some(number))));
    assert_eq!(sizes.take().len(), 1);

    // These 2 transactions share a batch, and exceed the limit only together.
    let write = |rows| Request::Transaction(if_present(rows, Step::Delete(oak())));
    let delayed = it.submit_with_slow_store(1, write(0..0));
    let ids = [0..30, 30..60].map(|rows| it.mini.submit(1, it.keyspace, write(rows)));
    it.deliver(1, delayed);
    for id in ids {
        let response = it.mini.wait(id);
        assert!(matches!(response, Response::Transaction(it) if it.verdict == committed));
    }
    assert_eq!(Vec::from_iter(sizes.take().iter().map(|bytes| bytes >> 20)), [47, 30]);
}

#[test]
fn renewal_and_expiry_read_only_heads_unless_those_are_too_short() {
    for head_bytes in [RECORD_HEAD_BYTES, 10] {
        let (_directory, db, mut it, sizes) = start(head_bytes);
        for ttl_ms in [1000, 2000] {
            let expires = Some(it.mini.wall_ms(NodeId(1)) + ttl_ms);
            let put = Step::Put { key: oak(), value: vec![7; 10_000].into(), expires };
            it.transact(1, steps([put])).unwrap();
            db.flush().unwrap();
        }
        it.wait_until(|it| it.gauge("raft keys expired") == 1);
        assert_eq!(it.records(1), []);
        let reads_only_heads = sizes.take().iter().all(|bytes| *bytes <= head_bytes.into());
        assert_eq!(reads_only_heads, head_bytes == RECORD_HEAD_BYTES);
    }
}
