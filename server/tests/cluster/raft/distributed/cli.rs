//! `treering transaction` across partitions, with ranges and with TTLs.

use super::words;
use crate::node::NodeProcess;
use crate::raft::cli::run;
use crate::raft::start_node;
use serde_json::{Value, json};
use std::future::{Ready, ready};
use std::sync::{Arc, Mutex};
use tonic::server::{Grpc, UnaryService};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};
use treering_server::base::wire::SmallCodec;
use treering_server::base::wire::v1::{TransactRequest, TransactResponse, Verdict};

const MOVE_STOCK: &str = r#"{"if": [{"key": "stock:a", "at_least": 3}],
    "then": [{"key": "stock:a", "increment": "", "by": -3},
             {"key": "stock:b", "increment": "", "by": 3}]}"#;

#[track_caller]
fn expect(node: &NodeProcess, arguments: &str, input: &str, code: i32, text: &str) {
    let (actual, stdout, stderr) = run(node, arguments, input);
    let is_expected = if code == 0 { stdout == text } else { stderr.contains(text) };
    assert!(actual == code && is_expected, "{input}: {actual} {stdout} {stderr}");
}

#[test]
fn stock_moves_only_while_there_is_enough() {
    let node = start_node(&[]);
    expect(&node, "transaction", MOVE_STOCK, 8, "has no value and counts as 0, less than 3");
    node.cli_ok(&words("put stock:a 20 -k ledger"));
    expect(&node, "transaction", MOVE_STOCK, 0, "stock:a = 17\nstock:b = 3\n");
    let mut codes = std::thread::scope(|scope| {
        let buyers = [(); 8].map(|()| scope.spawn(|| run(&node, "transaction", MOVE_STOCK).0));
        buyers.map(|buyer| buyer.join().unwrap())
    });
    codes.sort_unstable();
    assert_eq!(codes, [0, 0, 0, 0, 0, 8, 8, 8]);
    expect(&node, "transaction", MOVE_STOCK, 8, r#"key "stock:a" is 2, less than 3"#);
    expect(&node, "transaction stock:b", r#"{"if":[{"at_least":18,"at_most":18}]}"#, 0, "");
    expect(&node, "transaction stock:b", r#"{"if":[{"at_most":17}]}"#, 8, "is 18, more than 17");

    node.cli_ok(&words("keyspace create orders --engine raft --tablets 1"));
    let order = r#"{"if": [{"keyspace": "orders", "key": "o", "at_most": 0}], "then": [
        {"key": "o", "get": ""}, {"keyspace": "orders", "key": "o", "put": "", "value": "x"}]}"#;
    expect(&node, "transaction", order, 0, "ledger: o has no value\n");
    let read = |name| {
        json!({"then": [{"key": "stock:a", "get": ""},
            {"keyspace": name, "key": "o", "get": ""}]})
        .to_string()
    };
    expect(&node, "transaction", &read("orders"), 0, "ledger: stock:a = 2\norders: o = x\n");
    expect(&node, "transaction", &read("ledger"), 0, "stock:a = 2\no has no value\n");
    expect(&node, "transaction", order, 8, r#""o" of keyspace "orders" has a value that is not"#);
}

#[test]
fn value_and_ttl_change_independently() {
    let node = start_node(&[]);
    let apply = |step: Value| {
        let input = json!({"then": [step, {"get": ""}]}).to_string();
        let (_, stdout, stderr) = run(&node, "transaction session --json", &input);
        let results = &serde_json::from_str::<Value>(&stdout).expect(&stderr)["results"];
        assert_eq!(results[0].get("value"), None);
        (results[1]["value"].clone(), results[1]["expires_ms"].as_u64())
    };
    let touch = r#"{"then":[{"key":"session","touch":"","ttl":9000}]}"#;
    expect(&node, "transaction", touch, 0, "session has no value\n");
    let first = apply(json!({"put": "", "value": "a", "ttl": 1000, "keep_ttl": true})).1.unwrap();
    node.cli_ok(&words("put session z --keep-ttl -k ledger"));
    node.cli_ok(&words("put session y --keep-ttl --ttl 5 --if-value z -k ledger"));
    let kept = apply(json!({"put": "", "value": "b", "ttl": 5, "keep_ttl": true}));
    assert_eq!(kept, (json!("b"), Some(first)));
    let (value, extended) = apply(json!({"touch": "", "ttl": 3000}));
    assert!(value == "b" && extended > Some(first + 1_000_000));
    assert_eq!(apply(json!({"touch": "", "ttl": "never"})), (json!("b"), None));
    expect(&node, "transaction", touch, 0, "");
    assert_eq!(apply(json!({"put": "", "value": "c", "keep_ttl": false})), (json!("c"), None));
}

#[test]
fn invalid_input_is_rejected_before_it_is_sent() {
    let node = NodeProcess::new(&[]);
    for (input, cause) in [
        (r#"{"then":[{"key":"a","get":""},{"get":""}]}"#, r#"step 2: "key" is required"#),
        (r#"{"if":[{"key":"","exists":true}]}"#, r#"condition 1: "key" must not be empty"#),
        (r#"{"then":[{"key":7,"get":""}]}"#, r#""key" must be a string"#),
        (r#"{"then":[{"key":"a","keyspace":"","get":""}]}"#, r#""keyspace" must not be empty"#),
    ] {
        expect(&node, "transaction", input, 4, cause);
    }
    for (input, cause) in [
        (r#"{"then":[{"key":"b","get":""}]}"#, "not allowed with the KEY argument"),
        (r#"{"if":[{"keyspace":"b","exists":true}]}"#, "not allowed with the KEY argument"),
        (r#"{"if":[{"at_least":2,"at_most":1}]}"#, r#""at_least" exceeds "at_most""#),
        (r#"{"if":[{"at_least":1.5}]}"#, r#""at_least" must be an integer"#),
        (r#"{"if":[{"at_least":1,"exists":true}]}"#, r#"only one of "exists" and "at_least""#),
        (r#"{"if":[{"at_most":1,"value":"1"}]}"#, r#"only one of "value" and "at_most""#),
        (r#"{"then":[{"get":"","sort":"a"}]}"#, "its action names the sort key"),
        (r#"{"then":[{"touch":""}]}"#, r#""touch" requires a "ttl""#),
        (r#"{"then":[{"touch":"","ttl":0}]}"#, r#""ttl" must be at least 0.001"#),
        (r#"{"then":[{"touch":"","ttl":"1h"}]}"#, r#"seconds or "never""#),
        (r#"{"then":[{"delete":"","keep_ttl":true}]}"#, r#""delete" takes no "keep_ttl""#),
    ] {
        expect(&node, "transaction a", input, 4, cause);
    }
}

/// A `Transact` method that aborts twice before it commits. It records the operation IDs.
#[derive(Clone, Default)]
struct Aborting(Arc<Mutex<Vec<u64>>>);

impl UnaryService<TransactRequest> for Aborting {
    type Response = TransactResponse;
    type Future = Ready<Result<Response<TransactResponse>, Status>>;

    fn call(&mut self, request: Request<TransactRequest>) -> Self::Future {
        let mut ids = self.0.lock().unwrap();
        let verdict = [Verdict::Conflict, Verdict::Unavailable, Verdict::Committed][ids.len()];
        ids.push(request.get_ref().options.unwrap().operation);
        ready(Ok(Response::new(TransactResponse { verdict: verdict.into(), ..<_>::default() })))
    }
}

#[tokio::test]
async fn aborted_transaction_is_retried_with_new_operation_ids() {
    let (mut node, method) = (NodeProcess::new(&[]), Aborting::default());
    let ids = Arc::clone(&method.0);
    let transact = axum::routing::post(move |request: axum::extract::Request| async move {
        Grpc::new(SmallCodec::default()).unary(method, request).await
    });
    let router = Routes::new(tonic_health::server::health_reporter().1).into_axum_router();
    let routes = router.route("/treering.v1.Kv/Transact", transact).into();
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    node.client_address = incoming.local_addr().unwrap().to_string();
    tokio::spawn(Server::builder().add_routes(routes).serve_with_incoming(incoming));
    let command = move || expect(&node, "transaction", MOVE_STOCK, 0, "");
    tokio::task::spawn_blocking(command).await.unwrap();
    let mut ids = ids.lock().unwrap();
    ids.dedup();
    assert_eq!(ids.len(), 3);
}
