//! Tests the first start of a node: founding a cluster together, and waiting for seeds.

use super::node::{NodeProcess, Transcript, wait_until};
use std::process::Command;

const WAITING: &str = "waiting for the cluster: ";

/// Configures `N` nodes, of which the first `founder_count` are the founders.
fn configure<const N: usize>(founder_count: usize) -> [NodeProcess; N] {
    let mut nodes = [(); N].map(|()| NodeProcess::new(&[]));
    let founders: Vec<_> = nodes[..founder_count].iter().map(|it| &it.peer_address[..]).collect();
    let founders = founders.join(",");
    nodes.iter_mut().for_each(|node| node.set_flags(&["--founders", &founders]));
    nodes
}

fn launch_together(nodes: &mut [NodeProcess]) {
    let transcripts: Vec<_> = nodes.iter_mut().map(NodeProcess::launch_in_background).collect();
    transcripts.iter().for_each(Transcript::expect_serving);
}

/// Waits until every node lists exactly the members `ids`.
fn expect_members(nodes: &[NodeProcess], ids: &[u64]) {
    for node in nodes {
        wait_until("the node lists all members", || {
            let status: serde_json::Value =
                serde_json::from_str(&node.cli_ok(&["status", "--json"])).unwrap();
            status["nodes"].as_array().unwrap().iter().map(|node| &node["id"]).eq(ids)
        });
    }
}

fn start_three_voters_with_a_key() -> [NodeProcess; 3] {
    let mut nodes = configure::<3>(3);
    launch_together(&mut nodes);
    expect_members(&nodes, &[1, 2, 3]);
    nodes[0].wait_for_rebalancing();
    for node in &nodes {
        wait_until("all nodes vote", || node.cli_ok(&["status"]).contains("voters: 1, 2, 3"));
    }
    nodes[0].cli_ok(&["put", "oak", "600 years", "--level", "all"]);
    nodes
}

#[test]
fn nodes_that_start_together_form_one_cluster() {
    let mut nodes = configure::<4>(3);
    launch_together(&mut nodes);
    expect_members(&nodes, &[1, 2, 3, 4]);
}

#[test]
#[ignore = "ci"]
fn founders_wait_for_each_other_across_crashes() {
    let mut nodes = configure::<3>(3);
    let missing = format!("{WAITING}{}: Connection refused", nodes[2].peer_address);
    let transcripts = [0, 1].map(|index| nodes[index].launch_in_background());
    transcripts.iter().for_each(|transcript| transcript.expect(&missing));
    nodes[0].kill();
    assert!(nodes[1].stop(), "SIGTERM ends the wait");
    launch_together(&mut nodes);
    expect_members(&nodes, &[1, 2, 3]);
}

#[test]
fn founders_with_different_lists_create_no_cluster() {
    let mut nodes = configure::<2>(2);
    let reversed = format!("{},{}", nodes[1].peer_address, nodes[0].peer_address);
    nodes[1].set_flags(&["--founders", &reversed]);
    let transcripts = nodes.each_mut().map(NodeProcess::launch_in_background);
    transcripts.iter().for_each(|transcript| transcript.expect("use the same list"));
}

#[test]
fn founder_that_has_asked_to_join_prevents_a_new_cluster() {
    let mut nodes = configure::<2>(2);
    // This join is rejected, but a node cannot know that after a crash.
    let member = NodeProcess::start(&[]);
    let flags = nodes[1].flags.clone();
    nodes[1].set_flags(&["--join", &member.peer_address, "--rack", "\t"]);
    nodes[1].launch_expecting_failure();
    nodes[1].flags = flags;
    let [first, _] = nodes.each_mut().map(NodeProcess::launch_in_background);
    first.expect("has begun to join an existing cluster");
}

/// Returns a command that runs its arguments with the file `$0` as `/etc/hosts`.
fn with_hosts_file() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-c"]);
    command.arg(r#"mount --bind "$0" /etc/hosts && exec "$@""#).env("RESOLV_MULTI", "on");
    command
}

