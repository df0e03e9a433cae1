//! Sloppy quorums on five real nodes, as in the runbook in `docs/operating/failures.md`.

use super::formation::start_nodes;
use super::node::{NodeProcess, wait_until};
use serde_json::Value;

const KEY_COUNT: usize = 30;

fn json(node: &NodeProcess, arguments: &[&str]) -> Value {
    serde_json::from_str(&node.cli_ok(&[arguments, &["--json"]].concat())).unwrap()
}

/// Returns the number of records that the running nodes hold as substitutes.
fn held_count(node: &NodeProcess) -> u64 {
    let status = json(node, &["status"]);
    let nodes = status["nodes"].as_array().unwrap().iter();
    let gauges = nodes.flat_map(|node| node["gauges"].as_array().unwrap());
    let held = gauges.filter(|gauge| gauge["name"] == "records held as substitute");
    held.map(|gauge| gauge["value"].as_u64().unwrap()).sum()
}

/// Removes a node as soon as that is allowed. An attempt that times out may still take effect.
fn remove(node: &NodeProcess, arguments: &[&str]) {
    wait_until("the node is removed", || {
        let output = node.cli(&[&["node", "remove"], arguments].concat());
        output.status.success() || output.stderr.ends_with(b"removed earlier, or never joined\n")
    });
}

#[test]
#[ignore = "ci"]
fn five_nodes_stay_writable_without_the_replicas_of_a_key() {
    let mut nodes = start_nodes(5, &[]);
    nodes[4].cli_ok(&["keyspace", "create", "trees", "--tablets", "1"]);
    nodes[4].cli_ok(&["keyspace", "create", "carts", "--tablets", "8", "--sloppy"]);
    let status = nodes[4].wait_for_rebalancing();
    assert_eq!(status["keyspaces"][1]["sloppy"], true);
    let members = status["keyspaces"][0]["tablets"][0]["members"].as_array().unwrap();
    let replicas: Vec<usize> = members.iter().map(|id| id.as_u64().unwrap() as usize - 1).collect();
    let others: Vec<usize> = (0..5).filter(|index| !replicas.contains(index)).collect();
    let up = [replicas[0], others[0], others[1]];
    let key = |number: usize| format!("tree {number}");

    // The first write starts before the failure detector has noticed.
    replicas[1..].iter().for_each(|index| nodes[*index].kill());
    let options = ["-k", "trees", "--level", "two", "--sloppy"];
    for number in 0..KEY_COUNT {
        let (writer, reader) = (&nodes[up[number % 3]], &nodes[up[(number + 1) % 3]]);
        let written = json(writer, &[&["put", &key(number), "leaf"], &options[..]].concat());
        assert!(written["substitutes"].as_u64().unwrap() >= 1, "{written}");
        let read = json(reader, &[&["get", &key(number)], &options[..]].concat());
        assert_eq!(read["values"][0]["value"], "leaf", "{read}");
        assert!(read["substitutes"].as_u64().unwrap() >= 1, "{read}");
    }
    let node = &nodes[others[0]];
    assert!(node.cli_err(&["put", "oak", "1", "-k", "trees"]).contains("replicas are reachable"));
    let error = node.cli_err(&["get", "oak", "-k", "trees", "--sloppy", "--level", "linearizable"]);
    assert!(error.contains("cannot be LINEARIZABLE"), "{error}");
    assert_eq!(node.cli_ok(&["scan", "-k", "trees", "--sloppy"]).lines().count(), KEY_COUNT);
    // A write that completes before both failures are detected needs only one substitute.
    wait_until("both substitutes hold keys", || held_count(node) > KEY_COUNT as u64);
    assert_eq!(node.cli_ok(&["status"]).matches(" as a substitute").count(), 2);

    // Without any replica, through a keyspace's default too.
    nodes[replicas[0]].kill();
    let node = &nodes[others[0]];
    node.cli_ok(&["put", "oak", "acorn", "-k", "trees", "--sloppy"]);
    for number in 0..8 {
        node.cli_ok(&["put", &key(number), "tea", "-k", "carts"]);
        assert_eq!(nodes[others[1]].cli_ok(&["get", &key(number), "-k", "carts"]), "tea\n");
    }

    // Node backups of the substitutes contain these writes.
    let backups = tempfile::tempdir().unwrap();
    let path = backups.path().to_str().unwrap();
    for index in &others {
        nodes[*index].cli_ok(&["backup", &format!("{path}/{index}")]);
    }
    let target = NodeProcess::start(&[]);
    target.cli_ok(&["restore", path, "--accept-loss"]);
    assert_eq!(target.cli_ok(&["scan", "-k", "trees"]).lines().count(), KEY_COUNT + 1);
    assert!(target.cli_ok(&["keyspace", "list"]).contains("quorum (sloppy)"));

    // The two replicas return, and the third stays dead.
    replicas[1..].iter().for_each(|index| nodes[*index].launch());
    let returned = &nodes[replicas[1]];
    wait_until("the replicas have all keys", || {
        let output = returned.cli(&["scan", "-k", "trees", "--strict"]);
        String::from_utf8(output.stdout).unwrap().lines().count() == KEY_COUNT + 1
    });
    let dead_id = (replicas[0] + 1).to_string();
    remove(returned, &[&dead_id, "--dead"]);
    wait_until("everything is handed back", || held_count(returned) == 0);
    assert_eq!(returned.cli_ok(&["scan", "-k", "carts", "--strict"]).lines().count(), 8);
    assert_eq!(returned.cli_ok(&["get", "oak", "-k", "trees", "--level", "all"]), "acorn\n");
}

#[test]
fn drained_node_is_not_removed_while_it_holds_records() {
    let mut nodes = start_nodes(3, &[]);
    nodes[2].cli_ok(&[
        "keyspace",
        "create",
        "trees",
        "--tablets",
        "1",
        "--factor",
        "1",
        "--sloppy",
    ]);
    let status = nodes[2].wait_for_rebalancing();
    let replica = status["keyspaces"][0]["tablets"][0]["members"][0].as_u64().unwrap() as usize - 1;
    nodes[replica].kill();
    let survivor = (replica + 1) % 3;
    nodes[survivor].cli_ok(&["put", "oak", "leaf", "-k", "trees"]);
    let status = json(&nodes[survivor], &["status"]);
    let holds = |node: &&Value| {
        let mut gauges = node["gauges"].as_array().unwrap().iter();
        gauges.any(|gauge| gauge["name"] == "records held as substitute" && gauge["value"] == 1)
    };
    let holder = status["nodes"].as_array().unwrap().iter().find(holds).unwrap()["id"].to_string();
    wait_until("it drains", || nodes[survivor].cli(&["node", "drain", &holder]).status.success());
    let error = nodes[survivor].cli_err(&["node", "remove", &holder]);
    assert!(error.contains("as a substitute"), "{error}");
    nodes[replica].launch();
    remove(&nodes[replica], &[&holder]);
    assert_eq!(nodes[replica].cli_ok(&["get", "oak", "-k", "trees", "--strict"]), "leaf\n");
}
