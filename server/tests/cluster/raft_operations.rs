//! Operations on raft keyspaces: changes of nodes and factors, recovery, backup and restore.

use super::formation::start_nodes;
use super::http;
use super::node::{NodeProcess, wait_until};
use super::recover::{Nodes, lose, recover, status};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use treering_replication::base::token::{Tablets, Token};

const KEYSPACE: &str = "locks";
const TABLET_COUNT: u32 = 4;
const EXPIRY: &str = "2099-01-01T12:30:00.000Z";

/// The exported rows of a keyspace, by key.
type Rows = BTreeMap<String, Value>;

/// Starts a cluster whose only keyspace is [`KEYSPACE`].
fn start_cluster(node_count: usize, factor: &str) -> Nodes {
    let nodes = Nodes::from_iter((1..).zip(start_nodes(node_count, &[])));
    let create = ["keyspace", "create", KEYSPACE, "--engine", "raft", "--factor", factor];
    nodes[&1].cli_ok(&[&create[..], &["--tablets", &TABLET_COUNT.to_string()]].concat());
    nodes
}

fn export(node: &NodeProcess, keyspace: &str) -> Rows {
    let text = node.cli_ok(&["export", "-k", keyspace, "--retry-for", "300"]);
    let rows = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    rows.map(|row| (row["key"].as_str().unwrap().to_owned(), row)).collect()
}

/// Imports 20 entries, half of them with an expiry time, and adds them to `rows`.
fn add_rows(node: &NodeProcess, rows: &mut Rows, prefix: &str) {
    let mut text = String::new();
    for number in 0..20 {
        let key = format!("{prefix}{number}");
        let mut row = json!({"key": key, "value": format!("value of {key}")});
        if number % 2 == 0 {
            row["expires"] = EXPIRY.into();
        }
        text += &format!("{row}\n");
        rows.insert(key, row);
    }
    let file = tempfile::NamedTempFile::with_suffix(".jsonl").unwrap();
    std::fs::write(&file, text).unwrap();
    node.cli_ok(&["import", file.path().to_str().unwrap(), "-k", KEYSPACE, "--retry-for", "300"]);
}

/// Waits for the tablet moves. Asserts that every tablet has `factor` replicas among `nodes`, that
/// the keyspace holds exactly `rows`, and that it accepts more.
#[track_caller]
fn assert_settled(nodes: &Nodes, factor: usize, rows: &mut Rows) {
    let node = nodes.values().next().unwrap();
    let status = node.wait_for_rebalancing();
    for tablet in status["keyspaces"][0]["tablets"].as_array().unwrap() {
        let members = tablet["members"].as_array().unwrap();
        assert_eq!(members.len(), factor, "{tablet}");
        assert!(members.iter().all(|id| nodes.contains_key(&id.as_u64().unwrap())), "{tablet}");
    }
    assert_eq!(export(node, KEYSPACE), *rows);
    add_rows(node, rows, &format!("epoch{}-", status["epoch"]));
}

fn tablet_of(key: &str) -> Value {
    Tablets::new(TABLET_COUNT).unwrap().of(Token::of(key.as_bytes())).0.into()
}

#[test]
fn data_survives_a_join_a_drain_a_replacement_and_changes_of_the_factor() {
    let (mut nodes, mut rows) = (start_cluster(3, "3"), Rows::new());
    for (flag, cause) in [("--sloppy", "require the quorum"), ("--last-writer-wins", "not apply")] {
        let error = nodes[&1].cli_err(&["keyspace", "create", "other", "--engine", "raft", flag]);
        assert!(error.contains(cause), "{error}");
    }
    add_rows(&nodes[&1], &mut rows, "oak");
    let report = nodes[&1].cli_ok(&["compare"]);
    assert!(report.contains("locks: not compared") && !report.contains("equal"), "{report}");
    let (_, page) = http::get(&nodes[&1].client_address, "/metrics");
    assert!(
        page.contains("\ntreering_replication_raft_replicas{keyspace=\"locks\"} 4\n"),
        "{page}"
    );

    let seed = nodes[&1].peer_address.clone();
    nodes.insert(4, NodeProcess::start(&["--join", &seed]));
    assert_settled(&nodes, 3, &mut rows);

    nodes[&1].cli_ok(&["node", "drain", "2"]);
    nodes[&1].wait_for_rebalancing();
    nodes[&1].cli_ok(&["node", "remove", "2"]);
    nodes.remove(&2);
    assert_settled(&nodes, 3, &mut rows);

    for factor in [1, 3] {
        nodes[&1].cli_ok(&["keyspace", "set-replication-factor", KEYSPACE, &factor.to_string()]);
        assert_settled(&nodes, factor, &mut rows);
    }

    lose(&mut nodes, &[3]);
    nodes.insert(5, NodeProcess::start(&["--join", &seed, "--replace", "3"]));
    assert_settled(&nodes, 3, &mut rows);
    wait_until("every replica knows its leader", || status(&nodes[&5])["is_healthy"] == true);
}

