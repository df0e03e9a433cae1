//! The incremental backups of quorum keyspaces.

use super::*;
use crate::backup::populate;
use crate::http::metric;
use crate::split_backups::split;
use bytes::Bytes;

/// Changes a few of the entries of [`populate`] and [`put_random`], in every way.
fn change(node: &NodeProcess, round: u64) {
    put_random(node, "carts", 10 * round..10 * round + 5, 1024);
    ok(node, &format!("delete -k carts {round}"));
    ok(node, &format!("put -k carts only-the-ttl-changes value --ttl {round}0000"));
    let sibling = Mutation {
        sort: "a".into(),
        value: Some(round.to_string().into()),
        context: Some(Bytes::new()),
        ..Mutation::default()
    };
    let row = Bytes::copy_from_slice(&(round as u32).to_be_bytes());
    block_on(async {
        let carts = connect(node, "carts").await;
        carts.write("siblings", vec![sibling]).await.unwrap();
        carts.write("wide", vec![Mutation { sort: row, ..Mutation::default() }]).await.unwrap();
    });
    ok(node, "put -k carts siblings --sort b resolved");
}

#[test]
#[ignore = "ci"]
fn backups_upload_only_the_changes_while_a_replica_is_down_or_stale() {
    let target = Target::directory();
    let mut nodes = target.start_cluster::<3>();
    ok(&nodes[0], "keyspace create carts --tablets 4 --factor 3");
    block_on(async { populate(&connect(&nodes[0], "carts").await).await });
    put_random(&nodes[0], "carts", 0..1024, 1024);
    nodes[0].cli_ok(&target.start(SCHEDULE));
    let point = |node: &NodeProcess| (wait_for_windows(node, "carts"), scan(node, "carts"));
    let uploaded = |nodes: &[NodeProcess]| -> u64 {
        nodes.iter().filter(|it| it.process.is_some()).map(|it| metric(it, UPLOADED)).sum()
    };
    let (mut points, full_bytes) = (vec![point(&nodes[0])], uploaded(&nodes));

    for round in 1..=3 {
        if round == 2 {
            nodes[2].kill();
        } else if round == 3 {
            // The majority now includes the replica that has missed a round.
            nodes[1].kill();
            nodes[2].launch();
        }
        let before_bytes = uploaded(&nodes);
        change(&nodes[0], round);
        points.push(point(&nodes[0]));
        let bytes = uploaded(&nodes) - before_bytes;
        assert!((5 << 10..full_bytes / 10).contains(&bytes), "{bytes} of {full_bytes} bytes");
    }
    drop(nodes);

    let [node] = target.start_cluster();
    for (round, ([window], expected)) in points.into_iter().enumerate() {
        assert_eq!(expected[&("siblings".into(), "a".into())].len(), 5 + round);
        assert!(target.entries_at(&node, "carts", window.last_ms) == expected, "round {round}");
    }
}

#[test]
#[ignore = "ci"]
fn window_spans_a_split_that_uploads_little() {
    let target = Target::directory();
    let [node] = target.start_cluster();
    ok(&node, "keyspace create carts --tablets 1");
    put_random(&node, "carts", 0..6000, 1024);
    // The bandwidth also limits the size of a slice.
    node.cli_ok(&target.start(&format!("{SCHEDULE} --bandwidth 1MiB")));
    let point = || (wait_for_windows(&node, "carts"), scan(&node, "carts"));
    let (mut points, full_bytes) = (vec![point()], metric(&node, UPLOADED));
    split(&node, "carts", 2);
    for round in 1..=2 {
        change(&node, round);
        points.push(point());
    }
    let bytes = metric(&node, UPLOADED) - full_bytes;
    assert!(bytes < full_bytes / 3, "{bytes} of {full_bytes} bytes");
    for ([window], expected) in points {
        assert!(target.entries_at(&node, "carts", window.last_ms) == expected, "{window}");
    }
}
