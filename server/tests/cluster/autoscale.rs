//! Tests the autoscaler on real processes. The replication crate tests its decisions.

#[path = "../../examples/autoscale/demo/mod.rs"]
mod demo;

use super::formation::start_nodes;
use super::node::{NodeProcess, node_program, wait_for_value, wait_until};
use super::recover::{KEYSPACE, Nodes, keys, missing_keys, put_keys, status};
use super::three_nodes::block_on;
use demo::processes::{kill_in, running_in};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use tempfile::TempDir;
use treering_server::base::wire::v1::Level;
use treering_server::net::tokens::hash;

fn autoscale(node: &NodeProcess) -> Value {
    serde_json::from_str(&node.cli_ok(&["autoscale", "--json"])).unwrap()
}

#[track_caller]
fn wait_for(node: &NodeProcess, is_reached: impl Fn(&Value) -> bool) -> Value {
    wait_for_value(|| autoscale(node), is_reached)
}

fn has_event(status: &Value, kind: &str, text: &str) -> bool {
    let mut events = status["history"].as_array().unwrap().iter();
    events.any(|event| event["kind"] == kind && event["text"].as_str().unwrap().contains(text))
}

fn has_problem(status: &Value, text: &str) -> bool {
    status["problem"].as_str().is_some_and(|problem| problem.contains(text))
}

/// A provisioner program that logs its calls, and whose behaviour a test can change.
struct Script(TempDir);

impl Script {
    /// Creates a script that owns the nodes at `addresses`, and whose next machine never starts.
    fn new(addresses: &[&str]) -> Script {
        let script = Script(tempfile::tempdir().unwrap());
        let machine = |(index, it)| json!({"name": format!("m{index}"), "peer_address": it});
        let machines = Vec::from_iter(addresses.iter().enumerate().map(machine));
        let next = json!({"name": "spare", "peer_address": "spare.invalid:1"});
        script.write("list", &json!({"machines": machines, "next": next}).to_string());
        script.write("hook", "");
        let text = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\necho \"$*\" >>calls\n. ./hook\ncat list\n";
        script.write("program", text);
        let program = script.0.path().join("program");
        fs::set_permissions(program, fs::Permissions::from_mode(0o755)).unwrap();
        script
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join("new"), text).unwrap();
        fs::rename(self.0.path().join("new"), self.0.path().join(name)).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap_or_default()
    }

    fn setting(&self) -> String {
        format!("exec:{}/program", self.0.path().display())
    }
}

/// Starts a cluster with 3 voters, whose only keyspace has 16 tablets.
fn start_cluster(node_count: usize, script: &Script) -> Nodes {
    let nodes = start_nodes(node_count, &["--provisioner", &script.setting()]);
    nodes[0].cli_ok(&["keyspace", "create", KEYSPACE, "--tablets", "16"]);
    (1..).zip(nodes).collect()
}

/// Creates a raft keyspace with one key, and with enough tablets for each of 4 nodes to hold some.
fn create_raft_keyspace(node: &NodeProcess) {
    node.cli_ok(&["keyspace", "create", "ledger", "--engine", "raft", "--tablets", "4"]);
    let put = ["put", "-k", "ledger", "yew", "2000"];
    wait_until("the raft keyspace accepts a write", || node.cli(&put).status.success());
}

/// Waits for a linearizable read of that key, which needs a majority of its current voters.
fn assert_raft_keyspace_serves(node: &NodeProcess) {
    let get = ["get", "-k", "ledger", "yew"];
    wait_until("the raft keyspace serves", || node.cli(&get).stdout.starts_with(b"2000"));
}

/// The directory of a local provisioner. Its nodes are killed on drop.
struct Machines(TempDir);

impl Drop for Machines {
    fn drop(&mut self) {
        kill_in(self.0.path(), |_| true);
    }
}

