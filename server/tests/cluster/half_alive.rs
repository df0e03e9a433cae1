//! Leaders that still run but cannot do their work: they are deaf or mute, their disk has stalled
//! or is slow, one of their links is cut, or they are about to stop.

use super::network::Network;
use super::node::{NodeProcess, Transcript, wait_until};
use super::recover::status;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::NamedTempFile;

const LOG: [&str; 2] = ["--log", "info,openraft=off"];

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

/// An ext4 file system on a loop device, which can be frozen.
struct Volume {
    path: PathBuf,
    _image: NamedTempFile,
}

impl Volume {
    fn mount(path: &Path) -> Option<Volume> {
        let image = NamedTempFile::new().unwrap();
        image.as_file().set_len(512 << 20).unwrap();
        let is_mounted = succeeds(Command::new("mkfs.ext4").arg("-q").arg(image.path()))
            && succeeds(Command::new("mount").args(["-o", "loop"]).arg(image.path()).arg(path));
        if !is_mounted {
            println!("skipped: requires root, e2fsprogs and a loop device");
        }
        is_mounted.then(|| Volume { path: path.to_owned(), _image: image })
    }

    /// Blocks all writes until the result is dropped. A process cannot be killed meanwhile.
    fn freeze(&self) -> Frozen<'_> {
        assert!(succeeds(Command::new("fsfreeze").arg("--freeze").arg(&self.path)));
        Frozen(self)
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        succeeds(Command::new("umount").arg("--lazy").arg(&self.path));
    }
}

struct Frozen<'a>(&'a Volume);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        succeeds(Command::new("fsfreeze").arg("--unfreeze").arg(&self.0.path));
    }
}

fn launch(node: &mut NodeProcess) -> Transcript {
    let transcript = node.launch_in_background();
    transcript.expect_serving();
    transcript
}

/// Returns the sum of a gauge on node `id`.
pub(crate) fn gauge(status: &Value, id: usize, name: &str) -> u64 {
    let gauges = status["nodes"][id - 1]["gauges"].as_array().unwrap().iter();
    gauges.filter(|it| it["name"] == name).map(|it| it["value"].as_u64().unwrap()).sum()
}

/// Starts `count - 1` more nodes beside node 1, and a raft keyspace of 8 tablets. Waits until all
/// nodes vote, and node 1 leads a tablet.
fn grow(
    first: &NodeProcess,
    count: usize,
    mut start: impl FnMut(usize, &[&str]) -> NodeProcess,
) -> Vec<NodeProcess> {
    first.cli_ok(&["keyspace", "drop", "default"]);
    let flags = ["--join", &first.peer_address];
    let others = (1..count).map(|index| start(index, &flags)).collect();
    let create = ["keyspace", "create", "locks", "--engine", "raft", "--tablets", "8"];
    first.cli_ok(&[&create[..], &["--replication-factor", &count.to_string()]].concat());
    wait_until("all nodes vote, and node 1 leads a tablet", || {
        let status = status(first);
        status["nodes"].as_array().unwrap().iter().all(|node| node["is_voter"] == true)
            && gauge(&status, 1, "raft leaders") > 0
    });
    others
}

/// Asserts that another node takes over from node 1, and that changes and writes then succeed.
fn assert_takes_over(node: &NodeProcess) {
    // A change gives up after 10 s, which a loaded machine may exceed.
    let create = |name| {
        let output = node.cli(&["keyspace", "create", name, "--tablets", "1"]);
        eprint!("{}", String::from_utf8_lossy(&output.stderr));
        output.status.success()
    };
    assert!(["ash", "elm", "oak", "yew"].into_iter().any(create), "no metadata change succeeds");
    assert!([2, 3].map(Some).contains(&status(node)["leader"].as_u64()));
    assert_writes_succeed(node);
}

fn assert_writes_succeed(node: &NodeProcess) {
    for key in (0..16).map(|number| format!("lock{number}")) {
        let put = |_| node.cli(&["put", &key, "held", "--keyspace", "locks"]).status.success();
        assert!((0..5).any(put), "{key} cannot be written");
    }
}

