//! The `--json` output of `treering` and `treering-tool` keeps its keys and their types.

use crate::fixture::files_of;
use crate::lists::{Lines, assert_kept};
use crate::process::{
    ServerProcess, TIMEOUT, is_built, output, output_with_code, program, wait_until,
};
use bytes::Bytes;
use serde_json::Value;
use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::Instant;
use tempfile::TempDir;
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::{GetRequest, PutRequest};

/// Collects lines such as `status .nodes[].id: number`.
#[derive(Default)]
pub(crate) struct Keys {
    pub(crate) lines: Lines,
}

impl Keys {
    /// Adds the keys of all documents in the output of `command`.
    pub(crate) fn add(&mut self, command: &str, output: &str) {
        for document in serde_json::Deserializer::from_str(output).into_iter() {
            self.walk(format!("{command} "), &document.unwrap());
        }
    }

    fn walk(&mut self, path: String, value: &Value) {
        let estimates = [".moves_left_s", ".pending_percent", ".starts_in_s"];
        let is_estimate = estimates.iter().any(|it| path.ends_with(it));
        let kind = match value {
            // Whether an estimate exists depends on timing.
            Value::Null | Value::Number(_) if is_estimate => "number or null",
            // So does whether the autoscaler has evaluated its policy.
            Value::Null | Value::String(_) if path.ends_with(".explanation") => "string or null",
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(items) => {
                items.iter().for_each(|item| self.walk(format!("{path}[]"), item));
                "array"
            }
            Value::Object(members) => {
                members.iter().for_each(|(key, it)| self.walk(format!("{path}.{key}"), it));
                "object"
            }
        };
        self.lines.insert(format!("{path}: {kind}"));
    }
}

#[tokio::test]
async fn treering_keeps_its_json_keys() {
    let directory = tempfile::tempdir().unwrap();
    let node = ServerProcess::start(&directory.path().join("data"));
    let binary = Bytes::from_static(b"\xff");
    for (key, sort) in [(binary.clone(), binary.clone()), ("binary".into(), Bytes::new())] {
        let put = PutRequest { key, sort, value: binary.clone(), ..PutRequest::default() };
        KvClient::new(node.channel().await).put(put).await.unwrap();
    }
    let mut keys = Keys::default();
    for arguments in [
        "put oak 600",
        "get oak",
        "get binary",
        "scan",
        "delete oak",
        "keyspace create placed --factor dc1=1 --tablets 2",
        "keyspace create plain --tablets 2",
        "keyspace factor plain 1",
        "keyspace drop plain",
        "node weigh 1 50",
        "node place 1 --rack rack2",
        "node stop-moves",
        "ring -k placed",
        "compare --wait",
        "checkpoint copy",
        "backup backup",
    ] {
        let printed = output(node.command(arguments).arg("--json").current_dir(&directory));
        keys.add(arguments.split(' ').next().unwrap(), &printed);
    }
    wait_until("the load is sampled", || node.status()["nodes"][0]["load"].is_object());
    keys.add("status", &output(&mut node.command("status --wait --json")));
    assert_kept("treering-json", &keys.lines);
    output_with_code(&mut node.command("get oak"), 1);
}

/// Runs commands against one node, and collects the keys of their output.
struct Session {
    node: ServerProcess,
    keys: Keys,
    directory: TempDir,
}

impl Session {
    fn start() -> Session {
        let directory = tempfile::tempdir().unwrap();
        let node = ServerProcess::start(&directory.path().join("data"));
        Session { node, keys: Keys::default(), directory }
    }

    /// Runs a command that must exit with `code`, and lists its keys under `label`.
    fn run_as(&mut self, label: &str, arguments: &str, stdin: &str, code: i32) {
        let input = self.directory.path().join("stdin");
        std::fs::write(&input, stdin).unwrap();
        let mut command = self.node.command(arguments);
        command.arg("--json").current_dir(&self.directory).stdin(File::open(input).unwrap());
        let printed = output_with_code(&mut command, code);
        assert!(!printed.is_empty(), "`{arguments}` printed nothing");
        self.keys.add(label, &printed);
    }

    fn run(&mut self, arguments: &str, stdin: &str) {
        self.run_as(arguments.split(' ').next().unwrap(), arguments, stdin, 0);
    }
}