#[test]
fn local_nodes_inherit_settings_and_outlive_the_leader() {
    let machines = Machines(tempfile::tempdir().unwrap());
    let mut node = NodeProcess::new(&["--cpu-limit", "500"]);
    // A new node must not use the data directory in its parent's environment.
    let variables = [("XDG_STATE_HOME", machines.0.path()), ("TREERING_DATA", node.data_path())];
    node.environment =
        variables.map(|(name, path)| (name.into(), path.display().to_string())).into();
    node.launch();
    node.cli_ok(&["put", "oak", "600"]);
    create_raft_keyspace(&node);
    node.cli_ok(&["autoscale", "on", "--min", "3", "--max", "3"]);
    wait_for(&node, |status| has_event(status, "done", "3 data nodes"));
    assert_eq!(status(&node)["keyspaces"][0]["tablets"][0]["members"].as_array().unwrap().len(), 3);
    assert_raft_keyspace_serves(&node);
    node.kill();
    let running = running_in(machines.0.path());
    assert_eq!(running.len(), 2);
    let config: toml::Table = fs::read_to_string(&running[0].1).unwrap().parse().unwrap();
    assert_eq!(
        (config["memory"].as_str(), config["cpu-limit"].as_float()),
        (Some("64MiB"), Some(500.0))
    );
    node.client_address = config["listen"].as_str().unwrap().to_owned();
    wait_until("the new nodes serve", || node.cli(&["get", "oak"]).stdout.starts_with(b"600"));
}

#[test]
fn dry_run_explains_its_decision_and_survives_a_restart() {
    let script = Script::new(&[]);
    let mut node =
        NodeProcess::start(&["--cpu-limit", "0.001", "--provisioner", &script.setting()]);
    assert_eq!(autoscale(&node)["mode"], "off");
    node.cli_ok(&["autoscale", "dry-run", "--max", "4", "--target", "10%", "--grow-delay", "1s"]);
    let before = wait_for(&node, |status| has_event(status, "dry-run", "grow from 1 to 2 nodes"));
    assert!(has_event(&before, "dry-run", "is above 11% for 1 s (CPU "), "{before}");
    assert!(script.read("calls").lines().all(|call| call == "list"));
    node.kill();
    node.launch();
    let after = wait_for(&node, |status| has_event(status, "dry-run", ""));
    assert_eq!((&after["max_nodes"], &after["history"][1]), (&json!(4), &before["history"][1]));
    let text = node.cli_ok(&["autoscale", "status"]);
    assert!(text.starts_with("autoscaler   dry-run\n") && text.contains("grow from 1"), "{text}");
}

#[test]
fn invalid_and_unauthorized_changes_are_rejected() {
    for (setting, cause) in [("aws", "not a provisioner"), ("exec:/dev/null", "not an executable")]
    {
        let error = NodeProcess::new(&["--provisioner", setting]).launch_expecting_failure();
        assert!(error.contains("provisioner: ") && error.contains(cause), "{error}");
    }
    let tokens = tempfile::NamedTempFile::new().unwrap();
    let entry =
        |it| format!("[[token]]\nname = '{it}'\nsha256 = '{}'\nrights = '{it}'\n", hash(it));
    fs::write(&tokens, entry("write") + &entry("admin")).unwrap();
    let node = NodeProcess::start(&["--tokens", tokens.path().to_str().unwrap()]);
    let run = |line: &str| node.cli(&Vec::from_iter(line.split(' ')));
    assert_eq!(run("autoscale").status.code(), Some(7));
    assert_eq!(run("autoscale set --max 3 --token write").status.code(), Some(7));
    for (flags, cause) in [
        ("on", "requires a maximum"),
        ("set --min 5 --max 4", "minimum of 5 nodes exceeds the maximum of 4"),
        ("set --target 100", "use 10 to 90%"),
        ("set --grow-delay 5", "a whole number and a unit"),
    ] {
        let output = run(&format!("autoscale {flags} --token admin"));
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && error.contains(cause), "{error}");
    }
    let peer_port = ["autoscale", "off", "--node", &node.peer_address];
    assert_eq!(super::node::run(&peer_port).status.code(), Some(7));
    let status: Value =
        serde_json::from_slice(&run("autoscale --json --token write").stdout).unwrap();
    assert_eq!(status["history"], json!([]));
}

#[test]
#[ignore = "ci"]
fn failing_and_hanging_provisioners_are_reported_and_retried() {
    let script = Script::new(&[]);
    let node = NodeProcess::start(&["--provisioner", &script.setting()]);
    script.write("hook", "[ $1 != add ] || { echo 'out of quota' >&2; exit 3; }");
    node.cli_ok(&["autoscale", "on", "--min", "2", "--max", "2"]);
    wait_for(&node, |status| has_problem(status, "add spare: out of quota (exit status: 3)"));
    script.write("hook", "[ $1 != remove ] || { sleep 600 & echo $! >sleeper; wait; }");
    wait_for(&node, |status| status["explanation"].to_string().contains("the node of spare"));

    node.cli_ok(&["autoscale", "set", "--join-timeout", "1s"]);
    let status = wait_for(&node, |status| has_problem(status, "spare: no response in 5 s"));
    assert!(has_event(&status, "failed", "to join from spare.invalid:1; releasing spare"));
    let sleeper = format!("/proc/{}/cmdline", script.read("sleeper").trim());
    script.write("hook", "");
    wait_for(&node, |status| has_event(status, "done", "released spare"));
    assert!(!fs::read_to_string(sleeper).unwrap_or_default().starts_with("sleep"));
}

