//! Nodes whose disks are full, on small tmpfs mounts. Skipped where mounting is not allowed.

use super::formation::{start_nodes, wait_for_voters};
use super::node::{NodeProcess, wait_until};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use tonic_types::StatusExt;
use treering_random::Random;
use treering_server::base::wire::v1::PutRequest;
use treering_server::base::wire::v1::kv_client::KvClient;

const FILLER_FILE_NAME: &str = ".filler";

/// A small file system on a node's data directory.
struct Volume(PathBuf);

impl Volume {
    fn mount(path: &Path) -> Option<Volume> {
        let mut mount = Command::new("mount");
        let output = mount.args(["-t", "tmpfs", "-o", "size=32m", "none"]).arg(path).output();
        let is_mounted = output.is_ok_and(|output| output.status.success());
        if !is_mounted {
            println!("skipped: mounting a tmpfs needs root");
        }
        is_mounted.then(|| Volume(path.to_owned()))
    }

    /// Fills the volume completely. It first deletes the ballast file, which reserves space that
    /// the node could otherwise free.
    fn fill(&self) {
        // The node may have deleted it already.
        let _ = std::fs::remove_file(self.0.join("BALLAST"));
        self.fill_around_ballast();
    }

    fn fill_around_ballast(&self) {
        let mut file = std::fs::File::options();
        let mut file = file.create(true).append(true).open(self.0.join(FILLER_FILE_NAME)).unwrap();
        while file.write_all(&[0; 4096]).is_ok() {}
    }

    fn free(&self) {
        std::fs::remove_file(self.0.join(FILLER_FILE_NAME)).unwrap();
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Starts a node on its own volume, and returns (volume, node). The volume comes first in the
/// tuple, so it is dropped first.
fn start_on_volume(flags: &[&str]) -> Option<(Volume, NodeProcess)> {
    let mut node = NodeProcess::new(flags);
    let volume = Volume::mount(node.data_path())?;
    node.launch();
    Some((volume, node))
}

fn restart_with_full_disk((volume, node): &mut (Volume, NodeProcess)) {
    node.kill();
    volume.fill();
    node.launch();
}

/// Sends one put, without retries. On failure, returns the error's reason and message.
fn put_once(node: &NodeProcess, keyspace: &str, key: &str) -> Result<(), (String, String)> {
    put_sized(node, keyspace, key, 60_000)
}

/// Like [`put_once`], with an incompressible value of `value_bytes`.
fn put_sized(
    node: &NodeProcess,
    keyspace: &str,
    key: &str,
    value_bytes: usize,
) -> Result<(), (String, String)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut client =
            KvClient::connect(format!("http://{}", node.client_address)).await.unwrap();
        let mut random = Random::new(key.bytes().fold(0, |sum, it| 31 * sum + u64::from(it)));
        let value =
            Vec::from_iter((0..value_bytes / 8).flat_map(|_| random.next_u64().to_le_bytes()));
        let (keyspace, key) = (keyspace.to_owned(), key.to_owned().into());
        let put = PutRequest { keyspace, key, value: value.into(), ..PutRequest::default() };
        client.put(put).await.map(drop).map_err(|status| {
            let reason = status.get_details_error_info().map(|info| info.reason);
            (reason.unwrap_or_default(), status.message().to_owned())
        })
    })
}

/// Writes until a put fails with NO_SPACE. A put that runs into a full disk may have an unknown
/// outcome instead, but must still name the cause. That can recur after any pause, because a probe
/// makes a replica count as writable while it has room for smaller values.
fn assert_reports_no_space(node: &NodeProcess, keyspace: &str) {
    let mut keys = (0..).map(|number| format!("big{number}"));
    wait_until("a write fails with NO_SPACE", || {
        // The node frees some space of its own, in which one key could be overwritten forever.
        let failures = keys.by_ref().take(100).filter_map(|it| put_once(node, keyspace, &it).err());
        // Peers that have just restarted may still be marked as down.
        failures.take_while(|(reason, _)| reason != "UNAVAILABLE").any(|(reason, message)| {
            // On a loaded machine, a put can time out before any disk has rejected it.
            let is_late = message.contains("acknowledged it in time");
            assert!(is_late || message.contains("no space left"), "{reason}: {message}");
            reason == "NO_SPACE"
        })
    });
}

