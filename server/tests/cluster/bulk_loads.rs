//! Bulk data: imports, restores and joins write tables directly, through the `BulkLoad` call or a
//! copy.

use super::http::metric;
use super::node::NodeProcess;
use super::three_nodes::{block_on, start_three_nodes};
use serde_json::Value;
use std::fmt::Write;
use std::path::Path;
use tonic::Code;
use treering_random::Random;
use treering_server::base::wire::v1::bulk_load_request::Row;
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::{BulkLoadRequest, WriteOptions};

/// Enough for a file that is sorted, and for several loads in each of 2 tablets.
const ROW_COUNT: usize = 12_000;
const DATA_BYTES: u64 = ROW_COUNT as u64 * 1000;

/// Returns rows with random values of 1,000 bytes. A few have a sibling or are overwritten.
fn rows() -> String {
    let mut random = Random::new(1);
    let mut text = "key,sort,value,ttl,sibling\n".to_owned();
    for number in 0..ROW_COUNT {
        let ttl = if number % 100 == 0 { "86400" } else { "" };
        let value: String =
            (0..1000).map(|_| char::from(b'0' + (random.next_u64() % 64) as u8)).collect();
        writeln!(text, "k{},{},{value},{ttl},", number / 3, number % 3).unwrap();
    }
    text + "k1,0,replaced,,\npair,,first,,\npair,,second,,yes\n"
}

