//! Restores that are interrupted, or that find bad files.

use super::*;
use crate::backup::assert_contains;
use crate::node::run;
use treering_replication::base::token::Token;

/// Returns the number of entries in the stored progress of a restore.
fn saved_count(node: &NodeProcess) -> u64 {
    let count = |path: PathBuf| {
        let progress: Value = serde_json::from_slice(&std::fs::read(path).ok()?).ok()?;
        progress["keyspaces"][0]["checkpoint"]["counts"]["entries"].as_u64()
    };
    let is_final = |path: &PathBuf| path.extension().is_some_and(|it| it == "json");
    files_below(&node.state).into_iter().filter(is_final).filter_map(count).sum()
}

#[test]
#[ignore = "ci"]
fn killed_restore_resumes_from_the_same_point() {
    const COUNT: u64 = 30_000;
    let target = Target::directory();
    let [node] = target.start_cluster();
    ok(&node, "keyspace create ledger --engine raft --tablets 2");
    put_random(&node, "ledger", 0..COUNT, 256);
    node.cli_ok(&target.start(SCHEDULE));
    wait_for_windows::<1>(&node, "ledger");
    put_random(&node, "ledger", 0..1000, 8);
    wait_for_windows::<1>(&node, "ledger");
    let expected = scan(&node, "ledger");

    let restore = target.open("restore -k ledger --as copy --json");
    let mut process = node.start_cli(&restore);
    while saved_count(&node) == 0 {
        assert_eq!(process.try_wait().unwrap(), None, "the restore has ended before its kill");
        std::thread::sleep(Duration::from_millis(1));
    }
    drop(process);
    let saved = saved_count(&node);
    assert!((1..COUNT).contains(&saved), "{saved}");

    // The latest point is now another one.
    put_random(&node, "ledger", 0..1000, 16);
    wait_for_windows::<1>(&node, "ledger");
    let result: Value = serde_json::from_str(&node.cli_ok(&restore)).unwrap();
    assert_eq!(result["resumed_entries"], saved);
    assert_eq!(result["keyspaces"][0]["entries"], COUNT);
    assert!(scan(&node, "copy") == expected);
    assert_contains(node.cli_err(&restore), "is not empty");
}

#[test]
fn verify_names_every_bad_file_and_restore_writes_nothing() {
    const VALUE_BYTES: usize = 16 << 10;
    let target = Target::directory().encrypted(KEY);
    let [node] = target.start_cluster();
    ok(&node, "keyspace create ledger --engine raft --tablets 2");
    ok(&node, "keyspace create carts --tablets 2");
    let names = ["ledger", "carts"];
    // The first pass is in the bases, and the second in the log and in further backups.
    for numbers in [0..16, 16..17] {
        names.iter().for_each(|name| put_random(&node, name, numbers.clone(), VALUE_BYTES));
        node.cli_ok(&target.start(SCHEDULE));
        for name in names {
            wait_for_windows::<1>(&node, name);
        }
    }
    drop(node);
    let verify = || run(&target.open("restore --verify --json"));
    assert!(verify().status.success());

    let mut damaged = files(format!("{}/files", target.url));
    damaged.retain(|path| path.metadata().unwrap().len() > VALUE_BYTES as u64);
    // A base has a file for each of its 64 parts that holds a value, and the second pass adds 1.
    let part = |number: u64| Token::of(number.to_string().as_bytes()).0 >> 58;
    let parts = std::collections::BTreeSet::from_iter((0..16).map(part));
    assert_eq!(damaged.len(), names.len() * (parts.len() + 1));
    let other = std::fs::read(&damaged[0]).unwrap();
    std::fs::remove_file(&damaged[0]).unwrap();
    for (index, path) in damaged[1..].iter().enumerate() {
        let mut contents = std::fs::read(path).unwrap();
        match index {
            0 => contents.clear(),
            1 => contents.truncate(VALUE_BYTES),
            2 => contents.push(0),
            3 => contents.clone_from(&other),
            _ => contents[VALUE_BYTES] ^= 1,
        }
        std::fs::write(path, contents).unwrap();
    }
    let output = verify();
    assert_eq!(output.status.code(), Some(4));
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(result["bad_files"].as_array().unwrap().len(), damaged.len(), "{result}");
    for path in damaged {
        assert_contains(String::from_utf8_lossy(&output.stderr), path.to_str().unwrap());
    }
    let [node] = target.start_cluster();
    assert_contains(node.cli_err(&target.open("restore")), "/files/");
    assert!(names.iter().all(|name| !ok(&node, "keyspace list").contains(name)));
}
