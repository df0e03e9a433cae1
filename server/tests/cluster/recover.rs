//! Tests `treering recover`, which repairs a cluster that has lost a majority of its voters.

use super::backup::assert_contains;
use super::formation::start_nodes;
use super::node::{NodeProcess, wait_until};
use super::three_nodes::block_on;
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::FromRawFd;
use std::process::Stdio;
use std::ptr::{null, null_mut};
use treering_launcher::Process;
use treering_replication::base::token::{Tablets, Token};
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::{GetRequest, Level, PutRequest, ReadOptions, WriteOptions};

pub(crate) const KEYSPACE: &str = "trees";

/// Running nodes, by ID.
pub(crate) type Nodes = BTreeMap<u64, NodeProcess>;

pub(crate) fn status(node: &NodeProcess) -> Value {
    serde_json::from_str(&node.cli_ok(&["status", "--json"])).unwrap()
}

fn numbers(array: &Value) -> Vec<u64> {
    array.as_array().unwrap().iter().map(|number| number.as_u64().unwrap()).collect()
}

pub(crate) fn voters(node: &NodeProcess) -> Vec<u64> {
    let status = status(node);
    let voters = status["nodes"].as_array().unwrap().iter().filter(|it| it["is_voter"] == true);
    voters.map(|node| node["id"].as_u64().unwrap()).collect()
}

/// Starts a cluster whose only keyspace is [`KEYSPACE`], with 3 replicas, and waits for its voters.
pub(crate) fn start_cluster(node_count: usize, tablet_count: u32) -> Nodes {
    let nodes = start_nodes(node_count, &[]);
    nodes[0].cli_ok(&["keyspace", "create", KEYSPACE, "--tablets", &tablet_count.to_string()]);
    (1..).zip(nodes).collect()
}

/// Writes each key at level ALL, with the key as its value.
pub(crate) fn put_keys(node: &NodeProcess, keys: &[String]) {
    put_keys_at(node, keys, Level::All);
}

pub(crate) fn put_keys_at(node: &NodeProcess, keys: &[String], level: Level) {
    for_keys(node, keys, async |client, key| {
        let options = Some(WriteOptions { level: level.into(), ..WriteOptions::default() });
        let (keyspace, key, value) = (KEYSPACE.to_owned(), key.clone().into(), key.into());
        let request = PutRequest { keyspace, key, value, options, ..PutRequest::default() };
        client.put(request).await.map(|_| true)
    });
}

/// Returns the keys that a read at `level` does not find.
pub(crate) fn missing_keys(node: &NodeProcess, keys: &[String], level: Level) -> Vec<String> {
    for_keys(node, keys, async |client, key| {
        let options = Some(ReadOptions { level: level.into(), ..ReadOptions::default() });
        let (keyspace, bytes) = (KEYSPACE.to_owned(), key.clone().into());
        let request = GetRequest { keyspace, key: bytes, options, ..GetRequest::default() };
        let values = client.get(request).await?.into_inner().values;
        Ok(values.iter().any(|value| value.value == key))
    })
}

/// Retries `call` for each key until it succeeds. Returns the keys for which it returns false.
fn for_keys(
    node: &NodeProcess,
    keys: &[String],
    call: impl AsyncFn(&mut KvClient<tonic::transport::Channel>, String) -> tonic::Result<bool>,
) -> Vec<String> {
    block_on(async {
        let address = format!("http://{}", node.client_address);
        let client = KvClient::connect(address).await.unwrap();
        let retry = async |key: &String| {
            for attempt in 0.. {
                match call(&mut client.clone(), key.clone()).await {
                    Ok(true) => return None,
                    Ok(false) => break,
                    Err(error) => assert!(attempt < 200, "{key}: {error}"),
                }
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
            Some(key.clone())
        };
        let mut rejected = Vec::new();
        for batch in keys.chunks(64) {
            rejected.extend(join_all(batch.iter().map(&retry)).await.into_iter().flatten());
        }
        rejected
    })
}

pub(crate) fn keys(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number}")).collect()
}

fn id_list(ids: &[u64]) -> String {
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}