#[test]
fn single_node_restarts_on_a_full_disk_serves_reads_and_resumes() {
    // `.0` is the volume and `.1` is the node.
    let Some(mut volume_and_node) = start_on_volume(&[]) else { return };
    volume_and_node.1.cli_ok(&["keyspace", "create", "cache", "--engine", "local"]);
    volume_and_node.1.cli_ok(&["put", "oak", "600"]);
    volume_and_node.0.fill();
    assert_reports_no_space(&volume_and_node.1, "");
    for _ in 0..2 {
        restart_with_full_disk(&mut volume_and_node);
        assert_eq!(volume_and_node.1.cli_ok(&["get", "oak"]).trim(), "600");
        assert_eq!(volume_and_node.1.cli_ok(&["scan", "--keyspace", "cache"]), "");
        assert_reports_no_space(&volume_and_node.1, "");
        assert_reports_no_space(&volume_and_node.1, "cache");
    }
    let (volume, node) = &mut volume_and_node;
    volume.free();
    for keyspace in ["", "cache"] {
        wait_until("writes resume", || put_once(node, keyspace, "yew").is_ok());
    }
    node.cli_ok(&["put", "oak", "601"]);
    node.kill();
    node.launch();
    assert_eq!(node.cli_ok(&["get", "oak"]).trim(), "601");
}

/// Starts 3 nodes, and writes to a keyspace of `engine` until their disks are full. The keyspaces
/// `quorum` and `raft` also have the key `oak`.
fn fill_cluster(engine: &str) -> Option<Vec<(Volume, NodeProcess)>> {
    let mut nodes = vec![start_on_volume(&[])?];
    let seed = nodes[0].1.peer_address.clone();
    nodes[0].1.cli_ok(&["keyspace", "drop", "default"]);
    for _ in 0..2 {
        nodes.push(start_on_volume(&["--join", &seed])?);
    }
    wait_for_voters(&Vec::from_iter(nodes.iter().map(|it| &it.1)));
    let node = &nodes[0].1;
    for (name, engine) in [("quorum", "quorum"), ("raft", "raft"), ("bulk", engine)] {
        node.cli_ok(&["keyspace", "create", name, "--engine", engine, "--tablets", "4"]);
        node.cli_ok(&["put", "oak", "600", "-k", name]);
    }
    let mut keys = (0..).map(|number| format!("big{number}"));
    // Each Raft tablet can have an entry in flight. Together they must fit in 1/8 of the reserve.
    let large_bytes = if engine == "raft" { 10_000 } else { 60_000 };
    // A disk that rejects large values still has room for some small ones.
    for value_bytes in [large_bytes, 4000, 200] {
        let mut failure_count = 0;
        wait_until("the disks stay full", || {
            let is_full = |key: String| put_sized(node, "bulk", &key, value_bytes).is_err();
            let success_count = keys.by_ref().take(100).position(is_full);
            failure_count = if success_count == Some(0) { failure_count + 1 } else { 0 };
            failure_count == 30
        });
    }
    Some(nodes)
}

#[test]
#[ignore = "ci"]
fn full_replicas_fail_writes_with_no_space_and_can_be_drained() {
    // The first node is one of the full ones, so the metadata group also loses its leader. In each
    // tuple, `.0` is the volume and `.1` is the node.
    let Some(mut first) = start_on_volume(&[]) else { return };
    let seed = first.1.peer_address.clone();
    let Some(mut second) = start_on_volume(&["--join", &seed]) else { return };
    let third = NodeProcess::start(&["--join", &seed]);
    third.wait_for_rebalancing();
    wait_for_voters(&[&first.1, &second.1, &third]);
    let keys: Vec<String> = (0..10).map(|number| format!("tree{number}")).collect();
    keys.iter().for_each(|key| drop(third.cli_ok(&["put", key, "600", "--level", "all"])));

    restart_with_full_disk(&mut first);
    restart_with_full_disk(&mut second);
    for node in [&third, &first.1] {
        wait_until("a quorum read succeeds", || node.cli(&["get", "tree0"]).status.success());
    }
    for node in [&third, &first.1] {
        assert_reports_no_space(node, "");
    }

    second.0.free();
    for node in [&third, &first.1] {
        wait_until("writes resume with one full replica", || put_once(node, "", "yew").is_ok());
    }
    // A full leader stalls on the first change that it cannot log, and another node takes over.
    let set_weight = ["node", "weigh", "3", "101"];
    wait_until("the metadata group accepts changes", || third.cli(&set_weight).status.success());
    let fourth = NodeProcess::start(&["--join", &third.peer_address]);
    wait_until("the drain is accepted", || third.cli(&["node", "drain", "1"]).status.success());
    third.wait_for_rebalancing();
    third.cli_ok(&["node", "remove", "1"]);
    first.1.kill();
    for key in &keys {
        assert_eq!(fourth.cli_ok(&["get", key, "--level", "all"]).trim(), "600");
    }
}

