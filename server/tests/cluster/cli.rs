//! The command-line client: input, output, exit codes and failover.

use super::node::{NodeProcess, PROGRAM, free_address, run};
use serde_json::{Value, json};
use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, Stdio};

/// Text that would forge a line and clear the screen.
const INJECTION_TEXT: &str = "a\"b\nyew = fake\x1b[2J\u{9b}";

fn command(node: &NodeProcess, arguments: &[&str]) -> Command {
    let mut command = node.program();
    command.args(arguments).env("TREERING_NODE", &node.client_address).stdin(Stdio::null());
    command
}

fn closed_pipe() -> Stdio {
    std::io::pipe().unwrap().1.into()
}

#[track_caller]
fn assert_printable(text: &str) {
    assert!(!text.contains(|c: char| c.is_control() && c != '\n'), "{text:?}");
    assert!(!text.lines().any(|line| line.starts_with("yew")), "{text:?}");
}

#[test]
fn closed_pipe_does_not_change_the_exit_code() {
    let node = NodeProcess::start(&[]);
    node.cli_ok(&["put", "oak", "600 years"]);
    let backup_directory = tempfile::tempdir().unwrap();
    let backup = format!("backup {}/copy", backup_directory.path().display());
    let commands = [
        "status",
        "status --json",
        "compare",
        "ring",
        "get oak",
        "get oak --json",
        "scan",
        "put oak 1 --json",
        "keyspace list",
        "checkpoint monday",
        &backup,
        "config",
        "token shop",
        "--help",
    ];
    let expected = commands.map(|line| (line, 0)).into_iter().chain([("get yew", 1)]);
    for (line, code) in expected {
        let mut command = command(&node, &line.split(' ').collect::<Vec<_>>());
        let status = command.stdout(closed_pipe()).stderr(closed_pipe()).status().unwrap();
        assert_eq!(status.code(), Some(code), "{line}");
    }
    let full_device = File::options().write(true).open("/dev/full").unwrap();
    let output = command(&node, &["status"]).stdout(full_device).output().unwrap();
    assert_eq!(
        output.status.code(),
        Some(4),
        "write errors other than a closed pipe must fail the command"
    );
}

#[test]
fn node_serves_with_closed_stdout_and_stderr() {
    let mut node = NodeProcess::new(&["--log", "info"]);
    let mut command = node.command();
    command.stdout(closed_pipe()).stderr(closed_pipe());
    node.spawn(command);
    super::node::wait_until("the node is ready", || {
        assert!(node.process.as_mut().unwrap().try_wait().unwrap().is_none(), "the node exited");
        node.cli(&["put", "oak", "600 years"]).status.success()
    });
    assert!(node.stop());
}

#[test]
fn binary_keys_and_values_round_trip() {
    let node = NodeProcess::start(&[]);
    let bytes: Vec<u8> = (0..=255).collect();
    let mut put = command(&node, &["put", "file"]).stdin(Stdio::piped()).spawn().unwrap();
    put.stdin.take().unwrap().write_all(&bytes).unwrap();
    assert!(put.wait().unwrap().success());
    assert_eq!(node.cli(&["get", "file", "--raw"]).stdout, bytes);
    assert_eq!(node.cli(&["get", "file"]).stdout, [&bytes[..], b"\n"].concat());

    node.cli_ok(&["put", "--key-hex", "00ff", "--sort", "0x0A00", "text"]);
    assert_eq!(node.cli_ok(&["get", "--hex", "00ff", "--sort", "0a00"]), "74657874\n");
    assert_eq!(node.cli_ok(&["scan", "--key-hex", "00ff"]), "00ff/0a00 = text\n");
    assert!(node.cli_ok(&["scan"]).lines().any(|line| line == r"\x00\xff/\n\x00 = text"));
    let entry: Value =
        serde_json::from_str(&node.cli_ok(&["scan", "--key-hex", "00ff", "--json"])).unwrap();
    assert_eq!(entry, json!({"key_hex": "00ff", "sort_hex": "0a00", "value": "text", "values": 1}));
    node.cli_ok(&["delete", "--key-hex", "00ff", "--sort", "0a00"]);
    assert_eq!(node.cli_ok(&["scan", "--key-hex", "00ff"]), "");

    let latin1 = [&b"\xe9"[..], b"\xfc"].map(OsStr::from_bytes);
    assert!(command(&node, &["put"]).args(latin1).status().unwrap().success());
    assert_eq!(node.cli_ok(&["get", "--hex", "e9"]), "fc\n");
}

