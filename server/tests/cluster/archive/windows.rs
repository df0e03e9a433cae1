//! The restorable times across restarts, drops, stops, outages and pruning.

use super::*;
use crate::backup::assert_contains;
use crate::node::run;

const CREATE_LEDGER: &str = "keyspace create ledger --engine raft --tablets 1";

fn read_status(target: &Target) -> Value {
    let output = run(&target.open("archive status --json"));
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Asserts that a time between two windows is refused with both.
fn assert_hole(target: &Target, node: &NodeProcess, [before, after]: [Window; 2]) {
    let error = target.refusal_at(node, "ledger", before.last_ms.midpoint(after.first_ms));
    assert_contains(error, &format!("{before}, and from {}", format_time(after.first_ms)));
}

#[test]
fn restart_continues_the_window_and_stop_leaves_a_hole() {
    let target = Target::directory();
    let [mut node] = target.start_cluster();
    ok(&node, CREATE_LEDGER);
    ok(&node, "keyspace create cache --engine local");
    put_random(&node, "ledger", 0..10, 8);
    node.cli_ok(&target.start(SCHEDULE));
    node.cli_ok(&target.start("--bandwidth 1MiB"));
    let ([first], opening) = (wait_for_windows(&node, "ledger"), scan(&node, "ledger"));
    ok(&node, "delete -k ledger 3");
    node.kill();
    node.launch();
    let [continued] = wait_for_windows(&node, "ledger");
    assert_eq!(continued.first_ms, first.first_ms);
    let status = json(&node, "archive status");
    let settings = ["keep_ms", "interval_ms", "bandwidth_bytes"].map(|it| status[it].clone());
    assert_eq!(settings, [1_200_000, 1000, 1 << 20]);
    assert_eq!(status["omitted_keyspaces"], serde_json::json!(["cache"]));

    ok(&node, "put -k ledger last write");
    ok(&node, "archive stop");
    let (status, at_stop) = (json(&node, "archive status"), scan(&node, "ledger"));
    assert_eq!(status["is_running"], false);
    ok(&node, "delete -k ledger 4");
    // The retention of another target does not carry over.
    let other = Target::directory();
    node.cli_ok(&other.start("--keep 1m"));
    ok(&node, "archive stop --force");
    node.cli_ok(&target.start("--interval 1s"));
    assert_eq!(json(&node, "archive status")["keep_ms"], 1_200_000);
    let [before, after] = wait_for_windows(&node, "ledger");
    assert_hole(&target, &node, [before, after]);
    for at_ms in [before.first_ms - 1, now_ms() + 3_600_000] {
        assert_contains(target.refusal_at(&node, "ledger", at_ms), &before.to_string());
    }
    assert_eq!(target.entries_at(&node, "ledger", before.first_ms), opening);
    assert_eq!(target.entries_at(&node, "ledger", before.last_ms), at_stop);
    assert_eq!(target.entries_at(&node, "ledger", after.first_ms), scan(&node, "ledger"));

    node.kill();
    let stored = read_status(&target);
    assert_eq!(report(&stored, "ledger").windows[0], before);
    assert_eq!(stored["is_encrypted"], false);
    assert!((before.last_ms..=now_ms()).contains(&stored["committed_ms"].as_u64().unwrap()));
}

#[test]
#[ignore = "ci"]
fn stop_drops_pending_changes_only_with_force() {
    let Some(s3) = S3Server::start() else { return };
    let target = Target::bucket(&s3);
    let [node] = target.start_cluster();
    ok(&node, CREATE_LEDGER);
    node.cli_ok(&target.start(SCHEDULE));
    wait_for_windows::<1>(&node, "ledger");

    s3.hang();
    ok(&node, "put -k ledger pending write");
    let written_ms = now_ms();
    ok(&node, "keyspace create new --engine raft --tablets 1");
    let (error, status) = (node.cli_err(&words("archive stop")), json(&node, "archive status"));
    let time = format_time(report(&status, "ledger").protected_ms);
    for part in [format!("\"ledger\" after {time}").as_str(), "all of \"new\"", "--force"] {
        assert!(error.contains(part), "{error}");
    }
    assert_eq!(status["is_running"], true);
    s3.resume();
    wait_for_windows::<1>(&node, "ledger");
    assert_eq!(target.entries_at(&node, "ledger", written_ms), scan(&node, "ledger"));

    s3.hang();
    let stopped = json(&node, "archive stop --force");
    assert_eq!(stopped["is_running"], false);
    assert_eq!(stopped["is_flushed"], false);
}

#[test]
#[ignore = "ci"]
fn dropped_keyspace_is_restored_up_to_its_last_write() {
    let target = Target::directory();
    let [node] = target.start_cluster();
    // With the default schedule, only the drop itself uploads the last write in time.
    node.cli_ok(&target.start(""));
    ok(&node, CREATE_LEDGER);
    put_random(&node, "ledger", 0..10, 8);
    wait_for_status(&node, |it| !report(it, "ledger").windows.is_empty());
    ok(&node, "put -k ledger last write");
    let (expected, written_ms) = (scan(&node, "ledger"), now_ms());
    ok(&node, "keyspace drop ledger");
    wait_for_status(&node, |it| report(it, "ledger").is_dropped);
    node.cli_ok(&target.open("restore --keyspace ledger"));
    assert_eq!(scan(&node, "ledger"), expected);

    // The time selects among the keyspaces that have had the name.
    ok(&node, "delete -k ledger last");
    node.cli_ok(&target.start(SCHEDULE));
    let [window] = wait_for_windows(&node, "ledger");
    assert_eq!(target.entries_at(&node, "ledger", written_ms), expected);
    assert_eq!(target.entries_at(&node, "ledger", window.last_ms), scan(&node, "ledger"));
}

#[test]
#[ignore = "ci"]
fn excess_backlog_of_a_hung_bucket_leaves_a_hole_until_a_new_base() {
    let Some(s3) = S3Server::start() else { return };
    let target = Target::bucket(&s3);
    let [node] = target.start_cluster();
    ok(&node, CREATE_LEDGER);
    put_random(&node, "ledger", 0..10, 8);
    node.cli_ok(&target.start(SCHEDULE));
    let ([first], opening) = (wait_for_windows(&node, "ledger"), scan(&node, "ledger"));

    s3.hang();
    node.cli_ok(&target.start("--backlog 1MiB"));
    ok(&node, "delete -k ledger 3");
    wait_for_status(&node, |status| {
        put_random(&node, "ledger", 0..1, 256 << 10);
        status["problems"].to_string().contains("exceeded --backlog")
    });
    s3.resume();
    let windows = wait_for_windows(&node, "ledger");
    assert_hole(&target, &node, windows);
    wait_for_status(&node, |it| !has_problems(it));
    assert_eq!(target.entries_at(&node, "ledger", first.last_ms), opening);
    assert!(target.entries_at(&node, "ledger", windows[1].first_ms) == scan(&node, "ledger"));
}

#[test]
#[ignore = "ci"]
fn pruning_frees_the_target_and_keeps_both_ends_of_each_window() {
    let target = Target::directory();
    let [node] = target.start_cluster();
    ok(&node, CREATE_LEDGER);
    for name in ["carts", "unchanged", "dropped"] {
        ok(&node, &format!("keyspace create {name} --tablets 1"));
    }
    let (large, kept) = (["ledger", "carts", "dropped"], ["ledger", "carts", "unchanged"]);
    large.iter().for_each(|name| put_random(&node, name, 0..64, 16 << 10));
    put_random(&node, "unchanged", 0..64, 8);
    node.cli_ok(&target.start("--keep 3s --interval 1s"));
    let [[old], ..] = large.map(|name| wait_for_windows(&node, name));
    assert!(target.bytes() > 3 << 20);

    // A raft keyspace gets new bases only while it has writes.
    let write = || ok(&node, "put -k ledger same value");
    write();
    large.iter().for_each(|name| put_random(&node, name, 0..64, 8));
    ok(&node, "keyspace drop dropped");
    let changed = kept.map(|name| wait_for_windows::<1>(&node, name));
    let status = wait_for_status(&node, |status| {
        write();
        let first_ms = report(status, "ledger").windows[0].first_ms;
        target.bytes() < 512 << 10 && changed.iter().all(|[it]| it.last_ms < first_ms)
    });
    assert_eq!(report(&status, "dropped"), KeyspaceReport::default());

    // Once the cluster is gone, the windows no longer move.
    let expected = kept.map(|name| scan(&node, name));
    drop(node);
    let ([node], status) = (target.start_cluster(), read_status(&target));
    node.cli_ok(&target.open("restore --verify"));
    target.refusal_at(&node, "ledger", old.last_ms);
    for (name, expected) in kept.into_iter().zip(expected) {
        let window = report(&status, name).windows[0];
        for at_ms in [window.first_ms, window.last_ms] {
            assert_eq!(target.entries_at(&node, name, at_ms), expected, "{name}");
        }
    }
}

#[test]
#[ignore = "ci"]
fn writes_are_restorable_after_the_clock_was_a_month_ahead() {
    let Some(libfaketime) = treering_launcher::libfaketime() else {
        assert!(std::env::var_os("CI").is_none(), "libfaketime is not installed");
        return println!("skipped: requires the package libfaketime");
    };
    let target = Target::directory();
    let [mut node] = target.start_cluster();
    ok(&node, CREATE_LEDGER);
    ok(&node, "put -k ledger before oak");
    node.cli_ok(&target.start(SCHEDULE));
    let ([first], opening) = (wait_for_windows(&node, "ledger"), scan(&node, "ledger"));
    node.kill();
    node.environment = crate::operations::shifted_clock(&libfaketime, 30 * 86_400);
    node.launch();
    ok(&node, "put -k ledger ahead elm");
    wait_for_status(&node, |it| report(it, "ledger").protected_ms > now_ms() + 86_400_000);
    node.kill();
    node.environment.clear();
    node.launch();

    ok(&node, "put -k ledger after yew");
    let written_ms = now_ms();
    let is_present =
        |it: &Value| (written_ms..=now_ms()).contains(&report(it, "ledger").protected_ms);
    let status = wait_for_status(&node, |it| is_present(it) && !has_problems(it));
    assert_contains(status["warnings"].to_string(), "ahead of the time");
    ok(&node, "delete -k ledger before");
    let [_, second] = wait_for_windows(&node, "ledger");
    assert_eq!(target.entries_at(&node, "ledger", second.last_ms), scan(&node, "ledger"));
    assert_eq!(target.entries_at(&node, "ledger", first.last_ms), opening);
}