#[test]
#[ignore = "ci"]
fn small_node_that_joins_gets_only_what_fits() {
    let nodes = start_nodes(3, &[]);
    nodes[0].cli_ok(&["keyspace", "create", "bulk", "--tablets", "32"]);
    // By its weight, the new node would get 43 MiB.
    for number in 0..1000 {
        wait_until("a put succeeds", || put_once(&nodes[0], "bulk", &number.to_string()).is_ok());
    }
    let Some((_volume, small)) = &start_on_volume(&["--join", &nodes[0].peer_address]) else {
        return;
    };
    let own = || super::recover::status(small)["nodes"][3].clone();
    wait_until("the node is limited", || own()["is_limited_by_space"] == true);
    small.wait_for_rebalancing();
    wait_until("it has some data", || own()["bytes"].as_u64() > Some(1 << 20));
    wait_until("the cluster is healthy", || !small.cli_ok(&["status"]).contains("disk full"));
    assert_eq!(own()["weight"], 100);
    (0..20).for_each(|number| {
        small.cli_ok(&["put", "-k", "bulk", &number.to_string(), "oak", "--level", "all"]);
    });
}

/// Corrupts a stopped node of a cluster, has `restart` start it, and checks that it serves again.
fn check_rejoin(restart: impl FnOnce(&Volume, &mut NodeProcess)) {
    let first = NodeProcess::start(&[]);
    let join = ["--join", &first.peer_address];
    let second = NodeProcess::start(&join);
    let Some((volume, node)) = &mut start_on_volume(&join) else { return };
    first.wait_for_rebalancing();
    wait_for_voters(&[&first, &second, node]);
    first.cli_ok(&["put", "oak", "leaf"]);
    super::corruption::await_member_file(node);
    node.kill();
    std::fs::write(node.data_path().join("CURRENT"), "corrupt").unwrap();
    restart(volume, node);
    assert_eq!(node.cli_ok(&["get", "oak"]).trim(), "leaf");
}

#[test]
#[ignore = "ci"]
fn corrupt_node_waits_for_space_to_rejoin() {
    check_rejoin(|volume, node| {
        volume.fill();
        let log = node.launch_in_background();
        log.expect("waiting to rebuild this node, because its disk is full");
        volume.free();
        log.expect("treering node 4 ");
    });
}

#[test]
#[ignore = "ci"]
fn corrupt_node_deletes_its_ballast_to_rejoin() {
    check_rejoin(|volume, node| {
        volume.fill_around_ballast();
        node.launch_in_background().expect("treering node 4 ");
    });
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn full_cluster_deletes_and_drops_on_the_reserve() {
        for engine in ["quorum", "raft"] {
            let Some(nodes) = fill_cluster(engine) else { return };
            let node = &nodes[1].1;
            for keyspace in ["quorum", "raft", "bulk"] {
                node.cli_ok(&["delete", "oak", "-k", keyspace]);
                assert_eq!(node.cli(&["get", "oak", "-k", keyspace]).status.code(), Some(1));
            }
            node.cli_ok(&["keyspace", "drop", "bulk"]);
            for keyspace in ["quorum", "raft"] {
                let put = |number| put_once(node, keyspace, &format!("big{number}")).is_ok();
                wait_until("there is room again", || (0..30).all(put));
            }
        }
    }

    #[test]
    #[ignore = "long"]
    fn full_cluster_admits_a_node_and_drains_one() {
        for engine in ["quorum", "raft"] {
            let Some(nodes) = fill_cluster(engine) else { return };
            // With more weight, the join would take replicas from the others, and the drain would
            // have to return some to their full disks.
            let fourth = NodeProcess::start(&["--join", &nodes[1].1.peer_address, "--weight", "1"]);
            let warning = "may stall or fill their disks; add a node, or cancel it with \
                           `treering node set-weight 1 100`";
            crate::backup::assert_output(&fourth.cli(&["node", "drain", "1"]), true, warning);
            wait_until("node 1 is drained", || {
                fourth.cli(&["node", "remove", "1"]).status.success()
            });
            for keyspace in ["quorum", "raft", "bulk"] {
                assert_eq!(fourth.cli_ok(&["get", "oak", "-k", keyspace]).trim(), "600");
            }
        }
    }
}
