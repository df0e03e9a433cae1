//! Backups and exports load into a new cluster.

use crate::contents::{split_keyspaces, verify_gets, verify_keyspaces};
use crate::fixture::{Expected, files_of, unpack};
use crate::process::{ServerProcess, output};
use std::path::Path;
use treering_server::base::wire::v1::Level;

/// Returns the contents of a copy once they are loaded, which assigns new versions.
fn expected_of(directory: &Path) -> Expected {
    let mut expected = Expected::read(directory);
    let entries = &mut expected.entries;
    assert!(entries.iter().any(|it| it.values.len() > 1), "the fixture has no siblings");
    assert!(entries.iter().any(|it| it.expires_ms.is_some()), "the fixture has no Raft TTL");
    entries.iter_mut().for_each(|it| it.version = None);
    expected
}

/// Restores `source` into a single new node, and checks its keyspaces and entries before and after
/// a split.
async fn verify_restore(source: &Path, mut expected: Expected) {
    let data = tempfile::tempdir().unwrap();
    let node = ServerProcess::start(data.path());
    // Otherwise it would keep its own number of tablets.
    output(&mut node.command("keyspace drop default"));
    output(node.command("restore").arg(source));
    for settings in expected.keyspaces.values_mut() {
        settings.insert("replicas".to_owned(), 1.into());
    }
    verify_gets(&node, &expected.entries, Level::Quorum).await;
    verify_keyspaces(&node, &expected).await;

    split_keyspaces(&node, &mut expected);
    verify_gets(&node, &expected.entries, Level::Quorum).await;
    verify_keyspaces(&node, &expected).await;
}

#[tokio::test]
async fn cluster_backup_restores() {
    let directory = unpack("0.2.0/cluster-backup");
    let backup = directory.path().join("backup");
    assert!(!files_of(&backup, ".zst").is_empty(), "the fixture is not a cluster backup");
    verify_restore(&backup, expected_of(directory.path())).await;
}

#[tokio::test]
async fn node_backup_restores() {
    let directory = unpack("0.2.0/backup");
    verify_restore(&directory.path().join("node1"), expected_of(directory.path())).await;
}

#[tokio::test]
async fn directories_with_held_records_and_a_raft_move_restore() {
    let directory = unpack("0.2.0/cluster");
    verify_restore(directory.path(), expected_of(directory.path())).await;
}

async fn verify_exports(format: &str) {
    let directory = unpack("0.2.0/exports");
    let mut expected = expected_of(directory.path());
    expected.keyspaces.retain(|name, _| name == "default" || name == "raft");
    expected.entries.retain(|it| expected.keyspaces.contains_key(&it.keyspace));
    let node = ServerProcess::start(&directory.path().join("data"));
    // The new `default` has its own number of tablets.
    expected.keyspaces.get_mut("default").unwrap().remove("tablets");
    output(&mut node.command("keyspace create raft --engine raft --tablets 8"));
    for name in expected.keyspaces.keys() {
        let file = directory.path().join(format!("{name}.{format}"));
        output(node.command(&format!("import -k {name}")).arg(&file));
        // Other programs read these files, so the written format must stay too.
        let exported = output(&mut node.command(&format!("export -k {name} --format {format}")));
        assert_eq!(exported, std::fs::read_to_string(file).unwrap(), "export of {name}");
    }
    verify_gets(&node, &expected.entries, Level::Quorum).await;
    verify_keyspaces(&node, &expected).await;
}

#[tokio::test]
async fn json_lines_exports_import_and_export_unchanged() {
    verify_exports("jsonl").await;
}

#[tokio::test]
async fn csv_exports_import_and_export_unchanged() {
    verify_exports("csv").await;
}