#[test]
fn user_text_is_escaped_in_all_output() {
    let node = NodeProcess::start(&[]);
    // New keyspace names must not contain control characters.
    let name = r#"a"b\c"#;
    node.cli_ok(&["keyspace", "create", name, "--tablets", "4"]);
    node.cli_ok(&["put", "oak = elm", INJECTION_TEXT]);
    let escaped = r#"a"b\nyew = fake\x1b[2J\xc2\x9b"#;
    assert_eq!(node.cli_ok(&["scan"]), format!("oak \\x3d elm = {escaped}\n"));
    assert_eq!(node.cli_ok(&["scan", "--raw"]), format!("oak = elm = {INJECTION_TEXT}\n"));
    for arguments in [
        &["scan", "--json"][..],
        &["get", "oak = elm", "--json"],
        &["compare"],
        &["ring", "-k", name],
        &["keyspace", "list"],
        &["status", "--json"],
    ] {
        assert_printable(&node.cli_ok(arguments));
    }
    for arguments in [
        &["get", INJECTION_TEXT][..],
        &["get", "oak", "-k", "missing"],
        &["ring", "-k", "missing"],
        &["keyspace", "create", INJECTION_TEXT],
        &["keyspace", "create", "forest", "--engine", INJECTION_TEXT],
        &["backup", &format!("/nonexistent/{INJECTION_TEXT}")],
    ] {
        assert_printable(&node.cli_err(arguments));
    }

    // script(1) runs the command on a pseudo-terminal.
    let get = format!("'{PROGRAM}' get 'oak = elm' --node {}", node.client_address);
    match Command::new("script").args(["-qec", &get, "/dev/null"]).output() {
        Ok(output) => assert_eq!(String::from_utf8_lossy(&output.stdout).trim_end(), escaped),
        Err(error) => eprintln!("skipped the terminal check: no script(1): {error}"),
    }
}

#[test]
fn token_output_is_valid_toml_for_any_name() {
    let name = format!("{INJECTION_TEXT}\x7f\\ e\u{301} 🌳");
    let printed = String::from_utf8(run(&["token", &name]).stdout).unwrap();
    assert_printable(&printed);
    let file: toml::Table = printed.parse().unwrap();
    assert_eq!(file["token"][0]["name"].as_str(), Some(&name[..]));
}

#[test]
fn exit_codes_distinguish_the_failures() {
    let node = NodeProcess::start(&[]);
    let code = |arguments: &[&str]| node.cli(arguments).status.code().unwrap();
    assert_eq!(code(&["get", "oak"]), 1);
    assert_eq!(code(&["get", "--key-hex", "oak"]), 2);
    assert_eq!(code(&["put", "oak", "1", "--ttl", "0"]), 2);
    assert_eq!(code(&["get", "oak", "-k", "missing"]), 4);
    for arguments in [&["get", "oak"][..], &["put", "oak", "1"], &["status"]] {
        let output = run(&[arguments, &["--node", &free_address()]].concat());
        assert_eq!(output.status.code(), Some(3), "{arguments:?}");
    }

    let tokens = tempfile::NamedTempFile::new().unwrap();
    let token_node = NodeProcess::start(&["--tokens", tokens.path().to_str().unwrap()]);
    assert_eq!(token_node.cli(&["get", "oak"]).status.code(), Some(7));
}

#[test]
fn levels_are_accepted_in_any_case_and_as_numbers() {
    let node = NodeProcess::start(&[]);
    for level in ["QUORUM", "LOCAL_QUORUM", "each-quorum", "One", "1"] {
        node.cli_ok(&["put", "oak", level, "--level", level]);
        assert_eq!(node.cli_ok(&["get", "oak", "--level", level]), format!("{level}\n"));
    }
    // A numeric level is passed to the node, which rejects it because it has fewer than 3 replicas.
    let error = node.cli_err(&["put", "oak", "1", "--level", "3"]);
    assert!(error.contains('3') && !error.contains("--level"), "{error}");
}

#[test]
fn commands_fail_over_to_the_next_node() {
    let node = NodeProcess::start(&[]);
    let dead_address = free_address();
    // This listener accepts connections and never responds, like a stopped process.
    let hung_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let hung_address = hung_listener.local_addr().unwrap().to_string();
    node.cli_ok(&["put", "oak", "600 years", "--node", &format!("{dead_address},{hung_address}")]);
    assert_eq!(node.cli_ok(&["get", "oak", "--node", &dead_address]), "600 years\n");
    assert_eq!(node.cli_ok(&["scan", "--node", &node.peer_address]), "oak = 600 years\n");
    let mut create = command(&node, &["keyspace", "create", "forest"]);
    create.env("TREERING_NODE", format!("{dead_address}, {}", node.client_address));
    assert!(create.status().unwrap().success());
    assert!(
        node.cli_err(&["checkpoint", "monday", "--node", &dead_address]).contains("choose one")
    );

    let other_dead_address = free_address();
    let output = run(&["status", "--node", &dead_address, "--node", &other_dead_address]);
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(3));
    assert!(error.contains(&dead_address) && error.contains(&other_dead_address), "{error}");
}

#[test]
fn keyspace_list_shows_every_keyspace() {
    let node = NodeProcess::start(&[]);
    node.cli_ok(&["keyspace", "create", "birch", "--tablets", "4", "--last-writer-wins"]);
    let table = node.cli_ok(&["keyspace", "list"]);
    let rows: Vec<Vec<&str>> = table.lines().map(|row| row.split_whitespace().collect()).collect();
    assert_eq!(rows.len(), 3, "{table}");
    assert_eq!(rows[1], ["birch", "1", "quorum", "4", "(fixed)", "last-writer-wins"]);
    let name = |line| serde_json::from_str::<Value>(line).unwrap()["name"].clone();
    let lines = node.cli_ok(&["keyspace", "list", "--json"]);
    assert_eq!(lines.lines().map(name).collect::<Vec<_>>(), ["birch", "default"]);
}