#[test]
fn only_founder_finds_a_later_node_behind_a_name_with_several_addresses() {
    let hosts = tempfile::NamedTempFile::new().unwrap();
    let entries = ["::1", "127.0.0.1", "127.0.0.2"].map(|ip| format!("{ip} all.localhost\n"));
    std::fs::write(&hosts, entries.concat()).unwrap();
    if !with_hosts_file().arg(hosts.path()).arg("true").status().is_ok_and(|it| it.success()) {
        println!("skipped: requires `unshare` and permission to create mount namespaces");
        return;
    }
    let port = treering_launcher::reserve_port().unwrap();
    let [mut founder, mut later] = [(); 2].map(|()| NodeProcess::new(&[]));
    founder.peer_address = format!("127.0.0.1:{port}");
    later.peer_address = format!("127.0.0.2:{port}");
    later.set_flags(&["--advertise", "127.0.0.2"]);
    later.launch();
    later.cli_ok(&["put", "oak", "600 years"]);
    later.kill();

    let (founders, name) = (founder.peer_address.clone(), format!("all.localhost:{port}"));
    founder.set_flags(&["--founders", &founders, "--join", &name, "--log", "warn"]);
    let (serve, mut command) = (founder.command(), with_hosts_file());
    command.arg(hosts.path()).arg(serve.get_program()).args(serve.get_args());
    let transcript = founder.launch_in_background_with(command);
    transcript.expect(&format!("{WAITING}{name} ({}): Connection refused", later.peer_address));
    later.launch();
    transcript.expect("treering node 2 ");
    assert_eq!(founder.cli_ok(&["get", "oak"]), "600 years\n");
}

#[test]
fn joiner_waits_for_its_seed() {
    let mut seed = NodeProcess::new(&[]);
    let mut joiner = NodeProcess::new(&["--join", &seed.peer_address]);
    let transcript = joiner.launch_in_background();
    transcript.expect(&format!("{WAITING}{}: Connection refused", seed.peer_address));
    seed.launch();
    transcript.expect("treering node 2 ");
}

#[test]
fn joiner_exits_when_waiting_cannot_help() {
    let seed = NodeProcess::start(&[]);
    let error = NodeProcess::new(&["--join", &seed.client_address]).launch_expecting_failure();
    assert!(error.contains("this is a client port"), "{error}");

    let mut second = NodeProcess::start(&["--join", &seed.peer_address]);
    second.kill();
    second.wipe();
    let error = second.launch_expecting_failure();
    assert!(error.contains("--replace 2"), "{error}");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn first_founder_that_lost_its_disk_waits_and_is_replaced_on_confirmation() {
        let mut nodes = start_three_voters_with_a_key();
        nodes.iter_mut().for_each(NodeProcess::kill);
        nodes[0].wipe();

        let transcript = nodes[0].launch_in_background();
        transcript.expect(&format!("{WAITING}{}: Connection refused", nodes[1].peer_address));
        launch_together(&mut nodes[1..]);
        let confirmation = nodes[0].data_path().join(".replace-1");
        transcript.expect(&format!("touch {}", confirmation.display()));
        expect_members(&nodes[1..], &[1, 2, 3]);

        std::fs::write(confirmation, "").unwrap();
        transcript.expect("treering node 4 ");
        expect_members(&nodes, &[2, 3, 4]);
        nodes[0].wait_for_rebalancing();
        assert_eq!(nodes[0].cli_ok(&["get", "oak", "--level", "all"]), "600 years\n");
    }

    #[test]
    #[ignore = "long"]
    fn founders_that_lost_a_majority_of_disks_join_after_a_recovery() {
        let mut nodes = start_three_voters_with_a_key();
        let status = nodes[2].wait_for_rebalancing();
        let mut members = status["nodes"].as_array().unwrap().iter();
        let second = members.find(|node| node["peer_address"] == nodes[1].peer_address).unwrap();
        nodes[..2].iter_mut().for_each(NodeProcess::kill);
        nodes[..2].iter_mut().for_each(NodeProcess::wipe);
        let transcripts = [0, 1].map(|index| nodes[index].launch_in_background());
        transcripts[0].expect("no metadata leader is reachable");
        let dead = format!("1,{}", second["id"]);
        wait_until("the cluster is recovered", || {
            nodes[2].cli(&["recover", "--dead", &dead, "--yes"]).status.success()
        });
        transcripts.iter().for_each(Transcript::expect_serving);
        nodes[0].wait_for_rebalancing();
        assert_eq!(nodes[0].cli_ok(&["get", "oak"]), "600 years\n");
    }
}