#[test]
fn raft_commands_keep_their_json_keys_and_exit_codes() {
    let mut session = Session::start();
    output(&mut session.node.command("keyspace create raft --engine raft --tablets 1"));
    let steps = r#""then":[{"put":"a","value":"x"},{"increment":"b","by":2},{"get":"c"}]"#;
    for (arguments, stdin) in [
        ("put -k raft oak 600 --ttl 86400", ""),
        ("get -k raft oak", ""),
        ("put -k raft elm 300", ""),
        ("get -k raft elm", ""),
        ("scan -k raft", ""),
        ("increment -k raft count", ""),
        ("transaction -k raft ash", &format!("{{{steps}}}")),
        ("batch -k raft", r#"{"key":"yew","value":"900"}"#),
        ("delete -k raft oak", ""),
        ("watch -k raft oak --after 0 --limit 2", ""),
        ("delete-range -k raft ash", ""),
        ("compare --wait", ""),
    ] {
        session.run(arguments, stdin);
    }
    session.run_as("conditional put", "put -k raft fir 1 --if-absent", "", 0);
    session.run_as("failed put", "put -k raft fir 2 --if-absent", "", 8);
    session.run_as("conditional delete", "delete -k raft fir --if-value 1", "", 0);
    let conditional = format!(r#"{{"if":[{{"sort":"a","exists":true}}],{steps}}}"#);
    session.run_as("failed transaction", "transaction -k raft ash", &conditional, 8);
    assert_kept("treering-json-raft", &session.keys.lines);
}

#[test]
fn bulk_and_autoscale_commands_keep_their_json_keys() {
    let mut session = Session::start();
    for (arguments, stdin) in [
        ("batch", "{\"key\":\"oak\",\"value\":\"600\"}\n{\"key\":\"elm\",\"delete\":true}"),
        ("export trees.csv", ""),
        ("import trees.csv", ""),
        ("import trees.csv --dry-run", ""),
        ("keyspace list", ""),
        ("backup --cluster backup", ""),
        ("restore --verify backup", ""),
        ("restore backup --keyspace default --as copy --factor 1", ""),
        ("delete-range oak", ""),
    ] {
        session.run(arguments, stdin);
    }
    session.run_as("scan --keys-only", "scan -k copy --keys-only", "", 0);
    session.run_as("scan --hex", "scan -k copy --hex", "", 0);
    for arguments in ["autoscale status", "autoscale dry-run --max 1", "autoscale off"] {
        session.run(arguments, "");
    }
    assert_kept("treering-json-bulk", &session.keys.lines);
}

#[test]
fn streams_and_transactions_across_partitions_keep_their_json_keys_and_exit_codes() {
    let mut session = Session::start();
    for arguments in [
        "keyspace create raft --engine raft --tablets 1 --keep-changes 1h",
        "keyspace keep-changes raft 2h --old-values",
        "keyspace set-tablets raft 2",
        "put -k raft oak 600 --ttl 86400",
    ] {
        output(&mut session.node.command(arguments));
    }
    let steps = r#""then":[{"key":"a","increment":""},{"key":"oak","touch":"","ttl":86400}]"#;
    let transaction = format!(r#"{{"if":[{{"key":"a","at_most":0}}],{steps}}}"#);
    for (arguments, stdin) in [
        ("put -k raft oak 601 --keep-ttl", ""),
        ("transaction -k raft", &transaction),
        ("watch -k raft oak --after 0 --limit 3", ""),
        ("delete -k raft oak", ""),
        ("changes -k raft", ""),
        ("changes -k raft --from scan", ""),
        ("changes -k raft --hex", ""),
        ("keyspace list", ""),
        ("import --key-column id", r#"{"id":"elm"}"#),
        ("export trees.csv --table", ""),
    ] {
        session.run(arguments, stdin);
    }
    session.run_as("failed transaction", "transaction -k raft", &transaction, 8);
    session.run_as("can-stop", "node can-stop 1", "", 1);
    assert_kept("treering-json-streams", &session.keys.lines);
}

#[tokio::test]
async fn status_keeps_the_json_keys_of_the_load() {
    let mut session = Session::start();
    let mut client = KvClient::new(session.node.channel().await);
    let start = Instant::now();
    let status = loop {
        for _ in 0..500 {
            let get = GetRequest { key: "hot".into(), ..GetRequest::default() };
            client.get(get).await.unwrap();
        }
        let status = session.node.status();
        let load = &status["nodes"][0]["load"];
        if load["hot_keys"][0].is_object() && load["hot_tablets"][0].is_object() {
            break load.to_string();
        }
        assert!(start.elapsed() < TIMEOUT, "no key became hot: {load}");
    };
    session.keys.add("load", &status);
    assert_kept("treering-json-load", &session.keys.lines);
}

fn flip_byte(path: &Path, offset: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[offset] ^= 0xff;
    std::fs::write(path, bytes).unwrap();
}

#[test]
fn treering_tool_keeps_its_json_keys_and_exit_codes() {
    if !is_built("treering-tool") {
        return;
    }
    let mut keys = Keys::default();
    let mut run = |arguments: &str, target: &Path, code: i32| {
        let mut command = program("treering-tool");
        command.args(arguments.split(' ')).arg(target).arg("--json");
        keys.add(arguments.split(' ').next().unwrap(), &output_with_code(&mut command, code));
    };
    for golden in ["v1", "v1-later", "v2", "v3"] {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../lsm/tests/golden").join(golden);
        let directory = tempfile::tempdir().unwrap();
        let database = &directory.path().join("database");
        output(Command::new("cp").arg("-r").arg(source).arg(database));
        let tables = files_of(database, ".sst");
        let manifest = &files_of(database, "MANIFEST-")[0];

        for arguments in ["manifest", "wal --operations --values", "check", "stats", "repair"] {
            run(arguments, database, 0);
        }
        run("scan", database, 0);
        run("scan --count", database, 0);
        for table in &tables {
            run("table --entries --verify", table, 0);
            run("verify", table, 0);
        }

        std::fs::copy(&tables[0], database.join("000999.sst")).unwrap();
        flip_byte(&tables[0], 20);
        run("table --verify", &tables[0], 1);
        run("verify", &tables[0], 1);
        run("check", database, 1);
        flip_byte(manifest, 200);
        run("manifest", database, 1);
        run("repair --dry-run", database, 0);
        run("repair", database, 0);
    }
    assert_kept("treering-tool-json", &keys.lines);
}
