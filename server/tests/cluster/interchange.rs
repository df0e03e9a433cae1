//! `treering export` and `treering import`.

use super::backup::start_three_nodes;
use super::node::{NodeProcess, wait_until};
use super::three_nodes::block_on;
use bytes::Bytes;
use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Output, Stdio};
use treering_server::client::{Client, Mutation};

/// The key, sort key, values and expiry times of an entry.
type Contents = (Bytes, Bytes, Vec<(Bytes, u64)>);

fn create_keyspace(node: &NodeProcess, name: &str) {
    node.cli_ok(&["keyspace", "create", name, "--tablets", "2"]);
}

fn contents(node: &NodeProcess, keyspace: &str) -> Vec<Contents> {
    let entries = block_on(async {
        let client = Client::connect([&node.client_address]).await.unwrap();
        client.keyspace(keyspace).scan("", "", 0).await.unwrap()
    });
    let convert = |entry: treering_server::client::ScannedEntry| {
        let values = entry.values.into_iter().map(|value| (value.value, value.expires_ms));
        (entry.key, entry.sort, values.collect())
    };
    entries.into_iter().map(convert).collect()
}

/// Starts a command with pipes for all standard streams.
fn spawn(node: &NodeProcess, arguments: &str) -> Child {
    let mut command = node.program();
    command.args(arguments.split(' ')).args(["--node", &node.client_address]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn feed(child: &mut Child, input: &str) {
    child.stdin.as_mut().unwrap().write_all(input.as_bytes()).unwrap();
}

/// Closes the input, asserts the exit code, and returns standard output and standard error.
#[track_caller]
fn finish(child: Child, code: i32) -> (String, String) {
    let Output { status, stdout, stderr } = child.wait_with_output().unwrap();
    let [stdout, stderr] = [stdout, stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert_eq!(status.code(), Some(code), "{stderr}");
    (stdout, stderr)
}

#[track_caller]
fn import(node: &NodeProcess, flags: &str, input: &str, code: i32) -> (Value, String) {
    let mut child = spawn(node, &format!("import --json --format csv {flags}"));
    feed(&mut child, input);
    let (stdout, stderr) = finish(child, code);
    (serde_json::from_str(&stdout).unwrap(), stderr)
}

#[test]
fn entries_survive_a_round_trip_in_both_formats() {
    let node = NodeProcess::start(&[]);
    create_keyspace(&node, "source");
    block_on(async {
        let keyspace = Client::connect([&node.client_address]).await.unwrap().keyspace("source");
        let samples: [&[u8]; 6] = [b"oak", b"=1+1", b"'a", b"\xff\x00", b"a,\"b\"\r\n", b""];
        for key in &samples[..5] {
            for (value, ttl_ms) in samples.into_iter().zip([0, 3_600_000, u64::MAX].repeat(2)) {
                let (value, context) = (Some(Bytes::from(value)), Some(Bytes::new()));
                let sibling = Mutation { value, context, ttl_ms, ..Mutation::default() };
                let sorted = Mutation { sort: Bytes::from(*key), context: None, ..sibling.clone() };
                keyspace.write(*key, vec![sibling, sorted]).await.unwrap();
            }
        }
    });
    let expected = contents(&node, "source");
    assert_eq!(expected.iter().map(|entry| entry.2.len()).sum::<usize>(), 35);
    let directory = tempfile::tempdir().unwrap();
    for format in ["jsonl", "csv"] {
        let file = format!("{}/trees.{format}", directory.path().display());
        let summary = node.cli_ok(&["export", &file, "-k", "source", "--json"]);
        assert_eq!(serde_json::from_str::<Value>(&summary).unwrap()["rows"], 35);
        assert!(node.cli_err(&["export", &file]).contains("--force"));
        create_keyspace(&node, format);
        // The later imports replace the siblings instead of adding to them.
        for flags in [&["--presort"][..], &[], &["--presort"]] {
            let summary = node.cli_ok(&[&["import", &file, "-k", format], flags].concat());
            assert!(summary.starts_with("imported 35 rows"), "{summary}");
            assert_eq!(contents(&node, format), expected);
        }
        let piped = node.cli_ok(&["export", "-k", format, "--format", format]);
        assert_eq!(piped, std::fs::read_to_string(&file).unwrap());
    }
    let file = format!("{}/missing.csv", directory.path().display());
    assert!(node.cli_err(&["export", &file, "-k", "missing"]).contains("was not written"));
    for name in [".", "missing/"] {
        let path = format!("{}/{name}", directory.path().display());
        assert!(node.cli_err(&["export", &path]).contains("is a directory; name a file"));
    }
    assert_eq!(directory.path().read_dir().unwrap().count(), 2);

    let mut export = node.program();
    export.args(["export", "-k", "source", "--node", &node.client_address]);
    let (_, closed_pipe) = std::io::pipe().unwrap();
    let output = export.stdout(closed_pipe).output().unwrap();
    assert_eq!((output.status.code(), &output.stderr[..]), (Some(0), &b""[..]));
}

#[test]
fn failed_import_reports_what_was_written_and_can_continue() {
    let mut node = NodeProcess::start(&[]);
    create_keyspace(&node, "trees");
    let input = "key,value,ttl\noak,1,\nyew,2,3600\nash,3,soon\nelm,4,\n";
    let (_, error) = import(&node, "-k trees --dry-run", input, 4);
    assert!(error.contains("line 4: ttl `soon`") && contents(&node, "trees").is_empty(), "{error}");
    let (summary, error) = import(&node, "-k trees", input, 4);
    assert!(error.contains("2 rows before line 4") && error.contains("--from-line 4"), "{error}");
    assert_eq!((&summary["resume_line"], contents(&node, "trees").len()), (&4.into(), 2));
    let (summary, _) = import(&node, "-k trees --from-line 4", &input.replace("soon", ""), 0);
    let entries = contents(&node, "trees");
    assert_eq!((&summary["rows"], entries.len()), (&2.into(), 4));
    assert!(entries.iter().all(|(key, _, values)| (key == "yew") == (values[0].1 > 0)));

    let rows: String = (0..5000).map(|number| format!("k{},{number}\n", number % 2)).collect();
    let (summary, _) = import(&node, "-k trees", &format!("key,value\n{rows}"), 0);
    assert_eq!(summary["duplicate_rows"], 4998);
    let last = contents(&node, "trees").into_iter().find(|entry| entry.0 == "k1").unwrap();
    assert_eq!(last.2, [("4999".into(), 0)]);

    // The `local` engine rejects the TTL of line 3, and accepts the rows around it.
    node.cli_ok(&["keyspace", "create", "cache", "--engine", "local", "--tablets", "2"]);
    let (summary, error) = import(&node, "-k cache", &input.replace("soon", ""), 4);
    assert!(error.contains("line 3: ") && summary["resume_line"] == 3, "{error}");

    let mut child = spawn(&node, "import -k trees --format csv --retry-for 0");
    feed(&mut child, "key,value\nfir,5\nlime,6\n");
    wait_until("the first row is written", || {
        node.cli(&["get", "fir", "-k", "trees"]).status.success()
    });
    node.kill();
    let (_, error) = finish(child, 6);
    assert!(error.contains("possibly ") && error.contains("--from-line"), "{error}");
}

#[test]
#[ignore = "ci"]
fn presorted_import_keeps_the_last_row_and_reports_its_failures() {
    let node = NodeProcess::start(&[]);
    create_keyspace(&node, "trees");
    let input = "key,value,ttl\noak,1,\nyew,2,3600\nash,3,soon\n";
    let (summary, error) = import(&node, "-k trees --presort", input, 4);
    assert!(error.contains("line 4: ") && error.contains("Nothing was written"), "{error}");
    assert_eq!((&summary["resume_line"], contents(&node, "trees").len()), (&1.into(), 0));

    let mut command = node.program();
    command.args(["import", "-", "--presort", "--node", &node.client_address]);
    let output = command.env("TMPDIR", "/missing").stdin(Stdio::null()).output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.contains("cannot sort the rows in /missing: "), "{error}");

    // The rows of each key span several batches.
    let rows: String = (0..30_000).map(|number| format!("k{},{number}\n", number % 3)).collect();
    let (summary, _) = import(&node, "-k trees --presort", &format!("key,value\n{rows}"), 0);
    assert_eq!([&summary["rows"], &summary["duplicate_rows"]], [30_000, 29_997]);
    let mut values: Vec<_> = contents(&node, "trees").into_iter().flat_map(|it| it.2).collect();
    values.sort();
    assert_eq!(values, ["29997", "29998", "29999"].map(|value| (value.into(), 0)));

    // The `local` engine rejects the TTL of line 3, and accepts the other rows.
    node.cli_ok(&["keyspace", "create", "cache", "--engine", "local", "--tablets", "2"]);
    let (summary, error) = import(&node, "-k cache --presort", &input.replace("soon", ""), 4);
    // The import may stop before it has sent them.
    let is_empty = node.cli_ok(&["scan", "--keyspace", "cache"]).is_empty();
    let ending = if is_empty { "Nothing was written\n" } else { "repeat the command\n" };
    assert!(error.contains("line 3: ") && error.ends_with(ending), "{error}");
    assert_eq!(summary["resume_line"], 1);
}

#[test]
#[ignore = "ci"]
fn import_and_export_outlast_the_node_that_they_use() {
    const ROW_COUNT: usize = 3000;
    let mut nodes = start_three_nodes();
    create_keyspace(&nodes[0], "trees");
    // Each tablet has many pages, and the whole is far larger than the buffers of a stream.
    let row = |number| format!("{{\"key\":\"k{number}\",\"value\":\"{}\"}}\n", "x".repeat(4000));
    let rows: Vec<String> = (0..ROW_COUNT).map(row).collect();

    let mut child = spawn(&nodes[0], "import -k trees");
    feed(&mut child, &rows[..ROW_COUNT / 2].concat());
    wait_until("a row is written", || nodes[1].cli(&["get", "k0", "-k", "trees"]).status.success());
    nodes[0].kill();
    feed(&mut child, &rows[ROW_COUNT / 2..].concat());
    // There is no notice of a retry if a health check finds the failure before a write does.
    finish(child, 0);

    nodes[0].launch();
    let mut child = spawn(&nodes[1], "export -k trees");
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut exported = vec![lines.next().unwrap().unwrap() + "\n"];
    nodes[1].kill();
    exported.extend(lines.map(|line| line.unwrap() + "\n"));
    let (_, notices) = finish(child, 0);
    assert!(notices.contains("retrying"), "{notices}");
    let mut expected = rows;
    expected.sort();
    exported.sort();
    assert!(exported == expected, "{} of {ROW_COUNT} rows", exported.len());
}
