//! Backups, restores and imports of keyspaces whose tablets split.

use crate::backup::{assert_contains, path_in, scan};
use crate::formation::start_array;
use crate::http::metric;
use crate::node::{NodeProcess, wait_until};
use serde_json::{Value, json};
use std::io::Write;
use tempfile::TempDir;

/// Each is also the name of a keyspace.
const ENGINES: [&str; 2] = ["quorum", "raft"];

/// Splits a keyspace, and waits until that and its moves are complete.
pub(crate) fn split(node: &NodeProcess, keyspace: &str, count: usize) {
    node.cli_ok(&["keyspace", "set-tablets", keyspace, &count.to_string()]);
    node.wait_for_rebalancing();
    assert_eq!(tablets(node, keyspace).0, count);
}

fn run_json(node: &NodeProcess, arguments: &[&str]) -> Value {
    serde_json::from_str(&node.cli_ok(&[arguments, &["--json"]].concat())).unwrap()
}

/// Returns the number of tablets, and whether they split automatically.
fn tablets(node: &NodeProcess, keyspace: &str) -> (usize, bool) {
    let ring = run_json(node, &["ring", "-k", keyspace]);
    (ring["tablets"].as_array().unwrap().len(), ring["splits_automatically"].as_bool().unwrap())
}

/// Overwrites 20 keys of the previous round, adds 20, and deletes one.
fn write_round(node: &NodeProcess, keyspace: &str, round: usize) {
    let directory = TempDir::new().unwrap();
    let rows = String::from_iter((20 * round..20 * round + 40).map(|it| format!("{it},{round}\n")));
    let file = path_in(&directory, "rows.csv");
    std::fs::write(&file, format!("key,value\n{rows}")).unwrap();
    node.cli_ok(&["import", &file, "-k", keyspace]);
    node.cli_ok(&["delete", &round.to_string(), "-k", keyspace]);
}

#[test]
#[ignore = "ci"]
fn node_backups_of_three_generations_restore() {
    let (nodes, [target], directory) = (start_array::<3>(), start_array(), TempDir::new().unwrap());
    for name in ENGINES {
        nodes[0].cli_ok(&["keyspace", "create", name, "--engine", name, "--tablets", "2"]);
    }
    let paths = ["0", "1", "2"].map(|name| path_in(&directory, name));
    for (round, node) in nodes.iter().enumerate() {
        for name in ENGINES {
            split(node, name, 2 << round);
            write_round(node, name, round);
            let read = |level| node.cli_ok(&["scan", "-k", name, "--level", level]);
            wait_until("the node has all writes", || read("quorum") == read("one"));
        }
        node.cli_ok(&["backup", &paths[round]]);
    }
    let result = run_json(&target, &["restore", &paths[0], &paths[1], &paths[2]]);
    for (index, name) in ENGINES.into_iter().enumerate() {
        let (report, restored) = (&result["keyspaces"][index], scan(&target, name));
        assert_eq!([&report["entries"], &report["minority_tablets"]], [&json!(77), &json!([])]);
        assert_eq!((restored, tablets(&target, name)), (scan(&nodes[0], name), (8, false)));
    }
}

#[test]
#[ignore = "ci"]
fn backup_from_before_a_split_supplies_both_halves() {
    let (nodes, [target], directory) = (start_array::<2>(), start_array(), TempDir::new().unwrap());
    for name in ENGINES {
        let flags = ["--engine", name, "--tablets", "2", "--factor", "1"];
        nodes[0].cli_ok(&[&["keyspace", "create", name], &flags[..]].concat());
        write_round(&nodes[0], name, 0);
    }
    let [early, late] = ["early", "late"].map(|name| path_in(&directory, name));
    nodes[0].cli_ok(&["backup", &early]);
    ENGINES.iter().for_each(|name| split(&nodes[1], name, 8));
    nodes[1].cli_ok(&["backup", &late]);
    assert_contains(target.cli_err(&["restore", &late]), "no backup covers 4 of the 8 tablets");
    let result = run_json(&target, &["restore", &early, &late]);
    for (index, name) in ENGINES.into_iter().enumerate() {
        assert_eq!(result["keyspaces"][index]["entries"], 39);
        assert_eq!(scan(&target, name), scan(&nodes[0], name));
    }
}

#[test]
#[ignore = "ci"]
fn restore_keeps_the_count_and_whether_it_is_fixed() {
    let ([node], directory) = (start_array(), TempDir::new().unwrap());
    node.cli_ok(&["keyspace", "create", "growing"]);
    node.cli_ok(&["keyspace", "create", "fixed", "--tablets", "2"]);
    let keyspaces = [("growing", 32, true), ("fixed", 4, false)];
    for (name, count, _) in keyspaces {
        write_round(&node, name, 0);
        split(&node, name, count);
    }
    let [of_cluster, of_node] = ["cluster", "node"].map(|name| path_in(&directory, name));
    node.cli_ok(&["backup", "--cluster", &of_cluster]);
    node.cli_ok(&["backup", &of_node]);
    for path in [of_cluster, of_node] {
        let [target] = start_array();
        target.cli_ok(&["restore", &path]);
        for (name, count, is_automatic) in keyspaces {
            assert_eq!(tablets(&target, name), (count, is_automatic));
            assert_eq!(scan(&target, name), scan(&node, name));
            split(&target, name, 2 * count);
        }
        let warning =
            r#"keyspace "fixed" exists and keeps its 8 tablets; the backup has 4 tablets"#;
        assert_eq!(run_json(&target, &["restore", &path, "--merge"])["warnings"], json!([warning]));
    }
}

#[test]
#[ignore = "ci"]
fn import_follows_a_tablet_that_has_split_and_moved() {
    // More than the 3 batches that can be in flight with the first routes.
    const ROW_COUNT: usize = 16_000;
    let nodes = start_array::<2>();
    nodes[0].cli_ok(&["keyspace", "create", "default", "--tablets", "1", "--factor", "1"]);
    let mut import = nodes[0].start_cli(&["import", "--format", "csv"]);
    let mut input = import.stdin.take().unwrap();
    input.write_all(b"key,value\nfirst,1\nsecond,2\n").unwrap();
    wait_until("the import writes", || nodes[0].cli(&["get", "first"]).status.success());
    split(&nodes[0], "default", 2);
    let counts = || nodes.each_ref().map(|it| metric(it, r#"call_seconds_count{method="write","#));
    assert!(counts().contains(&0));
    let rows = String::from_iter((2..ROW_COUNT).map(|key| format!("{key},value\n")));
    input.write_all(rows.as_bytes()).unwrap();
    drop(input);
    let errors = std::io::read_to_string(import.stderr.take().unwrap()).unwrap();
    assert!(import.wait().unwrap().success(), "{errors}");
    assert!(!counts().contains(&0), "{:?}", counts());
    assert_eq!(scan(&nodes[1], "default").len(), ROW_COUNT);
}
