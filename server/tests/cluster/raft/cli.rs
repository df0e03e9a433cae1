//! The commands for raft keyspaces.

use super::{KEYSPACE, start_node};
use crate::node::Node;
use serde_json::{Value, json};
use std::io::Write;
use std::process::Stdio;

/// Runs a command in the raft keyspace. Returns its exit code, stdout and stderr.
fn run(node: &Node, arguments: &str, input: &str) -> (i32, String, String) {
    let mut command = node.program();
    command.args(arguments.split(' ')).args(["-k", KEYSPACE, "--node", &node.client_address]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = command.spawn().unwrap();
    process.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = process.wait_with_output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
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
    expect(8, "delete lock --if-value you", "");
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
    expect(8, "transaction ada", &transaction);
    for invalid in ["", "[]", "{}", r#"{"then":[{"put":"a"}]}"#, r#"{"if":[{}]}"#, r#"{"else":1}"#]
    {
        expect(4, "transaction ada", invalid);
    }
    // The limit does not divide a transaction.
    let watched = ok(&format!("watch ada --partition --after {start} -n 1 --json"));
    let changes: Vec<Value> = watched.lines().map(|line| json(line.to_owned())).collect();
    assert_eq!((&changes[0]["value"], &changes[1]["is_deleted"]), (&json!("7"), &json!(true)));
    assert_eq!(json(ok("scan ada --json"))["version"], changes[0]["version"]);
    let written = json(expect(0, "batch --json", r#"{"key":"elm","value":"1"}"#).0);
    ok(&format!("delete elm --if-version {}", written["version"]));
}
