//! The `--json` output of `treering` and `treering-tool` keeps its keys and their types.

use crate::lists::{Lines, assert_kept};
use crate::process::{Node, is_built, output, output_with_code, program};
use bytes::Bytes;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use treering_server::base::wire::v1::PutRequest;
use treering_server::base::wire::v1::kv_client::KvClient;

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
        let kind = match value {
            // Whether an estimate exists depends on timing.
            Value::Null | Value::Number(_) if path.ends_with(".moves_left_s") => "number or null",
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
    let node = Node::start(&directory.path().join("data"));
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
    keys.add("status", &output(&mut node.command("status --wait --json")));
    assert_kept("treering-json", &keys.lines);
    output_with_code(&mut node.command("get oak"), 1);
}

fn files_of(database: &Path, pattern: &str) -> Vec<PathBuf> {
    let paths = database.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let matches = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().contains(pattern);
    let mut paths: Vec<_> = paths.filter(matches).collect();
    paths.sort();
    paths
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
    for golden in ["v1", "v1-later"] {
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