#[test]
#[ignore = "ci"]
fn leader_drains_and_removes_itself() {
    let script = Script::new(&[]);
    let mut nodes = start_cluster(4, &script);
    let keys = keys("oak", 100);
    put_keys(&nodes[&1], &keys);
    create_raft_keyspace(&nodes[&1]);
    let leader =
        wait_for(&nodes[&1], |status| status["leader"].is_u64())["leader"].as_u64().unwrap();
    let mut owned = nodes.remove(&leader).unwrap();
    script.write("list", &Script::new(&[&owned.peer_address]).read("list"));
    let other = nodes.values().next().unwrap();
    wait_until("the autoscaler is on", || {
        other.cli(&["autoscale", "on", "--max", "3"]).status.success()
    });
    wait_for(other, |status| {
        has_event(status, "done", "released m0; the cluster has 3 data nodes")
    });
    assert!(!owned.process.take().unwrap().wait().unwrap().success());
    assert!(script.read("calls").contains("remove m0"));
    assert_eq!(missing_keys(other, &keys, Level::All), Vec::<String>::new());
    assert_raft_keyspace_serves(other);
}

#[test]
#[ignore = "ci"]
fn deposed_leader_does_not_resume_its_step() {
    let script = Script::new(&[]);
    let mut nodes = start_cluster(3, &script);
    script.write("hook", "[ $1 != add ] || exit 1");
    nodes[&1].cli_ok(&["autoscale", "on", "--min", "4", "--max", "4"]);
    // The leader is suspended during a backoff, and its retry is overdue when it resumes.
    let status = wait_for(&nodes[&1], |status| {
        (3..20).any(|attempt| has_problem(status, &format!("(attempt {attempt};")))
    });
    let deposed = nodes.remove(&status["leader"].as_u64().unwrap()).unwrap();
    deposed.signal(libc::SIGSTOP);
    let other = nodes.values().next().unwrap();
    wait_until("the autoscaler is off", || other.cli(&["autoscale", "off"]).status.success());
    wait_for(other, |status| has_event(status, "done", "released spare"));
    let calls = script.read("calls");
    deposed.signal(libc::SIGCONT);
    wait_for(&deposed, |status| has_event(status, "done", "released spare"));
    assert_eq!(script.read("calls"), calls);
}

#[test]
#[ignore = "ci"]
fn settings_and_history_survive_a_recovery_that_ends_the_step() {
    let script = Script::new(&[]);
    let mut nodes = start_cluster(3, &script);
    let survivor = nodes.remove(&3).unwrap();
    let on = ["autoscale", "on", "--min", "4", "--max", "9"];
    wait_until("the autoscaler is on", || survivor.cli(&on).status.success());
    wait_for(&survivor, |status| status["step"]["machines"] == json!(["spare"]));
    // A change returns once the receiving node has applied it, and everything before it.
    wait_until("the survivor is current", || survivor.cli(&on).status.success());
    drop(nodes);
    let recover = ["recover", "--dead", "1,2", "--yes"];
    wait_until("the cluster is recovered", || survivor.cli(&recover).status.success());
    let status = wait_for(&survivor, |status| status["leader"] == 3);
    assert_eq!(status["max_nodes"], 9);
    assert!(has_event(&status, "grow", "from 3 to 4"));
    assert!(has_event(&status, "cancelled", "a recovery ended the step"));
    assert!(!script.read("calls").contains("remove"));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn cluster_grows_and_shrinks_with_the_leader_killed_in_each_step() {
        let options = demo::Options {
            program: node_program().into(),
            kill_leader: true,
            is_load_driven: false,
        };
        block_on(demo::run(options)).unwrap();
    }

    #[test]
    #[ignore = "takes minutes, and needs an idle machine"]
    fn demonstration_follows_the_load() {
        for kill_leader in [true, false] {
            let options =
                demo::Options { program: node_program().into(), kill_leader, is_load_driven: true };
            block_on(demo::run(options)).unwrap();
        }
    }
}
