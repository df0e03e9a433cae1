//! Archives, cluster backups and exports load into a new cluster.

use crate::contents::{items, verify_gets, verify_keyspaces};
use crate::dynamodb::DynamoDbNode;
use crate::fixture::{Expected, Fixture, unpack};
use crate::json::Keys;
use crate::lists::assert_kept;
use crate::process::{ServerProcess, output, wait_until};
use serde_json::Value;
use std::path::Path;
use treering_server::base::wire::v1::Level;

/// Checks the contents of a restored copy, whose entries have new versions.
async fn verify(node: &ServerProcess, expected: &mut Expected) {
    expected.entries.iter_mut().for_each(|it| it.version = None);
    verify_gets(node, &expected.entries, Level::Quorum).await;
    verify_keyspaces(node, expected).await;
}

/// Runs a command with `--json` in `directory`.
fn run(node: &ServerProcess, directory: &Path, arguments: &str) -> String {
    output(node.command(arguments).arg("--json").current_dir(directory))
}

/// Restores `source` into a new node, checks everything, and writes to its DynamoDB table.
async fn verify_restore(directory: &Path, source: &str) -> DynamoDbNode {
    let mut expected = Expected::read(directory);
    let tables = DynamoDbNode::start(&directory.join("restored"));
    // Otherwise it would keep its own number of tablets.
    output(&mut tables.node.command("keyspace drop default"));
    run(&tables.node, directory, &format!("restore {source}"));
    verify(&tables.node, &mut expected).await;
    let orders = &mut expected.more["dynamodb"];
    tables.verify_orders(orders);
    tables.change_order(orders);
    tables.verify_orders(orders);
    tables
}

/// Replaces the keyspaces of `node` with the earlier point of an archive, and checks them.
async fn verify_earlier_point(node: &ServerProcess, directory: &Path, source: &str) -> String {
    let mut expected = Expected::read(directory);
    let mut earlier = expected.more["earlier"].take();
    let latest_count = expected.entries.len();
    expected.entries = serde_json::from_value(earlier["entries"].take()).unwrap();
    assert!(expected.entries.len() < latest_count, "the archive has only one state");
    for name in ["default", "raft", "dynamodb"] {
        output(&mut node.command(&format!("keyspace drop {name}")));
    }
    let at = earlier["at"].as_str().unwrap();
    let printed = run(node, directory, &format!("restore {source} --at {at}"));
    verify(node, &mut expected).await;
    printed
}

#[tokio::test]
async fn plain_archive_restores_both_points() {
    let (directory, mut keys) = (unpack("0.3.0/archive"), Keys::default());
    let node = &verify_restore(directory.path(), "archive").await.node;
    keys.add("restore", &verify_earlier_point(node, directory.path(), "archive").await);
    keys.add("verify", &run(node, directory.path(), "restore --verify archive"));
    keys.add("archive status", &run(node, directory.path(), "archive status archive"));
    assert_kept("treering-json-archive", &keys.lines);
}

#[tokio::test]
async fn encrypted_archive_restores_both_points_only_with_its_key() {
    let (directory, source) = (unpack("0.3.0/encrypted"), "archive --archive-key archive.key");
    let node = &verify_restore(directory.path(), source).await.node;
    verify_earlier_point(node, directory.path(), source).await;
    run(node, directory.path(), &format!("restore --verify {source}"));
    let refused =
        node.command("restore --verify archive").current_dir(&directory).output().unwrap();
    assert!(!refused.status.success());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("--archive-key"), "{refused:?}");
}

#[tokio::test]
async fn node_continues_its_archive() {
    let (mut fixture, mut keys) = (Fixture::unpack("0.3.0/archive"), Keys::default());
    let [node] = fixture.start([0]);
    let directory = fixture.path().to_owned();
    let protected_ms = |arguments: &str| -> Vec<u64> {
        let status: Value = serde_json::from_str(&run(&node, &directory, arguments)).unwrap();
        items(&status["keyspaces"]).map(|it| it["protected_ms"].as_u64().unwrap()).collect()
    };
    let released_ms = protected_ms("archive status archive").into_iter().max().unwrap();
    output(&mut node.command("put -k raft continued yes"));
    output(node.command("archive start --interval 20m").arg(directory.join("archive")));
    wait_until("each keyspace has a new base", || {
        protected_ms("archive status").into_iter().min() > Some(released_ms)
    });
    keys.add("status", &node.status()["archive"].to_string());
    keys.add("archive stop", &run(&node, &directory, "archive stop"));
    assert_kept("treering-json-archiving", &keys.lines);

    for name in ["default", "raft", "dynamodb"] {
        output(&mut node.command(&format!("keyspace drop {name}")));
    }
    run(&node, &directory, "restore archive");
    assert_eq!(output(&mut node.command("get -k raft continued")), "yes\n");
    output(&mut node.command("delete -k raft continued"));
    verify(&node, &mut fixture.expected).await;
}

#[tokio::test]
async fn snapshot_backup_restores() {
    let directory = unpack("0.3.0/cluster-backup");
    let manifest = std::fs::read_to_string(directory.path().join("backup/MANIFEST")).unwrap();
    let lines: Vec<_> = manifest.lines().collect();
    let manifest: Value = serde_json::from_str(&lines[1..lines.len() - 1].concat()).unwrap();
    assert_eq!(manifest["snapshot"], "complete");
    verify_restore(directory.path(), "backup").await;
}

#[test]
fn exported_tables_import_and_export_unchanged() {
    let directory = unpack("0.3.0/exports");
    let (directory, expected) = (directory.path(), Expected::read(directory.path()).more);
    let tables = DynamoDbNode::start(&directory.join("data"));
    let cli = |arguments: &str| output(tables.node.command(arguments).current_dir(directory));
    for format in ["jsonl", "csv"] {
        cli(&format!("keyspace create {format} --tablets 1"));
        cli(&format!("import -k {format} --key-column id users.{format}"));
        for row in items(&expected["rows"]) {
            let value = cli(&format!("get -k {format} --raw {}", row["id"].as_str().unwrap()));
            assert_eq!(serde_json::from_str::<Value>(&value).unwrap(), *row);
        }
        // Other programs read these files, so the written format must stay too.
        let file = std::fs::read_to_string(directory.join(format!("users.{format}"))).unwrap();
        assert_eq!(cli(&format!("export -k {format} --table --format {format}")), file);
    }
    cli("keyspace create dynamodb --engine raft --tablets 4");
    cli("import -k dynamodb dynamodb.jsonl");
    tables.verify_orders(&expected["dynamodb"]);
}