fn is_ready(node: &NodeProcess) -> bool {
    let request = format!(
        r"exec 3<>/dev/tcp/{}; printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3; head -1 <&3",
        node.client_address.replace(':', "/")
    );
    let namespace = node.namespace.as_deref().unwrap();
    let output =
        Command::new("ip").args(["netns", "exec", namespace, "bash", "-c", &request]).output();
    let line = String::from_utf8(output.unwrap().stdout).unwrap();
    assert!(line.contains(" 200 ") || line.contains(" 503 "), "{line:?}");
    line.contains(" 200 ")
}

/// Starts 3 nodes on a network on which packets can be dropped.
fn start_on_network() -> Option<(Network, NodeProcess, Vec<NodeProcess>)> {
    if !succeeds(Command::new("nft").arg("--version")) {
        println!("skipped: requires nft");
        return None;
    }
    let network = Network::new(3)?;
    let first = NodeProcess::start_on(network.machine(0), &[]);
    let others =
        grow(&first, 3, |index, flags| NodeProcess::start_on(network.machine(index), flags));
    Some((network, first, others))
}

#[test]
#[ignore = "ci"]
fn deaf_leader_is_replaced_and_forwards_changes() {
    let Some((network, first, others)) = start_on_network() else { return };
    network.drop_peer_packets(0, "input");
    assert_takes_over(&others[0]);
    wait_until("node 1 is not ready", || !is_ready(&first));
    first.cli_ok(&["keyspace", "drop", "locks"]);
    wait_until("the keyspace is gone", || {
        !others[0].cli_ok(&["keyspace", "list"]).contains("locks")
    });
}

