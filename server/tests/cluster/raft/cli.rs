//! The commands for raft keyspaces.

use super::{KEYSPACE, start_node};
use crate::node::NodeProcess;
use serde_json::{Value, json};
use std::io::Write;
use std::process::Stdio;

/// Inputs of `treering transaction`, each with a part of its error.
const INVALID_TRANSACTIONS: [(&str, &str); 22] = [
    ("", "not valid JSON"),
    ("[]", "not a JSON object"),
    (r#"{"else":1}"#, r#""else" is not one of "if" and "then""#),
    (r#"{"if":null,"then":[{"delete":"a"}]}"#, r#""if" must not be null"#),
    (r#"{"then":null}"#, r#""then" must not be null"#),
    (r#"{"then":{"get":"a"}}"#, r#""then" must be an array"#),
    (r#"{"then":[{"increment":"a","by":null}]}"#, r#"step 1: "by" must not be null"#),
    (r#"{"then":[{"increment":"a","ttl":null}]}"#, r#"step 1: "ttl" must not be null"#),
    (r#"{"if":[{"sort":null,"exists":true}]}"#, r#"condition 1: "sort" must not be null"#),
    (r#"{"if":[{"exists":true,"version":null}]}"#, r#""version" must not be null"#),
    (r#"{"if":[["a",true,null,null]]}"#, "condition 1: not a JSON object"),
    (r#"{"then":[{"get":"a"},["a"]]}"#, "step 2: not a JSON object"),
    (r#"{"then":[{"increment":"a","by":1,"by":2}]}"#, r#""by" appears twice"#),
    (r#"{"then":[{"put":"a"}]}"#, r#"step 1: "put" requires a "value""#),
    (r#"{"then":[{"put":"a","value":1}]}"#, r#""value" must be a string"#),
    (r#"{"then":[{"get":"a","delete":"a"}]}"#, r#"only one of "get" and "delete""#),
    (r#"{"then":[{"get":"a","ttl":1}]}"#, r#""get" takes no "ttl""#),
    (r#"{"then":[{"increment":"a","by":1.5}]}"#, r#""by" must be an integer"#),
    (r#"{"then":[{"increment":"a","ttl":1e30}]}"#, r#""ttl" is too large"#),
    (r#"{"then":[{"increment":"a","ttl":-1}]}"#, r#""ttl" must be at least 0.001"#),
    (r#"{"if":[{}]}"#, r#"one of "exists", "version", "value", "at_least" and "at_most" is"#),
    (r#"{"if":[{"exists":true,"value":"7"}]}"#, r#"only one of "exists" and "value""#),
];

/// Runs a command in the raft keyspace. Returns its exit code, stdout and stderr.
pub(super) fn run(node: &NodeProcess, arguments: &str, input: &str) -> (i32, String, String) {
    let mut command = node.program();
    command.args(arguments.split(' ')).args(["-k", KEYSPACE, "--node", &node.client_address]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = command.spawn().unwrap();
    process.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = process.wait_with_output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// Checks the error for removing a node that holds data.
pub(super) fn check_remove_suggests_drain(node: &NodeProcess) {
    let stderr = node.cli_err(&["node", "remove", "1"]);
    assert!(stderr.contains("`treering node drain 1`"), "{stderr}");
}

/// Checks the errors of a node that has no majority.
pub(super) fn check_errors_without_majority(node: &NodeProcess) {
    let ahead = format!("get hits --level one --min-version {}", i64::MAX);
    let cases = [
        ("put hits 0", "majority"),
        ("get hits", "level ONE"),
        (&ahead[..], "session token"),
        ("watch hits", "majority"),
        ("watch hits", "list several addresses in --node"),
    ];
    std::thread::scope(|scope| {
        for (arguments, cause) in cases {
            let mut command = node.program();
            command.args(arguments.split(' '));
            command.args(["-k", KEYSPACE, "--node", &node.client_address]);
            scope.spawn(move || {
                let stderr = String::from_utf8(command.output().unwrap().stderr).unwrap();
                assert!(stderr.contains(cause), "{arguments}: {stderr}");
                assert!(!stderr.contains("lower level"), "{arguments}: {stderr}");
            });
        }
    });
}

#[test]
fn commands_report_results_and_failed_conditions() {
    let node = start_node(&[]);
    let expect = |code: i32, arguments: &str, input: &str| {
        let (actual, stdout, stderr) = run(&node, arguments, input);
        assert_eq!(actual, code, "{arguments}: {stderr}");
        (stdout, stderr)
    };
    let ok = |arguments: &str| expect(0, arguments, "").0;
    let json = |text: String| serde_json::from_str::<Value>(&text).unwrap();

    let version = json(ok("put lock me --if-absent --ttl 600 --json"))["version"].clone();
    let read = json(ok(&format!("get lock --json --level one --min-version {version}")));
    assert_eq!(read["values"][0]["version"], version);
    assert!(read["values"][0]["expires_ms"].is_u64() && read["tablet_version"].is_u64());
    let (stdout, stderr) = expect(8, "put lock you --if-absent --json", "");
    let failure = json(stdout);
    assert_eq!((&failure["current"], &failure["version"]), (&read["values"], &Value::Null));
    assert!(stderr.contains(&format!("has a value with version {version}")), "{stderr}");
    assert!(expect(8, "delete lock --if-value you", "").1.contains("a value that differs"));
    let stderr = expect(8, "delete lock --if-version 1", "").1;
    assert!(stderr.contains(&format!("{version}, which differs from the expected version 1")));
    assert!(expect(2, "put lock you --ttl 1e30", "").1.contains("ttl: is too large"));
    expect(2, "put lock you --if-absent --if-version 1", "");
    expect(2, "delete lock --if-present --context 00", "");
    ok(&format!("put lock a\x1bb --if-version {version}"));
    ok("delete lock --if-value a\x1bb");
    assert!(expect(8, "delete lock --if-present", "").1.contains("has no value"));
    let watched = ok(&format!("watch lock --after {version} -n 2"));
    let changes: Vec<&str> = watched.lines().map(|it| it.split_once(' ').unwrap().1).collect();
    assert_eq!(changes, [r"put lock = a\x1bb", "delete lock"]);

    assert_eq!([ok("increment hits"), ok("increment hits -5")], ["1\n", "-4\n"]);
    assert!(expect(4, &format!("increment hits {}", i64::MIN), "").1.contains("overflow"));
    let start = json(ok("put ada Ada --sort name --json"))["version"].clone();
    assert!(expect(4, "increment ada --sort name", "").1.contains("decimal integer"));

    let transaction = json!({
        "if": [{ "sort": "name", "version": start }, { "sort": "a", "exists": false }],
        "then": [
            { "put": "a", "value": "9", "ttl": 600 },
            { "increment": "a", "by": -2 },
            { "delete": "name" },
            { "get": "name" },
        ],
    })
    .to_string();
    assert_eq!(expect(0, "transaction ada", &transaction).0, "ada/a = 7\nada/name has no value\n");
    assert!(expect(8, "transaction ada", &transaction).1.contains("condition 1 does not hold"));
    expect(4, "transaction ada", "{}");
    for (input, cause) in INVALID_TRANSACTIONS {
        let stderr = expect(4, "transaction ada", input).1;
        assert!(stderr.contains(cause), "{input}: {stderr}");
    }
    // The limit does not divide a transaction.
    let watched = ok(&format!("watch ada --partition --after {start} -n 1 --json"));
    let changes: Vec<Value> = watched.lines().map(|line| json(line.to_owned())).collect();
    assert_eq!((&changes[0]["value"], &changes[1]["is_deleted"]), (&json!("7"), &json!(true)));
    assert_eq!(json(ok("scan ada --json"))["version"], changes[0]["version"]);
    assert_eq!(changes[0]["value_version"], changes[0]["version"]);
    assert_eq!(changes[1].get("value_version"), None);
    assert_eq!(ok("increment ada 0 --sort a"), "7\n", "an invalid transaction writes nothing");
    let stderr = expect(4, "batch", r#"{"key":"elm","sort":null,"delete":true}"#).1;
    assert!(stderr.contains(r#"line 1: "sort" must not be null"#), "{stderr}");
    let written = json(expect(0, "batch --json", r#"{"key":"elm","value":"1"}"#).0);
    ok(&format!("delete elm --if-version {}", written["version"]));
}
