//! An engine of 0.2.0 that passes every call to a built-in one, so that each request and each
//! store response crosses the adapters in both directions.

use bytes::Bytes;
use treering_replication::base::ids::{Epoch, KeyspaceId, NodeId};
use treering_replication::engine::{
    Capabilities, ChangesRequest, Engine, EngineContext, Entry, Level, OrderedRequest,
    OrderedResponse, QuorumMode, Read, ReadTarget, Request, RequestError, RequestId, Response,
    Step, Transaction, Verdict, Version, Write,
};
use treering_replication::node::create_engine;
use treering_replication::sim::MiniCluster;
use treering_replication::store::{Key, PageLimits, Span, StoreError, StoreResponse};

#[derive(Debug)]
struct Wrapper {
    inner: Box<dyn Engine + Send>,
    supports_page_limits: bool,
}

impl Engine for Wrapper {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn supports_page_limits(&self) -> bool {
        self.supports_page_limits
    }

    fn start(&mut self, cx: &mut EngineContext<'_>) {
        self.inner.start(cx)
    }

    fn request(&mut self, _: &mut EngineContext<'_>, _: RequestId, _: Request) {
        unreachable!("a node calls request_in_mode");
    }

    fn request_in_mode(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: RequestId,
        request: Request,
        mode: QuorumMode,
    ) {
        self.inner.request_in_mode(cx, id, request, mode)
    }

    fn ordered_request(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: RequestId,
        request: OrderedRequest,
    ) {
        self.inner.ordered_request(cx, id, request)
    }

    fn receive(&mut self, cx: &mut EngineContext<'_>, from: NodeId, epoch: Epoch, message: Bytes) {
        self.inner.receive(cx, from, epoch, message)
    }

    fn stored(
        &mut self,
        cx: &mut EngineContext<'_>,
        token: u64,
        response: Result<StoreResponse, StoreError>,
    ) {
        self.inner.stored(cx, token, response)
    }

    fn wake(&mut self, cx: &mut EngineContext<'_>, token: u64) {
        self.inner.wake(cx, token)
    }

    fn cluster_changed(&mut self, cx: &mut EngineContext<'_>) {
        self.inner.cluster_changed(cx)
    }

    fn dropped(&mut self, cx: &mut EngineContext<'_>) {
        self.inner.dropped(cx)
    }
}

fn wrap<const PAGE_LIMITS: bool>(name: &str) -> Option<Box<dyn Engine + Send>> {
    Some(Box::new(Wrapper { inner: create_engine(name)?, supports_page_limits: PAGE_LIMITS }))
}

fn start<const PAGE_LIMITS: bool>(engine: &str) -> (MiniCluster, KeyspaceId) {
    let mut mini = MiniCluster::new(wrap::<PAGE_LIMITS>, 4);
    let keyspace = mini.create(engine, 3, 1);
    mini.advance_time(5_000_000);
    (mini, keyspace)
}

fn key(partition: &str, sort: u8) -> Key {
    Key::new(partition.as_bytes(), &[sort]).unwrap()
}

fn puts(keys: impl IntoIterator<Item = Key>) -> Write {
    Write::new(keys.into_iter().map(|key| Entry::put(&key, "leaf")).collect(), Level::Quorum)
}

#[test]
fn packed_page_limits_reach_only_an_engine_that_supports_them() {
    let scan = |(mut mini, keyspace): (MiniCluster, KeyspaceId), is_reverse| {
        mini.execute(1, keyspace, puts((0..5).map(|sort| key("oak", sort))));
        let mut limits = PageLimits::bytes(1 << 20);
        (limits.count_max, limits.is_reverse) = (2, is_reverse);
        let what = ReadTarget::Span { span: Span::partition(b"oak"), bytes_max: limits.encode() };
        match mini.execute(1, keyspace, Read { what, level: Level::Quorum, timeout_ms: 1000 }) {
            Response::Read(page) => Some(
                page.entries.iter().map(|it| it.key.parts().unwrap().1[0]).collect::<Vec<u8>>(),
            ),
            _ => None,
        }
    };
    assert_eq!(scan(start::<true>("quorum"), true), Some(vec![4, 3]));
    assert_eq!(scan(start::<false>("quorum"), false), Some(vec![0, 1, 2, 3, 4]));
    assert_eq!(scan(start::<false>("quorum"), true), None);
}

#[test]
fn modes_reach_the_engine_and_substitutes_are_counted() {
    let (mut mini, keyspace) = start::<true>("quorum");
    let replicas = mini
        .cluster
        .keyspace(keyspace)
        .unwrap()
        .tablets()
        .next()
        .unwrap()
        .1
        .members()
        .read
        .to_vec();
    let group = puts([key("oak", 0), key("elm", 0)]);
    assert!(matches!(mini.execute(replicas[0], keyspace, group.clone()), Response::Refused(_)));
    let (response, _) = mini.execute_in_mode(replicas[0], keyspace, group, QuorumMode::Group);
    assert!(matches!(&response, Response::Written(it) if it.seen.len() == 2), "{response:?}");

    replicas[1..].iter().for_each(|node| mini.stop(*node, false, 0));
    mini.advance_time(5_000_000);
    let mut put = |mode| mini.execute_in_mode(replicas[0], keyspace, puts([key("ash", 0)]), mode);
    assert!(matches!(put(QuorumMode::Strict), (Response::Refused(_), 0)));
    assert!(matches!(put(QuorumMode::Sloppy), (Response::Written(_), 1)));
}

#[test]
fn ordered_requests_reach_the_engine() {
    let (mut mini, keyspace) = start::<true>("raft");
    // More than 4 keys make the leader's read a bounded one.
    let steps =
        (0..6).map(|sort| Step::Increment { key: key("oak", sort), delta: 7, expires: None });
    let transaction = OrderedRequest::Transaction(Transaction::new(Vec::new(), steps.collect()));
    let response = mini.execute_ordered(1, keyspace, transaction.clone());
    let OrderedResponse::Transaction(result) = response else { panic!("{response:?}") };
    assert!(matches!(result.verdict, Verdict::Committed(_)));

    let read = Read::keys((0..6).map(|sort| key("oak", sort)).collect(), Level::ONE);
    let response = mini.execute_ordered(
        2,
        keyspace,
        OrderedRequest::Read { read, min_version: result.version },
    );
    let OrderedResponse::Read { page, version } = response else { panic!("{response:?}") };
    assert!(version >= result.version);
    assert_eq!(
        page.entries.iter().map(|it| &it.values[0].value[..]).collect::<Vec<_>>(),
        [b"7"; 6]
    );

    let watch = ChangesRequest::new(Span::partition(b"oak"), Some(Version(0)));
    let response = mini.execute_ordered(3, keyspace, OrderedRequest::Changes(watch));
    assert!(
        matches!(&response, OrderedResponse::Changes(it) if it.changes.len() == 6),
        "{response:?}"
    );

    for mode in [QuorumMode::Sloppy, QuorumMode::Group] {
        let (response, _) = mini.execute_in_mode(1, keyspace, puts([key("oak", 0)]), mode);
        assert!(matches!(response, Response::Refused(RequestError::Invalid { .. })));
    }
    let (mut mini, keyspace) = start::<true>("quorum");
    let response = mini.execute_ordered(1, keyspace, transaction);
    assert!(matches!(response, OrderedResponse::Refused(RequestError::Invalid { .. })));
}
