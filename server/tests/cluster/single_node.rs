//! Tests a single node through the CLI: restarts, error messages, checkpoints and backups.

use super::node::{NodeProcess, run};

#[test]
fn values_survive_a_kill_and_a_clean_shutdown() {
    let mut node = NodeProcess::start(&[]);
    node.cli_ok(&["put", "oak", "600 years"]);
    node.kill();
    node.launch();
    assert_eq!(node.cli_ok(&["get", "oak"]), "600 years\n");
    node.cli_ok(&["put", "yew", "2000 years"]);
    assert!(node.stop(), "the node must exit successfully on SIGTERM");
    node.launch();
    assert_eq!(node.cli_ok(&["get", "yew"]), "2000 years\n");
    let mut lines: Vec<String> = node.cli_ok(&["scan"]).lines().map(str::to_owned).collect();
    lines.sort_unstable();
    assert_eq!(lines, ["oak = 600 years", "yew = 2000 years"]);
    node.cli_ok(&["delete", "oak"]);
    assert!(node.cli_err(&["get", "oak"]).contains("has no value"));
}

#[test]
fn invalid_commands_fail_with_a_helpful_message() {
    let node = NodeProcess::start(&[]);
    let assert_fails = |arguments: &[&str], hint: &str| {
        let error = node.cli_err(arguments);
        assert!(error.contains(hint), "{arguments:?}: {error}");
    };
    assert_fails(&["get", "oak", "-k", "forest"], "keyspace create");
    assert_fails(&["put", "oak", "1", "--level", "all", "-k", "forest"], "keyspace create");
    let key_limits = "must not be empty, and the limit for both together is 32768";
    assert_fails(&["put", "", "1"], key_limits);
    assert_fails(&["put", &"k".repeat(40_000), "1"], key_limits);
    assert_fails(&["put", "oak", "1", "--level", "two"], "2");
    assert_fails(&["keyspace", "create", "forest", "--factor", "3"], "nodes");
    assert_fails(&["keyspace", "create", "forest", "--engine", "magic"], "quorum");
    assert_fails(&["put", "oak", "1", "--ttl", "0"], "millisecond");
    assert_fails(&["get", "oak", "--certificate", "c.pem", "--key-file", "k.pem"], "--ca");
    assert_fails(&["node", "remove", "7"], "7");
    assert_fails(&["checkpoint", "../elsewhere"], "letters");

    // A second process can use neither the same port nor the same data directory.
    let data = node.data_path().to_str().unwrap();
    let second_output = run(&["serve", "--data", data, "--listen", &node.client_address]);
    let error = String::from_utf8(second_output.stderr).unwrap();
    assert!(
        !second_output.status.success() && error.contains("another node may be running"),
        "{error}"
    );
    let second_output =
        run(&["serve", "--data", data, "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.2:0"]);
    let error = String::from_utf8(second_output.stderr).unwrap();
    assert!(!second_output.status.success() && error.contains("is open elsewhere"), "{error}");
}

#[test]
fn single_node_restores_from_a_checkpoint() {
    let mut node = NodeProcess::start(&[]);
    node.cli_ok(&["put", "oak", "600 years"]);
    let path = node.cli_ok(&["checkpoint", "monday"]);
    assert!(node.cli_err(&["checkpoint", "monday"]).contains("empty"));
    node.cli_ok(&["put", "yew", "2000 years"]);
    node.kill();
    node.restore(path.trim());
    node.launch();
    assert_eq!(node.cli_ok(&["get", "oak"]), "600 years\n");
    assert!(node.cli_err(&["get", "yew"]).contains("has no value"));
    node.cli_ok(&["put", "yew", "seedling"]);
    assert_eq!(node.cli_ok(&["get", "yew"]), "seedling\n");
}

#[test]
fn single_node_restores_from_a_streamed_backup() {
    let mut node = NodeProcess::start(&[]);
    let backup_directory = tempfile::tempdir().unwrap();
    let path = backup_directory.path().join("monday").display().to_string();
    node.cli_ok(&["put", "oak", "600 years"]);
    node.cli_ok(&["backup", &path]);
    assert!(
        node.cli_err(&["backup", &path]).contains("already exists; choose a new directory name")
    );
    assert_eq!(node.data_path().join("checkpoints").read_dir().unwrap().count(), 0);
    node.kill();
    node.restore(&path);
    node.launch();
    assert_eq!(node.cli_ok(&["get", "oak"]), "600 years\n");
}
