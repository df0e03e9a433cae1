//! Cluster backups in S3.

use super::{assert_contains, connect, create, files, json, path_in, populate, scan};
use crate::node::{NodeProcess, run, signal, wait_until};
use crate::s3::S3Server;
use crate::three_nodes::block_on;
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use treering_archive::storage::{Bucket, Location, Store};
use treering_client::unstable::token_of;

fn start_empty() -> NodeProcess {
    let node = NodeProcess::start(&[]);
    node.cli_ok(&["keyspace", "drop", "default"]);
    node
}

fn backup<'a>(s3: &'a S3Server, url: &'a str) -> [&'a str; 5] {
    ["backup", "--cluster", url, "--s3-config", &s3.config]
}

fn restore<'a>(s3: &'a S3Server, url: &'a str) -> [&'a str; 4] {
    ["restore", url, "--s3-config", &s3.config]
}

fn open(s3: &S3Server) -> Bucket {
    s3.url("").parse::<Location>().unwrap().open_bucket(Some(s3.config.as_ref())).unwrap()
}

fn get(s3: &S3Server, name: &str) -> Vec<u8> {
    block_on(async { open(s3).get(name, u64::MAX).await }).unwrap().into()
}

fn put(s3: &S3Server, name: &str, contents: &[u8]) {
    block_on(async { open(s3).put(name, contents.to_vec().into()).await }).unwrap();
}

fn names(s3: &S3Server, prefix: &str) -> Vec<String> {
    let paths = files(s3.path(prefix));
    paths.iter().map(|it| it.file_name().unwrap().to_str().unwrap().to_owned()).collect()
}

