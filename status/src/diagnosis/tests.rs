use super::Severity::{Critical, Warning};
use super::*;
use treering_client::proto::NodeLoad;
use treering_client::proto::TabletStatus;

/// Returns a healthy cluster whose first 3 nodes are the voters and hold the only tablet.
fn cluster(node_count: u64) -> StatusResponse {
    let node = |id| NodeStatus {
        id,
        peer_address: format!("db{id}:4201"),
        weight: 100,
        is_voter: id <= 3,
        ..NodeStatus::default()
    };
    let keyspace = KeyspaceStatus {
        name: "orders".to_owned(),
        engine: "quorum".to_owned(),
        replicas: 3,
        tablets: vec![TabletStatus { members: vec![1, 2, 3], ..TabletStatus::default() }],
        ..KeyspaceStatus::default()
    };
    let nodes = (1..=node_count).map(node).collect();
    StatusResponse { leader: 1, nodes, keyspaces: vec![keyspace], ..StatusResponse::default() }
}

fn with_down(mut status: StatusResponse, down: &[u64]) -> StatusResponse {
    status.nodes.iter_mut().for_each(|node| node.is_down = down.contains(&node.id));
    status
}

fn titles(problems: &[Problem]) -> Vec<(Severity, &str)> {
    problems.iter().map(|problem| (problem.severity, problem.title.as_str())).collect()
}

fn commands(problem: &Problem) -> Vec<&str> {
    problem.remedies.iter().map(|remedy| remedy.command.as_str()).collect()
}

#[test]
fn healthy_cluster_has_no_problems() {
    assert_eq!(titles(&diagnose(&cluster(3))), []);
}

#[test]
fn removal_is_suggested_only_if_enough_nodes_remain() {
    let replace = "treering serve --join db2:4201 --replace 1";
    let problems = diagnose(&with_down(cluster(3), &[1]));
    assert_eq!(titles(&problems), [(Warning, "Node 1 is down")]);
    assert_eq!(commands(&problems[0]), [RESTART_COMMAND, replace]);
    let problems = diagnose(&with_down(cluster(4), &[1]));
    assert_eq!(commands(&problems[0]), [RESTART_COMMAND, replace, "treering node remove 1 --dead"]);
}

#[test]
fn lost_voter_majority_is_critical_and_suggests_a_dry_run() {
    let problems = diagnose(&with_down(cluster(3), &[2, 3]));
    let expected = ["Nodes 2 and 3 are down", "The cluster metadata has no leader"];
    assert_eq!(titles(&problems), expected.map(|title| (Critical, title)));
    assert!(problems[0].effects[0].starts_with("1 of 1 tablets of \"orders\" lack a majority"));
    assert_eq!(commands(&problems[0]), [RESTART_COMMAND]);
    assert_eq!(commands(&problems[1]), ["treering recover --dead 2,3 --dry-run"]);
}

#[test]
fn replacement_and_removal_name_the_data_that_they_lose() {
    for (engine, members, warning) in [
        ("quorum", &[1, 2, 4][..], "level ONE or ANY"),
        ("quorum", &[1, 4, 5], "can lose acknowledged writes"),
        ("quorum", &[4], "discards data"),
        ("local", &[1, 2, 3], "discards data"),
    ] {
        let mut status = with_down(cluster(5), &[4, 5]);
        status.keyspaces[0].engine = engine.to_owned();
        status.keyspaces[0].tablets[0].members = members.to_vec();
        let remedies = diagnose(&status).remove(0).remedies;
        let warns: Vec<_> = remedies.iter().map(|it| it.purpose.contains(warning)).collect();
        assert_eq!(warns, [false, true, true], "{remedies:?}");
    }
}

#[test]
fn replacement_keeps_the_location() {
    let mut status = with_down(cluster(3), &[3]);
    status.nodes[0].peer_address = "[::1]:4201".to_owned();
    (status.nodes[2].datacenter, status.nodes[2].rack) = ("east".to_owned(), "$(a)".to_owned());
    let expected = "treering serve --join '[::1]:4201' --replace 3 --datacenter east --rack RACK";
    assert_eq!(commands(&diagnose(&status)[0])[1], expected);
}

