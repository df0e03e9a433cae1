//! Tests restores from sets of node backups.

use super::*;
use crate::split_backups::split;
use std::process::Command;
use treering_lsm::Db;
use treering_lsm::file::manifest::RECORD_HEADER_BYTES;
use treering_replication::storage::Key;
use treering_replication::version::{Record, Watermark};

/// The keyspace of these tests. It is the third that is created, so its ID is 3.
const TREES: &str = "trees";

/// Writes (or deletes, if `value` is `None`) 20 keys on all replicas.
fn write_keys(node: &NodeProcess, prefix: &str, value: Option<&'static str>) {
    block_on(async {
        let keyspace = connect(node, TREES).await.at(Level::All);
        for key in (0..20).map(|number| format!("{prefix}{number}")) {
            let mutation = Mutation { value: value.map(Bytes::from), ..Mutation::default() };
            keyspace.write(key, vec![mutation]).await.unwrap();
        }
    });
}

/// Backs up 3 nodes in turn with changes in between, and calls `wait` before the last backup.
/// Returns the cluster and the parent of the backups.
fn back_up_at_different_times(
    wait: impl Fn(&NodeProcess),
) -> ([NodeProcess; 3], tempfile::TempDir) {
    let (nodes, directory) = (start_three_nodes(), tempfile::tempdir().unwrap());
    create(&nodes[0], TREES, &[]);
    for prefix in ["kept", "deleted", "changed"] {
        write_keys(&nodes[0], prefix, Some("old"));
    }
    nodes[0].cli_ok(&["backup", &path_in(&directory, "1")]);
    write_keys(&nodes[1], "added", Some("new"));
    nodes[1].cli_ok(&["backup", &path_in(&directory, "2")]);
    write_keys(&nodes[2], "late", Some("new"));
    write_keys(&nodes[1], "changed", Some("new"));
    write_keys(&nodes[0], "deleted", None);
    wait(&nodes[2]);
    nodes[2].cli_ok(&["backup", &path_in(&directory, "3")]);
    (nodes, directory)
}

/// Purges the tombstones in a backup as its node would have done a minute later.
fn purge_tombstones(backup: &str) {
    let db = Db::open(backup, Default::default()).unwrap();
    let (records, mut watermark) = (db.keyspace("k3").unwrap(), Watermark::NONE);
    let mut purged_count = 0;
    for entry in records.range(.., &Default::default()).unwrap() {
        let (key, value) = entry.unwrap();
        let record = Record::decode(&Bytes::copy_from_slice(&value)).unwrap();
        record.context().last_dots().for_each(|dot| watermark.raise(dot));
        if Key::from_stored(key.clone().into()).unwrap().parts().unwrap().0.starts_with(b"deleted")
        {
            records.delete(&key).unwrap();
            purged_count += 1;
        }
    }
    assert_eq!(purged_count, 20);
    for tablet in 0..8 {
        let key = [b'f', 0, 0, 0, 3, 0, 0, 0, tablet];
        db.keyspace("system").unwrap().put(&key, &watermark.encode()).unwrap();
    }
    db.close().unwrap();
}

fn contents_of(parent: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = files(parent).into_iter().flat_map(files);
    paths.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
}

