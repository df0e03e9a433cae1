//! Commands that destroy the last copy of data, and restores that replace stale data.

use super::*;
use crate::backup::{assert_contains, assert_output};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use std::process::Output;

/// Runs a command on a terminal, at which the operator types `answer`.
fn typing(node: &NodeProcess, arguments: &[&str], answer: &str) -> Output {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let keyboard = openpt(flags).unwrap();
    unlockpt(&keyboard).unwrap();
    let terminal = ioctl_tiocgptpeer(&keyboard, flags).unwrap();
    rustix::io::write(&keyboard, format!("{answer}\n").as_bytes()).unwrap();
    let mut program = node.program();
    program.args(arguments).args(["--node", &node.client_address]).stdin(terminal);
    program.output().unwrap()
}

#[test]
#[ignore = "ci"]
fn drop_and_shorter_retention_ask_before_they_destroy_the_last_copy() {
    let target = Target::directory();
    let [node] = target.start_cluster();
    for name in ["archived", "pending"] {
        ok(&node, &format!("keyspace create {name} --engine raft --tablets 1"));
    }
    let (drop, loss) = (words("keyspace drop pending"), "has the writes to keyspace \"pending\"");
    assert_output(&typing(&node, &drop, "no"), false, loss);
    node.cli_ok(&target.start(SCHEDULE));
    let [first] = wait_for_windows(&node, "pending");
    wait_for_status(&node, |it| report(it, "archived").protected_ms > first.first_ms + 2000);
    let output = typing(&node, &words("keyspace drop archived"), "no");
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");

    assert_output(&typing(&node, &target.start("--keep 1s"), "no"), false, "will be deleted");
    assert_eq!(json(&node, "archive status")["keep_ms"], 1_200_000);
    assert_output(&typing(&node, &target.start("--keep 1s"), "delete"), true, "will be deleted");

    std::fs::rename(&target.url, path_in(&target.directory, "unmounted")).unwrap();
    ok(&node, "put -k pending last write");
    assert_output(&typing(&node, &drop, "no"), false, &format!("{loss} after 20"));
    assert_eq!(ok(&node, "get -k pending last"), "write\n");
    // A script gets the warning, and no question.
    ok(&node, "archive stop --force");
    assert_output(&node.cli(&drop), true, loss);
}

#[test]
#[ignore = "ci"]
fn restore_names_the_last_intact_time_and_falls_back_to_it() {
    const VALUE_BYTES: usize = 16 << 10;
    let target = Target::directory();
    let [node] = target.start_cluster();
    ok(&node, "keyspace create ledger --engine raft --tablets 1");
    put_random(&node, "ledger", 0..100, 8);
    node.cli_ok(&target.start(SCHEDULE));
    wait_for_windows::<1>(&node, "ledger");
    let expected = scan(&node, "ledger");
    put_random(&node, "ledger", 100..101, VALUE_BYTES);
    ok(&node, "archive stop");
    let mut logs = files(format!("{}/files", target.url));
    logs.retain(|path| path.metadata().unwrap().len() > VALUE_BYTES as u64);
    let [log] = &logs[..] else { panic!("{logs:?}") };
    std::fs::remove_file(log).unwrap();

    let loss = "is missing, so the restore must return to the last intact time 20";
    assert_contains(node.cli_err(&target.open("restore -k ledger --as copy")), loss);
    assert_contains(node.cli_err(&target.open("restore --verify")), "is missing; the points that");
    assert_output(&node.cli(&target.open("restore -k ledger --as copy --accept-loss")), true, loss);
    assert_eq!(scan(&node, "copy"), expected);
}

#[test]
#[ignore = "ci"]
fn recovery_page_replaces_only_stale_values_and_resumes_the_archive() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operating/recovery.md");
    let page = std::fs::read_to_string(path).unwrap();
    let flags = page.split_once("\n5. ").unwrap().1.split('`').nth(1).unwrap();
    let (target, names) = (Target::directory(), ["raft", "quorum"]);
    let [mut first, mut second, mut survivor] = target.start_cluster();
    for name in names {
        ok(&first, &format!("keyspace create {name} --engine {name} --tablets 2"));
        put_random(&first, name, 0..100, 8);
        // The survivor must have the old values.
        ok(&survivor, &format!("scan -k {name} --level all --keys-only"));
    }
    first.cli_ok(&target.start(SCHEDULE));
    // The other 2 nodes are a majority, so the survivor may not know of the archive yet.
    wait_for_value(|| ok(&survivor, "status"), |status| status.contains(": running"));
    survivor.kill();
    names.iter().for_each(|name| put_random(&first, name, 0..128, 16));
    let points = names.map(|name| {
        let written_ms = now_ms();
        let status = wait_for_status(&first, |it| report(it, name).protected_ms > written_ms);
        (format_time(report(&status, name).windows.last().unwrap().last_ms), scan(&first, name))
    });
    first.kill();
    second.kill();
    survivor.launch();
    crate::recover::wait_for_plan(&survivor, "1,2");
    assert_output(&survivor.cli(&["recover", "--dead", "1,2", "--yes"]), true, "stop --force");
    ok(&survivor, "status --wait");
    for (name, (time, mut expected)) in names.into_iter().zip(points) {
        ok(&survivor, &format!("put -k {name} 7 newer"));
        let stale = scan(&survivor, name);
        assert!(stale.len() <= 100 && stale.len() > 1, "{name} has {} keys", stale.len());
        expected.extend(stale.into_iter().filter(|(key, _)| key.0 == "7"));
        survivor.cli_ok(&target.open(&format!("restore -k {name} --at {time} {flags}")));
        assert_eq!(scan(&survivor, name), expected, "{name}");
    }

    ok(&survivor, "archive stop --force");
    survivor.cli_ok(&target.start(SCHEDULE));
    let started_ms = now_ms();
    let status = wait_for_status(&survivor, |it| report(it, "raft").protected_ms > started_ms);
    assert!(report(&status, "raft").windows.len() > 1, "{status:?}");
}
