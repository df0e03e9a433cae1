//! Tests `treering backup --cluster` and `treering restore`.

mod bucket;
mod long;
mod node_backups;

use super::formation::start_array;
use super::node::{NodeProcess, run, wait_until};
use super::three_nodes::block_on;
use bytes::Bytes;
use serde_json::Value;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use treering_client::{Client, Keyspace, Level, Mutation, Options};

/// The values and expiry times of each entry, by partition key and sort key.
pub(crate) type Entries = BTreeMap<(Bytes, Bytes), Vec<(Bytes, u64)>>;

const DAY_MS: u64 = 86_400_000;

pub(crate) async fn connect(node: &NodeProcess, keyspace: &str) -> Keyspace {
    let mut options = Options::default();
    options.timeout = std::time::Duration::from_secs(50);
    Client::connect_with([&node.client_address], options).await.unwrap().keyspace(keyspace)
}

pub(crate) fn scan(node: &NodeProcess, keyspace: &str) -> Entries {
    let entries = block_on(async { connect(node, keyspace).await.scan("", "", 0).await.unwrap() });
    let entries = entries.into_iter().map(|entry| {
        let values = entry.values.into_iter().map(|it| (it.value, it.expires_ms));
        ((entry.key, entry.sort), values.collect())
    });
    entries.collect()
}

/// Runs a command that must succeed, and returns its JSON output.
fn json(node: &NodeProcess, arguments: &[&str]) -> Value {
    serde_json::from_str(&node.cli_ok(&[arguments, &["--json"]].concat())).unwrap()
}

fn create(node: &NodeProcess, name: &str, flags: &[&str]) {
    node.cli_ok(&[&["keyspace", "create", name, "--tablets", "8"], flags].concat());
}

/// Starts 3 nodes whose `default` keyspace has few tablets, and needs no rebalancing.
pub(crate) fn start_three_nodes() -> [NodeProcess; 3] {
    let nodes = start_array();
    create(&nodes[2], "default", &["--replication-factor", "3"]);
    nodes
}

pub(crate) fn path_in(directory: &tempfile::TempDir, name: &str) -> String {
    directory.path().join(name).to_str().unwrap().to_owned()
}

pub(crate) fn files(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    let files = directory.as_ref().read_dir().into_iter().flatten();
    files.map(|file| file.unwrap().path()).collect()
}

#[track_caller]
pub(crate) fn assert_contains(text: impl AsRef<str>, part: &str) {
    assert!(text.as_ref().contains(part), "{part:?} is not in {:?}", text.as_ref());
}

#[track_caller]
pub(crate) fn assert_output(output: &std::process::Output, is_success: bool, warning: &str) {
    assert_eq!(output.status.success(), is_success, "{output:?}");
    assert_contains(String::from_utf8_lossy(&output.stderr), warning);
}

/// Asserts that `restore --verify` refuses `backup` and names `file`.
#[track_caller]
fn assert_refused_by_name(backup: &str, file: &Path) {
    let output = run(&["restore", "--verify", backup]);
    assert_eq!(output.status.code(), Some(4), "{file:?}");
    let name = file.file_name().unwrap().to_str().unwrap();
    assert_contains(String::from_utf8(output.stderr).unwrap(), name);
}

/// Flips bits in `file`, truncates it and removes it, and asserts that each is refused. The last
/// `unused_bytes` of the file hold no data.
fn assert_corruption_is_refused(backup: &str, file: &Path, unused_bytes: usize) {
    let original = std::fs::read(file).unwrap();
    let last = original.len() - unused_bytes - 1;
    for position in [0, 5, last / 2, last] {
        let mut flipped = original.clone();
        flipped[position] ^= 0x10;
        std::fs::write(file, flipped).unwrap();
        assert_refused_by_name(backup, file);
    }
    std::fs::write(file, &original[..last]).unwrap();
    assert_refused_by_name(backup, file);
    std::fs::remove_file(file).unwrap();
    assert_refused_by_name(backup, file);
    std::fs::write(file, original).unwrap();
}