#[test]
fn demo_node_is_restarted_by_the_demo() {
    for (address, expected) in [
        ("127.0.0.1:4200", "treering demo restart 2"),
        ("127.0.0.1:5000", "treering demo restart 2 --host 127.0.0.1 --port 5000"),
        ("db1:4200", RESTART_COMMAND),
    ] {
        let mut status = with_down(cluster(3), &[2]);
        (status.cluster, status.nodes[0].address) = (DEMO_CLUSTER.to_owned(), address.to_owned());
        assert_eq!(commands(&diagnose(&status)[0])[0], expected);
    }
}

#[test]
fn raft_tablet_without_a_majority_needs_a_recovery() {
    let mut status = with_down(cluster(5), &[4, 5]);
    status.keyspaces[0].engine = "raft".to_owned();
    let tablet = &mut status.keyspaces[0].tablets[0];
    (tablet.moves_to, tablet.is_switched) = (vec![1, 4, 5], true);
    let problems = diagnose(&status);
    assert_eq!(titles(&problems), [(Critical, "Nodes 4 and 5 are down")]);
    assert_eq!(commands(&problems[0]), [RESTART_COMMAND, "treering recover --dead 4,5 --dry-run"]);
}

#[test]
fn each_fault_of_a_live_node_has_its_own_command() {
    let load = |disk_used_bytes, rejected_per_s| {
        let disk_capacity_bytes = 100;
        Some(NodeLoad {
            disk_used_bytes,
            disk_capacity_bytes,
            rejected_per_s,
            ..Default::default()
        })
    };
    let mut status = cluster(6);
    status.nodes[0].trouble = DISK_FULL.to_owned();
    status.nodes[1].trouble = format!("{STORAGE_FAILED}a sync failed");
    status.nodes[2].load = load(90, 0);
    status.nodes[3].load = load(89, 7);
    status.nodes[4].clock_skew_ms = -501;
    status.leader = 0;
    let problems = diagnose(&status);
    let found: Vec<_> = problems.iter().map(|it| (it.title.as_str(), commands(it)[0])).collect();
    let expected = [
        ("The cluster metadata has no leader", "treering status"),
        ("Nodes 1 and 2 are degraded", "treering node drain 1"),
        ("Node 3 is running out of disk space", "treering node drain 3"),
        ("Node 4 is overloaded", "treering serve --join db1:4201"),
        ("Node 5 has a wrong clock", "timedatectl status"),
    ];
    assert_eq!(found, expected);
    assert_eq!(commands(&problems[1])[1], RESTART_COMMAND);
}

#[test]
fn drain_is_advised_only_if_other_nodes_have_room() {
    let mut status = cluster(4);
    status.nodes[0].trouble = DISK_FULL.to_owned();
    assert_eq!(commands(&diagnose(&status)[0])[0], "treering node drain 1");
    status.nodes.iter_mut().for_each(|node| node.trouble = DISK_FULL.to_owned());
    let problem = &diagnose(&status)[0];
    assert_eq!(commands(problem)[0], "treering serve --join db1:4201");
    assert!(problem.reports[0].ends_with("until space is freed"), "{:?}", problem.reports);
}

#[test]
fn reserve_does_not_count_as_room() {
    let load = |disk_used_bytes, disk_reserve_bytes| NodeLoad {
        disk_used_bytes,
        disk_capacity_bytes: 100,
        disk_reserve_bytes,
        ..Default::default()
    };
    let mut status = cluster(4);
    status.nodes[0].load = Some(load(72, 0));
    assert_eq!(titles(&diagnose(&status)), []);
    status.nodes[0].load = Some(load(72, 20));
    assert_eq!(titles(&diagnose(&status)), [(Warning, "Node 1 is running out of disk space")]);
    assert_eq!(commands(&diagnose(&status)[0]), ["treering node drain 1"]);
    status.nodes[1].load = Some(load(68, 20));
    assert_eq!(commands(&diagnose(&status)[0]), ["treering serve --join db1:4201"]);
}