#[test]
#[ignore = "ci"]
fn backup_under_raft_writes_is_a_snapshot_with_the_files_of_a_directory() {
    let Some(s3) = S3Server::start() else { return };
    let (node, target, url) = (start_empty(), start_empty(), s3.url("monday"));
    node.cli_ok(&["keyspace", "create", "large", "--engine", "raft", "--tablets", "1"]);
    create(&node, "small", &["--engine", "raft"]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let keyspaces = ["large", "small"].map(|name| runtime.block_on(connect(&node, name)));
    for number in 0..36u32 {
        let words = (number << 15..(number + 1) << 15).map(|it| token_of(&it.to_le_bytes()));
        let noise = Vec::from_iter(words.flat_map(u64::to_le_bytes));
        runtime.block_on(keyspaces[0].put(format!("noise {number}"), noise)).unwrap();
    }
    let (noise, written) = (scan(&node, "large"), Arc::new(AtomicU64::new(0)));
    let counter = Arc::clone(&written);
    runtime.spawn(async move {
        for number in 0..1_000_000 {
            keyspaces[number % 2].put(number.to_string(), "").await.unwrap();
            counter.fetch_add(1, Ordering::Relaxed);
        }
    });
    wait_until("the writes run", || written.load(Ordering::Relaxed) > 16);
    let acknowledged_count = written.load(Ordering::Relaxed);
    assert_eq!(json(&node, &backup(&s3, &url))["path"], url);
    drop(runtime);

    let restored = json(&target, &restore(&s3, &url));
    let mut entries = scan(&target, "large");
    assert!(noise.into_iter().all(|(key, values)| entries.remove(&key) == Some(values)));
    entries.extend(scan(&target, "small"));
    assert!(entries.len() as u64 > acknowledged_count);
    // Each write has followed the previous one, so a snapshot has no gap.
    assert!((0..entries.len()).all(|it| entries.contains_key(&(it.to_string().into(), "".into()))));

    let directory = tempfile::tempdir().unwrap();
    for name in names(&s3, "monday") {
        std::fs::write(path_in(&directory, &name), get(&s3, &format!("monday/{name}"))).unwrap();
    }
    assert_eq!(files(&directory).len(), 10, "the manifest and the data files");
    let large = std::fs::metadata(path_in(&directory, "000001.zst")).unwrap();
    assert!(large.len() > 8 << 20, "the upload had only one part");
    let verified = json(&target, &["restore", "--verify", &path_in(&directory, "")]);
    assert_eq!(verified["keyspaces"], restored["keyspaces"]);
}

#[test]
#[ignore = "ci"]
fn second_backup_is_refused_until_the_first_stalls_and_then_resumes_it() {
    let Some(s3) = S3Server::start() else { return };
    let (mut nodes, other) = (super::start_three_nodes(), start_empty());
    create(&nodes[0], "unreplicated", &["--replication-factor", "1"]);
    let keyspaces = ["default", "unreplicated"];
    for name in keyspaces {
        block_on(async { populate(&connect(&nodes[0], name).await).await });
    }
    let expected = keyspaces.map(|name| scan(&nodes[0], name));

    // Without node 3, some tablets of `unreplicated` cannot be read.
    nodes[2].kill();
    let (url, tampered) = (s3.url("monday"), s3.url("tampered"));
    let [mut stalled, mut running] =
        [&url, &tampered].map(|url| nodes[0].start_cli(&backup(&s3, url)));
    wait_until("the first files are finished", || {
        nodes[0].cli_ok(&["keyspace", "list"]);
        ["monday/000001.zst", "tampered/000001.zst"].iter().all(|it| s3.path(it).exists())
    });
    assert_contains(nodes[0].cli_err(&backup(&s3, &url)), "another backup is writing");
    assert_contains(other.cli_err(&restore(&s3, &url)), "is an incomplete backup");
    let stderr = |it: &mut Child| std::io::read_to_string(it.stderr.take().unwrap()).unwrap();
    signal(&stalled, libc::SIGSTOP);
    // Two frames are a well-formed file.
    put(&s3, "tampered/000001.zst", &get(&s3, "tampered/000001.zst").repeat(2));
    nodes[2].launch();
    assert_contains(stderr(&mut running), &format!("replaced or deleted {tampered}/000001.zst"));
    assert_contains(other.cli_err(&backup(&s3, &tampered)), "another cluster");
    assert_eq!(json(&nodes[0], &backup(&s3, &tampered))["resumed_files"], 15);

    assert!(json(&nodes[0], &backup(&s3, &url))["resumed_files"].as_u64().unwrap() > 0);
    // The first command must not store these entries in the complete backup.
    block_on(async {
        let keyspace = connect(&nodes[0], "unreplicated").await;
        let puts = (0..64).map(|number| keyspace.put(format!("late {number}"), ""));
        futures_util::future::try_join_all(puts).await.unwrap();
    });
    signal(&stalled, libc::SIGCONT);
    assert_contains(stderr(&mut stalled), "another backup has taken over");
    other.cli_ok(&restore(&s3, &url));
    assert_eq!(keyspaces.map(|name| scan(&other, name)), expected);
}

#[test]
#[ignore = "ci"]
fn used_prefixes_node_backups_and_keys_are_refused() {
    let Some(s3) = S3Server::start() else { return };
    let (node, url) = (start_empty(), s3.url("new"));
    create(&node, "trees", &[]);
    for (file, cause) in
        [("a/ARCHIVE", "an archive"), ("b/notes", "other files"), ("c/d/notes", "other files")]
    {
        put(&s3, file, b"text");
        assert_contains(node.cli_err(&backup(&s3, &s3.url(&file[..1]))), cause);
        assert_eq!(names(&s3, &file[..1]).len(), 1);
    }
    assert_contains(node.cli_err(&["backup", &url, "--s3-config", &s3.config]), "a node backup");
    let with_key = [&backup(&s3, &url)[..], &["--archive-key", "key"]].concat();
    assert_contains(node.cli_err(&with_key), "--archive-key: backups are not encrypted");
    assert_contains(node.cli_err(&restore(&s3, &url)), "is not a backup");

    let mut command = node.program();
    command.args(backup(&s3, &url)).args(["--node", &node.client_address]);
    assert!(command.env("TREERING_ARCHIVE_KEY", "key").output().unwrap().status.success());
    assert_contains(node.cli_err(&backup(&s3, &url)), "a complete backup");
}

#[test]
#[ignore = "ci"]
fn verification_names_every_bad_file() {
    let Some(s3) = S3Server::start() else { return };
    let (node, directory) = (start_empty(), tempfile::tempdir().unwrap());
    let (path, url) = (path_in(&directory, "backup"), s3.url("copy"));
    ["first", "second"].iter().for_each(|name| create(&node, name, &[]));
    node.cli_ok(&["backup", "--cluster", &path]);
    let bad = ["000002.zst", "000005.zst", "000016.zst"];
    let [missing, truncated, flipped] = bad.map(|name| format!("{path}/{name}"));
    let mut bytes = std::fs::read(&flipped).unwrap();
    std::fs::remove_file(missing).unwrap();
    std::fs::write(truncated, &bytes[..5]).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(flipped, bytes).unwrap();
    for file in files(&path) {
        let name = format!("copy/{}", file.file_name().unwrap().display());
        put(&s3, &name, &std::fs::read(file).unwrap());
    }
    for source in [&path, &url] {
        for (flags, bad) in [(&[][..], &bad[..]), (&["-k", "first"][..], &bad[..2])] {
            let output = run(&[&restore(&s3, source)[..], &["--verify"], flags].concat());
            let error = String::from_utf8(output.stderr).unwrap();
            assert_eq!(output.status.code(), Some(4), "{error}");
            assert_eq!(error.matches(".zst").count(), bad.len(), "{error}");
            bad.iter().for_each(|name| assert_contains(&error, &format!("{source}/{name}")));
        }
    }
}