/// Writes binary keys, a partition that spans batches, expiries, siblings and a delete.
pub(crate) async fn populate(keyspace: &Keyspace) {
    let put = |sort: Vec<u8>, value: &[u8]| Mutation {
        sort: sort.into(),
        value: Some(Bytes::copy_from_slice(value)),
        ..Mutation::default()
    };
    let puts =
        (0..=100).map(|number| keyspace.put(vec![0xff, number], vec![number; number.into()]));
    futures_util::future::try_join_all(puts).await.unwrap();
    keyspace.delete(vec![0xff, 7]).await.unwrap();
    for half in [0..600, 600..1200u32] {
        let rows = half.map(|row| put(row.to_be_bytes().into(), b"row"));
        keyspace.write("wide", rows.collect()).await.unwrap();
    }
    for number in 0..5 {
        let siblings = [b"a", b"b"].map(|sort| Mutation {
            context: Some(Bytes::new()),
            ttl_ms: u64::from(number % 2) * (DAY_MS + u64::from(number)),
            ..put(sort.into(), &[number / 2])
        });
        keyspace.write("siblings", siblings.into()).await.unwrap();
    }
}

/// Starts a backup that cannot complete, and kills it once `file` is finished.
fn interrupt_backup(node: &NodeProcess, backup: &str, file: &str) {
    let _process = node.start_cli(&["backup", "--cluster", backup]);
    wait_until("the file is finished", || {
        node.cli_ok(&["keyspace", "list"]);
        Path::new(&format!("{backup}.partial/{file}")).exists()
    });
    assert_contains(node.cli_err(&["backup", "--cluster", backup]), "another backup is writing");
}