#[test]
#[ignore = "ci"]
fn only_a_recovery_removes_half_of_the_voters() {
    let (mut nodes, mut rows) = (start_cluster(3, "2"), Rows::new());
    add_rows(&nodes[&1], &mut rows, "oak");
    let error = nodes[&1].cli_err(&["recover", "--dead", "3", "--yes"]);
    assert!(error.contains("node 3 is not dead"), "{error}");

    // The metadata group keeps its leader. With 2 replicas, each survivor has every write.
    let lost = lose(&mut nodes, &[3]);
    let seed = nodes[&1].peer_address.clone();
    let replacement = NodeProcess::new(&["--join", &seed, "--replace", "3"]);
    let removal = nodes[&2].cli_err(&["node", "remove", "3", "--dead"]);
    for error in [removal, replacement.launch_expecting_failure()] {
        assert!(error.contains("`treering recover --dead 3`"), "{error}");
    }
    wait_until("the status shows the fault", || {
        nodes[&1].cli_ok(&["status"]).contains("raft replicas without a leader")
    });
    assert!(nodes[&2].cli_err(&["recover"]).contains("pass --dead 3 --yes"));
    let plan = recover(&nodes[&2], &[3]);
    assert_eq!(plan["keeps_metadata"], true);
    assert_ne!(plan["keyspaces"][0]["lost_majority"], json!([]));
    assert_eq!(plan["keyspaces"][0]["lost_all"], json!([]));
    assert_settled(&nodes, 2, &mut rows);
    assert!(lost[0].launch_expecting_failure().contains("was removed"));
    assert!(nodes[&1].cli_ok(&["recover", "--dead", "3", "--yes"]).contains("already recovered"));

    // The metadata group loses its majority too, and some tablets lose all replicas.
    nodes.insert(4, NodeProcess::start(&["--join", &seed]));
    assert_settled(&nodes, 2, &mut rows);
    wait_until("all voters are promoted", || status(&nodes[&4])["voters"] == json!([1, 2, 4]));
    lose(&mut nodes, &[1, 2]);
    let plan = recover(&nodes[&4], &[1, 2]);
    assert_eq!(plan["keeps_metadata"], false);
    let (lost_all, count) = (plan["keyspaces"][0]["lost_all"].as_array().unwrap(), rows.len());
    rows.retain(|key, _| !lost_all.contains(&tablet_of(key)));
    assert!((1..count).contains(&rows.len()), "{plan}");
    assert_settled(&nodes, 1, &mut rows);
}

#[test]
#[ignore = "ci"]
fn backups_of_the_cluster_and_of_its_nodes_are_restored() {
    let (mut nodes, mut rows) = (start_cluster(3, "3"), Rows::new());
    let directory = tempfile::tempdir().unwrap();
    let [early, whole] =
        ["early", "whole"].map(|it| format!("{}/{it}", directory.path().display()));
    add_rows(&nodes[&1], &mut rows, "oak");
    nodes[&1].cli_ok(&["backup", &early]);
    nodes[&1].cli_ok(&["delete", "oak1", "-k", KEYSPACE]);
    rows.remove("oak1");
    add_rows(&nodes[&1], &mut rows, "elm");
    nodes[&1].cli_ok(&["backup", "--cluster", &whole]);

    // A recovery removes a dead node, and lowers the factor.
    let lost = lose(&mut nodes, &[3]);
    wait_until("node 3 is down", || {
        http::get(&nodes[&1].client_address, "/metrics").1.contains("\ntreering_nodes_down 1\n")
    });
    let plan = recover(&nodes[&1], &[3]);
    assert_eq!(plan["keyspaces"][0]["lost_majority"], json!([]));
    let backed_up = rows.clone();
    assert_settled(&nodes, 2, &mut rows);

    let target = NodeProcess::start(&[]);
    target.cli_ok(&["restore", &whole]);
    assert!(target.cli_ok(&["keyspace", "list"]).contains("raft"));
    assert_eq!(export(&target, KEYSPACE), backed_up);

    // A merge restores missing entries, and keeps newer values.
    target.cli_ok(&["put", "oak3", "newer", "-k", KEYSPACE]);
    for key in ["oak4", "oak5"] {
        target.cli_ok(&["delete", key, "-k", KEYSPACE]);
    }
    assert!(target.cli_ok(&["restore", &whole, "--merge"]).contains("restored 2 entries"));
    let merged = export(&target, KEYSPACE);
    assert_eq!((&merged["oak3"]["value"], &merged["oak5"]), (&json!("newer"), &rows["oak5"]));
    assert!(merged["oak4"]["expires"].as_str().unwrap().starts_with("2099-01-01T12:"));

    let file = format!("{}/siblings.csv", directory.path().display());
    std::fs::write(&file, "key,value,sibling\nash,1,\nash,2,yes\n").unwrap();
    let error = target.cli_err(&["import", &file, "-k", KEYSPACE]);
    assert!(error.contains("a raft keyspace cannot store"), "{error}");

    // Older copies must not bring back the deleted key, or hide later writes.
    nodes.values_mut().for_each(NodeProcess::kill);
    let [crashed, removed] = [&nodes[&2], &lost[0]].map(|node| node.data_path().to_str().unwrap());
    target.cli_ok(&["restore", &early, crashed, removed, "-k", KEYSPACE, "--as", "copy"]);
    assert_eq!(export(&target, "copy"), rows);
}
