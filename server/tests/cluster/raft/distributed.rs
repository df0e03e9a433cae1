//! Transactions across partitions and keyspaces, through the generated stubs.

mod cli;
mod retention;

use super::grpc::connect;
use super::{KEYSPACE, start_node};
use crate::http;
use crate::node::NodeProcess;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use treering_server::base::wire::v1::condition::{Expected, Range};
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::pipe_request::ExtendedOperation;
use treering_server::base::wire::v1::pipe_response::{ExtendedOutcome, Outcome};
use treering_server::base::wire::v1::step::{Action, Get, Increment, Put, Touch};
use treering_server::base::wire::v1::{
    Condition, PipeRequest, Step, TransactRequest, TransactResponse, Verdict, WriteOptions,
};
use treering_server::net::tokens::hash;

const GET: Action = Action::Get(Get {});
const ADD: Action = Action::Increment(Increment { delta: 1, ttl_ms: 0 });

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn step(keyspace: &str, key: &str, action: Action) -> Step {
    let (keyspace, key) = (keyspace.to_owned(), key.to_owned().into());
    Step { keyspace, key, action: Some(action), ..Step::default() }
}

fn range(keyspace: &str, key: &str, at_least: Option<i64>, at_most: Option<i64>) -> Condition {
    let (keyspace, key) = (keyspace.to_owned(), key.to_owned().into());
    let expected = Some(Expected::Range(Range { at_least, at_most }));
    Condition { keyspace, key, expected, ..Condition::default() }
}

fn transaction(conditions: &[Condition], steps: &[Step]) -> TransactRequest {
    let (conditions, steps) = (conditions.to_vec(), steps.to_vec());
    TransactRequest { keyspace: KEYSPACE.into(), conditions, steps, ..TransactRequest::default() }
}

fn counts(response: &TransactResponse) -> Vec<Option<i64>> {
    let values = response.results.iter().map(|it| it.value.as_ref());
    values.map(|it| Some(str::from_utf8(&it?.value).unwrap().parse().unwrap())).collect()
}

/// Sends every transaction twice with one operation ID: as a call, and then on a `Pipe`.
struct Sender {
    clients: [KvClient<Channel>; 2],
    operation: u64,
}

fn with_token<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", "Bearer shop".parse().unwrap());
    request
}

impl Sender {
    async fn new(first: &NodeProcess, second: &NodeProcess) -> Sender {
        Sender { clients: [connect(first).await, connect(second).await], operation: 0 }
    }

    /// Returns the result, which must be the same for both attempts.
    async fn send(&mut self, mut request: TransactRequest) -> Result<TransactResponse, Status> {
        let first = loop {
            self.operation += 1;
            let (operation, timeout_ms) = (self.operation, 50_000);
            request.options = Some(WriteOptions { operation, timeout_ms, ..<_>::default() });
            match self.clients[0].transact(with_token(request.clone())).await {
                // On a loaded machine, the tablets may still be electing their leaders.
                Ok(it) if it.get_ref().verdict() == Verdict::Unavailable && operation < 20 => {}
                result => break result.map(tonic::Response::into_inner),
            }
        };
        request.options.as_mut().unwrap().age_ms = 1;
        let extended_operation = Some(ExtendedOperation::Transact(request));
        let requests = tokio_stream::iter([PipeRequest { extended_operation, ..<_>::default() }]);
        let mut pipe = self.clients[1].pipe(with_token(requests)).await.unwrap().into_inner();
        let second = pipe.message().await.unwrap().unwrap();
        match (&first, second.extended_outcome, second.outcome) {
            (Ok(first), Some(ExtendedOutcome::Transacted(it)), _) => assert_eq!(*first, it),
            (Err(first), _, Some(Outcome::Error(it))) => assert_eq!(first.message(), it.message),
            results => panic!("{results:?}"),
        }
        first
    }

    async fn expect_error(&mut self, request: TransactRequest, code: Code, cause: &str) {
        let status = self.send(request).await.expect_err(cause);
        assert!(status.code() == code && status.message().contains(cause), "{cause}: {status}");
    }
}

#[tokio::test]
async fn many_partitions_of_two_keyspaces_change_once_or_not_at_all() {
    let first = NodeProcess::start(&["--threads", "2"]);
    first.cli_ok(&words("keyspace drop default"));
    let second = NodeProcess::start(&["--threads", "2", "--join", &first.peer_address]);
    first.cli_ok(&words("keyspace create ledger --engine raft --tablets 64 --factor 1"));
    second.cli_ok(&words("keyspace create orders --engine raft --tablets 4"));
    let mut sender = Sender::new(&first, &second).await;
    let all = |action: Action| -> Vec<Step> {
        let keys = (0..1024).map(|it| (["orders", ""][it % 2], format!("key{}", it / 2)));
        keys.map(|(keyspace, key)| step(keyspace, &key, action.clone())).collect()
    };

    let conditions = [range("", "key1", Some(0), None), range("orders", "key9", None, Some(0))];
    let written = sender.send(transaction(&conditions, &all(ADD))).await.unwrap();
    assert_eq!(counts(&written), [Some(1); 1024]);
    assert!(written.results.iter().all(|it| it.value.as_ref().unwrap().version == written.version));
    let failed = sender.send(transaction(&conditions, &all(ADD))).await.unwrap();
    assert_eq!((failed.verdict(), failed.failed_index), (Verdict::ConditionFailed, 1));
    let mut steps = all(ADD);
    steps[1000].action = Some(Action::Increment(Increment { delta: i64::MAX, ttl_ms: 0 }));
    let failed = sender.send(transaction(&[], &steps)).await.unwrap();
    assert_eq!((failed.verdict(), failed.failed_index), (Verdict::Overflow, 1000));
    let read = sender.send(transaction(&[], &all(GET))).await.unwrap();
    assert_eq!((read.version, read.results), (0, written.results));
    assert_eq!(second.cli_ok(&words("get key511 -k orders")), "1\n");
}