#[test]
fn drain_that_does_not_fit_is_not_advised_and_can_be_cancelled() {
    let load = |disk_used_bytes, disk_capacity_bytes| {
        Some(NodeLoad { disk_used_bytes, disk_capacity_bytes, ..Default::default() })
    };
    let mut status = cluster(4);
    status.nodes.iter_mut().for_each(|node| node.load = load(55, 100));
    status.nodes[0].load = load(90, 100);
    assert_eq!(commands(&diagnose(&status)[0]), ["treering node drain 1"]);
    status.nodes[0].load = load(91, 100);
    assert_eq!(commands(&diagnose(&status)[0]), ["treering serve --join db1:4201"]);
    status.nodes[0].weight = 0;
    assert_eq!(commands(&diagnose(&status)[0])[1], "treering node set-weight 1 100");
}

#[test]
fn large_outage_is_one_problem() {
    let down: Vec<u64> = (51..=100).collect();
    assert_eq!(
        titles(&diagnose(&with_down(cluster(100), &down))),
        [(Warning, "50 nodes are down")]
    );
}

#[test]
fn log_of_a_leaderless_survivor_is_suggested_only_without_an_outage() {
    for (down, expected) in [(&[2, 3][..], &[][..]), (&[], &[LOG_COMMAND])] {
        let mut status = with_down(cluster(3), down);
        status.nodes[0].trouble = format!("{LEADERLESS}8");
        assert_eq!(commands(&faults(&status).unwrap()), expected);
    }
}

#[test]
fn commands_omit_addresses_that_a_shell_would_interpret() {
    let mut status = with_down(cluster(3), &[3]);
    status.nodes.iter_mut().for_each(|node| node.peer_address = "a;$(b):1".to_owned());
    assert_eq!(commands(&diagnose(&status)[0])[1], "treering serve --join HOST:PORT --replace 3");
}

#[test]
fn raft_tablet_whose_old_replicas_are_down_is_reported_as_unavailable() {
    let mut status = with_down(cluster(6), &[5, 6]);
    status.keyspaces[0].engine = "raft".to_owned();
    let tablet = &mut status.keyspaces[0].tablets[0];
    (tablet.members, tablet.moves_to, tablet.is_switched) = (vec![4, 5, 6], vec![1, 2, 3], true);
    let [effect] = &diagnose(&status)[0].effects[..] else { panic!("expected one effect") };
    assert!(effect.starts_with("1 of 1 tablets of \"orders\" lack a majority"), "{effect}");
}

#[test]
fn advice_for_a_down_node_follows_its_maintenance_and_its_rebuild() {
    let mut status = with_down(cluster(4), &[4]);
    assert!(diagnose(&status)[0].remedies[2].purpose.starts_with("Or remove it ("));
    status.nodes[3].is_in_maintenance = true;
    let expected = [RESTART_COMMAND, "treering node maintenance 4 off"];
    assert_eq!(commands(&diagnose(&status)[0]), expected);

    let mut status = with_down(cluster(5), &[4, 5]);
    status.nodes[3].is_in_maintenance = true;
    let problems = diagnose(&status);
    assert_eq!(commands(&problems[0])[..2], expected);
    assert_eq!(commands(&problems[0]).last(), Some(&"treering node remove 5 --dead"));

    let mut status = with_down(cluster(4), &[2, 3]);
    (status.nodes[1].down_s, status.nodes[1].rebuild) = (Some(1), Some(Default::default()));
    assert!(describe_absence(&status, &status.nodes[1]).unwrap().ends_with("has no leader"));
}

#[test]
fn full_node_that_is_drained_is_not_drained_again() {
    let mut status = cluster(4);
    (status.nodes[3].trouble, status.nodes[3].weight) = (DISK_FULL.to_owned(), 0);
    assert_eq!(commands(&diagnose(&status)[0])[0], "treering node remove 4");
}