#[test]
#[ignore = "ci"]
fn backups_of_different_ages_lose_nothing_and_revive_nothing() {
    let (nodes, directory) = back_up_at_different_times(|node| {
        // This value has expired by the restore.
        let value = Some("value".into());
        let expired = Mutation { value, ttl_ms: 1, ..Mutation::default() };
        block_on(async {
            connect(node, "default").await.write("key", vec![expired]).await.unwrap()
        });
        create(node, "unreplicated", &["--replication-factor", "1"]);
        node.cli_ok(&["ring", "-k", "unreplicated"]);
    });
    let (single, expected) = (NodeProcess::start(&[]), scan(&nodes[0], TREES));
    assert_eq!(expected.len(), 80);
    let parent = directory.path().to_str().unwrap();
    let [first, second, third] = ["1", "2", "3"].map(|name| path_in(&directory, name));

    // Only the last backup knows `unreplicated`, and it has a third of the tablets.
    assert_contains(single.cli_err(&["restore", parent]), "no backup covers");
    let before = contents_of(directory.path());
    let result = json(&single, &["restore", parent, "--accept-loss"]);
    assert!(contents_of(directory.path()) == before, "the restore changed a backup");
    assert_eq!(scan(&single, TREES), expected);
    assert_eq!(result["keyspaces"][0]["expired_values"], 1, "{result}");
    assert_eq!(result["keyspaces"][1]["minority_tablets"], serde_json::json!([]));
    let result = json(&single, &["restore", "--verify", &first, "-k", TREES]);
    assert_contains(result["warnings"].to_string(), "minority of the replicas of 8 of the 8");

    purge_tombstones(&third);
    for (name, [a, b, c]) in
        [("up", [&first, &second, &third]), ("down", [&third, &second, &first])]
    {
        single.cli_ok(&["restore", a, b, c, "-k", TREES, "--as", name]);
        assert_eq!(scan(&single, name), expected);
    }

    // The engine's manifest ends with an empty record.
    for (part, unused_bytes) in [(".sst", 0), ("CURRENT", 0), ("MANIFEST", RECORD_HEADER_BYTES)] {
        let file = files(&first).into_iter().find(|it| it.to_str().unwrap().contains(part));
        assert_corruption_is_refused(&first, &file.unwrap(), unused_bytes);
    }
    single.cli_ok(&["backup", &path_in(&directory, "other")]);
    assert_contains(single.cli_err(&["restore", "--verify", parent]), "different clusters");
}

/// The fixture `cluster` has a node that missed writes, tablets on the move and deferred writes.
#[test]
#[ignore = "ci"]
fn directories_of_the_first_release_are_restored_and_split() {
    for fixture in ["backup", "cluster"] {
        let (node, directory) = (NodeProcess::start(&[]), tempfile::tempdir().unwrap());
        let root = env!("CARGO_MANIFEST_DIR");
        let archive = format!("{root}/tests/release/fixtures/{fixture}.tar.xz");
        let parent = directory.path().to_str().unwrap();
        assert!(
            Command::new("tar").args(["-xJf", &archive, "-C", parent]).status().unwrap().success()
        );
        node.cli_ok(&["restore", parent]);

        let expected = std::fs::read(directory.path().join("expected.json")).unwrap();
        let expected: Value = serde_json::from_slice(&expected).unwrap();
        for (name, settings) in expected["keyspaces"].as_object().unwrap() {
            let restored = json(&node, &["ring", "-k", name]);
            for setting in ["engine", "last_writer_wins"] {
                assert_eq!(restored[setting], settings[setting], "{setting} of {name}");
            }
            if restored["engine"] != "local" {
                assert_eq!(restored["splits_automatically"], true, "{name}");
                split(&node, name, 2 * restored["tablets"].as_array().unwrap().len());
            }
            let mut restored = scan(&node, name);
            for entry in
                expected["entries"].as_array().unwrap().iter().filter(|it| it["keyspace"] == *name)
            {
                let [key, sort] =
                    ["key", "sort"].map(|it| entry[it].as_str().unwrap().to_owned().into());
                let values = restored.remove(&(key, sort)).unwrap_or_default();
                let hex: Value = values.iter().map(|(value, _)| format!("{value:x}")).collect();
                assert_eq!(hex, entry["values"], "{entry}");
                assert!(values.iter().all(|(_, expires_ms)| entry["expires"] == (*expires_ms > 0)));
            }
            assert_eq!(restored, Entries::new(), "unexpected entries in {name}");
        }
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn keys_that_were_purged_between_backups_stay_deleted() {
        let (nodes, directory) = back_up_at_different_times(|node| {
            wait_until("the node has purged the tombstones", || {
                std::thread::sleep(std::time::Duration::from_millis(500));
                let status = json(node, &["status"]);
                let gauges = status["nodes"][2]["gauges"].as_array().unwrap();
                let purged = gauges.iter().filter(|it| it["name"] == "keys forgotten");
                purged.map(|it| it["value"].as_u64().unwrap()).sum::<u64>() >= 20
            });
        });
        let target = start_three_nodes();
        target[0].cli_ok(&["restore", directory.path().to_str().unwrap()]);
        let restored = scan(&target[0], TREES);
        assert_eq!((restored.len(), restored), (80, scan(&nodes[0], TREES)));
    }
}