#[test]
#[ignore = "ci"]
fn interrupted_backup_resumes_and_restores_into_other_cluster_sizes() {
    const LWW: &str = "../lww";
    let (mut nodes, single) = (start_three_nodes(), NodeProcess::start(&[]));
    let directory = tempfile::tempdir().unwrap();
    let [backup, stale, second] = ["backup", "stale", "second"].map(|it| path_in(&directory, it));
    create(&nodes[0], LWW, &["--last-writer-wins"]);
    create(&nodes[0], "unreplicated", &["--replication-factor", "1"]);
    create(&nodes[0], "local", &["--engine", "local"]);
    let replicated = ["default", LWW, "unreplicated"];
    for name in replicated {
        block_on(async { populate(&connect(&nodes[0], name).await).await });
    }
    nodes[1].cli_ok(&["put", "-k", "local", "node", "2"]);
    let expected = replicated.map(|name| scan(&nodes[0], name));
    assert_eq!(expected[0][&("siblings".into(), "a".into())].len(), 5);

    // Without node 3, some tablets of `unreplicated` cannot be read. File 9 begins `LWW`.
    nodes[2].kill();
    interrupt_backup(&nodes[0], &backup, "000009.zst");
    interrupt_backup(&nodes[0], &stale, "000009.zst");
    assert!(!Path::new(&backup).exists());
    assert_contains(single.cli_err(&["restore", &format!("{backup}.partial")]), "incomplete");
    assert_contains(single.cli_err(&["backup", "--cluster", &backup]), "another cluster");
    nodes[2].launch();
    // An unrelated change of the metadata does not prevent the resumption.
    create(&nodes[0], "later", &[]);
    let result = json(&nodes[0], &["backup", "--cluster", &backup]);
    assert!(result["resumed_files"].as_u64().unwrap() > 0, "{result}");
    assert_eq!(result["keyspaces"][3]["absent_nodes"], serde_json::json!([3]));

    nodes[0].cli_ok(&["keyspace", "drop", LWW]);
    create(&nodes[0], LWW, &["--last-writer-wins"]);
    block_on(async { populate(&connect(&nodes[0], LWW).await).await });
    assert_contains(nodes[0].cli_err(&["backup", "--cluster", &stale]), "was recreated");

    for file in ["MANIFEST", "000014.zst", "000025.zst"] {
        assert_corruption_is_refused(&backup, &Path::new(&backup).join(file), 0);
    }
    let (last_file, moved) = (format!("{backup}/000026.zst"), path_in(&directory, "moved"));
    std::fs::rename(&last_file, &moved).unwrap();
    assert_contains(single.cli_err(&["restore", &backup]), "000026.zst is missing");
    assert_eq!(scan(&single, "default"), Entries::new());
    std::fs::rename(&moved, &last_file).unwrap();

    let result = json(&single, &["restore", &backup]);
    assert_contains(result["warnings"].to_string(), "gets replication factor 1, because 3");
    assert_eq!(replicated.map(|name| scan(&single, name)), expected);
    assert_eq!(single.cli_ok(&["scan", "-k", "local"]), "node = 2\n");
    assert_eq!(json(&single, &["ring", "-k", LWW])["last_writer_wins"], true);

    assert_contains(single.cli_err(&["restore", &backup]), "is not empty");
    let into_lww = ["restore", &backup, "-k", "default", "--as", LWW, "--overwrite"];
    assert_contains(single.cli_err(&into_lww), "last-writer-wins");
    single.cli_ok(&["put", "siblings", "--sort", "a", "changed"]);
    single.cli_ok(&["delete", "-k", "local", "node"]);
    single.cli_ok(&["delete", "-k", LWW, "siblings", "--sort", "a"]);
    let merged = single.cli_ok(&["restore", &backup, "--merge"]);
    assert_contains(merged, "lww: restored 1 entry");
    assert_eq!(single.cli_ok(&["get", "-k", "local", "node"]), "2\n");
    assert_eq!(single.cli_ok(&["get", "siblings", "--sort", "a"]), "changed\n");
    single.cli_ok(&["restore", &backup, "--overwrite"]);
    assert_eq!(scan(&single, "default"), expected[0]);

    // From 1 node into 3, one of which is down.
    single.cli_ok(&["backup", "--cluster", &second]);
    nodes[2].kill();
    nodes[0].cli_ok(&["restore", &second, "-k", "default", "--as", "copy", "--factor", "3"]);
    assert_eq!(scan(&nodes[0], "copy"), expected[0]);
    assert_eq!(json(&nodes[0], &["ring", "-k", "copy"])["replicas"], 3);
}

#[test]
#[ignore = "ci"]
fn interrupted_restore_explains_how_to_finish() {
    let (mut nodes, directory) = (start_three_nodes(), tempfile::tempdir().unwrap());
    let backup = directory.path().join("backup").display().to_string();
    nodes[0].cli_ok(&["put", "oak", "600 years"]);
    nodes[0].cli_ok(&["backup", "--cluster", &backup]);
    // Without a quorum, the restore retries its write for a minute.
    nodes[1..].iter_mut().for_each(NodeProcess::kill);
    let mut restore = nodes[0].start_cli(&["restore", &backup, "--overwrite"]);
    wait_until("the restore handles SIGINT", || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", restore.id())).unwrap();
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
        u64::from_str_radix(caught.trim(), 16).unwrap() & 0b10 != 0
    });
    restore.signal(libc::SIGINT).unwrap();
    let error = std::io::read_to_string(restore.stderr.take().unwrap()).unwrap();
    let expected = "by a signal; the restore is incomplete, so run it again with --overwrite";
    assert!(error.contains(expected), "{error}");
}

#[test]
fn path_need_not_be_utf8() {
    let (node, directory) = (NodeProcess::start(&[]), tempfile::tempdir().unwrap());
    let backup = directory.path().join(OsStr::from_bytes(b"caf\xe9"));
    for arguments in [["backup", "--cluster"], ["restore", "--verify"]] {
        let mut command = node.program();
        command.args(arguments).arg(&backup).args(["--node", &node.client_address]);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    assert!(backup.join("MANIFEST").exists());
}