/// Kills the nodes and takes them out of `nodes`.
pub(crate) fn lose(nodes: &mut Nodes, ids: &[u64]) -> Vec<NodeProcess> {
    let mut lost: Vec<NodeProcess> = ids.iter().map(|id| nodes.remove(id).unwrap()).collect();
    lost.iter_mut().for_each(NodeProcess::kill);
    lost
}

/// Waits until the survivors have noticed the loss of the nodes `dead`, which are comma-separated.
pub(crate) fn wait_for_plan(node: &NodeProcess, dead: &str) {
    let dry_run = ["recover", "--dead", dead, "--dry-run"];
    wait_until("a recovery can be planned", || node.cli(&dry_run).status.success());
}

/// Recovers as soon as the survivors have noticed the loss of the leader. Returns the plan.
pub(crate) fn recover(node: &NodeProcess, dead: &[u64]) -> Value {
    let dead = id_list(dead);
    wait_for_plan(node, &dead);
    let output = node.cli_ok(&["recover", "--dead", &dead, "--yes", "--json"]);
    let plan: Value = serde_json::from_str(output.lines().last().unwrap()).unwrap();
    assert_eq!(plan["state"], "recovered");
    plan
}

/// Asserts that every tablet has `factor` replicas among `nodes`, and that exactly the keys of the
/// tablets that the plan reports as lost are missing.
fn assert_recovered(nodes: &Nodes, plan: &Value, keys: &[String], factor: usize) {
    let node = nodes.values().next().unwrap();
    let status = node.wait_for_rebalancing();
    let tablets = status["keyspaces"][0]["tablets"].as_array().unwrap();
    for tablet in tablets {
        let members = numbers(&tablet["members"]);
        assert!(members.len() == factor && members.iter().all(|id| nodes.contains_key(id)));
    }
    node.cli_ok(&["compare", "--wait"]);
    let lost = numbers(&plan["keyspaces"][0]["lost_all"]);
    let tablets = Tablets::new(tablets.len() as u32).unwrap();
    let is_lost = |key: &&String| lost.contains(&tablets.of(Token::of(key.as_bytes())).0.into());
    let lost_keys: Vec<String> = keys.iter().filter(is_lost).cloned().collect();
    assert_eq!(missing_keys(node, keys, Level::All), lost_keys);
    put_keys(node, &lost_keys);
}

#[test]
fn lone_learner_recovers_and_the_old_voters_are_fenced() {
    let mut nodes = start_cluster(4, 4);
    let keys = keys("oak", 50);
    put_keys(&nodes[&1], &keys);
    let dead = voters(&nodes[&1]);
    let error = nodes[&1].cli_err(&["recover"]);
    assert!(error.contains("is the metadata leader"), "{error}");
    let error = nodes[&1].cli_err(&["recover", "--dead", "2", "--yes"]);
    assert!(error.contains("node 2 is not dead"), "{error}");

    let mut old_voters = lose(&mut nodes, &dead);
    let survivor = nodes.values().next().unwrap();
    wait_until("the plan awaits confirmation", || survivor.cli_err(&["recover"]).contains("--yes"));
    let error = survivor.cli_err(&["recover", "--dead", &dead[0].to_string(), "--yes"]);
    assert!(error.contains("are a majority"), "{error}");
    let plan = recover(survivor, &dead);
    assert_eq!(plan["keyspaces"][0]["new_factor"], "1");
    assert_eq!(numbers(&plan["keyspaces"][0]["lost_all"]).len(), 1);
    assert_recovered(&nodes, &plan, &keys, 1);

    // The old voters return while the survivor is down, and drop the keyspace among themselves.
    let survivor = nodes.values_mut().next().unwrap();
    survivor.kill();
    old_voters.iter_mut().for_each(NodeProcess::launch_capturing_errors);
    wait_until("the old voters drop the keyspace", || {
        let output = old_voters[0].cli(&["keyspace", "drop", KEYSPACE]);
        output.status.success() || !old_voters[0].cli_ok(&["keyspace", "list"]).contains(KEYSPACE)
    });
    survivor.launch();
    for node in &mut old_voters {
        let error = node.wait_for_failure();
        assert!(error.contains("was removed from the cluster"), "{error}");
    }
    assert_eq!(missing_keys(survivor, &keys, Level::All), [""; 0]);
    let output = survivor.cli_ok(&["recover", "--dead", &id_list(&dead), "--yes"]);
    assert!(output.contains("already recovered"), "{output}");

    let added = NodeProcess::start(&["--join", &survivor.peer_address]);
    added.cli_ok(&["keyspace", "set-replication-factor", KEYSPACE, "2"]);
    added.wait_for_rebalancing();
    assert_eq!(missing_keys(&added, &keys, Level::All), [""; 0]);
}