#[tokio::test]
async fn only_several_partitions_need_a_coordinator() {
    let node = start_node(&[]);
    node.cli_ok(&words("keyspace create orders --engine raft --tablets 1"));
    let mut sender = Sender::new(&node, &node).await;
    for (keyspace, is_plain) in [("", true), (KEYSPACE, true), ("orders", false)] {
        let steps = [step("", "a", ADD), Step { sort: "b".into(), ..step(keyspace, "a", ADD) }];
        let response = sender.send(transaction(&[], &steps)).await.unwrap();
        assert_eq!(response.verdict(), Verdict::Committed);
        let metrics = http::get(&node.client_address, "/metrics").1;
        let zero = r#"raft_distributed_transactions_total{keyspace="ledger"} 0"#;
        assert_eq!(metrics.contains(zero), is_plain, "{keyspace}");
    }
}

#[tokio::test]
async fn invalid_transactions_name_the_cause_and_write_nothing() {
    let node = start_node(&[]);
    let mut sender = Sender::new(&node, &node).await;
    let with_step = |it| transaction(&[], &[step("", "a", ADD), it]);
    let with_condition = |it| transaction(&[it], &[step("", "a", ADD)]);
    let in_partition = |it| TransactRequest { key: "a".into(), ..transaction(&[], &[it]) };
    let large = Put { value: vec![0; (16 << 20) + 1].into(), ttl_ms: 0 };
    for (request, cause) in [
        (transaction(&[], &[]), "at least one"),
        (transaction(&[], &vec![step("", "a", ADD); 1025]), "1025 steps"),
        (with_step(step(KEYSPACE, "", ADD)), "step 1 has no key"),
        (with_step(step("default", "b", ADD)), "\"default\""),
        (with_step(step("", &"k".repeat(100_000), ADD)), "bytes"),
        (with_step(step("", "b", Action::PutKeepingTtl(large))), "bytes"),
        (in_partition(step("", "b", ADD)), "step 0 has its own key"),
        (in_partition(step("default", "", ADD)), "step 0 has its own key or keyspace"),
        (with_condition(range("default", "b", Some(0), None)), "\"default\""),
        (with_condition(range("", "", Some(0), None)), "condition 0 has no key"),
        (with_condition(range("", "b", None, None)), "condition 0 must set at_least"),
        (with_condition(range("", "b", Some(1), Some(0))), "at_least exceeds at_most"),
    ] {
        sender.expect_error(request, Code::InvalidArgument, cause).await;
    }
    let unknown = with_step(step("a\nb", "b", ADD));
    sender.expect_error(unknown, Code::NotFound, r#""a\nb" does not exist"#).await;
    assert_eq!(node.cli_ok(&words("scan -k ledger")), "");
}

#[tokio::test]
async fn every_keyspace_of_a_transaction_is_authorized() {
    let token = |name, rights| {
        format!("[[token]]\nname = '{name}'\nsha256 = '{}'\nrights = '{rights}'\n", hash(name))
    };
    for rights in ["read", "write"] {
        let file = tempfile::NamedTempFile::new().unwrap();
        let shop = token("shop", rights) + "keyspaces = ['ledger', 'orders']\n";
        std::fs::write(&file, token("root", "admin") + &token("any", rights) + &shop).unwrap();
        let node = NodeProcess::start(&["--tokens", file.path().to_str().unwrap()]);
        for name in [KEYSPACE, "orders", "secret"] {
            let flags = "--engine raft --tablets 1 --token root";
            node.cli_ok(&words(&format!("keyspace create {name} {flags}")));
        }
        for line in ["keep-changes ledger 1h", "create new --engine raft --keep-changes 1h"] {
            let denied = node.cli(&words(&format!("keyspace {line} --token any")));
            assert_eq!(denied.status.code(), Some(7));
        }
        let mut sender = Sender::new(&node, &node).await;
        let after_get = |default: &str, it| TransactRequest {
            keyspace: default.to_owned(),
            ..transaction(&[], &[step(KEYSPACE, "a", GET), it])
        };
        let conditions = ["", "secret"].map(|it| range(it, "a", Some(0), None));
        for (request, cause) in [
            (transaction(&conditions, &[]), r#"read in "secret""#),
            (after_get(KEYSPACE, step("secret", "a", GET)), r#"read in "secret""#),
            (after_get(KEYSPACE, step("secret", "a", ADD)), r#"write in "secret""#),
            (after_get("secret", step("", "a", GET)), r#"read in "secret""#),
            (after_get("", step("", "a", GET)), r#"read in "default""#),
            (after_get(KEYSPACE, step("missing", "a", GET)), r#"read in "missing""#),
        ] {
            sender.expect_error(request, Code::PermissionDenied, cause).await;
        }
        for action in
            [GET, ADD, Action::Touch(Touch::default()), Action::PutKeepingTtl(Put::default())]
        {
            let is_allowed = rights == "write" || action == GET;
            // An unused default keyspace needs no permission, and need not exist.
            let result = sender.send(after_get("missing", step("orders", "a", action))).await;
            let expected = is_allowed.then_some(Verdict::Committed).ok_or(Code::PermissionDenied);
            assert_eq!(result.map(|it| it.verdict()).map_err(|it| it.code()), expected);
        }
    }
}
