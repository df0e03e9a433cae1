//! Runs `examples/custom_engine`, the stock server with an engine of its own.

use super::node::{NodeProcess, PROGRAM, wait_until};
use super::recover::status;
use std::path::Path;
use std::process::Command;

fn launch(node: &mut NodeProcess, program: &Path) {
    let mut command = Command::new(program);
    command.args(node.command().get_args());
    node.launch_with(command);
}

#[test]
fn registered_engine_replicates_its_own_log_across_restarts() {
    let program = Path::new(PROGRAM).with_file_name("examples/custom_engine");
    if !program.exists() {
        assert!(std::env::var_os("CI").is_none(), "{} was not built", program.display());
        eprintln!("skipped: requires the examples, which `cargo test` builds without --test");
        return;
    }
    let mut primary = NodeProcess::new(&[]);
    launch(&mut primary, &program);
    primary.cli_ok(&["keyspace", "drop", "default"]);
    let error = primary.cli_err(&["keyspace", "create", "notes", "--engine", "jornal"]);
    assert!(error.contains("use one of quorum, raft, local, journal"), "{error}");
    primary.cli_ok(&["keyspace", "create", "notes", "--engine", "journal", "--tablets", "2"]);
    let write = |node: &NodeProcess, arguments: &[&str]| {
        node.cli_ok(&[arguments, &["-k", "notes"]].concat());
    };
    write(&primary, &["put", "oak", "600"]);
    write(&primary, &["put", "elm", "300"]);

    // The primary continues its log after a crash, and a new node receives all of it.
    primary.kill();
    launch(&mut primary, &program);
    write(&primary, &["delete", "elm"]);
    write(&primary, &["put", "yew", "2000"]);
    let mut follower = NodeProcess::new(&["--join", &primary.peer_address]);
    launch(&mut follower, &program);
    let get = |key| follower.cli(&["get", key, "-k", "notes"]).stdout.trim_ascii().to_vec();
    wait_until("the follower has caught up", || get("yew") == b"2000");
    assert_eq!([get("oak"), get("elm")], [&b"600"[..], b""]);
    assert_eq!(status(&primary)["nodes"][0]["gauges"][0]["value"], 4, "the length of the log");

    // The program is also the client.
    let mut put = Command::new(&program);
    put.args(["put", "ash", "1", "-k", "notes", "--node", &follower.client_address]);
    let error = String::from_utf8(put.output().unwrap().stderr).unwrap();
    assert!(error.contains("only node 1 accepts writes"), "{error}");
    follower.wait_for_rebalancing();
}