/// Runs `recover` at a terminal, and confirms its plan after `change` has changed the metadata.
/// Returns the command's errors.
fn confirm_after(node: &NodeProcess, change: &[&str]) -> String {
    let [mut keyboard, mut terminal] = [0; 2];
    // SAFETY: the optional arguments are null, and the 2 new descriptors get one owner each.
    let [mut keyboard, terminal] = unsafe {
        assert_eq!(libc::openpty(&mut keyboard, &mut terminal, null_mut(), null(), null()), 0);
        [keyboard, terminal].map(|fd| File::from_raw_fd(fd))
    };
    let mut command = node.program();
    command.args(["recover", "--dead", "3", "--node", &node.client_address]);
    command.stdin(terminal).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut process = Process::spawn(command).unwrap();
    let mut errors = BufReader::new(process.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert_contains(errors.next().unwrap(), "to continue");
    let epoch = status(node)["epoch"].as_u64();
    node.cli_ok(change);
    assert!(status(node)["epoch"].as_u64() > epoch);
    keyboard.write_all(b"recover\n").unwrap();
    let errors: String = errors.collect();
    assert_eq!(process.wait().unwrap().success(), errors.is_empty(), "{errors}");
    errors
}

#[test]
fn confirmed_plan_is_performed_unless_its_consequences_have_changed() {
    let mut nodes = start_cluster(3, 2);
    nodes[&1].cli_ok(&["keyspace", "create", "locks", "--engine", "raft", "--tablets", "1"]);
    lose(&mut nodes, &[3]);
    // Node 3 gets the only replica of some of these tablets.
    let create = ["keyspace", "create", "single", "--factor", "1", "--tablets", "4"];
    assert_contains(confirm_after(&nodes[&1], &create), "review the new plan");
    assert_eq!(status(&nodes[&1])["nodes"][2]["id"], 3);
    let unrelated = ["keyspace", "keep-changes", "locks", "1h"];
    assert_eq!(confirm_after(&nodes[&1], &unrelated), "");
    assert_eq!(status(&nodes[&1])["nodes"][2], Value::Null);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn ten_nodes_return_to_full_redundancy_after_losing_three_of_five_voters() {
        let mut nodes = start_cluster(10, 256);
        let keys = keys("oak", 3000);
        put_keys(&nodes[&1], &keys);
        let voters = voters(&nodes[&1]);
        let dead = &voters[..3];
        let old_voters = lose(&mut nodes, dead);
        // One more node is down during the recovery, and returns at a new address.
        let late_id = *nodes.keys().next_back().unwrap();
        let mut late = lose(&mut nodes, &[late_id]).remove(0);
        let first = nodes.values().next().unwrap();
        let plan = recover(first, dead);
        assert_eq!((&plan["dead"], &plan["down"]), (&json!(dead), &json!([late_id])));
        late.assign_new_addresses();
        late.launch();
        nodes.insert(late_id, late);
        for node in &old_voters {
            assert!(node.launch_expecting_failure().contains("was removed"));
        }
        assert_recovered(&nodes, &plan, &keys, 3);
        for node in nodes.values() {
            wait_until("there are 5 live voters", || {
                let voters: BTreeSet<u64> = self::voters(node).into_iter().collect();
                voters.len() == 5 && voters.iter().all(|id| nodes.contains_key(id))
            });
        }
    }
}