fn write_file(directory: &Path, text: &str) -> String {
    let path = directory.join("rows.csv");
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

fn export(node: &NodeProcess, keyspace: &str) -> String {
    node.cli_ok(&["export", "-k", keyspace])
}

fn loaded_bytes(node: &NodeProcess) -> u64 {
    metric(node, "engine_bulk_loaded_bytes_total")
}

#[test]
#[ignore = "ci"]
fn sorted_import_writes_the_rows_before_an_error_even_without_a_temporary_file() {
    let (node, directory) = (NodeProcess::start(&[]), tempfile::tempdir().unwrap());
    // These fill the first segment, so that the overwrite is in the second.
    let filler: String = (0..250).map(|it| format!("f{it},,{},,\n", "x".repeat(100_000))).collect();
    let rows = rows().replace("k1,0,replaced", &(filler + "k1,0,replaced"));
    let line = rows.lines().count() + 1;
    let file = write_file(directory.path(), &(rows + "bad,,value,soon,\nlast,,value,,\n"));
    let mut command = node.program();
    command.args(["import", &file, "--json", "--node", &node.client_address]);
    let output = command.env("TMPDIR", "/missing").output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    let written = format!("{} rows before line {line}, and nothing from there on", line - 2);
    assert!(error.contains(&written), "{error}");
    let summary: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!([&summary["resume_line"], &summary["duplicate_rows"]], [line, 1]);
    assert_eq!(export(&node, "default").lines().count(), ROW_COUNT + 252);
    assert_eq!(node.cli_ok(&["get", "k1", "--sort", "0"]), "replaced\n");
}

#[test]
#[ignore = "ci"]
fn failed_write_of_a_sorted_import_resumes_at_the_start_of_its_segment() {
    let (node, directory) = (NodeProcess::start(&[]), tempfile::tempdir().unwrap());
    let siblings = "key,value,sibling\nfull,0,\n".to_owned() + &"full,1,yes\n".repeat(99);
    node.cli_ok(&["import", &write_file(directory.path(), &siblings)]);
    // The first row continues that entry, which has no room for it.
    let text = rows().replacen('\n', "\nfull,,,,\nfull,,more,,yes\n", 1);
    let error = node.cli_err(&["import", &write_file(directory.path(), &text), "--from-line", "3"]);
    let last = text.lines().count();
    assert!(error.contains("line 3: ") && error.contains("--from-line 3"), "{error}");
    let written =
        format!("0 rows before line 3, and possibly many of lines 3 to {last}, which were sorted");
    assert!(error.contains(&written), "{error}");
}

#[test]
fn merge_finds_existing_entries_among_many_others() {
    let (node, directory) = (NodeProcess::start(&[]), tempfile::tempdir().unwrap());
    node.cli_ok(&["keyspace", "create", "trees", "--tablets", "1"]);
    let import =
        |text: &str| node.cli_ok(&["import", &write_file(directory.path(), text), "-k", "trees"]);
    import("key,value\na,old\nb,old\nc,old\nd,old\n");
    let backup = directory.path().join("backup").display().to_string();
    node.cli_ok(&["backup", "--cluster", &backup]);
    import(
        &(0..3000)
            .fold("key,value\na,new\nc,new\n".to_owned(), |it, key| it + &format!("{key},\n")),
    );
    node.cli_ok(&["delete", "b", "-k", "trees"]);
    assert!(node.cli_ok(&["restore", &backup, "-k", "trees", "--merge"]).contains("1 entry"));
    let values = ["a", "b", "c", "d"].map(|key| node.cli_ok(&["get", key, "-k", "trees"]));
    assert_eq!(values.concat(), "new\nold\nnew\nold\n");
}

#[test]
fn invalid_loads_are_refused_by_name_and_write_nothing() {
    let node = NodeProcess::start(&[]);
    node.cli_ok(&["keyspace", "create", "ledger", "--engine", "raft", "--tablets", "1"]);
    let row = |key: &str, sort: usize| Row {
        key: key.to_owned().into(),
        sort: sort.to_string().into(),
        ..Row::default()
    };
    let load = |rows| BulkLoadRequest { rows, ..BulkLoadRequest::default() };
    let options = |options| BulkLoadRequest { options: Some(options), ..load(vec![row("a", 0)]) };
    let cases = [
        (load(Vec::new()), "without entries"),
        (load(vec![row("a", 0), row("a", 0)]), "same key twice"),
        (load(vec![row("a", 0), row("b", 0), row("c", 0)]), "one tablet"),
        (load(vec![row("", 0)]), "must not be empty"),
        (load((0..16_385).map(|sort| row("a", sort)).collect()), "the limit is 16384"),
        (load(vec![Row { ttl_ms: 1, expires_ms: 1, ..row("a", 0) }]), "not both"),
        (options(WriteOptions { age_ms: 1, ..WriteOptions::default() }), "retried one by one"),
        (options(WriteOptions { sloppy: true, ..WriteOptions::default() }), "sloppy"),
        (
            BulkLoadRequest { keyspace: "ledger".into(), ..load(vec![row("a", 0)]) },
            "groups of writes",
        ),
    ];
    block_on(async {
        let mut client =
            KvClient::connect(format!("http://{}", node.client_address)).await.unwrap();
        for (request, cause) in cases {
            let status = client.bulk_load(request).await.unwrap_err();
            assert!(status.message().contains(cause), "{status:?}");
            assert_ne!(status.code(), Code::Unknown, "{status:?}");
        }
    });
    assert_eq!(export(&node, "default") + &export(&node, "ledger"), "");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn import_restore_and_join_load_their_records() {
        let (nodes, directory) = (start_three_nodes(), tempfile::tempdir().unwrap());
        nodes[0].cli_ok(&["keyspace", "drop", "default"]);
        nodes[0].cli_ok(&["keyspace", "create", "trees", "--tablets", "2"]);
        let file = write_file(directory.path(), &rows());
        nodes[0].cli_ok(&["import", &file, "-k", "trees", "--level", "all"]);
        assert!(nodes.iter().all(|node| loaded_bytes(node) >= DATA_BYTES * 3 / 4));
        let expected = export(&nodes[0], "trees");
        assert_eq!(expected.lines().count(), ROW_COUNT + 2);
        assert_eq!(nodes[0].cli_ok(&["get", "k1", "--sort", "0", "-k", "trees"]), "replaced\n");

        let backup = directory.path().join("backup").display().to_string();
        nodes[0].cli_ok(&["backup", "--cluster", &backup]);
        let total = || nodes.iter().map(loaded_bytes).sum::<u64>();
        let before = total();
        nodes[0].cli_ok(&["restore", &backup, "-k", "trees", "--as", "copy"]);
        assert!(total() - before >= DATA_BYTES * 3 / 2);
        assert!(export(&nodes[0], "copy") == expected);

        // A merge loads what is missing, and keeps the rest.
        nodes[0].cli_ok(&["keyspace", "create", "merged", "--tablets", "2"]);
        nodes[0].cli_ok(&["put", "k1", "--sort", "0", "newer", "-k", "merged"]);
        let (before, merge) =
            (total(), ["restore", &backup, "-k", "trees", "--as", "merged", "--merge"]);
        assert!(nodes[0].cli_ok(&merge).contains(&format!("restored {ROW_COUNT} entries")));
        assert!(total() - before >= DATA_BYTES * 3 / 2);
        assert!(export(&nodes[0], "merged") == expected.replace("replaced", "newer"));
        assert!(nodes[0].cli_ok(&merge).contains(&format!(
            "restored 0 entries, 0 B; existing entries kept: {}",
            ROW_COUNT + 1
        )));

        nodes[0].cli_ok(&["keyspace", "create", "ledger", "--engine", "raft", "--tablets", "2"]);
        let file = write_file(directory.path(), rows().split_once("pair").unwrap().0);
        nodes[0].cli_ok(&["import", &file, "-k", "ledger"]);
        let (ledger, seed) = (export(&nodes[0], "ledger"), nodes[0].peer_address.clone());
        // With the weight of all others, the new node gets a replica of every tablet. With less
        // memory, its loads would be small enough for compactions to merge them, and get in their
        // way.
        let fourth =
            NodeProcess::start(&["--join", &seed, "--weight", "1000", "--memory", "512MiB"]);
        fourth.wait_for_rebalancing();
        assert!(loaded_bytes(&fourth) >= DATA_BYTES * 4, "{} bytes", loaded_bytes(&fourth));
        fourth.cli_ok(&["compare", "--wait"]);
        assert!(export(&fourth, "ledger") == ledger);
    }
}