#[test]
#[ignore = "ci"]
fn mute_node_is_not_ready_but_the_last_survivor_is() {
    let Some((network, first, mut others)) = start_on_network() else { return };
    let put = ["put", "lock0", "refused", "--keyspace", "locks"];
    network.drop_peer_packets(0, "output");
    assert_takes_over(&others[0]);
    wait_until("node 1 is not ready", || !is_ready(&first));
    assert!(others.iter().all(is_ready));
    assert!(first.cli_err(&put).contains("1 of 3 replicas"));
    assert!(first.cli_err(&["keyspace", "drop", "locks"]).contains("nothing was changed"));

    network.accept_peer_packets(0);
    wait_until("node 1 is ready again", || is_ready(&first));
    let get = ["get", "lock0", "--keyspace", "locks", "--level", "one"];
    wait_until("node 1 has caught up", || first.cli(&get).stdout.starts_with(b"held"));
    others.clear();
    wait_until("node 1 has no quorum", || first.cli_err(&put).contains("1 of 3 replicas"));
    // The node must stay ready after it has noticed its isolation, which takes about 2 s more.
    for _ in 0..15 {
        assert!(first.cli_ok(&get).starts_with("held") && is_ready(&first));
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
#[ignore = "ci"]
fn nodes_with_a_cut_link_work_through_the_third_until_it_is_repaired() {
    let Some((network, first, others)) = start_on_network() else { return };
    let relayed = || [0, 1, 2].map(|it| status(&others[1])["nodes"][it]["relayed"].to_string());
    // A relay needs a new connection. Without it, node 2 misses the heartbeats for longer than the
    // leader's lease and its own election timeout, which take 4 s at most.
    network.drop_new_connections(2, 0);
    network.cut_link(0, 1);
    std::thread::sleep(Duration::from_secs(5));
    network.accept_peer_packets(2);
    wait_until("both ends use the relay", || relayed() == ["[2]", "[1]", "[]"]);
    for (node, name) in [(&first, "ash"), (&others[0], "elm")] {
        let create = |_| node.cli(&["keyspace", "create", name, "--tablets", "1"]).status.success();
        assert!((0..3).any(create), "{name}");
        // The other end counts as down until a heartbeat has passed the relay.
        let put = ["put", "oak", "600", "--keyspace", name, "--level", "all"];
        wait_until("a write reaches all replicas", || node.cli(&put).status.success());
        assert_writes_succeed(node);
    }
    // A replica that campaigned during the cut may not have found its leader again yet.
    wait_until("the status shows a healthy cluster with a relay", || {
        let text = first.cli_ok(&["status"]);
        text.contains("all up") && text.contains("node 2 only through another")
    });
    let refusal = first.cli_err(&["node", "can-stop", "3"]);
    assert!(refusal.contains("node 1 would not reach node 2"), "{refusal}");
    network.accept_peer_packets(0);
    wait_until("the link is direct again", || relayed() == ["[]"; 3]);
    assert_writes_succeed(&others[0]);
}

#[test]
#[ignore = "ci"]
fn node_with_a_slow_disk_gives_up_its_tablets() {
    let mut first = NodeProcess::new(&LOG);
    let Some(volume) = Volume::mount(first.data_path()) else { return };
    let transcript = launch(&mut first);
    let others = grow(&first, 3, |_, flags| NodeProcess::start(flags));
    std::thread::scope(|scope| {
        let checks = scope.spawn(|| {
            transcript.expect("; the other nodes avoid this one");
            wait_until("node 1 leads no tablet", || {
                let status = status(&others[0]);
                gauge(&status, 2, "raft leaders") + gauge(&status, 3, "raft leaders") == 8
            });
        });
        while !checks.is_finished() {
            // Each freeze is too short to count as a stall.
            let _frozen = volume.freeze();
            let mut put = others[0].program();
            put.args(["put", "oak", "1", "-k", "locks", "--node", &others[0].client_address]);
            scope.spawn(move || put.output());
            std::thread::sleep(Duration::from_millis(300));
        }
    });
}

#[test]
#[ignore = "ci"]
fn leader_with_a_frozen_disk_logs_it_and_is_replaced_until_it_recovers() {
    let mut first = NodeProcess::new(&LOG);
    let Some(volume) = Volume::mount(first.data_path()) else { return };
    let transcript = launch(&mut first);
    let others = grow(&first, 3, |_, flags| NodeProcess::start(flags));
    let frozen = volume.freeze();
    assert_takes_over(&others[0]);
    transcript.expect("the disk has stalled");
    drop(frozen);
    transcript.expect("the disk responds again");
    wait_until("node 1 leads tablets again", || {
        let status = status(&others[0]);
        gauge(&status, 1, "raft leaders") > 0
            && (1..=3).map(|id| gauge(&status, id, "raft leaders")).sum::<u64>() == 8
    });
    assert_eq!(first.cli_ok(&["get", "lock7", "--keyspace", "locks"]).trim(), "held");
}

#[test]
#[ignore = "ci"]
fn stopping_leader_hands_over_before_it_exits() {
    for count in [3, 5] {
        let mut first = NodeProcess::start(&[]);
        let mut transcripts = Vec::new();
        let mut others = grow(&first, count, |_, flags| {
            let mut node = NodeProcess::new(&[flags, &LOG].concat());
            transcripts.push(launch(&mut node));
            node
        });
        // The survivors can then win no election without the vote of node 1.
        others.truncate(count / 2);
        let on_survivors = |status: &Value, name| -> u64 {
            (2..2 + others.len()).map(|id| gauge(status, id, name)).sum()
        };
        wait_until("the dead nodes are replaced as leaders, and known to be down", || {
            let status = status(&first);
            on_survivors(&status, "raft leaders") + gauge(&status, 1, "raft leaders") == 8
                && gauge(&status, 1, "raft leaders") > 0
                && first.cli_ok(&["status"]).matches("DOWN").count() >= count / 2
        });
        let elections = on_survivors(&status(&first), "raft elections");
        assert!(first.stop());
        assert!(on_survivors(&status(&others[0]), "raft elections") > elections);
        let successor = others.len() + 1;
        transcripts[0].expect(&format!("node {successor} is the metadata leader"));
    }
}

#[test]
#[ignore = "ci"]
fn voter_with_a_cut_link_does_not_depose_the_metadata_leader() {
    let Some((network, _first, others)) = start_on_network() else { return };
    // Node 3 reaches both ends of the link.
    let relayed_under_same_leader = || {
        let status = status(&others[1]);
        assert_eq!(status["leader"], 1, "{status}");
        [0, 1, 2].map(|it| status["nodes"][it]["relayed"].to_string())
    };
    // A relay needs a new connection. Without it, node 2 misses the heartbeats for longer than the
    // leader's lease and its own election timeout, which take 4 s at most.
    network.drop_new_connections(2, 0);
    network.cut_link(0, 1);
    std::thread::sleep(Duration::from_secs(5));
    network.accept_peer_packets(2);
    wait_until("both ends use the relay", || relayed_under_same_leader() == ["[2]", "[1]", "[]"]);
    network.accept_peer_packets(0);
    wait_until("the link is direct again", || relayed_under_same_leader() == ["[]"; 3]);
}
