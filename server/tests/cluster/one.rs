//! Tests a single node through the CLI: restarts, error messages, checkpoints and backups.

use super::node::{Node, run};

#[test]
fn a_value_is_there_after_kill_and_after_a_quiet_end() {
    let mut node = Node::start(&[]);
    node.say(&["put", "oak", "600 years"]);
    node.kill();
    node.begin();
    assert_eq!(node.say(&["get", "oak"]), "600 years\n");
    node.say(&["put", "yew", "2000 years"]);
    assert!(node.stop(), "the node must exit successfully on SIGTERM");
    node.begin();
    assert_eq!(node.say(&["get", "yew"]), "2000 years\n");
    let mut lines: Vec<String> = node.say(&["scan"]).lines().map(str::to_owned).collect();
    lines.sort_unstable();
    assert_eq!(lines, ["oak = 600 years", "yew = 2000 years"]);
    node.say(&["delete", "oak"]);
    assert!(node.refuse(&["get", "oak"]).contains("has no value"));
}

#[test]
fn what_makes_no_sense_is_refused_with_what_would() {
    let node = Node::start(&[]);
    let refused = |arguments: &[&str], hint: &str| {
        let said = node.refuse(arguments);
        assert!(said.contains(hint), "{arguments:?}: {said}");
    };
    refused(&["get", "oak", "-k", "forest"], "keyspace create");
    refused(&["put", "oak", "1", "--level", "all", "-k", "forest"], "keyspace create");
    let key_limits = "must not be empty, and the limit for both together is 32768";
    refused(&["put", "", "1"], key_limits);
    refused(&["put", &"k".repeat(40_000), "1"], key_limits);
    refused(&["put", "oak", "1", "--level", "two"], "2");
    refused(&["keyspace", "create", "forest", "--factor", "3"], "nodes");
    refused(&["keyspace", "create", "forest", "--engine", "magic"], "quorum");
    refused(&["put", "oak", "1", "--ttl", "0"], "millisecond");
    refused(&["get", "oak", "--certificate", "c.pem", "--key-file", "k.pem"], "--ca");
    refused(&["node", "remove", "7"], "7");
    refused(&["checkpoint", "../elsewhere"], "letters");

    // A second process can use neither the same port nor the same data directory.
    let data = node.data().to_str().unwrap();
    let second = run(&["serve", "--data", data, "--listen", &node.client]);
    let said = String::from_utf8(second.stderr).unwrap();
    assert!(!second.status.success() && said.contains("another node may be running"), "{said}");
    let second =
        run(&["serve", "--data", data, "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.2:0"]);
    let said = String::from_utf8(second.stderr).unwrap();
    assert!(!second.status.success() && said.contains("is open elsewhere"), "{said}");
}

#[test]
fn a_node_alone_goes_on_from_a_copy_of_its_checkpoint() {
    let mut node = Node::start(&[]);
    node.say(&["put", "oak", "600 years"]);
    let path = node.say(&["checkpoint", "monday"]);
    assert!(node.refuse(&["checkpoint", "monday"]).contains("empty"));
    node.say(&["put", "yew", "2000 years"]);
    node.kill();
    node.restore(path.trim());
    node.begin();
    assert_eq!(node.say(&["get", "oak"]), "600 years\n");
    assert!(node.refuse(&["get", "yew"]).contains("has no value"));
    node.say(&["put", "yew", "seedling"]);
    assert_eq!(node.say(&["get", "yew"]), "seedling\n");
}

#[test]
fn a_node_alone_goes_on_from_a_backup_that_came_over_the_wire() {
    let mut node = Node::start(&[]);
    let elsewhere = tempfile::tempdir().unwrap();
    let path = elsewhere.path().join("monday").display().to_string();
    node.say(&["put", "oak", "600 years"]);
    node.say(&["backup", &path]);
    assert!(node.refuse(&["backup", &path]).contains("already exists; choose a new directory name"));
    assert_eq!(node.data().join("checkpoints").read_dir().unwrap().count(), 0);
    node.kill();
    node.restore(&path);
    node.begin();
    assert_eq!(node.say(&["get", "oak"]), "600 years\n");
}
